//! Executor accounting: tracks running executors against the desired count. Pure, with time passed as an argument.
//!
//! A task counts while it is connected or may still connect: it is starting, or it was running when this driver took
//! over and has not reconnected yet. Task IDs are never reused.
//!
//! A *suspect* task, whose host may have lost power, does not count, and its replacement goes to another agent. It is
//! killed only after the longer timeouts below, so a wrong suspicion costs no more than a surplus executor.
//!
//! The driver itself may be the one that is cut off. So it kills a running executor on another host only with evidence
//! against that executor, and otherwise leaves the decision to the masters' failure detector.
//!
//! Only a second executor can show whether a job's only one is stuck or has much to compute. So a late batch gets a
//! *spare* on another agent, and both stay until neither runs a slot.

use std::collections::{BTreeMap, BTreeSet};

use tepui_sdk::v1::TaskState;

pub(super) use self::upgrade::ExecutorUpgrade;
use super::observer::{Contact, Peer};
use crate::runtime::wire::ExecutorKind;
use crate::storage::shared_dirs::SharedDir;

mod upgrade;

/// Timeout for a launched task that is neither running nor connected.
const STARTUP_TIMEOUT_MS: u64 = 60_000;
/// The same for a task that first downloads artifacts. Its replacement would start that download from the beginning.
const FETCH_TIMEOUT_MS: u64 = 600_000;
/// Timeout for a running task that has never connected. It may be waiting for the shared directories.
const CONNECT_TIMEOUT_MS: u64 = 20_000;
/// Timeout for a running task to reconnect. Executors find a new driver within a second or two.
const RECONNECT_TIMEOUT_MS: u64 = 5_000;
/// The same while no executor on another agent responds, and either end may be at fault. The leader acts sooner.
const ISOLATED_TIMEOUT_MS: u64 = 30_000;
/// A running task that is not connected is reported to the failure detector after this time.
const ABSENCE_REPORT_MS: u64 = 2_000;
/// How long an executor on a vacated agent may be disconnected. No successor could serve its WALs.
const VACATED_TIMEOUT_MS: u64 = 120_000;
/// A task that has not started or reconnected after this many suspicion timeouts is suspect.
const ABSENCE_SUSPICION_TIMEOUTS: u64 = 3;
/// An agent that lacks the shared directories gets no executor for this long, after which it may have been fixed.
const EXCLUSION_MS: u64 = 300_000;
/// The same for an agent that lacks the job's interpreter or cannot start its image.
const UNFIT_EXCLUSION_MS: u64 = 30_000;
/// If no agent has had the shared directories, how long to wait for one that does.
const SHARED_DIR_TIMEOUT_MS: u64 = 10_000;
/// After this time, a job is no longer stopped because only its driver's agent has the shared directories.
const STARTUP_PERIOD_MS: u64 = 60_000;

#[derive(Clone, Debug, Default)]
struct ExecutorTask {
    agent: Option<String>,
    running: bool,
    /// Launched by this driver, and never connected.
    awaiting_connect: bool,
    /// Found running, and never connected. It may be unable to work with this driver.
    is_inherited: bool,
    /// When it entered its current state or lost its connection.
    since_ms: u64,
    killed: bool,
    /// It has stopped responding, or was on the silent host of the previous driver.
    is_silent: bool,
}

/// A task to kill, and its agent if known.
pub(crate) type KillTarget = (String, Option<String>);

/// What is known about the executors that serve a WAL disk, by task ID.
#[derive(Debug, Default)]
pub(super) struct ReceiverTasks {
    /// They may be accepting records, and nothing shows that a restart would help.
    pub(super) spared: BTreeSet<String>,
    /// They cannot accept records, and too few others can. They keep serving their WALs beside a replacement.
    pub(super) impaired: BTreeSet<String>,
}

/// What the executors that respond are doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotActivity {
    Idle,
    Running,
    /// The batch has waited for its next slot far longer than usual.
    Late,
}

