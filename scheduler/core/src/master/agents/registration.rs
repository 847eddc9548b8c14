//! Agent registration (the REGISTER call): admits a new agent, or re-registers a known one and reconciles its tasks.

use std::sync::Arc;

use tepui_proto::placement::find_resource_owner;
use tepui_proto::tepui::agent_link::{AgentTask, Call, Event, call::Register, event};
use tepui_proto::v1::{DomainInfo, TaskState, task_status::Reason};

use super::address_changes::CLAIM_TIMEOUT_MS;
use super::registration_split::{self, SplitError};
use super::session::{AgentSession, RegistrationState};
use crate::ids::{self, AgentId, FrameworkId, TaskKey};
use crate::judge::Observer;
use crate::master::core::{Master, Peer};
use crate::master::effect::{LocalChange, LogLevel};
use crate::master::input::ConnectionId;
use crate::master::proposals::Pending;
use crate::master::timers::Timer;
use crate::registry::{
    AdmitAgent, AgentRecord, DURABILITY_LEVEL, Operation, Outcome, ReregisterAgent, Reregistered, TaskRecord,
    TaskRow,
};
use crate::validation::{self, Rejection};

const RESTORE_SETTLING_MS: u64 = 10_000;

/// Error for a REGISTER or ATTACH call that the master rejects.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegistrationError {
    #[error(transparent)]
    Invalid(#[from] Rejection),
    #[error("agent belongs to cluster {0}")]
    OtherCluster(String),
    #[error("agent has seen epoch {0}")]
    NewerEpoch(u64),
    #[error("agent has a domain, but the master has none")]
    UnexpectedDomain,
    #[error("agent has no domain, and the master requires one")]
    MissingDomain,
    #[error(
        "{claimant} has the ID of the agent at {holder}. If one work directory is a copy of the other, stop the copy's \
         agent and empty its work directory. A host with a new address registers once the old one is silent"
    )]
    IdInUse { holder: String, claimant: String },
    #[error(
        "{claimant} has run beside the agent at {holder} with the same ID, so one work directory is a copy of the \
         other. Stop the copy's agent and empty its work directory. {claimant} can take the ID only after its agent \
         has been stopped for {} seconds",
        CLAIM_TIMEOUT_MS / 1_000
    )]
    Duplicate { holder: String, claimant: String },
}

impl Master {
    pub(crate) fn on_agent_register(&mut self, connection: ConnectionId, stream_id: String, call: Call) {
        self.admit_or_close(connection, call, |master, call| master.register(connection, stream_id, call));
    }

    fn register(
        &mut self,
        connection: ConnectionId,
        stream_id: String,
        call: Call,
    ) -> Result<(), RegistrationError> {
        validation::validate_agent_call(&call)?;
        let accepted_launch_seq = call.accepted_launch_seq.unwrap_or_default();
        let request = call.register.unwrap_or_default();
        self.validate_cluster(request.cluster_id(), request.epoch())?;
        self.validate_domain(request.agent_info.as_ref().and_then(|info| info.domain.as_ref()))?;

        let given: AgentId = ids::from_wire(call.agent_id.as_ref());
        let boot = request.boot_id();
        let mut known = self.pending_boot_ids.get(boot);
        if known.is_none() && !boot.is_empty() {
            known = self.registry.agent_by_boot_id(boot);
        }
        let id = match known {
            // The agent was admitted earlier but missed the response.
            Some(known) if given.as_str().is_empty() => known.clone(),
            _ => given,
        };

        let hostname = request.agent_info.as_ref().map_or("", |info| info.hostname());
        if self.shut_down_if_barred(&id, hostname, request.ip(), connection) {
            return Ok(());
        }

        self.validate_address(&id, &request)?;

        let is_new = id.as_str().is_empty();
        let id = if is_new { self.generate_agent_id() } else { id };
        if !request.boot_id().is_empty() {
            self.pending_boot_ids.insert(request.boot_id().to_owned(), id.clone());
        }

        self.open_agent_session(&id, AgentSession::new(connection, stream_id, call.disk_fault));
        self.propose_registration(&id, connection, is_new, accepted_launch_seq, request);
        Ok(())
    }

