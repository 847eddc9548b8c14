//! A job's demand: how many of its tasks wait, its place in the queue, and why no offer has met it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::QueueKey;
use super::failures::RecentFailures;
use crate::batch::BatchRuns;
use crate::context::{Context, Deadlines};
use crate::offers::OfferPool;
use crate::service::ServiceState;
use crate::spec::{JobKind, JobSpec};
use crate::storage::job::StoredJob;
use crate::storage::records::hash;

/// Time for offers to arrive before a job with `spread` chooses among them.
pub(super) const GATHER_MS: u64 = 150;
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

    pub(crate) fn list_rejections(&self, context: &Context) -> impl Iterator<Item = String> {
        let is_recent = move |at_ms: u64| self.tasks == 0 || is_rejection_current(context, at_ms);
        let recent = self.rejections.iter().filter(move |(_, (_, at_ms))| is_recent(*at_ms));
        recent.map(|(reason, (host, _))| format!("{reason}, for example on {host}"))
    }

    /// Records that `tasks` can start, and with that the job's place in the queue and whether it needs fresh offers.
    pub(super) fn update(
        &mut self,
        job: &mut StoredJob,
        runs: &BatchRuns,
        service: &ServiceState,
        failures: &RecentFailures,
        now_ms: u64,
        tasks: u32,
        deadlines: &mut Deadlines,
    ) {
        let spec = &job.specs[&runs.version_to_place(job)];
        // A purge needs an offer for each pin, to destroy its volumes.
        let tasks = if job.record.purge && job.tasks.is_empty() { job.pins.len() as u32 } else { tasks };
        let age = runs.next_startable(job).map_or(0, |(run, _)| run.status.started_at_ms);
        let wants_offers = tasks > 0 || (spec.per_agent && !job.record.stopped && !service.gate.holds(job));
        let key = wants_offers.then(|| (Reverse(spec.priority), age, job.name.clone()));

        if key != self.key || (self.tasks == 0 && tasks > 0) {
            self.since_ms = find_start_of_wait(job, runs, now_ms);
        }

        // A restart rebalances, and an instance that has failed tries another agent. Both need a choice of agents.
        let has_failed = |index: &u32| failures.list(job.record.version, *index).is_some();
        let needs_choice =
            !spec.spread.is_empty() || job.restart_through.is_some() || service.wanted.iter().any(has_failed);

        // A new demand may fit offers that were declined, and so may a further instance that is bound to an agent.
        if self.tasks == 0 || key != self.key {
            job.renews_offers |= tasks > 0 || key != self.key;
            self.gathered_at_ms = if needs_choice && !spec.per_agent { now_ms + GATHER_MS } else { 0 };
        }
        job.renews_offers |= tasks > self.tasks && !job.pins.is_empty();

        if tasks > 0 {
            // This only arms the timer for the end of the gathering.
            deadlines.is_due(self.gathered_at_ms);
        }

        if key != self.key {
            self.rejections.clear();
            self.uncovered.clear();
        }
        self.shape = if tasks == 1 { find_shape(spec) } else { None };
        self.tasks = tasks;
        self.key = key;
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

/// Returns since when a new demand has waited. A run that has launched nothing keeps its age across a restart.
fn find_start_of_wait(job: &StoredJob, runs: &BatchRuns, now_ms: u64) -> u64 {
    let Some((run, _)) = runs.next_startable(job) else { return now_ms };
    let counts = runs.table(run.status.run).map_or(run.status.counts, |table| table.counts());
    let prefix = format!("{}.{}.", job.name, run.status.run);
    let has_launched = counts.waiting < counts.desired
        || job.record.terminated.iter().any(|task| task.task_id.starts_with(&prefix));

    // When a run's dependencies succeeded is not stored.
    let was_held = !job.specs[&run.version].after.is_empty();
    if has_launched || was_held { now_ms } else { run.status.started_at_ms.min(now_ms) }
}
