//! Checks the availability rule at every voluntary stop, from what one job driver receives, publishes and sends.
//!
//! A driver decides some time before its decision shows, so whatever has changed in between counts in its favor. The
//! stop of a ready instance shows in the next write. That of any other shows only in its kill, which is judged if
//! nothing has delayed the driver, so that the decision is known to be recent.

use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_core::spec::JobSpec;
use tepui_jobs_core::{BlockedAction, Effect, Input, JobStatus, RECORD_PREFIX, Response, Write};
use tepui_proto::discovery::{KEY_PREFIX, Service};
use tepui_proto::outcome::TaskOutcome;
use tepui_proto::task_setup::is_check_passing;
use tepui_proto::v1::{self, TaskState};

use super::job_scenario::{BAD_DEADLINE_MS, BAD_VERSION, Defect, GOOD_VERSION, Scenario, parse_instance_id};
use crate::Report;

/// A write that takes longer delays the driver.
const SLOW_WRITE_MS: u64 = 400;
/// Without a delay, a kill follows its decision within this time: the shutdown delay and four writes.
const DECISION_AGE_MS: u64 = 3_000;
/// The least time that an unready instance gets to recover, and that a successor keeps its turn.
const RECOVERY_MS: u64 = BAD_DEADLINE_MS / 2;
/// The default `min_healthy_time`.
const PROOF_MS: u64 = 2_000;
/// After an inverse offer, a drain must count for the first of these times, and may count for the second.
const MIN_DRAIN_MS: u64 = 10_000;
const MAX_DRAIN_MS: u64 = 20_000;

#[derive(Clone, Copy, PartialEq)]
enum ServiceKind {
    /// Its successors start first.
    Movable,
    PerAgent,
    WithVolumes,
}

/// What the rule demands for one service.
#[derive(Clone, Copy)]
struct Rule {
    job: &'static str,
    kind: ServiceKind,
    /// It has at least this many indexes.
    count: u32,
    /// Its `max_unavailable`, if that also limits drains and rollbacks.
    limit: Option<usize>,
}

impl Rule {
    fn new(job: &'static str, spec: &JobSpec) -> Self {
        let limit = spec.max_unavailable.map(|limit| limit as usize);
        if spec.per_agent {
            Self { job, kind: ServiceKind::PerAgent, count: 0, limit }
        } else if spec.task.persistent_volumes.is_empty() {
            Self { job, kind: ServiceKind::Movable, count: spec.count, limit }
        } else {
            Self { job, kind: ServiceKind::WithVolumes, count: spec.count, limit: limit.or(Some(1)) }
        }
    }

    fn page_key(self) -> String {
        format!("{KEY_PREFIX}{}.0", self.job)
    }

    fn bad_spec_key(self) -> String {
        format!("{RECORD_PREFIX}{}.spec.{BAD_VERSION}", self.job)
    }
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Health {
    Ready,
    /// It runs, and fails a check.
    Unready,
    /// Its agent is silent or unreachable.
    Unheard,
    #[default]
    Down,
}

/// Whether the driver is certain to count a task among those of its job.
#[derive(Clone, Copy, Default, PartialEq)]
enum Tracking {
    #[default]
    Unknown,
    /// An earlier driver has listed it.
    Recovered,
    Launched,
    /// It has ended, or may have been given up.
    Over,
}

#[derive(Default)]
struct TaskHistory {
    index: u32,
    version: u64,
    agent: String,
    tracking: Tracking,
    launched_at_ms: u64,
    is_killed: bool,
    /// The latest verdict of its check.
    passes: bool,
    health: Health,
    /// The number of writes before the latest change of `health`, and its time.
    changed_after: u64,
    changed_at_ms: u64,
    /// The latest times at which it has become ready, and has stopped being so.
    ready_at_ms: u64,
    ready_until_ms: u64,
}

impl TaskHistory {
    fn is_tracked(&self) -> bool {
        matches!(self.tracking, Tracking::Recovered | Tracking::Launched)
    }