    /// Passes the first call of an agent's stream to `admit`. Closes the stream if this master is not serving, or if
    /// the call is rejected.
    pub(super) fn admit_or_close(
        &mut self,
        connection: ConnectionId,
        call: Call,
        admit: impl FnOnce(&mut Self, Call) -> Result<(), RegistrationError>,
    ) {
        if !self.is_serving() {
            self.close(connection);
            return;
        }

        let id: AgentId = ids::from_wire(call.agent_id.as_ref());
        if let Some(observation) = &call.observation {
            self.on_observed(Observer::Agent(id.clone()), observation);
        }
        if self.is_kept_out(&id) && !self.has_new_address(&id, &call) {
            self.close(connection);
            return;
        }

        if let Err(error) = admit(self, call) {
            self.log_rejected_registration(&id, &error);
            self.close(connection);
        }
    }

    /// Probes go to the registered address, so they cannot clear an agent that has left it.
    fn has_new_address(&self, id: &AgentId, call: &Call) -> bool {
        let Some((record, request)) = self.registry.agents.get(id).zip(call.register.as_ref()) else {
            return false;
        };
        let known_port = record.info.as_ref().map(|info| info.port());
        let port = request.agent_info.as_ref().map(|info| info.port());
        record.ip != request.ip() || known_port != port
    }

    fn log_rejected_registration(&mut self, id: &AgentId, error: &dyn std::fmt::Display) {
        let fields = vec![("agent_id", id.to_string()), ("reason", error.to_string())];
        self.log(LogLevel::Warn, "agent registration rejected", fields);
    }

    /// Makes `session` the agent's only session.
    pub(super) fn open_agent_session(&mut self, id: &AgentId, session: AgentSession) {
        self.connections.insert(session.connection, Peer::Agent(id.clone()));
        self.record_host_call(id);
        self.record_agent_heard(id);

        if let Some(old) = self.agents.insert(id.clone(), session) {
            // The agent has abandoned its previous stream.
            self.close(old.connection);
        }
    }

    /// Handles the full state (TELL) of an agent that connected with ATTACH.
    pub(crate) fn on_agent_full_state(&mut self, id: &AgentId, call: Call) {
        let Some(session) = self.agents.get_mut(id) else { return };
        session.state = RegistrationState::Committing;
        let connection = session.connection;

        let accepted = call.accepted_launch_seq.unwrap_or_default();
        let request = call.register.unwrap_or_default();
        if let Err(error) = self.validate_address(id, &request) {
            self.log_rejected_registration(id, &error);
            self.on_registration_failed(id, connection);
            return;
        }

        if !request.boot_id().is_empty() {
            self.pending_boot_ids.insert(request.boot_id().to_owned(), id.clone());
        }
        self.propose_registration(id, connection, false, accepted, request);
    }

    /// Checks that the agent belongs to this cluster and has not seen a newer epoch than this leader's.
    pub(super) fn validate_cluster(&self, cluster: &str, epoch: u64) -> Result<(), RegistrationError> {
        if !cluster.is_empty() && !self.registry.is_or_succeeds(cluster) {
            return Err(RegistrationError::OtherCluster(cluster.to_owned()));
        }
        if epoch > self.registry.epoch {
            return Err(RegistrationError::NewerEpoch(epoch));
        }
        Ok(())
    }

    pub(super) fn validate_domain(&self, domain: Option<&DomainInfo>) -> Result<(), RegistrationError> {
        if domain.is_some() && self.identity.domain.is_none() {
            return Err(RegistrationError::UnexpectedDomain);
        }
        if domain.is_none() && self.config.require_agent_domain {
            return Err(RegistrationError::MissingDomain);
        }
        Ok(())
    }

    /// Sends SHUTDOWN to an agent that is gone or whose machine is down. Returns whether it did.
    pub(crate) fn shut_down_if_barred(
        &mut self,
        id: &AgentId,
        hostname: &str,
        ip: &str,
        connection: ConnectionId,
    ) -> bool {
        if self.registry.is_gone(id) && !mutant!("gone-agent-taken-back") {
            self.shut_down_agent(connection, "the agent was removed from the cluster");
            return true;
        }

        let down = self.registry.machine_at(hostname, ip).is_some_and(|machine| machine.down);
        if down && !mutant!("machine-down-and-agent-taken") {
            self.shut_down_agent(connection, "the agent's machine is down for maintenance");
            return true;
        }
        false
    }

    fn is_of_former_cluster(&self, request: &Register) -> bool {
        self.registry.former_clusters.iter().any(|former| former.cluster_id == request.cluster_id())
    }

