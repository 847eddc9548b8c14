//! A job's demand: how many of its tasks wait, its place in the queue, and why no offer has met it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_status::{JobDemand, WaitingCause};

use super::QueueKey;
use crate::context::{Context, Deadlines};
use crate::job::{Job, WaitingReason};
use crate::offers::OfferPool;
use crate::spec::{JobKind, JobSpec};
use crate::storage::records::{PinRecord, hash};

/// Time for offers to arrive before a job with `spread` chooses among them.
const GATHER_MS: u64 = 150;
/// Time for the masters to respond to a new demand. Until then, a lack of offers says nothing about the cluster.
const FIRST_OFFER_MS: u64 = 1_000;
const MAX_REJECTIONS: usize = 4;
/// A rejection that no offer has repeated this long after the end of its decline filter is no longer shown.
const REJECTION_TTL_MS: u64 = 7_000;
/// A job that is like one which does not fit tries offers this often, to keep its own rejections current.
const REJECTION_REFRESH_MS: u64 = 5_000;

/// What a job needs from offers.
#[derive(Default)]
pub(crate) struct Demand {
    pub(crate) tasks: u32,
    /// Present while the job wants offers.
    pub(crate) key: Option<QueueKey>,
    /// Equal for jobs that wait with one task, and that every offer suits alike.
    pub(crate) shape: Option<u64>,
    /// Offers that were declined may now fit.
    pub(crate) renewed: bool,
    /// The newest generation of offers that did not fit.
    pub(crate) seen_generation: u64,
    pub(crate) has_claimed: bool,
    /// The time of the latest launch, or at which the demand arose.
    pub(crate) since_ms: u64,
    /// Agents that suit a `per_agent` service but had no room for it, with the time at which each is forgotten.
    pub(crate) uncovered: BTreeMap<String, u64>,
    pub(super) gathered_at_ms: u64,
    /// Recent reasons, each with a host that it applied to and the time.
    rejections: BTreeMap<String, (String, u64)>,
}

impl Demand {
    /// Passes over the offers at hand if they did not suit an earlier job of the same shape. Returns whether it did.
    /// This keeps a long queue of similar jobs cheap.
    pub(crate) fn skip_if_unfit(
        &mut self,
        context: &Context,
        pool: &OfferPool,
        unfit: &BTreeSet<u64>,
    ) -> bool {
        let is_explained =
            self.rejections.values().any(|(_, at_ms)| at_ms + REJECTION_REFRESH_MS > context.now_ms);
        let skips = is_explained && self.shape.is_some_and(|shape| unfit.contains(&shape));
        if skips {
            self.seen_generation = pool.generation;
        }
        skips
    }

    /// Keeps a few recent rejections for the job's status.
    pub(super) fn note_rejections(&mut self, context: &Context, rejections: Vec<(String, String)>) {
        if !rejections.is_empty() {
            self.rejections.retain(|_, (_, at_ms)| is_rejection_current(context, *at_ms));
        }
        for (reason, host) in rejections {
            self.rejections.insert(reason, (host, context.now_ms));
        }
        while self.rejections.len() > MAX_REJECTIONS {
            self.rejections.pop_first();
        }
    }
}

fn is_rejection_current(context: &Context, at_ms: u64) -> bool {
    at_ms + context.refused_ms + REJECTION_TTL_MS > context.now_ms
}

/// Returns a hash of all that decides whether an offer suits a task, unless that depends on the job's other tasks.
fn find_shape(spec: &JobSpec) -> Option<u64> {
    let task = &spec.task;
    let is_independent = spec.kind == JobKind::Batch
        && !spec.gang
        && spec.spread.is_empty()
        && spec.max_per_agent.is_none()
        && task.fixed_ports.is_empty();
    if !is_independent {
        return None;
    }

    let constraints: Vec<String> = task.constraints.iter().map(ToString::to_string).collect();
    Some(hash(&format!("{} {:?} {constraints:?} {}", spec.priority, task.resources, task.ports.len())))
}

impl Job {
    pub(crate) fn version_to_place(&self) -> u64 {
        self.next_startable_run().map_or(self.record.version, |(run, _)| run.version)
    }

    /// Records that `tasks` can start, and with that the job's place in the queue and whether it needs fresh offers.
    pub(crate) fn update_demand(&mut self, context: &mut Context, tasks: u32, deadlines: &mut Deadlines) {
        self.publish_fixed_ports(context);
        self.expire_refusals(deadlines);
        self.update_queue_key(context, tasks, deadlines);
        if !self.is_service() {
            return;
        }

        // The offers of a new stage are compared with each other too.
        if self.update_spread_wait(context, deadlines) {
            self.demand.renewed = true;
            self.demand.gathered_at_ms = context.now_ms + GATHER_MS;
            deadlines.add(self.demand.gathered_at_ms);
        }
        self.update_watch(context, deadlines);
    }

