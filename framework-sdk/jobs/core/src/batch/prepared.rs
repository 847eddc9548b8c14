//! Prepared launches: task records of an array of short tasks that are stored before a slot is free.
//!
//! A launch must be stored before it is sent. A prepared one already is, so its `ACCEPT` needs no write. It holds no
//! resources, its index still counts as waiting, and the planner does not know of it. A successor of the driver takes
//! it for a launch that was lost.
//!
//! If its agent is lost too, that successor cannot prove that it was never sent. Counting an attempt could fail an
//! index that never ran, and not counting one could repeat a task. So only jobs that permit a free repeat prepare any.
//!
//! Records are prepared only at the start of a commit, and nothing is placed until that has ended.

use std::collections::BTreeMap;
use std::ops::Range;

use tepui_jobs_status::limits::DEFINITION_LIMIT_PERCENT;

use super::BatchRuns;
use crate::context::{Context, Deadlines};
use crate::spec::{JobKind, JobSpec};
use crate::storage::job::StoredJob;
use crate::storage::records::{RunRecord, TaskRecord};
use crate::tasks::Task;

/// A write delays a longer task by only a few percent.
const SHORT_TASK_MS: u64 = 400;
/// The quiet start of an array's task, unless its predecessors were short.
const QUIET_START_MS: u64 = 50;
/// Launches stay prepared for this long after the latest short task.
const PREPARED_TTL_MS: u64 = 1_000;
/// A smaller array needs few writes anyway.
const MIN_ARRAY_COUNT: u32 = 50;
/// With more tasks at a time, many launches share each write.
const MAX_ACTIVE_TASKS: usize = 64;
/// The number of launches that a slot can make between two writes.
const PREPARED_PER_TASK: usize = 3;

/// What the launches that are prepared for the same slots have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LaunchTarget {
    run: u64,
    version: u64,
    agent: String,
    host: String,
}

impl LaunchTarget {
    fn of(task: &TaskRecord) -> Self {
        Self { run: task.run, version: task.version, agent: task.agent.clone(), host: task.host.clone() }
    }
}

/// Returns whether a job's launches may be prepared. A preemptible task may already be repeated without using a retry,
/// but the repeat of a Spark driver must wait for its lease.
pub(crate) fn may_prepare(spec: &JobSpec) -> bool {
    spec.is_preemptible() && spec.count >= MIN_ARRAY_COUNT && !spec.gang && spec.task.spark.is_none()
}

fn is_open(runs: &[RunRecord], number: u64) -> bool {
    runs.iter().any(|run| run.status.run == number && run.is_active() && !run.canceled && !run.aborted)
}

impl BatchRuns {
    pub(crate) fn list_prepared(&self, launches: Range<u64>) -> impl Iterator<Item = &TaskRecord> {
        self.prepared.range(launches).map(|(_, record)| record)
    }

    /// Notes that the job's tasks are short, if this one has succeeded quickly.
    pub(crate) fn note_success(&mut self, job: &StoredJob, now_ms: u64, task: &Task) {
        let is_large = job.specs[&task.record.version].count >= MIN_ARRAY_COUNT;
        if is_large && now_ms < task.launched_at_ms + SHORT_TASK_MS {
            self.prepare_until_ms = now_ms + PREPARED_TTL_MS;
        }
    }

    /// Returns how long a new task need not report its start, which can cost more than running it.
    pub(crate) fn choose_quiet_start_ms(&self, job: &StoredJob, spec: &JobSpec, now_ms: u64) -> Option<u64> {
        if spec.kind == JobKind::Service || spec.gang || spec.count <= 1 {
            return None;
        }

        // Placement pauses at many unconfirmed launches, so a wide array needs its reports early.
        let is_short = now_ms < self.prepare_until_ms && job.tasks.len() < MAX_ACTIVE_TASKS;
        Some(if is_short { SHORT_TASK_MS } else { QUIET_START_MS })
    }