    /// Returns whether a restored cluster's leader is so new that its level may still rise, and that agents which its
    /// state lacks may still arrive.
    pub(crate) fn is_settling_after_restore(&self) -> bool {
        !self.registry.former_clusters.is_empty()
            && self.now.cluster_ms < self.registry.lead_since_ms() + RESTORE_SETTLING_MS
    }

    fn propose_registration(
        &mut self,
        id: &AgentId,
        connection: ConnectionId,
        is_new: bool,
        accepted: u64,
        mut request: Register,
    ) {
        // Only this registration can tell which volumes are newer than a backup of a lower level. The agent retries.
        let awaits_level = self.registry.feature_level < DURABILITY_LEVEL && self.is_settling_after_restore();
        let has_job_volumes = || request.resources.iter().any(|item| find_resource_owner(item).is_some());
        if awaits_level && self.is_of_former_cluster(&request) && has_job_volumes() {
            self.on_registration_failed(id, connection);
            return;
        }

        request.tasks.retain(|task| !self.is_completed(task));
        let unacknowledged = request.tasks.iter().filter(|task| task.unacknowledged.is_some());
        self.reconcile_queue.expect_resends(id, unacknowledged.map(task_key).collect());
        if !request.tasks.is_empty() {
            self.lost_kill_agents().insert(id.clone());
        }

        let operations = match self.build_registration(id, is_new, accepted, request) {
            Ok(operations) => operations,
            Err(error) => {
                self.log_rejected_registration(id, &error);
                self.on_registration_failed(id, connection);
                return;
            }
        };

        let count = operations.len();
        for (number, operation) in (1..).zip(operations) {
            let last = number == count;
            self.propose(operation, Pending::Registration { agent: id.clone(), connection, last });
        }
    }

    /// Returns whether the framework has acknowledged the terminal update of a task that an agent still reports,
    /// because the acknowledgement did not reach the agent.
    ///
    /// The registry would adopt such a task, and list it as completed a second time. It needs no record: the agent
    /// retries the update, and the framework's next acknowledgement is forwarded.
    fn is_completed(&self, task: &AgentTask) -> bool {
        let terminal = task.latest_status.as_ref().filter(|status| status.state().is_terminal());
        let Some(uuid) = terminal.and_then(|status| status.uuid.as_ref()).filter(|uuid| !uuid.is_empty())
        else {
            return false;
        };

        let key = task_key(task);
        if self.registry.tasks.contains_key(&key) {
            return self.reports.is_acknowledged(uuid);
        }

        let mut history = self.registry.history.get(&key.framework).into_iter().flatten().rev();
        history.any(|row| row.key == key && *row.status_uuid() == **uuid)
    }

    fn build_registration(
        &self,
        id: &AgentId,
        is_new: bool,
        accepted: u64,
        request: Register,
    ) -> Result<Vec<Operation>, SplitError> {
        let follows_restore =
            self.registry.feature_level >= DURABILITY_LEVEL && self.is_of_former_cluster(&request);

        let mut info = request.agent_info.unwrap_or_default();
        info.id = Some(id.to_proto());
        let info = Some(info);
        let version = request.version.unwrap_or_default();
        let boot_id = request.boot_id.unwrap_or_default();
        let ip = request.ip.unwrap_or_default();

        if is_new && request.tasks.is_empty() && request.executors.is_empty() && accepted == 0 {
            return Ok(vec![Operation::AdmitAgent(AdmitAgent { info, version, boot_id, ip })]);
        }

        let mut tasks = request.tasks;
        for task in &mut tasks {
            // Only a launch issues a token. An agent could otherwise report a task with the digest of its own.
            if let Some(labels) = task.task.as_mut().and_then(|info| info.labels.as_mut()) {
                labels.labels.retain(|label| label.key() != tepui_proto::child_driver::DIGEST_LABEL);
            }

            let framework = task.framework_id.as_ref().map_or("", |id| id.value());
            for status in [&mut task.unacknowledged, &mut task.latest_status].into_iter().flatten() {
                self.trim_outcome(framework, status);
            }
        }

        registration_split::split(ReregisterAgent {
            info,
            version,
            boot_id,
            ip,
            accepted_launch_seq: accepted,
            tasks,
            executors: request.executors,
            frameworks: request.frameworks,
            framework_grace_ms: self.config.framework_grace_ms,
            resources: request.resources,
            resources_version: request.resources_version.unwrap_or_default(),
            orphaned_volumes: request.orphaned_volumes,
            follows_restore,
            ..Default::default()
        })
    }