/// The executors of one job and one kind, as this driver generation knows them.
#[derive(Debug, Default)]
pub(crate) struct Fleet {
    job: String,
    generation: u64,
    kind: ExecutorKind,
    /// The job's `executors.count`, or the number that its load needs.
    configured: u32,
    /// Exceeds `configured` if more agents than that have a WAL disk.
    desired: u32,
    launched: u64,
    startup_timeout_ms: u64,
    tasks: BTreeMap<String, ExecutorTask>,
    connected: BTreeSet<String>,
    suspicion_timeout_ms: Option<u64>,
    /// The agent whose silence caused this driver's launch.
    silent_agent: Option<String>,
    /// The driver's agent, while executors on it do not count as proof that the directories are shared.
    driver_agent: Option<String>,
    /// An executor has found the shared directories.
    sharing_confirmed: bool,
    /// Agents whose last executor missed a shared directory: which directory, and when.
    unshared_agents: BTreeMap<String, (SharedDir, u64)>,
    /// Agents that could not run the job's Python: why, and when.
    unfit_agents: BTreeMap<String, (String, u64)>,
    /// Agents whose receivers are handing over their WALs.
    vacated_agents: BTreeSet<String>,
    /// The driver's agent, unless all agents are on one host.
    own_agent: Option<String>,
    receivers: ReceiverTasks,
    /// Agents whose executors have become unreachable, until those return or are replaced.
    lost_agents: BTreeSet<String>,
    /// Until when the driver counts as cut off. After a repair, its executors do not all reconnect at once.
    cut_off_until_ms: u64,
    /// The executor for which a spare is wanted.
    late_task: Option<String>,
    /// The executors whose last attempt has failed. They are the first to be surplus.
    failing: BTreeSet<String>,
    /// The executor that starts beside one of an older release. It does not count until it takes that one's place.
    successor: Option<String>,
}

impl Fleet {
    pub(super) fn new(job: &str, generation: u64, desired: u32) -> Self {
        Self {
            job: job.to_owned(),
            generation,
            configured: desired,
            desired,
            startup_timeout_ms: STARTUP_TIMEOUT_MS,
            ..Self::default()
        }
    }

    pub(super) fn with_kind(self, kind: ExecutorKind) -> Self {
        Self { kind, ..self }
    }

    /// Sets the driver's agent for a new job. If only that agent has the directories, the job would not survive its
    /// loss.
    pub(super) fn with_driver_agent(self, driver_agent: Option<String>) -> Self {
        Self { driver_agent, ..self }
    }

    /// Gives executors more time to start if they download artifacts.
    pub(super) fn with_artifacts(self, has_artifacts: bool) -> Self {
        Self { startup_timeout_ms: if has_artifacts { FETCH_TIMEOUT_MS } else { STARTUP_TIMEOUT_MS }, ..self }
    }

    /// Sets the agent whose executors the driver does not wait for.
    pub(super) fn with_silent_agent(self, silent_agent: Option<String>) -> Self {
        Self { silent_agent, ..self }
    }

    /// Sets the driver's agent in a cluster with links that can break.
    pub(super) fn with_own_agent(self, own_agent: Option<String>) -> Self {
        Self { own_agent, ..self }
    }

    pub(super) fn set_receivers(&mut self, receivers: ReceiverTasks) {
        self.receivers = receivers;
    }

    pub(super) fn on_status(&mut self, now_ms: u64, task: &str, agent: Option<String>, state: TaskState) {
        self.lost_agents.retain(|lost| Some(lost) != agent.as_ref());
        if state.is_unreachable() {
            self.lost_agents.extend(agent.clone());
        }

        if state.is_terminal() || state.is_unreachable() || state == TaskState::TaskUnknown {
            self.tasks.remove(task);
            return;
        }

        let running = state == TaskState::TaskRunning;
        let fresh = ExecutorTask {
            agent: agent.clone(),
            running,
            awaiting_connect: false,
            is_inherited: true,
            since_ms: now_ms,
            killed: false,
            is_silent: agent.is_some() && agent == self.silent_agent,
        };

        let executor = self.tasks.entry(task.to_owned()).or_insert(fresh);
        executor.agent = agent.or(executor.agent.take());
        if running && !executor.running {
            executor.running = true;
            executor.since_ms = now_ms;
        }
    }

    pub(super) fn on_connected(&mut self, now_ms: u64, executors: impl IntoIterator<Item = String>) {
        let connected: BTreeSet<String> = executors.into_iter().collect();
        for disconnected in self.connected.difference(&connected) {
            if let Some(executor) = self.tasks.get_mut(disconnected) {
                executor.since_ms = now_ms;
            }
        }

        for task in &connected {
            let Some(executor) = self.tasks.get_mut(task) else { continue };
            executor.awaiting_connect = false;
            executor.is_inherited = false;
            if let Some(agent) = &executor.agent {
                self.unshared_agents.remove(agent);
                self.unfit_agents.remove(agent);
                self.sharing_confirmed |= self.driver_agent.as_ref() != Some(agent);
            }
        }

        // No executor is going to show that such an agent has been repaired.
        if self.desired == 0 {
            self.unshared_agents.retain(|_, (_, at_ms)| now_ms < *at_ms + EXCLUSION_MS);
        }

        if now_ms >= STARTUP_PERIOD_MS {
            self.driver_agent = None;
        }
        self.sharing_confirmed |= self.driver_agent.is_none() && !connected.is_empty();
        self.connected = connected;
        if self.is_settled() {
            self.lost_agents.clear();
        }
    }

