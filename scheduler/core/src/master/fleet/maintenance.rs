//! Maintenance primitives: schedule updates, taking machines down and up, and tracking the affected agents.

use std::collections::BTreeSet;

use tepui_proto::v1::{MachineId, maintenance::Schedule};

use super::super::core::Master;
use super::super::effect::LogLevel;
use super::super::input::RequestId;
use super::super::timers::Timer;
use super::{FleetPending, FleetTimer, MAX_AGENTS_PER_TURN};
use crate::ids::AgentId;
use crate::registry::{Operation, Outcome, StartMaintenance, StopMaintenance, UpdateSchedule, machine_key};
use crate::validation::{self, Rejection, RejectionKind, machine_name};

/// Error for an invalid maintenance call. The fields are machine names.
#[derive(Debug, thiserror::Error)]
enum MaintenanceError {
    #[error(transparent)]
    Invalid(#[from] Rejection),
    #[error("machine {0} is down and must stay in the schedule")]
    DownMachineOmitted(String),
    #[error("machine {0} is not in the maintenance schedule")]
    NotScheduled(String),
    #[error("machine {0} is down already")]
    AlreadyDown(String),
    #[error("machine {0} is not down")]
    NotDown(String),
}

impl Master {
    pub(super) fn on_update_schedule(&mut self, request: RequestId, schedule: Schedule) {
        if let Err(error) = self.validate_schedule(&schedule) {
            self.reject(request, RejectionKind::Invalid, error.to_string());
            return;
        }
        let update = UpdateSchedule { schedule: Some(schedule) };
        self.propose_fleet(Operation::UpdateSchedule(update), FleetPending::Maintenance { request });
    }

    fn validate_schedule(&self, schedule: &Schedule) -> Result<(), MaintenanceError> {
        validation::validate_schedule(schedule)?;

        let scheduled = schedule.windows.iter().flat_map(|window| &window.machine_ids);
        let scheduled: BTreeSet<_> = scheduled.map(machine_key).collect();
        let missing = self.registry.maintenance.down.iter().find(|id| !scheduled.contains(&machine_key(id)));
        match missing {
            Some(id) => Err(MaintenanceError::DownMachineOmitted(machine_name(id))),
            None => Ok(()),
        }
    }

    pub(super) fn on_start_maintenance(&mut self, request: RequestId, machines: Vec<MachineId>) {
        if let Err(error) = self.validate_machines(&machines, false) {
            self.reject(request, RejectionKind::Invalid, error.to_string());
            return;
        }
        let start = StartMaintenance { machines };
        self.propose_fleet(Operation::StartMaintenance(start), FleetPending::Maintenance { request });
    }

    pub(super) fn on_stop_maintenance(&mut self, request: RequestId, machines: Vec<MachineId>) {
        if let Err(error) = self.validate_machines(&machines, true) {
            self.reject(request, RejectionKind::Invalid, error.to_string());
            return;
        }
        let stop = StopMaintenance { machines };
        self.propose_fleet(Operation::StopMaintenance(stop), FleetPending::Maintenance { request });
    }

    fn validate_machines(&self, machines: &[MachineId], down: bool) -> Result<(), MaintenanceError> {
        validation::validate_machines(machines)?;

        for id in machines {
            let name = machine_name(id);
            match (self.registry.machines.get(&machine_key(id)).map(|machine| machine.down), down) {
                (None, _) => return Err(MaintenanceError::NotScheduled(name)),
                (Some(true), false) => return Err(MaintenanceError::AlreadyDown(name)),
                (Some(false), true) => return Err(MaintenanceError::NotDown(name)),
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn on_maintenance_changed(&mut self, outcome: Outcome) {
        if let Outcome::MachinesDown { agents, lost } = outcome {
            for (framework, status) in lost {
                let latest = status.state();
                self.send_update(&framework, status, latest);
            }

            for id in agents {
                self.send_shutdown(&id, "the agent's machine is down for maintenance");
                self.fleet.draining.remove(&id);
                self.on_agent_lost(&id, Outcome::Lost(Vec::new()));
                self.view.counters.removals += 1;
                self.view.counters.removals_unregistered += 1;
            }
        }

        self.log(LogLevel::Info, "maintenance schedule changed", Vec::new());
        self.refresh_machines();
    }

    /// Finds the agents on scheduled machines. If an agent's unavailability changed, its offers are rescinded so that
    /// new ones carry the new value.
    pub(super) fn refresh_machines(&mut self) {
        if self.registry.machines.is_empty() {
            self.fleet.unchecked.extend(self.fleet.unavailable.keys().cloned());
        } else {
            // Building the set in bulk takes a tenth of the time of individual inserts.
            let gone = self.fleet.unavailable.keys().filter(|id| !self.registry.agents.contains_key(*id));
            let gone: Vec<AgentId> = gone.cloned().collect();
            self.fleet.unchecked = self.registry.agents.keys().cloned().collect();
            self.fleet.unchecked.extend(gone);
        }

        self.refresh_machines_slice();
    }

    /// Checks one slice of the pending agents and leaves the rest to the next turn. Each agent is checked against the
    /// current schedule, so all agents converge even if it changes in between.
    pub(super) fn refresh_machines_slice(&mut self) {
        for _ in 0..MAX_AGENTS_PER_TURN {
            let Some(id) = self.fleet.unchecked.pop_first() else { return };
            self.refresh_machine_of(&id);
        }

        if !self.fleet.unchecked.is_empty() {
            // Continue immediately, but in a separate turn.
            self.timers.arm(self.now.cluster_ms + 1, Timer::Fleet(FleetTimer::Machines));
        }
    }

    pub(in super::super) fn refresh_machine_of(&mut self, id: &AgentId) {
        let record = self.registry.agents.get(id);
        let machine =
            record.and_then(|record| self.registry.machine_of(record)).filter(|candidate| !candidate.down);
        let new = machine.map(|machine| machine.unavailability);
        let old = match new {
            Some(unavailability) => self.fleet.unavailable.insert(id.clone(), unavailability),
            None => self.fleet.unavailable.remove(id),
        };

        if old != new {
            self.rescind_offers_on(id);
            self.reset_inverse_offers_on(id);
            self.queue_inverse_offers(id);
        }
    }
}