    fn generate_agent_id(&mut self) -> AgentId {
        let id = format!("{}-S{}", self.identity.master_id, self.next_agent_id);
        self.next_agent_id += 1;
        AgentId::from(id)
    }

    pub(crate) fn shut_down_agent(&mut self, connection: ConnectionId, message: &str) {
        let event = Event {
            r#type: Some(event::Type::Shutdown as i32),
            shutdown: Some(event::Shutdown { message: Some(message.to_owned()) }),
            ..Default::default()
        };
        self.send_on_agent_stream(connection, event);
        self.close(connection);
    }

    /// Handles a committed part of a multi-part registration, other than the last, which completes it.
    pub(crate) fn on_registration_part_applied(
        &mut self,
        id: &AgentId,
        connection: ConnectionId,
        outcome: Outcome,
    ) {
        let Outcome::Reregistered(difference) = outcome else {
            return self.on_registration_applied(id, connection, outcome);
        };

        self.usage.mark_dirty(id);
        for key in &difference.returned {
            self.send_returned_task_status(key);
        }

        if let Some(session) = self.agents.get_mut(id).filter(|session| session.connection == connection) {
            session.difference.missing.extend(difference.missing);
            session.difference.id_used_elsewhere.extend(difference.id_used_elsewhere);
        }
    }

    pub(crate) fn on_registration_applied(
        &mut self,
        id: &AgentId,
        connection: ConnectionId,
        outcome: Outcome,
    ) {
        self.complete_registration(id, connection, outcome, false);
    }

    /// Completes the re-registration of an agent whose state digest was confirmed. The allocator state that this master
    /// prepared as a standby is still valid.
    pub(crate) fn complete_reregistration(&mut self, id: &AgentId, connection: ConnectionId) {
        let is_allocator_current =
            !self.has_unknown_outcome && self.usage.has_agent(id) && !self.warmup.agents.contains(id);
        self.complete_registration(
            id,
            connection,
            Outcome::Reregistered(Reregistered::default()),
            is_allocator_current,
        );
    }

    /// Handles the outcome of a registration. `is_allocator_current` means that the allocator already has the agent's
    /// resources and usage, as prepared by the standby warm-up. Only `complete_reregistration` can pass `true`.
    fn complete_registration(
        &mut self,
        id: &AgentId,
        connection: ConnectionId,
        outcome: Outcome,
        is_allocator_current: bool,
    ) {
        let is_current_stream = self.agents.get(id).is_some_and(|session| session.connection == connection);
        if let Outcome::Rejected(rejection) = &outcome {
            self.log(LogLevel::Warn, "agent registration rejected", vec![("reason", rejection.to_string())]);
            self.on_registration_failed(id, connection);
            return;
        }

        // The registry has changed, whether or not the agent is still connected.
        self.remove_pending_boot_id(id);
        self.refresh_machine_of(id);
        if !is_allocator_current {
            // The agent's report may have changed its usage, even if it has disconnected since.
            self.usage.mark_dirty(id);
        }
        if let Outcome::Reregistered(difference) = &outcome {
            // This is the only chance to report them: a later registration does not see these tasks as returned.
            for key in &difference.returned {
                self.send_returned_task_status(key);
            }
        }
        self.arm_framework_deadlines_on(id);

        if !is_current_stream {
            // The stream has closed. If there is a newer one, its registration is in flight.
            if !self.agents.contains_key(id) {
                self.disconnect_agent(id);
            }
            return;
        }

        let mut earlier_parts = Reregistered::default();
        if let Some(session) = self.agents.get_mut(id) {
            session.state = RegistrationState::Registered;
            earlier_parts = std::mem::take(&mut session.difference);
        }
        self.timers.cancel(&Timer::Agent(id.clone()));
        self.cancel_removal(id);
        match &outcome {
            Outcome::Reregistered(_) => self.view.counters.reregistrations += 1,
            _ => self.view.counters.registrations += 1,
        }

        self.reregistrations.connected.insert(id.clone());
        self.resume_offers_on(id, is_allocator_current);

        self.log(LogLevel::Info, "agent registered", vec![("agent_id", id.to_string())]);
        self.notify_changed(LocalChange::Agent(id.clone()));

        // The agent ignores other events until it has REGISTERED. Its resources precede the launches that are resent
        // below, which may use their volumes.
        self.send_registered(id);
        self.send_resources(id);
        self.log_orphaned_volumes(id);
        self.arm_ping(connection);

        if let Outcome::Reregistered(mut difference) = outcome {
            self.send_display_state(id);
            difference.missing.extend(earlier_parts.missing);
            difference.id_used_elsewhere.extend(earlier_parts.id_used_elsewhere);
            self.reconcile_agent_tasks(id, difference);
            self.kill_drained_tasks(id);
        }

        self.queue_inverse_offers(id);
        self.release_reconcile_requests(id);
    }

