//! The driver's framework scheduler: subscribes under a fixed framework ID, maintains the desired number of executors,
//! and shuts them down when the job finishes.
//!
//! ```text
//! offers.rs           launches the standing executors
//! scaler.rs           how many executors the load needs (pure)
//! elastic.rs          applies that number, and launches the extra executors
//! upgrade.rs          replaces the executors of older releases
//! register_report.rs  the registers with the decisions of those two
//! health.rs           why executors are missing or cannot work
//! ```

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::stream_scaling::{SCALING_KEY, StreamScaling};
use tepui_proto::upgrade::{UPGRADE_KEY, UpgradeReport};
use tepui_proto::{drain, fencing};
use tepui_sdk::environment::DriverEnvironment;
use tepui_sdk::scheduler::{DriverError, DriverGone, Event, Events, Handle, Outcome};
use tepui_sdk::v1;
use tepui_std_ext::clock::unix_time_ms;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use self::register_report::RegisterReport;
use self::scaler::Scaler;
use super::demands;
use super::fleet::{ExecutorUpgrade, Fleet, KillTarget};
use super::memory::RoomSearch;
use super::pool::{ConnectedExecutors, PoolEvent};
use super::receivers::ReceiverAgents;
use crate::language::job::Job;
use crate::runtime::python::placement::describe_unfit_agent;
use crate::runtime::receiver::{
    DiskPlacement, WalDirFault, is_agent_probe, list_agent_probes, on_agent_probe,
};
use crate::runtime::wire::ExecutorKind;
use crate::storage::conditions::{Conditions, StallReason};
use crate::storage::register::RegisterStore;
use crate::storage::shared_dirs::{self, SharedDir};

mod elastic;
mod health;
mod offers;
mod register_report;
mod scaler;
mod upgrade;

/// After a driver restart, how long to wait for task reconciliation before launching executors.
const RECONCILE_DELAY: Duration = Duration::from_millis(1500);
/// The same after a replacement on suspicion, by which time all live agents have found the leader.
const SUSPICION_RECONCILE_DELAY: Duration = Duration::from_millis(150);
const DISK_COUNT_INTERVAL: Duration = Duration::from_secs(1);
const AGENT_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest time between two ticks while executors are missing, starting or suspect.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Time beyond this between two ticks is a pause of the driver, and does not count against executors.
const MAX_TICK_GAP: Duration = Duration::from_secs(2);
/// How long to wait for executors to exit when the job finishes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
const KILL_GRACE_MS: u64 = 1000;
const FAILOVER_TIMEOUT_SECONDS: f64 = 3600.0;