    fn is_stopping(&self) -> bool {
        self.is_tracked() && self.is_killed
    }

    fn has_been(&self, health: Health, since_ms: u64) -> bool {
        self.health == health && self.changed_at_ms < since_ms
    }
}

struct DrainNotice {
    at_ms: u64,
    /// An offer of the agent has followed.
    is_withdrawn: bool,
}

pub(crate) struct AvailabilityChecker {
    rules: [Rule; 3],
    is_oversized: bool,
    now_ms: u64,
    tasks: BTreeMap<String, TaskHistory>,
    /// The listed tasks of each service that is not stopped.
    published: BTreeMap<&'static str, BTreeSet<String>>,
    /// The services whose current version fits on no agent.
    unplaceable: BTreeSet<&'static str>,
    writes: u64,
    write_at_ms: u64,
    delayed_until_ms: u64,
    drains: BTreeMap<String, DrainNotice>,
    /// The agents that were draining when a command arrived, by its ID.
    drains_by_command: BTreeMap<u64, BTreeSet<String>>,
}

fn decode_tasks(value: &[u8]) -> BTreeSet<String> {
    let instances = Service::from_bytes(value).into_iter().flat_map(|service| service.instances);
    instances.map(|instance| instance.task_id).collect()
}

fn agent_of(id: Option<&v1::AgentId>) -> &str {
    id.map_or("", v1::AgentId::value)
}

impl AvailabilityChecker {
    pub(super) fn new(scenario: Scenario, registers: &[(String, bytes::Bytes)], now_ms: u64) -> Self {
        let mut checker = Self {
            rules: [
                Rule::new("web", &Scenario::web(GOOD_VERSION)),
                Rule::new("daemon", &scenario.daemon(GOOD_VERSION)),
                Rule::new("db", &scenario.database(GOOD_VERSION)),
            ],
            is_oversized: scenario.defect == Defect::Oversize,
            now_ms,
            tasks: BTreeMap::new(),
            published: BTreeMap::new(),
            unplaceable: BTreeSet::new(),
            writes: 0,
            write_at_ms: now_ms,
            delayed_until_ms: now_ms,
            drains: BTreeMap::new(),
            drains_by_command: BTreeMap::new(),
        };

        let records = registers.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
        checker.apply_write(&Write { records: records.collect() });
        for id in checker.published.clone().into_values().flatten() {
            if let Some(task) = checker.find_task(&id) {
                task.tracking = Tracking::Recovered;
                task.passes = true;
            }
        }
        checker
    }

    /// Sets the time of the following inputs and effects.
    pub(super) fn advance(&mut self, now_ms: u64, paused_until_ms: u64) {
        self.now_ms = now_ms;
        self.delayed_until_ms = self.delayed_until_ms.max(paused_until_ms);
    }

    /// Records an input at the moment at which the scheduler handles it.
    pub(super) fn observe(&mut self, input: &Input, report: &mut Report) {
        let now_ms = self.now_ms;
        match input {
            Input::Update(status) => self.observe_update(status, report),
            Input::Subscribed | Input::Disconnected => self.delayed_until_ms = now_ms,
            Input::Written if now_ms > self.write_at_ms + SLOW_WRITE_MS => self.delayed_until_ms = now_ms,
            Input::InverseOffers(offers) => {
                for offer in offers {
                    let notice = DrainNotice { at_ms: now_ms, is_withdrawn: false };
                    self.drains.insert(agent_of(offer.agent_id.as_ref()).to_owned(), notice);
                }
            }
            Input::Offers(offers) => {
                for offer in offers {
                    if let Some(notice) = self.drains.get_mut(agent_of(offer.agent_id.as_ref())) {
                        notice.is_withdrawn = true;
                    }
                }
            }
            Input::Command { id, .. } => {
                let is_current =
                    |notice: &DrainNotice| !notice.is_withdrawn && now_ms < notice.at_ms + MIN_DRAIN_MS;
                let draining = self.drains.iter().filter(|(_, notice)| is_current(notice));
                self.drains_by_command.insert(*id, draining.map(|(agent, _)| agent.clone()).collect());
            }
            _ => {}
        }
    }