    /// Rescinds the offers from an agent's previous session, and lets the allocator make new ones if it may.
    fn resume_offers_on(&mut self, id: &AgentId, is_allocator_current: bool) {
        self.rescind_offers_on(id);

        let is_offered = |record: &Arc<AgentRecord>| !record.deactivated && record.unreachable_ms.is_none();
        if is_allocator_current
            && !self.publish_disk_fault(id)
            && !self.judge.is_isolated(id)
            && self.registry.agents.get(id).is_some_and(is_offered)
        {
            self.allocator.activate_agent(id);
        } else {
            self.sync_allocator_agent(id);
        }
    }

    fn send_registered(&mut self, id: &AgentId) {
        let former = self.registry.former_clusters.iter();
        let registered = event::Registered {
            agent_id: Some(id.to_proto()),
            cluster_id: Some(self.registry.cluster_id.to_string()),
            former_cluster_ids: former.map(|former| former.cluster_id.clone()).collect(),
            ping_interval_ms: Some(self.config.agent_ping_interval_ms),
            ping_timeouts: Some(self.config.agent_ping_timeouts),
            masters: self.reregistrations.masters.clone(),
            calls_together: Some(validation::MAX_AGENT_BATCH_CALLS),
        };

        self.send_to_agent(
            id,
            Event {
                r#type: Some(event::Type::Registered as i32),
                registered: Some(registered),
                ..Default::default()
            },
        );
    }

    /// Arms the failover deadline of disconnected frameworks with tasks on this agent, including frameworks that only
    /// the agent knew, so that they are eventually removed.
    fn arm_framework_deadlines_on(&mut self, id: &AgentId) {
        let keys = self.registry.tasks_by_agent.get(id).into_iter().flat_map(|rows| rows.keys());
        let mut frameworks: Vec<FrameworkId> = keys.map(|key| key.framework.clone()).collect();
        // The keys are sorted.
        frameworks.dedup();

        for framework in frameworks {
            let live = self.frameworks.get(&framework).is_some_and(|session| session.stream.is_some());
            if !live {
                self.arm_framework_deadline(&framework);
            }
        }
    }

    pub(crate) fn on_registration_failed(&mut self, id: &AgentId, connection: ConnectionId) {
        if let Some(session) = self.agents.get(id) {
            if session.connection != connection {
                // The agent has reconnected since.
                return;
            }
            self.agents.remove(id);
            self.close(connection);
        }

        if let Some(record) = self.registry.agents.get(id)
            && self.registry.is_agent_connected(record)
        {
            self.disconnect_agent(id);
        } else {
            // The previous deadline may have fired while the agent had a session, even if it has disconnected since.
            self.arm_agent_deadline(id);
        }
    }

    /// Reconciles the tasks of a re-registered agent with the registry.
    fn reconcile_agent_tasks(&mut self, id: &AgentId, difference: Reregistered) {
        let mut missing: Vec<_> =
            difference.missing.iter().filter_map(|key| self.registry.task(key)).collect();
        // Resend in launch order: the agent rejects sequence numbers below the last one it accepted.
        missing.sort_by_key(|record| record.launch_seq);
        for record in missing {
            self.reconcile_missing_task(id, &record);
        }

        for key in difference.id_used_elsewhere {
            self.send_to_agent(id, kill_event(&key, None));
        }

        // Repeat the kills that the agent may have missed.
        let mut gone = std::collections::BTreeSet::<FrameworkId>::new();
        let mut to_kill = Vec::new();
        for row in self.registry.rows_on(id) {
            if self.registry.is_orphan(&row.key) {
                gone.insert(row.key.framework.clone());
            } else if !row.undelivered && !row.state().is_terminal() && row.kill_requested {
                to_kill.push(row.clone());
            }
        }
        for row in to_kill {
            if let Some(marker) = row.decode().kill {
                self.send_to_agent(id, kill_event(&row.key, marker.kill_policy));
            }
        }
        self.resend_lost_kills(id);

        // Shut down what still runs for removed frameworks.
        let executors = self.registry.executors_on(id).map(|(key, _)| &key.framework);
        gone.extend(executors.filter(|id| !self.registry.frameworks.contains_key(*id)).cloned());
        for framework in gone {
            self.send_shutdown_framework(id, &framework);
        }
    }