    /// Adjusts the prepared launches to the tasks on each agent. The commit that follows must store them.
    pub(crate) fn prepare_launches(&mut self, job: &mut StoredJob, context: &mut Context) {
        if context.now_ms >= self.prepare_until_ms {
            return;
        }

        let mut missing = count_launches_to_prepare(job, context);
        self.discard_prepared(job, |record| match missing.get_mut(&LaunchTarget::of(record)) {
            Some(count) if *count > 0 => {
                *count -= 1;
                false
            }
            _ => true,
        });

        for (target, count) in missing {
            for _ in 0..count {
                let Some(table) = self.tables.get_mut(&target.run) else { break };
                let Some(index) = table.set_aside_next() else { break };
                // A driver of an earlier release may count an attempt, so the index must have all its retries left.
                if table.get(index) > 0 {
                    table.put_back(index);
                    break;
                }

                let launch = context.take_launch_number();
                let record = TaskRecord {
                    launch,
                    run: target.run,
                    version: target.version,
                    index,
                    agent: target.agent.clone(),
                    host: target.host.clone(),
                    ..TaskRecord::default()
                };
                self.prepared.insert(launch, record);
                job.mark_task_unsaved(launch);
            }
        }
    }

    /// Discards the launches of runs that start nothing more, and all of them once tasks are no longer short.
    pub(super) fn expire_prepared(&mut self, job: &mut StoredJob, deadlines: &mut Deadlines) {
        // This also arms the timer for the launches that the next commit prepares.
        let is_due = deadlines.is_due(self.prepare_until_ms);
        if self.prepared.is_empty() {
            return;
        }

        let runs = &job.record.runs;
        let open: Vec<u64> =
            runs.iter().map(|run| run.status.run).filter(|run| is_open(runs, *run)).collect();
        self.discard_prepared(job, |record| is_due || !open.contains(&record.run));
    }

    /// Marks a waiting index of a run active. Returns it, with the number of its launch if that is prepared.
    pub(crate) fn start_index(
        &mut self,
        job: &mut StoredJob,
        run: u64,
        agent: &str,
    ) -> Option<(u32, Option<u64>)> {
        let table = self.tables.get_mut(&run)?;
        let records = &mut self.prepared;
        let for_agent = records.extract_if(.., |_, record| record.run == run && record.agent == agent).next();
        if let Some((launch, record)) = for_agent {
            table.start(record.index);
            return Some((record.index, Some(launch)));
        }
        if let Some(index) = table.start_next() {
            return Some((index, None));
        }

        // The last indexes must not wait for the agent that they were prepared for.
        let (launch, record) = records.extract_if(.., |_, record| record.run == run).next()?;
        table.start(record.index);
        job.mark_task_unsaved(launch);
        Some((record.index, None))
    }

    fn discard_prepared(&mut self, job: &mut StoredJob, mut select: impl FnMut(&TaskRecord) -> bool) {
        for (launch, record) in self.prepared.extract_if(.., |_, record| select(record)) {
            if let Some(table) = self.tables.get_mut(&record.run) {
                table.put_back(record.index);
            }
            job.mark_task_unsaved(launch);
        }
    }
}

fn count_launches_to_prepare(job: &StoredJob, context: &Context) -> BTreeMap<LaunchTarget, usize> {
    let mut counts = BTreeMap::new();
    if job.tasks.len() > MAX_ACTIVE_TASKS || context.store.used_percent() >= DEFINITION_LIMIT_PERCENT {
        return counts;
    }

    for task in job.tasks.values() {
        let record = &task.record;
        // Ports and domains depend on the offer.
        let is_predictable =
            may_prepare(&job.specs[&record.version]) && record.ports.is_empty() && record.domains.is_empty();
        if is_predictable && !task.is_unheard() && is_open(&job.record.runs, record.run) {
            *counts.entry(LaunchTarget::of(record)).or_default() += PREPARED_PER_TASK;
        }
    }
    counts
}