    /// Returns the history of an instance of a checked service.
    fn find_task(&mut self, id: &str) -> Option<&mut TaskHistory> {
        let (job, version, index) = parse_instance_id(id)?;
        self.find_rule(job)?;
        Some(self.tasks.entry(id.to_owned()).or_insert_with(|| TaskHistory {
            index,
            version,
            ..Default::default()
        }))
    }

    fn find_rule(&self, job: &str) -> Option<Rule> {
        self.rules.into_iter().find(|rule| rule.job == job)
    }

    fn list_tasks(&self, rule: Rule) -> impl Iterator<Item = (&String, &TaskHistory)> {
        self.tasks.iter().filter(move |(id, _)| id.starts_with(rule.job))
    }

    fn observe_update(&mut self, status: &v1::TaskStatus, report: &mut Report) {
        let now_ms = self.now_ms;
        let writes = self.writes;
        let Some(task) = self.find_task(status.task_id.as_ref().map_or("", v1::TaskId::value)) else {
            return;
        };
        if let Some(agent) = &status.agent_id {
            agent.value().clone_into(&mut task.agent);
        }

        let is_silent = TaskOutcome::of_status(status).agent_silent();
        if is_silent {
            report.count("silent agent reported");
        } else if let Some(verdict) = status.healthy.or(status.check_status.as_ref().map(is_check_passing)) {
            task.passes = verdict;
        }

        let state = status.state();
        if state.is_terminal() || state.needs_partition_awareness() {
            task.tracking = Tracking::Over;
        }
        let health = match state {
            _ if state.is_terminal() => Health::Down,
            _ if is_silent || state == TaskState::TaskUnreachable => Health::Unheard,
            TaskState::TaskRunning if task.passes => Health::Ready,
            TaskState::TaskRunning => Health::Unready,
            _ => Health::Down,
        };

        let before = std::mem::replace(&mut task.health, health);
        if before != health {
            task.changed_after = writes;
            task.changed_at_ms = now_ms;
            if before == Health::Ready {
                task.ready_until_ms = now_ms;
            } else if health == Health::Ready {
                task.ready_at_ms = now_ms;
            }
        }
    }

    /// Checks an effect at the moment at which the scheduler releases it.
    ///
    /// # Errors
    /// When it breaks the rule.
    pub(super) fn check(&mut self, effect: &Effect, report: &mut Report) -> Result<(), String> {
        match effect {
            Effect::Write(write) => self.check_write(write, report),
            Effect::Respond { id, result } => match (self.drains_by_command.remove(id), result) {
                (Some(agents), Ok(Response::Status(status))) => check_drain_reasons(&agents, status, report),
                _ => Ok(()),
            },
            Effect::Call(call) => {
                self.observe_launches(call);
                let killed = call.kill.as_ref().and_then(|kill| kill.task_id.as_ref());
                killed.map_or(Ok(()), |id| self.check_kill(id.value(), report))
            }
            Effect::Acknowledge(_) => Ok(()),
        }
    }

    fn observe_launches(&mut self, call: &v1::scheduler::Call) {
        let now_ms = self.now_ms;
        let operations = call.accept.iter().flat_map(|accept| &accept.operations);
        for info in operations.flat_map(|operation| &operation.launch).flat_map(|launch| &launch.task_infos) {
            let task = self.find_task(info.task_id.as_ref().map_or("", v1::TaskId::value));
            if let Some(task) = task.filter(|task| task.tracking == Tracking::Unknown) {
                task.tracking = Tracking::Launched;
                task.launched_at_ms = now_ms;
                agent_of(info.agent_id.as_ref()).clone_into(&mut task.agent);
            }
        }
    }