    /// Handles a task that the agent did not report: resends the launch if it never arrived, and otherwise asks the
    /// agent to reconcile it.
    fn reconcile_missing_task(&mut self, id: &AgentId, record: &TaskRecord) {
        let key = record.key();
        let accepted = self.registry.agents.get(id).map_or(0, |agent| agent.accepted_launch_seq);
        let info = record.info.as_deref().cloned().or_else(|| self.large_tasks.get(&key).cloned());
        let undelivered = record.launch_seq > accepted && !self.registry.is_orphan(&key);

        let is_launch_pending = undelivered && record.unreachable_wall_ms.is_none();
        let pending_launch = if is_launch_pending { info } else { None };
        match pending_launch {
            Some(_) if self.is_killed_with_its_group(record) => {
                self.report_killed_before_launch(&key, record.agent_id())
            }
            Some(_) if self.registry.agents.get(id).is_some_and(|agent| agent.is_draining()) => {
                let message = "the agent is being drained";
                self.drop_undelivered(&key, id.clone(), Reason::AgentDraining, message);
            }
            Some(_) if self.registry.is_overcommitted(id) => {
                let message = "the agent re-registered with fewer resources";
                self.drop_undelivered(&key, id.clone(), Reason::ResourcesUnknown, message);
            }
            Some(_) if mutant!("launch-not-repeated") => {}
            Some(info) => self.send_launch(id, &key, info, record.launch_seq),
            None => {
                let reconcile = event::Reconcile {
                    framework_id: Some(key.framework.to_proto()),
                    task_id: Some(key.task.to_proto()),
                    launch_seq: Some(record.launch_seq),
                    was_accepted: Some(record.launch_seq <= accepted),
                };
                self.send_to_agent(
                    id,
                    Event {
                        r#type: Some(event::Type::Reconcile as i32),
                        reconcile: Some(reconcile),
                        ..Default::default()
                    },
                );
            }
        }
    }

    fn is_killed_with_its_group(&self, record: &TaskRecord) -> bool {
        let framework = record.key().framework;
        let agent = record.agent_id();
        let mut group = self.registry.tasks_between(&framework, &agent);
        let same = |other: &TaskRow| record.group_seq != 0 && other.group_seq == record.group_seq;
        record.kill.is_some() || group.any(|other| same(other) && other.kill_requested)
    }

    /// Sends the actual state of a task that was previously reported lost or unreachable.
    fn send_returned_task_status(&mut self, key: &TaskKey) {
        let Some(record) = self.registry.task(key) else { return };
        let state = record.state();
        // A terminal update comes from the agent itself, with a UUID to acknowledge.
        if state.is_terminal() || state == TaskState::TaskStaging {
            return;
        }

        let agent = Some(record.agent_id().to_proto());
        let mut status =
            self.build_status(key, agent, state, Reason::AgentReregistered, "agent re-registered");

        // Copy health, check and container status from the last status with this state.
        let known =
            record.task.iter().flat_map(|task| &task.statuses).rfind(|earlier| earlier.state() == state);
        if let Some(known) = known {
            status.healthy = known.healthy;
            status.check_status = known.check_status;
            status.container_status = known.container_status.clone();
        }

        self.send_update(&key.framework, status, state);
    }
}

fn task_key(task: &AgentTask) -> TaskKey {
    TaskKey {
        framework: ids::from_wire(task.framework_id.as_ref()),
        task: ids::from_wire(task.task.as_ref().and_then(|info| info.task_id.as_ref())),
    }
}

/// Builds a KILL_TASK event for an agent.
pub(crate) fn kill_event(key: &TaskKey, kill_policy: Option<tepui_proto::v1::KillPolicy>) -> Event {
    Event {
        r#type: Some(event::Type::KillTask as i32),
        kill_task: Some(event::KillTask {
            framework_id: Some(key.framework.to_proto()),
            task_id: Some(key.task.to_proto()),
            kill_policy,
            max_grace_ms: None,
        }),
        ..Default::default()
    }
}