pub(super) fn framework_info(job: &Job, environment: &DriverEnvironment) -> v1::FrameworkInfo {
    use v1::framework_info::capability::Type;
    let capability = |kind: Type| v1::framework_info::Capability { r#type: Some(kind as i32) };
    let mut labels = vec![fencing::label(), tepui_proto::upgrade::label()];
    if job.source.has_receivers() {
        labels.push(drain::guard_label());
    }

    v1::FrameworkInfo {
        id: Some(environment.framework_id()),
        name: Some(environment.name.clone()),
        user: Some(job.user.clone().unwrap_or_else(user)),
        roles: vec![job.role.clone()],
        checkpoint: Some(true),
        failover_timeout: Some(FAILOVER_TIMEOUT_SECONDS),
        capabilities: vec![capability(Type::MultiRole), capability(Type::PartitionAware)],
        labels: Some(v1::Labels { labels }),
        ..v1::FrameworkInfo::default()
    }
}

/// Returns the agent of the previous driver, if that was replaced because its host was silent.
pub(super) fn silent_agent() -> Option<String> {
    std::env::var(fencing::SILENT_AGENT).ok()
}

fn user() -> String {
    let uid = nix::unistd::geteuid();
    let account = nix::unistd::User::from_uid(uid).ok().flatten().map(|user| user.name);
    account
        .or_else(|| tepui_proto::role_user::format_name(uid.as_raw()))
        .unwrap_or_else(|| "nobody".to_owned())
}

/// Why the framework scheduler stopped before the job finished.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrameworkError {
    /// The message of the master's `ERROR` event.
    #[error("{0}")]
    Rejected(String),
    #[error("the subscription has ended")]
    SubscriptionEnded,
    #[error(transparent)]
    Subscription(#[from] DriverError),
    #[error(transparent)]
    DriverGone(#[from] DriverGone),
}

/// Keeps executors running through a scheduler driver.
pub(crate) struct FrameworkScheduler {
    job: Job,
    environment: DriverEnvironment,
    /// Name of this driver's sentinel file in the shared directories.
    mark: Option<String>,
    /// The shared directory from which the sentinel file has disappeared, if any.
    lost_dir: Option<SharedDir>,
    /// It has not committed anything yet.
    is_new_job: bool,
    /// The standing executors.
    fleet: Fleet,
    extra: Fleet,
    /// `None` if the number of executors is fixed.
    scaler: Option<Scaler>,
    scaling_report: RegisterReport<StreamScaling>,
    upgrade: ExecutorUpgrade,
    upgrade_report: RegisterReport<UpgradeReport>,
    extra_missing_since: Option<Instant>,
    room_search: RoomSearch,
    /// The offer with room for this driver's successor, and since when it is held.
    held_offer: Option<(v1::OfferId, Instant)>,
    connected: ConnectedExecutors,
    conditions: Conditions,
    pool: mpsc::Sender<PoolEvent>,
    handle: Handle,
    /// The fleet's time at the last tick, and when that was.
    ticked_ms: u64,
    ticked_at: Instant,
    /// The IP addresses of the agents with executors.
    hosts: BTreeMap<String, String>,
    /// When launching may begin. Set on subscription.
    launch_after: Option<Instant>,
    /// Since when executors have been missing.
    missing_since: Option<Instant>,
    /// Since when the fleet has had a shortage.
    shortage_since: Option<Instant>,
    /// Offers have been revived for the current shortage.
    revived: bool,
    /// Whether the last demands that were stated asked for any executor.
    has_demands: bool,
    receivers: Option<ReceiverAgents>,
    /// The receivers' disks, as they were last counted.
    placement: Option<DiskPlacement>,
    /// When the receivers' disks were last counted.
    disks_counted_at: Option<Instant>,
    /// When to probe agents next. Absent without a subscription, because the probes would fill the queue of calls.
    next_probe_at: Option<Instant>,
}

impl FrameworkScheduler {
    pub(super) fn new(
        job: &Job,
        environment: &DriverEnvironment,
        mark: Option<String>,
        connected: ConnectedExecutors,
        conditions: Conditions,
        pool: mpsc::Sender<PoolEvent>,
        handle: Handle,
    ) -> Self {
        let create_fleet = |kind, count| {
            Fleet::new(&job.name, environment.generation, count)
                .with_kind(kind)
                .with_artifacts(job.has_artifacts())
                .with_silent_agent(silent_agent())
        };

        Self {
            job: job.clone(),
            environment: environment.clone(),
            mark,
            lost_dir: None,
            is_new_job: false,
            fleet: create_fleet(ExecutorKind::Standing, job.count_standing_executors()),
            extra: create_fleet(ExecutorKind::Extra, 0),
            scaler: job.find_executor_range().map(Scaler::new),
            scaling_report: RegisterReport::new(SCALING_KEY),
            upgrade: ExecutorUpgrade::new(),
            upgrade_report: RegisterReport::new(UPGRADE_KEY),
            extra_missing_since: None,
            room_search: RoomSearch::default(),
            held_offer: None,
            connected,
            conditions,
            pool,
            handle,
            ticked_ms: 0,
            ticked_at: Instant::now(),
            hosts: BTreeMap::new(),
            launch_after: None,
            missing_since: None,
            shortage_since: None,
            revived: false,
            has_demands: false,
            receivers: ReceiverAgents::of(job),
            placement: None,
            disks_counted_at: None,
            next_probe_at: None,
        }
    }

    /// Marks the job as one that has not committed anything yet.
    pub(super) fn for_new_job(mut self) -> Self {
        self.start_sharing_check();
        self.is_new_job = true;
        Self { fleet: self.fleet.with_driver_agent(std::env::var("MESOS_SLAVE_ID").ok()), ..self }
    }

    /// Marks the cluster as one whose agents may be on other hosts.
    pub(super) fn with_remote_agents(self) -> Self {
        Self { fleet: self.fleet.with_own_agent(std::env::var("MESOS_SLAVE_ID").ok()), ..self }
    }

    /// Returns the handle with which the driver looks for more memory in the offers.
    pub(super) fn room_search(&self) -> RoomSearch {
        self.room_search.clone()
    }

    /// Returns a future that keeps the registers with this scheduler's reports up to date.
    pub(super) fn publish_reports<'a, S: RegisterStore>(
        &self,
        store: &'a S,
    ) -> impl Future<Output = Infallible> + use<'a, S> {
        let scaling = self.scaling_report.clone().publish(store);
        let upgrade = self.upgrade_report.clone().publish(store);
        async move { futures::future::join(scaling, upgrade).await.0 }
    }

    /// Runs until `finished` is canceled, then shuts down all executors.
    ///
    /// # Errors
    /// If the master rejects this framework.
    pub(super) async fn run(
        mut self,
        mut events: Events,
        finished: CancellationToken,
    ) -> Result<(), FrameworkError> {
        let mut changes = self.connected.changes();
        let room_search = self.room_search();
        loop {
            self.tick().await?;

            let is_settled = self.fleet.is_settled() && self.extra.is_settled();
            let pause = if is_settled { DISK_COUNT_INTERVAL } else { TICK_INTERVAL };
            tokio::select! {
                event = events.next() => {
                    let Some(event) = event else { return Err(FrameworkError::SubscriptionEnded) };
                    self.on_event(event).await?;
                }
                () = sleep(pause) => {}
                _ = changes.changed() => {}
                () = room_search.wait_for_start() => self.revived = false,
                () = finished.cancelled() => break,
            }
        }

        self.shut_down(&mut events).await;
        Ok(())
    }

    fn find_fleet(&mut self, task: &str) -> &mut Fleet {
        if ExecutorKind::of(task) == ExecutorKind::Extra { &mut self.extra } else { &mut self.fleet }
    }

    fn list_tasks(&self) -> Vec<KillTarget> {
        [self.fleet.tasks(), self.extra.tasks()].concat()
    }

    fn needs_offers(&self, now_ms: u64) -> bool {
        self.fleet.missing(now_ms) > 0
            || self.extra.missing(now_ms) > 0
            || self.room_search.is_active()
            || self.upgrade.find_wanted_agent(&self.fleet).is_some()
    }

    fn now_ms(&self) -> u64 {
        self.ticked_ms + self.ticked_at.elapsed().min(MAX_TICK_GAP).as_millis() as u64
    }

    async fn on_event(&mut self, event: Event) -> Result<(), FrameworkError> {
        match event {
            Event::Subscribed { again, .. } => {
                let wait = if silent_agent().is_some() {
                    SUSPICION_RECONCILE_DELAY
                } else if self.environment.generation > 1 {
                    RECONCILE_DELAY
                } else {
                    Duration::ZERO
                };
                self.launch_after.get_or_insert_with(|| Instant::now() + wait);
                self.next_probe_at = Some(Instant::now() + AGENT_PROBE_INTERVAL);

                // The decline filters of older masters outlive a connection, so revive again.
                self.revived = false;

                // A leader may have accepted a kill, and failed before it was committed.
                for (task, agent) in [self.fleet.list_killed(), self.extra.list_killed()].concat() {
                    self.kill(&task, agent).await?;
                }
                info!(again, "subscribed");
            }
            Event::Offers(offers) => self.on_offers(offers).await?,
            Event::InverseOffers(offers) => {
                if let Some(receivers) = &self.receivers {
                    self.handle
                        .call(receivers.on_inverse_offers(offers, unix_time_ms(), Instant::now()))
                        .await?;
                    self.disks_counted_at = None;
                }
            }
            Event::Update(status) if is_agent_probe(&status) => on_agent_probe(&self.job, &status),
            Event::Update(status) => {
                let task = status.task_id.as_ref().map(|id| id.value().to_owned()).unwrap_or_default();
                let agent = status.agent_id.as_ref().map(|id| id.value().to_owned());
                info!(
                    task,
                    state = status.state().as_str_name(),
                    message = status.message(),
                    "executor status update"
                );

                let now_ms = self.now_ms();
                if let Some(agent) = &agent {
                    self.record_host(agent, &status);
                    self.on_outcome(&task, agent, &TaskOutcome::of_status(&status)).await;
                    if let Some(reason) = describe_unfit_agent(&self.job, agent, &status) {
                        self.find_fleet(&task).on_unfit(now_ms, agent, reason);
                    }
                }
                self.find_fleet(&task).on_status(now_ms, &task, agent, status.state());

                if was_killed(&status) {
                    let reason = status.message().to_owned();
                    // The inbox is full only if the engine is not reading it, and then no slot is running.
                    let _ = self.pool.try_send(PoolEvent::Killed { executor: task, reason });
                }
            }
            Event::CallFailed(failed) => {
                warn!(call = ?failed.call, outcome = ?failed.outcome, "call failed");
                let had_no_effect = !matches!(failed.outcome, Outcome::Unknown { .. });
                if failed.call == v1::scheduler::call::Type::Accept && had_no_effect {
                    for task in &failed.task_ids {
                        self.find_fleet(task.value()).on_not_launched(task.value());
                    }
                }
            }
            Event::Error(reason) => return Err(FrameworkError::Rejected(reason)),
            Event::Disconnected { reason } => {
                self.next_probe_at = None;
                info!(reason, "disconnected from the master");
            }
            other => debug!(?other, "event"),
        }
        Ok(())
    }

    fn record_host(&mut self, agent: &str, status: &v1::TaskStatus) {
        let mut needed = self.fleet.known_agents();
        needed.extend(self.fleet.list_unresponsive_agents(self.now_ms()));
        self.hosts.retain(|known, _| needed.contains(known.as_str()));

        let networks = status.container_status.iter().flat_map(|container| &container.network_infos);
        if let Some(address) = networks.flat_map(|network| &network.ip_addresses).next() {
            self.hosts.insert(agent.to_owned(), address.ip_address().to_owned());
        }
    }

    /// Handles the exit codes with which an executor reports that it cannot work on its agent.
    async fn on_outcome(&mut self, task: &str, agent: &str, outcome: &TaskOutcome) {
        if let Some(dir) = SharedDir::from_outcome(outcome) {
            self.on_missing_dir(task, agent, dir).await;
        }
        if let Some((receivers, fault)) = self.receivers.as_mut().zip(WalDirFault::from_outcome(outcome)) {
            receivers.on_fault(agent, fault, Instant::now());
            warn!(agent, reason = receivers.describe_fault(), "a receiver has failed");
        }
    }

    /// Handles an executor that missed a shared directory. The agent is not at fault if the driver's sentinel file is
    /// gone here too.
    async fn on_missing_dir(&mut self, task: &str, agent: &str, dir: SharedDir) {
        self.lost_dir = shared_dirs::find_unshared_dir(&self.job, self.mark.as_deref()).await;
        if self.lost_dir.is_none() {
            let description = dir.describe(&self.job);
            warn!(agent, "{description} is missing or not shared on this agent; its executor cannot work");
            let now_ms = self.now_ms();
            self.find_fleet(task).on_unshared(now_ms, agent, dir);
        }
    }

    async fn tick(&mut self) -> Result<(), DriverGone> {
        let now_ms = self.now_ms();
        self.ticked_ms = now_ms;
        self.ticked_at = Instant::now();

        if self.disks_counted_at.is_none_or(|at| at.elapsed() >= DISK_COUNT_INTERVAL) {
            self.update_placement().await?;
        }
        self.update_fleet(now_ms);
        self.scale(now_ms);

        self.connected.set_health(self.pool_health(now_ms));
        self.connected.hold.send_replace(self.describe_hold(now_ms));
        let unfit =
            if self.connected.executors().is_empty() { self.fleet.describe_unfit(now_ms) } else { None };
        self.conditions.set_stall(StallReason::Python, unfit);
        if let Some(receiver) = self.job.source.receiver() {
            // With too few receivers, senders are rejected, so no batch exists that would report the stall.
            let too_few = (self.connected.executors().len() as u64) < receiver.copies;
            let reason = if too_few { self.describe_missing_receivers(now_ms) } else { None };
            let reason = self.receivers.as_ref().and_then(ReceiverAgents::describe_outage).or(reason);
            self.conditions.set_stall(StallReason::Receivers, reason.as_deref());
        }

        let mut surplus =
            if self.job.source.has_receivers() { self.fleet.take_duplicates() } else { Vec::new() };
        surplus.extend(self.fleet.take_surplus(now_ms));
        surplus.extend(self.extra.take_surplus(now_ms));
        for (task, agent) in surplus {
            info!(task, "killing executor that is surplus or did not connect");
            self.connected.mark_surplus(&task);
            self.kill(&task, agent).await?;
        }
        self.replace_outdated_executors(now_ms).await?;

        if !self.fleet.has_shortage(now_ms) {
            self.shortage_since = None;
        } else if self.may_launch() {
            self.shortage_since.get_or_insert_with(Instant::now);
        }

        if self.fleet.missing(now_ms) == 0 {
            self.missing_since = None;
        } else if self.may_launch() && self.missing_since.is_none() {
            self.missing_since = Some(Instant::now());
            self.revived = false;
        }

        if !self.needs_offers(now_ms) {
            self.revived = false;
        } else if self.may_launch() && !self.revived {
            self.revived = true;
            self.handle.revive(Vec::new()).await?;
        }

        self.release_held_offer().await?;
        self.state_demands(now_ms).await?;
        self.probe_agents().await
    }

    /// Counts the receivers' disks, and kills the executors that have handed theirs over.
    async fn update_placement(&mut self) -> Result<(), DriverGone> {
        let Some((receivers, mut placement)) = self.receivers.as_mut().zip(DiskPlacement::of(&self.job))
        else {
            return Ok(());
        };

        let now = Instant::now();
        let released = receivers.list_released(&placement, now);
        let targets = Vec::from_iter(released.iter().flat_map(|agent| self.fleet.take_on_agent(agent)));
        receivers.adjust(&mut placement, &mut self.fleet, now);
        self.fleet.set_receivers(receivers.classify_tasks(&self.connected.stuck_receivers.borrow()));

        self.disks_counted_at = Some(now);
        self.fleet.set_desired(placement.desired_executors());
        self.placement = Some(placement);
        for (task, agent) in targets {
            info!(task, "killing executor that has handed over its WALs");
            self.kill(&task, agent).await?;
        }
        Ok(())
    }

    /// Tells the masters which executors are missing. That is not known before reconciliation, and a guess could cost
    /// other tasks their place.
    async fn state_demands(&mut self, now_ms: u64) -> Result<(), DriverGone> {
        if !self.may_launch() {
            return Ok(());
        }

        let demands = demands::list(now_ms, &self.job, &self.fleet, self.placement.as_ref());
        let had_demands = std::mem::replace(&mut self.has_demands, !demands.is_empty());
        if self.has_demands || had_demands { self.handle.set_demands(demands).await } else { Ok(()) }
    }

    /// Asks at intervals whether the agents of unreachable disks are marked gone, and for the state of untracked
    /// executors.
    async fn probe_agents(&mut self) -> Result<(), DriverGone> {
        if self.next_probe_at.is_none_or(|due_at| Instant::now() < due_at) {
            return Ok(());
        }

        self.next_probe_at = Some(Instant::now() + AGENT_PROBE_INTERVAL);
        let mut probes = list_agent_probes(&self.job);
        for task in self.fleet.list_untracked().chain(self.extra.list_untracked()) {
            probes.push((v1::TaskId { value: Some(task.clone()) }, None));
        }
        if probes.is_empty() { Ok(()) } else { self.handle.reconcile(probes).await }
    }

    fn update_fleet(&mut self, now_ms: u64) {
        let timeout = *self.connected.suspicion_timeout.borrow();
        let timeout_ms = timeout.and_then(|timeout| u64::try_from(timeout.as_millis()).ok());
        self.fleet.on_connected(now_ms, self.connected.executors());
        self.extra.on_connected(now_ms, self.connected.list_executors(ExecutorKind::Extra));

        let silent = self.connected.silent_executors();
        self.fleet.on_silent(&silent, timeout_ms);
        self.extra.on_silent(&silent, timeout_ms);
        if !self.job.source.has_receivers() {
            self.fleet.on_activity(now_ms, self.connected.find_activity(), self.connected.list_failing());
        }

        let has_shared_dirs = !shared_dirs::list_shared(&self.job).is_empty();
        self.connected.peers.send_replace(self.fleet.list_peers(now_ms, has_shared_dirs));
    }

    fn may_launch(&self) -> bool {
        self.launch_after.is_some_and(|at| Instant::now() >= at)
    }

    async fn kill(&self, task: &str, agent: Option<String>) -> Result<(), DriverGone> {
        let task = v1::TaskId { value: Some(task.to_owned()) };
        let agent = agent.map(|agent| v1::AgentId { value: Some(agent) });
        self.handle.kill(task, agent, Some(KILL_GRACE_MS)).await
    }

    // Asks executors to exit, and kills those that do not. Any that remain are removed with the framework, which the
    // masters tear down when its driver has finished.
    async fn shut_down(&mut self, events: &mut Events) {
        self.fleet.retire();
        self.extra.retire();
        self.receivers = None;
        if self.state_demands(self.now_ms()).await.is_err() {
            debug!("the demands ended with the subscription");
        }
        self.connected.stop_all("the job has finished");

        let mut kill_at = Some(Instant::now() + SHUTDOWN_TIMEOUT / 2);
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while !self.list_tasks().is_empty() && Instant::now() < deadline {
            let wait = tokio::time::sleep_until(kill_at.unwrap_or(deadline));
            tokio::select! {
                event = events.next() => match event {
                    Some(event) => if self.on_event(event).await.is_err() { return },
                    None => return,
                },
                () = wait => if kill_at.take().is_some() {
                    for (task, agent) in self.list_tasks() {
                        if self.kill(&task, agent).await.is_err() {
                            return;
                        }
                    }
                }
            }
        }
    }
}