    fn apply_write(&mut self, write: &Write) {
        for rule in self.rules {
            let find =
                |wanted: String| write.records.iter().find(|(key, _)| *key == wanted).map(|(_, value)| value);
            match find(rule.page_key()) {
                Some(Some(value)) => _ = self.published.insert(rule.job, decode_tasks(value)),
                Some(None) => _ = self.published.remove(rule.job),
                None => {}
            }

            // A version without tasks is stored only while it is current.
            match find(rule.bad_spec_key()) {
                Some(Some(_)) if self.is_oversized && rule.kind != ServiceKind::Movable => {
                    self.unplaceable.insert(rule.job);
                }
                Some(_) => _ = self.unplaceable.remove(rule.job),
                None => {}
            }
        }
    }

    fn check_write(&mut self, write: &Write, report: &mut Report) -> Result<(), String> {
        let before = self.published.clone();
        self.apply_write(write);

        for rule in self.rules {
            // The page of a stopped service is deleted.
            let Some((before, after)) = before.get(rule.job).zip(self.published.get(rule.job)) else {
                continue;
            };
            for id in before.difference(after) {
                self.check_removal(rule, id, after, report)?;
            }
        }

        self.writes += 1;
        self.write_at_ms = self.now_ms;
        Ok(())
    }

    /// Checks the removal of a task from the endpoints, of which `listed` remain.
    fn check_removal(
        &self,
        rule: Rule,
        id: &str,
        listed: &BTreeSet<String>,
        report: &mut Report,
    ) -> Result<(), String> {
        let Some(task) = self.tasks.get(id).filter(|task| task.changed_after < self.writes) else {
            return Ok(());
        };
        match task.health {
            Health::Ready => report.count("healthy instance stopped"),
            Health::Unheard if rule.kind == ServiceKind::WithVolumes => {
                return Err(format!("{id} has volumes, and is given up while its agent does not respond"));
            }
            _ => return Ok(()),
        }
        self.check_successor_fits(rule, id, self.write_at_ms)?;

        let available = self.list_tasks(rule).filter(|(id, other)| {
            (other.health == Health::Ready && listed.contains(*id)) || other.changed_after == self.writes
        });
        let available: BTreeSet<u32> = available.map(|(_, other)| other.index).collect();

        let is_allowed = if rule.kind == ServiceKind::Movable {
            available.contains(&task.index)
        } else {
            let others = (0..rule.count).filter(|index| *index != task.index && !available.contains(index));
            rule.limit.is_none_or(|limit| others.count() < limit)
        };
        if !is_allowed {
            return Err(format!("{id} is stopped while only the indexes {available:?} are available"));
        }
        Ok(())
    }

    /// While no successor can be placed, only a drain may stop a task. The stop was decided after `since_ms`.
    fn check_successor_fits(&self, rule: Rule, id: &str, since_ms: u64) -> Result<(), String> {
        if self.unplaceable.contains(rule.job) && !self.may_be_draining(&self.tasks[id], since_ms) {
            return Err(format!("{id} is stopped although its successor fits on no agent"));
        }
        Ok(())
    }

    fn may_be_draining(&self, task: &TaskHistory, since_ms: u64) -> bool {
        self.drains.get(&task.agent).is_some_and(|notice| since_ms < notice.at_ms + MAX_DRAIN_MS)
    }

