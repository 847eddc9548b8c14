//! The operator of the sharing workload, who changes quotas, reserves CPUs and submits drivers on the full cluster.

use tepui_proto::resources::Resources;
use tepui_proto::tepui::operator::{DriverSpec, RolePolicy, Supervise};
use tepui_scheduler_core::OperatorCall;
use tepui_scheduler_core::registry::{SHARING_LEVEL, unallocated};
use tepui_scheduler_testing as make;

use super::catalog::{BATCH_ROLE, CARELESS_ROLE, LARGE_ROLE, RESEARCH_ROLE, SILENT_ROLE, WEB_ROLE};
use crate::event::Event;
use crate::event_queue::{MS, SECOND};
use crate::workloads::drivers::DRIVER_NAME;
use crate::workloads::maintenance::quota;
use crate::workloads::operators::CallIntent;
use crate::workloads::tasks;
use crate::world::World;

/// The guarantees, in CPUs, among which the operator chooses. Raising one on a full cluster calls for evictions.
const GUARANTEES: [(&str, &[u64]); 3] =
    [(BATCH_ROLE, &[0, 0, 4, 11]), (RESEARCH_ROLE, &[0, 3, 5]), (CARELESS_ROLE, &[0, 0, 3])];
/// The only limit, in CPUs.
const RESEARCH_LIMIT: u64 = 5;
const MAX_OPEN_DRIVERS: usize = 2;
/// Shorter than a lease, which these drivers do not renew.
const DRIVER_RUN_MS: u64 = 6_000;

impl World {
    pub(crate) fn sharing_operator_step(&mut self, node: usize) {
        if self.nodes[node].registry.feature_level < SHARING_LEVEL {
            return;
        }

        let call = match self.rng.index(100) {
            _ if !self.faulty => self.find_final_change(node),
            0..20 => {
                let (role, choices) = GUARANTEES[self.rng.index(GUARANTEES.len())];
                Some(build_quota(role, choices[self.rng.index(choices.len())]))
            }
            20..35 => self.change_reservation(node),
            35..45 => self.submit_short_driver(node),
            45..47 => return self.isolate_host(),
            47..50 => Some(OperatorCall::SetRolePolicy(RolePolicy {
                role: Some(SILENT_ROLE.to_owned()),
                preemptible: Some(self.rng.percent(50)),
                ..RolePolicy::default()
            })),
            _ => None,
        };
        if let Some(call) = call {
            self.log(|| format!("the operator calls {}", describe_call(&call)));
            self.send_operator_call(node, CallIntent::Other, call);
        }
    }

    /// Returns a call that is still needed to reach the settings of the calm phase.
    pub(super) fn find_final_change(&self, node: usize) -> Option<OperatorCall> {
        let registry = &self.nodes[node].registry;
        let careless = if self.report.seed.is_multiple_of(3) { 3 } else { 0 };
        for (role, cpus) in [(BATCH_ROLE, 2), (RESEARCH_ROLE, 3), (CARELESS_ROLE, careless)] {
            let current = registry.quotas.get(role).and_then(|quota| quota.guarantees.get("cpus"));
            if current.copied().unwrap_or(0) != cpus * 1000 {
                return Some(build_quota(role, cpus));
            }
        }
        None
    }

    /// Reserves one CPU for a role, or releases its reservation on that agent.
    fn change_reservation(&mut self, node: usize) -> Option<OperatorCall> {
        let agent = self.random_agent(node)?;
        let role = [WEB_ROLE, RESEARCH_ROLE][self.rng.index(2)];
        let agents = &self.nodes[node].registry.agents;
        let reserved = |total| unallocated(total).reserved_for(role);

        let operation = if !reserved(agents[&agent].total()).is_empty() {
            make::unreserve(make::reserved("cpus:1", &[role]))
        } else if agents.values().map(|agent| reserved(agent.total())).all(|part: Resources| part.is_empty())
        {
            make::reserve(make::reserved("cpus:1", &[role]))
        } else {
            return None;
        };
        Some(OperatorCall::Operate { agent, operation: Box::new(operation) })
    }

    fn submit_short_driver(&mut self, node: usize) -> Option<OperatorCall> {
        let drivers = self.nodes[node].registry.drivers.values();
        if drivers.filter(|driver| driver.name() != DRIVER_NAME && !driver.has_ended()).count()
            >= MAX_OPEN_DRIVERS
        {
            return None;
        }

        self.sharing.submitted_drivers += 1;
        let role = [WEB_ROLE, RESEARCH_ROLE, LARGE_ROLE][self.rng.index(3)];
        Some(OperatorCall::SubmitDriver(DriverSpec {
            role: Some(role.to_owned()),
            command: Some(tasks::command(DRIVER_RUN_MS, 0)),
            supervise: Some(Supervise { backoff_max_ms: Some(5_000), ..Supervise::default() }),
            ..make::driver_spec(&format!("driver-{}", self.sharing.submitted_drivers), "cpus:1")
        }))
    }

    /// Cuts off a host for longer than the usual faults do, so that its services and drivers are replaced.
    fn isolate_host(&mut self) {
        if !self.network.isolated.is_empty() {
            return;
        }

        let agent = self.rng.index(self.agents.len());
        self.log(|| format!("the host of agent {agent} is isolated"));
        self.report.count("host isolated");
        self.network.isolated.insert(agent);
        let duration = 30 * SECOND + self.rng.between(0, 30_000) * MS;
        self.after(duration, Event::HostReconnected { agent });
    }
}

fn build_quota(role: &str, guarantee: u64) -> OperatorCall {
    let guarantee = (guarantee > 0).then_some(guarantee as f64);
    quota(role, guarantee, (role == RESEARCH_ROLE).then_some(RESEARCH_LIMIT as f64))
}

fn describe_call(call: &OperatorCall) -> String {
    match call {
        OperatorCall::SubmitDriver(spec) => format!("submit {} in role {}", spec.name(), spec.role()),
        OperatorCall::Operate { agent, operation } => format!("{:?} on {agent}", operation.r#type()),
        other => format!("{other:?}"),
    }
}