    fn update_queue_key(&mut self, context: &Context, tasks: u32, deadlines: &mut Deadlines) {
        let spec = &self.specs[&self.version_to_place()];
        let now_ms = context.now_ms;
        // A purge needs an offer for each pin, to destroy its volumes.
        let tasks = if self.record.purge && self.tasks.is_empty() { self.pins.len() as u32 } else { tasks };
        let age = self.next_startable_run().map_or(0, |(run, _)| run.status.started_at_ms);
        let wants_offers =
            tasks > 0 || (spec.per_agent && !self.record.stopped && !self.awaits_dependencies());
        let key = wants_offers.then(|| (Reverse(spec.priority), age, self.name.clone()));

        if key != self.demand.key || (self.demand.tasks == 0 && tasks > 0) {
            self.demand.since_ms = self.find_start_of_wait(now_ms);
        }

        // A restart rebalances, and an instance that has failed tries another agent. Both need a choice of agents.
        let has_failed = |index: &u32| self.placement.failures.list(self.record.version, *index).is_some();
        let needs_choice = !spec.spread.is_empty()
            || self.restart_through.is_some()
            || self.service.wanted.iter().any(has_failed);

        // A new demand may fit offers that were declined, and so may a further instance that is bound to an agent.
        let demand = &mut self.demand;
        if demand.tasks == 0 || key != demand.key {
            demand.renewed |= tasks > 0 || key != demand.key;
            demand.gathered_at_ms = if needs_choice && !spec.per_agent { now_ms + GATHER_MS } else { 0 };
        }
        demand.renewed |= tasks > demand.tasks && !self.pins.is_empty();

        if tasks > 0 {
            // This only arms the timer for the end of the gathering.
            deadlines.is_due(demand.gathered_at_ms);
        }

        if key != demand.key {
            demand.rejections.clear();
            demand.uncovered.clear();
        }
        demand.shape = if tasks == 1 { find_shape(spec) } else { None };
        demand.tasks = tasks;
        demand.key = key;
    }

    /// Returns since when a new demand has waited. A run that has launched nothing keeps its age across a restart.
    fn find_start_of_wait(&self, now_ms: u64) -> u64 {
        let Some((run, _)) = self.next_startable_run() else { return now_ms };
        let counts = self.index_tables[&run.status.run].counts();
        let prefix = format!("{}.{}.", self.name, run.status.run);
        let has_launched = counts.waiting < counts.desired
            || self.record.terminated.iter().any(|task| task.task_id.starts_with(&prefix));

        // When a run's dependencies succeeded is not stored.
        let was_held = !self.specs[&run.version].after.is_empty();
        if has_launched || was_held { now_ms } else { run.status.started_at_ms.min(now_ms) }
    }

    pub(crate) fn describe_demand(&self) -> Option<JobDemand> {
        if self.demand.key.is_none() || self.record.purge {
            return None;
        }

        let spec = &self.specs[&self.version_to_place()];
        let pin = self.service.wanted.iter().find_map(|index| self.pins.get(index));
        Some(JobDemand {
            resources: spec.task.resources.clone(),
            constraints: spec.task.constraints.iter().map(ToString::to_string).collect(),
            gang_size: if spec.gang { self.demand.tasks } else { 1 },
            per_agent: spec.per_agent,
            agent_id: pin.filter(|pin| pin.volume_id.is_some()).map(|pin| pin.agent.clone()),
        })
    }

    /// Returns why no offer has met the demand.
    pub(crate) fn explain_demand(&self, context: &Context) -> Option<WaitingReason> {
        if self.demand.tasks == 0 && (self.demand.key.is_none() || !self.pins.is_empty()) {
            return None;
        }
        if self.record.purge
            && let Some(pin) = self.pins.values().next()
        {
            let text = format!("waiting for an offer from {} to destroy a volume", pin.host);
            return Some(WaitingReason::other(text));
        }

        let pinned = self.service.wanted.iter().find_map(|index| self.pins.get_key_value(index));
        if let Some((index, PinRecord { agent, host, .. })) = pinned.filter(|(_, pin)| pin.agent_unknown) {
            let text = format!(
                "instance {index} has its volumes on {host}, whose agent {agent} was removed; \
                 if it will not return, restore them with `tepui volume import`, \
                 or start empty with `tepui job abandon-volumes {} {index}`",
                self.name
            );
            return Some(WaitingReason::other(text));
        }

        let mut reasons =
            Vec::from_iter(pinned.map(|(index, pin)| format!("instance {index} must run on {}", pin.host)));
        reasons.extend(self.explain_inquiries(context));
        reasons.extend(self.explain_spread());
        if self.specs[&self.version_to_place()].gang && self.demand.tasks > 1 {
            reasons.push(format!("the gang needs room for {} tasks at once", self.demand.tasks));
        }

        let is_recent = |at_ms: u64| self.demand.tasks == 0 || is_rejection_current(context, at_ms);
        let general = reasons.len();
        reasons.extend(
            self.demand
                .rejections
                .iter()
                .filter(|(_, (_, at_ms))| is_recent(*at_ms))
                .map(|(reason, (host, _))| format!("{reason}, for example on {host}")),
        );
        reasons.extend(self.explain_refusals());
        if reasons.len() > general {
            return Some(WaitingReason::other(reasons.join("; ")));
        }

        let is_reserved = pinned.is_some_and(|(index, _)| self.holds_reservation(*index));
        let cause = if context.now_ms < self.demand.since_ms + FIRST_OFFER_MS {
            "waiting for an offer"
        } else if is_reserved {
            "no offers: waiting for that agent to offer the instance's reserved resources"
        } else {
            "no offers: the agents are full or unavailable, or the role is at its quota"
        };
        reasons.push(cause.to_owned());
        Some(WaitingReason::new(WaitingCause::NoOffers, reasons.join("; ")))
    }
}
