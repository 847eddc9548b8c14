//! Explains to users why an update, a drain or an instance of a service waits.

use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_status::{Blocked, BlockedAction, WaitingCause};

use super::index::{Health, IndexState};
use super::observe::{Observation, find_strict_budget};
use super::plan::{Direction, HeldTask, Hold, Policy, Step};
use crate::context::JobName;
use crate::job::WaitingReason;
use crate::spec::JobSpec;
use crate::storage::job::StoredJob;
use crate::volumes::transfers::Transfers;

const MAX_BLOCKED_DRAINS: usize = 16;
const MAX_NAMED_INDEXES: usize = 3;

/// What the latest step has held back.
#[derive(Default)]
pub(crate) struct Holds {
    blocked: Vec<Blocked>,
    /// Every agent whose drain is held, although `blocked` names only some.
    held_agents: BTreeSet<String>,
    /// The draining agents whose instances only wait for their successors.
    moving_agents: BTreeSet<String>,
}

impl Holds {
    pub(crate) fn blocked(&self) -> &[Blocked] {
        &self.blocked
    }

    /// Returns whether an instance cannot leave a draining agent for now.
    pub(crate) fn blocks_drain(&self, agent: &str, lacks_offers: impl FnOnce() -> bool) -> bool {
        self.held_agents.contains(agent) || (self.moving_agents.contains(agent) && lacks_offers())
    }

    /// Returns what waits. A move whose successor waits for an offer blocks its drain.
    pub(crate) fn list_blocked(&self, unmet_demand: Option<&WaitingReason>) -> Vec<Blocked> {
        let mut all = self.blocked.clone();
        let Some(obstacle) = unmet_demand else { return all };
        for blocked in all.iter_mut().filter(|blocked| blocked.action == BlockedAction::Move) {
            blocked.action = BlockedAction::Drain;
            blocked.reason = format!("{}, which is not placed: {}", blocked.reason, obstacle.text);
        }
        all
    }
}

/// Returns why `max_unavailable` would hold back an update to `spec` that stops instances first.
pub(crate) fn predict_hold(job: &StoredJob, spec: &JobSpec) -> Option<String> {
    let max_unavailable = find_strict_budget(spec).unwrap_or(spec.update.max_parallel);
    if max_unavailable == 0 {
        return Some("max_unavailable is 0, so no healthy instance can be stopped".to_owned());
    }

    // An unhealthy instance would be replaced, but one that is missing or unheard would stay unavailable.
    let heard = job.tasks.values().filter(|task| task.record.stop.is_none() && !task.is_unheard());
    let heard: BTreeSet<u32> = heard.map(|task| task.record.index).collect();
    let desired = job.desired_indexes();
    let absent = desired.difference(&heard).filter(|index| spec.per_agent || **index < spec.count).count();
    (absent >= max_unavailable as usize).then(|| {
        format!(
            "max_unavailable is {max_unavailable}, and {absent} of {} instances are missing or do not respond",
            desired.len()
        )
    })
}

pub(super) struct Explainer<'a> {
    pub(super) job: &'a StoredJob,
    pub(super) drain_dependents: &'a BTreeMap<String, JobName>,
    pub(super) observation: &'a Observation,
    pub(super) policy: Policy,
    pub(super) step: &'a Step,
}