/// Returns whether an executor was probably killed because of its work: by the memory limit or a signal. SIGTERM does
/// not count, since it is sent on request and to every process when an agent or host shuts down. Nor does an eviction,
/// which ends as `TASK_KILLED` whatever the signal, or a kill for the host's lack of memory.
fn was_killed(status: &v1::TaskStatus) -> bool {
    const SIGTERM: u32 = 15;

    let outcome = TaskOutcome::of_status(status);
    if matches!(outcome.cause(), Cause::HostOutOfMemory | Cause::MemoryPressure) {
        return false;
    }

    let limited = status.reason() == v1::task_status::Reason::ContainerLimitationMemory;
    let signaled = outcome.signal.is_some_and(|signal| signal != SIGTERM);
    status.state() == v1::TaskState::TaskFailed && (limited || signaled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_eviction_is_not_blamed_on_the_executors_work() {
        let outcome = TaskOutcome { signal: Some(9), ..TaskOutcome::default() };
        let mut status =
            v1::TaskStatus { tepui_outcome: Some(Box::new(outcome)), ..v1::TaskStatus::default() };
        status.set_state(v1::TaskState::TaskFailed);
        assert!(was_killed(&status));

        status.set_state(v1::TaskState::TaskKilled);
        status.set_reason(v1::task_status::Reason::ContainerPreempted);
        assert!(!was_killed(&status));
    }

    #[test]
    fn the_hosts_lack_of_memory_is_not_blamed_on_the_executors_work() {
        for cause in [Cause::HostOutOfMemory, Cause::MemoryPressure] {
            let outcome = TaskOutcome::from_wait_status(cause, 9);
            let mut status =
                v1::TaskStatus { tepui_outcome: Some(Box::new(outcome)), ..v1::TaskStatus::default() };
            status.set_state(v1::TaskState::TaskFailed);
            assert!(!was_killed(&status), "{cause:?}");
        }
    }
}