    /// Updates which of the connected executors are silent. One that disconnects keeps its last state.
    pub(super) fn on_silent(&mut self, silent: &BTreeSet<String>, suspicion_timeout_ms: Option<u64>) {
        self.suspicion_timeout_ms = suspicion_timeout_ms;
        for (task, executor) in self.tasks.iter_mut().filter(|(task, _)| self.connected.contains(*task)) {
            executor.is_silent = silent.contains(task);
        }
    }

    /// Decides whether a job without receivers needs a spare executor.
    pub(super) fn on_activity(&mut self, now_ms: u64, activity: SlotActivity, failing: BTreeSet<String>) {
        self.failing = failing;

        // A spare that misses the shared directories would stop a new job.
        let may_have_spare = self.configured == 1 && self.own_agent.is_some() && self.sharing_confirmed;
        if may_have_spare && self.desired > 0 {
            self.late_task = self.find_late_task(now_ms, activity);
            self.desired = self.configured + u32::from(self.wants_spare());
        }
    }

    fn find_late_task(&self, now_ms: u64, activity: SlotActivity) -> Option<String> {
        let Some(late_task) = &self.late_task else {
            return if activity == SlotActivity::Late { self.working().next().cloned() } else { None };
        };

        let is_undecided = match activity {
            SlotActivity::Late => true,
            SlotActivity::Running => self.missing(now_ms) == 0,
            // A spare that is still starting would become surplus in the middle of a slot.
            SlotActivity::Idle => self.missing(now_ms) == 0 && self.working().count() == 1,
        };
        (is_undecided && self.working().any(|task| task == late_task)).then(|| late_task.clone())
    }

    pub(super) fn wants_spare(&self) -> bool {
        self.late_task.is_some()
    }

    fn is_suspect(&self, now_ms: u64, task: &str, executor: &ExecutorTask) -> bool {
        if executor.is_silent {
            return true;
        }

        let may_be_fetching = !executor.running && self.startup_timeout_ms == FETCH_TIMEOUT_MS;
        let may_await_dirs = executor.running && executor.awaiting_connect;
        if self.connected.contains(task) || may_be_fetching || may_await_dirs {
            return false;
        }

        let absent_ms = now_ms.saturating_sub(executor.since_ms);
        self.suspicion_timeout_ms
            .is_some_and(|timeout_ms| absent_ms / ABSENCE_SUSPICION_TIMEOUTS >= timeout_ms)
    }

    /// Returns the connected executors that are not silent, impaired, being killed or a successor.
    fn working(&self) -> impl DoubleEndedIterator<Item = &String> {
        self.connected.iter().filter(|task| {
            self.tasks.get(*task).is_none_or(|executor| !executor.is_silent && !executor.killed)
                && !self.receivers.impaired.contains(*task)
                && self.successor.as_ref() != Some(*task)
        })
    }