impl Explainer<'_> {
    /// Returns what the step holds back, and why the job waits.
    pub(super) fn explain(&self, transfers: &Transfers) -> (Holds, Option<WaitingReason>) {
        let Self { job, policy, step, .. } = self;
        let update = self.explain_update();
        let lost = self.explain_lost_instance();

        let mut blocked = Vec::from_iter(lost);
        if let Some((reason, true)) = &update {
            blocked.push(Blocked { action: BlockedAction::Update, agent_id: None, reason: reason.clone() });
        }
        let reason = update.map(|(reason, _)| reason).or_else(|| Some(blocked.first()?.reason.clone()));

        let mut held_agents = BTreeSet::new();
        let mut moving_agents = BTreeSet::new();
        for (position, held) in step.held_drains.iter().enumerate() {
            let agent = &job.tasks[&held.launch].record.agent;
            // A successor of a version that has failed is not expected to become healthy.
            let is_moving = held.hold == Hold::Successor && policy.direction != Direction::Halted;
            let agents = if is_moving { &mut moving_agents } else { &mut held_agents };
            agents.insert(agent.clone());

            if position < MAX_BLOCKED_DRAINS {
                let action = if is_moving { BlockedAction::Move } else { BlockedAction::Drain };
                blocked.push(Blocked { action, agent_id: Some(agent.clone()), reason: self.describe(held) });
            }
        }

        let is_transfer = step.held_drains.first().is_some_and(|held| transfers.holds(held.index));
        let waiter = if is_transfer { "a copy of volumes" } else { "a drain" };
        let reason = reason.or_else(|| Some(format!("{waiter} waits: {}", blocked.first()?.reason)));
        let checked = step.held_updates.iter().find(|held| held.hold == Hold::Checking);
        let checking = checked.map(|held| WaitingReason::new(WaitingCause::Checking, self.describe(held)));
        (Holds { blocked, held_agents, moving_agents }, reason.map(WaitingReason::other).or(checking))
    }

    /// Returns why the update waits, and whether that lasts until someone acts or an agent returns. Returns `None`
    /// while it only waits for its own replacements to stop and start.
    fn explain_update(&self) -> Option<(String, bool)> {
        let held = &self.step.held_updates;
        if let Some(held) = held.iter().find(|held| matches!(held.hold, Hold::Unplaceable(_))) {
            return Some((self.describe(held), true));
        }

        let stranded = &self.observation.stranded;
        let held = held.iter().find(|held| match held.hold {
            Hold::Budget => true,
            Hold::Unheard => stranded.contains(&held.index),
            _ => false,
        })?;
        let lasts = !stranded.is_empty() || self.step.unavailable.is_empty();
        let mut healths = self.observation.indexes.iter().filter_map(|(_, state)| state.health());
        let is_unhealthy = self.observation.count_current(Health::Unhealthy) > 0
            || healths.any(|health| matches!(health, Health::Faltering | Health::Unhealthy));
        (lasts || is_unhealthy).then(|| (self.describe(held), lasts))
    }

    /// Reports an instance that can only wait for its unreachable agent.
    fn explain_lost_instance(&self) -> Option<Blocked> {
        if self.job.spec().task.persistent_volumes.is_empty() {
            return None;
        }

        let mut tasks = self.job.tasks.values();
        let task = &tasks.find(|task| task.unreachable_at_ms.is_some() && task.record.stop.is_none())?.record;
        let reason =
            format!("instance {} has its volumes on {}, whose agent is unreachable", task.index, task.host);
        Some(Blocked { action: BlockedAction::Recovery, agent_id: Some(task.agent.clone()), reason })
    }

    fn describe(&self, held: &HeldTask) -> String {
        let task = &self.job.tasks[&held.launch].record;
        let reason = match &held.hold {
            Hold::Budget => self.describe_budget(held.index),
            Hold::Unplaceable(reason) => reason.clone(),
            Hold::Dependent => {
                let dependent = &self.drain_dependents[&task.agent];
                format!("job '{dependent}' starts after it, and leaves the agent first")
            }
            Hold::EarlierDrain => "another instance leaves first, for a drain that began earlier".to_owned(),
            Hold::Checking => "the room for its successor is being checked".to_owned(),
            Hold::Unheard => "its agent does not respond".to_owned(),
            Hold::Successor if self.policy.direction == Direction::Halted => format!(
                "its successor would have version {}, which has failed; run a fixed file, or `tepui job rollback {}`",
                self.job.record.version, self.job.name
            ),
            Hold::Successor => "it waits for a healthy successor".to_owned(),
        };
        format!("instance {} on {} keeps running, because {reason}", held.index, task.host)
    }

    fn describe_budget(&self, own_index: u32) -> String {
        let others = self.step.unavailable.iter().filter(|index| **index != own_index);
        let mut named: Vec<String> =
            others.clone().take(MAX_NAMED_INDEXES).map(|index| self.describe_unavailable(*index)).collect();
        if named.is_empty() {
            return "it would be unavailable, and max_unavailable is 0".to_owned();
        }

        let unnamed = others.count() - named.len();
        if unnamed > 0 {
            named.push(format!("{unnamed} more are unavailable"));
        }
        format!("max_unavailable is {} and {}", self.policy.max_unavailable, named.join(", "))
    }

    fn describe_unavailable(&self, index: u32) -> String {
        let state = self.observation.state_of(index);
        let problem = match state.health() {
            None if state == IndexState::Vacant => "is not running",
            // A proven task is unavailable because this step stops it.
            None | Some(Health::Proven) => "is stopping",
            Some(Health::Serving) => "has only just become healthy",
            Some(Health::Unconfirmed) => "has not been reported yet",
            Some(Health::Silent) => "is on a host that does not respond",
            Some(Health::Faltering | Health::Unhealthy) => "is not healthy",
        };
        format!("instance {index} {problem}")
    }
}