    /// Checks the first kill of a pinned task with the good version, which no rollback replaces.
    fn check_kill(&mut self, id: &str, report: &mut Report) -> Result<(), String> {
        let Some(task) = self.tasks.get_mut(id) else { return Ok(()) };
        let is_first = !std::mem::replace(&mut task.is_killed, true);

        let task = &self.tasks[id];
        let since_ms = self.now_ms.saturating_sub(DECISION_AGE_MS);
        let Some(rule) = parse_instance_id(id).and_then(|(job, ..)| self.find_rule(job)) else {
            return Ok(());
        };
        let is_limited = rule.kind != ServiceKind::Movable && self.published.contains_key(rule.job);
        let is_recent = is_first && task.is_tracked() && self.delayed_until_ms < since_ms;
        if !is_limited || !is_recent || task.version != GOOD_VERSION {
            return Ok(());
        }

        self.check_successor_fits(rule, id, since_ms)?;
        let Some(limit) = rule.limit else { return Ok(()) };

        let mut turns = self.list_turns(rule, since_ms);
        turns.remove(&task.index);
        if turns.len() >= limit {
            return Err(format!("{id} is stopped while the indexes {turns:?} are being replaced"));
        }

        let mut unavailable = self.list_unavailable(rule, since_ms);
        unavailable.remove(&task.index);
        if unavailable.len() < limit {
            return Ok(());
        }

        // It may have been unready for long, and have recovered since the decision.
        let has_recovered = task.ready_at_ms >= since_ms;
        let is_recovering = task.health == Health::Ready || self.now_ms < task.ready_until_ms + RECOVERY_MS;
        if is_recovering && !has_recovered {
            return Err(format!(
                "{id} gets no time to recover, although the indexes {unavailable:?} are unavailable"
            ));
        }
        report.count("unready instance took its turn");
        Ok(())
    }

    /// Returns the indexes that are stopping, or have certainly been unavailable since a time.
    fn list_unavailable(&self, rule: Rule, since_ms: u64) -> BTreeSet<u32> {
        let mut indexes: BTreeSet<u32> = (0..rule.count).collect();
        if rule.kind == ServiceKind::PerAgent {
            let known =
                self.list_tasks(rule).filter(|(_, task)| task.is_tracked() && task.launched_at_ms < since_ms);
            indexes.extend(known.map(|(_, task)| task.index));
        }

        for (_, task) in self.list_tasks(rule) {
            let was_ready = task.health == Health::Ready || task.ready_until_ms >= since_ms;
            if was_ready && !task.is_stopping() {
                indexes.remove(&task.index);
            }
        }
        indexes
    }

    /// Returns the indexes that are stopping, or have certainly had a successor on trial since a time.
    fn list_turns(&self, rule: Rule, since_ms: u64) -> BTreeSet<u32> {
        let is_available = |task: &TaskHistory| {
            task.is_tracked()
                && !task.is_killed
                && task.has_been(Health::Ready, since_ms.saturating_sub(PROOF_MS))
        };
        let is_down = !self.list_tasks(rule).any(|(_, task)| is_available(task));

        let is_on_trial = |task: &TaskHistory| {
            let may_have_expired = is_down && self.now_ms >= task.launched_at_ms + RECOVERY_MS;
            task.version == BAD_VERSION
                && task.tracking == Tracking::Launched
                && task.has_been(Health::Unready, since_ms)
                && !self.may_be_draining(task, since_ms)
                && !may_have_expired
        };
        let turns = self.list_tasks(rule).filter(|(_, task)| task.is_stopping() || is_on_trial(task));
        turns.map(|(_, task)| task.index).collect()
    }
}

/// Checks that a service says why each instance that stays on a draining agent does so.
fn check_drain_reasons(
    agents: &BTreeSet<String>,
    status: &JobStatus,
    report: &mut Report,
) -> Result<(), String> {
    if status.summary.kind != "service" {
        return Ok(());
    }

    let staying = status.tasks.iter().filter(|task| {
        agents.contains(&task.agent_id)
            && ["starting", "running", "healthy", "silent"].contains(&&*task.state)
    });
    for task in staying {
        let instance = format!("instance {} on {} ", task.index, task.host);
        let is_explained = status.summary.blocked.iter().any(|blocked| {
            matches!(blocked.action, BlockedAction::Drain | BlockedAction::Move)
                && blocked.agent_id.as_ref() == Some(&task.agent_id)
                && blocked.reason.starts_with(&instance)
                && blocked.reason.contains("because")
        });
        if !is_explained {
            return Err(format!("{} holds up a drain, and its status does not say why", task.task_id));
        }
        report.count("held drain explained");
    }
    Ok(())
}