    /// Returns the executor's agent, if a link lies between that and the driver.
    fn find_remote_agent<'a>(&self, executor: &'a ExecutorTask) -> Option<&'a String> {
        let own_agent = self.own_agent.as_ref()?;
        executor.agent.as_ref().filter(|agent| *agent != own_agent)
    }

    /// Returns the executors on other agents that respond, or should. A new one may be waiting for shared directories.
    pub(super) fn list_peers(&self, now_ms: u64, has_shared_dirs: bool) -> Vec<Peer> {
        let mut peers = Vec::new();
        for (task, executor) in self.tasks.iter().filter(|(_, executor)| executor.running && !executor.killed)
        {
            let Some(agent) = self.find_remote_agent(executor) else { continue };
            let dirs_ms =
                if has_shared_dirs && executor.awaiting_connect { SHARED_DIR_TIMEOUT_MS } else { 0 };
            let is_late = now_ms.saturating_sub(executor.since_ms) >= ABSENCE_REPORT_MS + dirs_ms;

            let contact = match (self.connected.contains(task), executor.is_silent) {
                (true, false) => Contact::Responds,
                (true, true) => Contact::Silent,
                (false, is_silent) if is_silent || is_late => Contact::Absent,
                (false, _) => continue,
            };
            peers.push(Peer { task: task.clone(), agent: agent.clone(), contact });
        }
        peers
    }

    /// Returns the agents whose executors are missing because they do not respond or cannot work.
    pub(super) fn list_unresponsive_agents(&self, now_ms: u64) -> BTreeSet<&str> {
        let suspects = self.tasks.iter().filter(|(task, executor)| {
            self.is_suspect(now_ms, task, executor) || self.receivers.impaired.contains(*task)
        });
        let agents = suspects.filter_map(|(_, executor)| executor.agent.as_ref());
        agents.chain(&self.lost_agents).map(String::as_str).collect()
    }

    /// Returns whether no executor on another agent works.
    fn is_isolated(&self) -> bool {
        let mut working = self.working().filter_map(|task| self.tasks.get(task));
        !working.any(|executor| self.find_remote_agent(executor).is_some())
    }

    /// Executors on several agents do not freeze at once, so the fault is then that of the driver's host.
    fn is_cut_off(&self) -> bool {
        let running = self.tasks.values().filter(|executor| executor.running && !executor.killed);
        let agents: BTreeSet<&String> =
            running.filter_map(|executor| self.find_remote_agent(executor)).collect();
        agents.len() > 1 && self.is_isolated()
    }

    /// Returns the running tasks whose absence may be the fault of the driver's host or of a link.
    fn list_spared(&self, now_ms: u64) -> BTreeSet<String> {
        let is_isolated = self.is_isolated();
        // If all are inherited, they may be absent because they cannot work with this driver.
        let has_compatible_peer = self.tasks.values().any(|executor| {
            executor.running
                && !executor.killed
                && !executor.is_inherited
                && self.find_remote_agent(executor).is_some()
        });
        let awaits_repair = now_ms < self.cut_off_until_ms && has_compatible_peer;

        let mut spared = BTreeSet::new();
        for (task, executor) in &self.tasks {
            if !executor.running || self.find_remote_agent(executor).is_none() {
                continue;
            }

            let awaits_verdict =
                is_isolated && now_ms.saturating_sub(executor.since_ms) < ISOLATED_TIMEOUT_MS;
            if awaits_verdict || awaits_repair || self.receivers.spared.contains(task) {
                spared.insert(task.clone());
            }
        }
        spared
    }

    /// Records that an executor did not find a shared directory on its agent.
    pub(super) fn on_unshared(&mut self, now_ms: u64, agent: &str, dir: SharedDir) {
        self.unshared_agents.insert(agent.to_owned(), (dir, now_ms));
    }

    /// Returns the agents known to lack a shared directory, each with that directory.
    pub(super) fn unshared_agents(&self) -> impl ExactSizeIterator<Item = (&str, SharedDir)> {
        self.unshared_agents.iter().map(|(agent, (dir, _))| (agent.as_str(), *dir))
    }

    /// Records that an agent lacks the job's interpreter, or cannot start its image.
    pub(super) fn on_unfit(&mut self, now_ms: u64, agent: &str, reason: String) {
        self.unfit_agents.insert(agent.to_owned(), (reason, now_ms));
    }

    /// Returns the latest reason of [`Self::on_unfit`], while fewer executors work than the job asks for.
    pub(super) fn describe_unfit(&self, now_ms: u64) -> Option<&str> {
        let (reason, at_ms) = self.unfit_agents.values().max_by_key(|(_, at_ms)| *at_ms)?;
        let is_current = now_ms.saturating_sub(*at_ms) < EXCLUSION_MS;
        (is_current && self.working().count() < self.configured as usize).then_some(reason.as_str())
    }

    pub(super) fn may_launch_on(&self, now_ms: u64, agent: &str) -> bool {
        if self.unfit_agents.get(agent).is_some_and(|(_, at_ms)| now_ms < at_ms + UNFIT_EXCLUSION_MS) {
            return false;
        }

        let late = self.late_task.as_ref().and_then(|task| self.tasks.get(task));
        if late.is_some_and(|executor| executor.agent.as_deref() == Some(agent)) {
            return false;
        }

        let mut on_agent = self.tasks.iter().filter(|(_, executor)| executor.agent.as_deref() == Some(agent));
        // A killed task that is still listed has not been reported by its agent.
        if on_agent.any(|(task, executor)| executor.killed || self.is_suspect(now_ms, task, executor)) {
            return false;
        }

        self.unshared_agents.get(agent).is_none_or(|(_, at_ms)| now_ms.saturating_sub(*at_ms) >= EXCLUSION_MS)
    }

    /// Returns the agents that have or had an executor, which include all that [`Self::may_launch_on`] rules out.
    pub(super) fn known_agents(&self) -> BTreeSet<&str> {
        let with_tasks = self.tasks.values().filter_map(|executor| executor.agent.as_deref());
        with_tasks
            .chain(self.unshared_agents.keys().chain(self.unfit_agents.keys()).map(String::as_str))
            .collect()
    }

    /// Returns whether a new job has tried another agent than its driver's, but none has found the directories yet.
    pub(super) fn awaits_sharing(&self) -> bool {
        let has_tried = !self.unshared_agents.is_empty()
            || self.tasks.values().any(|executor| executor.agent != self.driver_agent);
        self.driver_agent.is_some() && !self.sharing_confirmed && has_tried
    }

    /// Returns whether no executor can work outside the driver's agent: every one launched elsewhere missed a shared
    /// directory, and no other agent has taken one since.
    pub(super) fn has_no_usable_agent(&self, now_ms: u64) -> bool {
        let last_ms = self.unshared_agents.values().map(|(_, at_ms)| *at_ms).max();
        !self.sharing_confirmed
            && self.desired > 0
            && self.missing(now_ms)
                + self.driver_agent.as_deref().map_or(0, |driver_agent| self.count_on_agent(driver_agent))
                >= self.desired
            && last_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) >= SHARED_DIR_TIMEOUT_MS)
    }

    /// Handles a launch that had no effect.
    pub(super) fn on_not_launched(&mut self, task: &str) {
        self.tasks.remove(task);
    }

    /// Returns how many executors have to be launched.
    pub(super) fn missing(&self, now_ms: u64) -> u32 {
        let expected = self
            .tasks
            .iter()
            .filter(|(task, executor)| {
                !self.connected.contains(*task)
                    && !executor.killed
                    && self.successor.as_ref() != Some(*task)
                    && !self.is_suspect(now_ms, task, executor)
                    && !is_overdue(executor, now_ms, self.startup_timeout_ms)
            })
            .count();
        let count = u32::try_from(self.working().count() + expected).unwrap_or(u32::MAX);
        self.desired.saturating_sub(count)
    }

    /// Returns the connected executors whose tasks were given up or never reported. They cannot be killed until they
    /// are reconciled, and the master reports a task's return only once, to a driver that is subscribed then.
    pub(super) fn list_untracked(&self) -> impl Iterator<Item = &String> {
        self.connected.iter().filter(|task| !self.tasks.contains_key(*task))
    }

    /// Returns whether exactly the desired executors exist and work, so that no timeout is pending.
    pub(super) fn is_settled(&self) -> bool {
        self.tasks.len() == self.desired as usize && self.working().eq(self.tasks.keys())
    }

    /// Returns whether fewer executors run or start than the job file asks for.
    pub(super) fn has_shortage(&self, now_ms: u64) -> bool {
        let extra = self.desired.saturating_sub(self.configured);
        self.missing(now_ms) > extra
    }

    /// Returns the tasks to kill: those that did not connect in time, and connected ones above the desired count. Each
    /// is returned once.
    pub(super) fn take_surplus(&mut self, now_ms: u64) -> Vec<KillTarget> {
        if self.is_cut_off() {
            self.cut_off_until_ms = now_ms + RECONNECT_TIMEOUT_MS;
        }

        let excess = self.working().count().saturating_sub(self.desired as usize);
        let mut candidates: Vec<&String> = self.working().rev().collect();
        candidates.sort_by_key(|task| !self.failing.contains(*task));
        let excess_tasks: BTreeSet<String> = candidates.into_iter().take(excess).cloned().collect();
        let spared = self.list_spared(now_ms);

        let mut targets = Vec::new();
        for (task, executor) in &mut self.tasks {
            let is_vacating =
                executor.agent.as_ref().is_some_and(|agent| self.vacated_agents.contains(agent));
            let is_recent = now_ms.saturating_sub(executor.since_ms) < VACATED_TIMEOUT_MS;
            if is_vacating && (is_recent || self.connected.contains(task)) {
                continue;
            }

            let has_timed_out = !self.connected.contains(task)
                && !spared.contains(task)
                && is_overdue(executor, now_ms, self.startup_timeout_ms);
            // No executor would take its place, so a wrong suspicion costs nothing.
            let is_unwanted = executor.is_silent && self.desired == 0;
            if !executor.killed && (excess_tasks.contains(task) || has_timed_out || is_unwanted) {
                executor.killed = true;
                targets.push((task.clone(), executor.agent.clone()));
            }
        }

        targets
    }

    /// Returns the working executors that share their agent with an older one, each once. They arise from a launch
    /// before reconciliation. In a job with receivers they have no disk, and keep another agent from getting one.
    pub(super) fn take_duplicates(&mut self) -> Vec<KillTarget> {
        let mut working: Vec<String> = self.working().cloned().collect();
        working.sort_by_key(|task| parse_launch_order(task));

        let mut agents = BTreeSet::new();
        let mut targets = Vec::new();
        for task in working {
            let Some(executor) = self.tasks.get_mut(&task) else { continue };
            if executor.agent.is_some() && !agents.insert(executor.agent.clone()) {
                executor.killed = true;
                targets.push((task, executor.agent.clone()));
            }
        }
        targets
    }

    /// Returns the executors on `agent` to kill. Their end is awaited by a drain, so a lost kill must be repeated.
    pub(super) fn take_on_agent(&mut self, agent: &str) -> Vec<KillTarget> {
        let mut targets = Vec::new();
        for (task, executor) in &mut self.tasks {
            if executor.agent.as_deref() == Some(agent) {
                executor.killed = true;
                targets.push((task.clone(), executor.agent.clone()));
            }
        }
        targets
    }

    /// Records the launch of an executor on `agent` and returns its task ID.
    pub(super) fn launch(&mut self, now_ms: u64, agent: Option<String>) -> String {
        self.launched += 1;
        let task = self.kind.format_task_id(&self.job, self.generation, self.launched);

        let executor =
            ExecutorTask { agent, awaiting_connect: true, since_ms: now_ms, ..ExecutorTask::default() };
        self.tasks.insert(task.clone(), executor);
        task
    }

    /// Returns the number of executors on `agent` that have not been killed, without a successor.
    pub(super) fn count_on_agent(&self, agent: &str) -> u32 {
        let members = self.tasks.iter().filter(|(task, _)| self.successor.as_ref() != Some(*task));
        let count = members.filter(|(_, task)| !task.killed && task.agent.as_deref() == Some(agent)).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    pub(super) fn set_vacated_agents(&mut self, agents: BTreeSet<String>) {
        self.vacated_agents = agents;
    }

    /// Changes the number of executors that the job asks for. A spare that it has is then surplus.
    pub(super) fn resize(&mut self, count: u32) {
        if count != self.configured {
            self.configured = count;
            self.desired = count;
            self.late_task = None;
        }
    }

    pub(super) fn configured(&self) -> u32 {
        self.configured
    }

    pub(super) fn count_working(&self) -> u32 {
        u32::try_from(self.working().count()).unwrap_or(u32::MAX)
    }

    pub(super) fn set_desired(&mut self, desired: u32) {
        self.desired = desired;
    }

    /// Sets the desired number to zero, so that no executor is launched or replaced.
    pub(super) fn retire(&mut self) {
        self.desired = 0;
    }

    /// Returns every task that may still be running.
    pub(super) fn tasks(&self) -> Vec<KillTarget> {
        self.tasks.iter().map(|(task, executor)| (task.clone(), executor.agent.clone())).collect()
    }

    /// Returns the tasks that were killed and have not been reported as ended.
    pub(super) fn list_killed(&self) -> Vec<KillTarget> {
        let killed = self.tasks.iter().filter(|(_, executor)| executor.killed);
        killed.map(|(task, executor)| (task.clone(), executor.agent.clone())).collect()
    }

    pub(super) fn desired(&self) -> u32 {
        self.desired
    }
}

/// Returns the driver's generation and the launch number in an executor's task ID.
fn parse_launch_order(task: &str) -> Option<(u64, u64)> {
    let (_, numbers) = task.rsplit_once("-x")?;
    let (generation, launch) = numbers.split_once('-')?;
    Some((generation.parse().ok()?, launch.parse().ok()?))
}

fn is_overdue(executor: &ExecutorTask, now_ms: u64, startup_timeout_ms: u64) -> bool {
    let limit = match executor {
        ExecutorTask { running: false, .. } => startup_timeout_ms,
        ExecutorTask { awaiting_connect: true, .. } => CONNECT_TIMEOUT_MS,
        _ => RECONNECT_TIMEOUT_MS,
    };
    now_ms.saturating_sub(executor.since_ms) >= limit
}

#[cfg(test)]
mod tests;
