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

use tepui_jobs_status::limits::DEFINITION_LIMIT_PERCENT;

use crate::context::{Context, Deadlines};
use crate::job::Job;
use crate::spec::{JobKind, JobSpec};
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

#[derive(Default)]
pub(crate) struct PreparedLaunches {
    /// By launch number.
    pub(crate) records: BTreeMap<u64, TaskRecord>,
    until_ms: u64,
}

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

impl Job {
    /// Notes that the job's tasks are short, if this one has succeeded quickly.
    pub(crate) fn note_success(&mut self, now_ms: u64, task: &Task) {
        let is_large = self.specs[&task.record.version].count >= MIN_ARRAY_COUNT;
        if is_large && now_ms < task.launched_at_ms + SHORT_TASK_MS {
            self.prepared.until_ms = now_ms + PREPARED_TTL_MS;
        }
    }

    /// Returns how long a new task need not report its start, which can cost more than running it.
    pub(super) fn choose_quiet_start_ms(&self, spec: &JobSpec, now_ms: u64) -> Option<u64> {
        if spec.kind == JobKind::Service || spec.gang || spec.count <= 1 {
            return None;
        }

        // Placement pauses at many unconfirmed launches, so a wide array needs its reports early.
        let is_short = now_ms < self.prepared.until_ms && self.tasks.len() < MAX_ACTIVE_TASKS;
        Some(if is_short { SHORT_TASK_MS } else { QUIET_START_MS })
    }

    /// Adjusts the prepared launches to the tasks on each agent. The commit that follows must store them.
    pub(crate) fn prepare_launches(&mut self, context: &mut Context) {
        if context.now_ms >= self.prepared.until_ms {
            return;
        }

        let mut missing = self.count_launches_to_prepare(context);
        self.discard_prepared(|record| match missing.get_mut(&LaunchTarget::of(record)) {
            Some(count) if *count > 0 => {
                *count -= 1;
                false
            }
            _ => true,
        });

        for (target, count) in missing {
            for _ in 0..count {
                let Some(table) = self.index_tables.get_mut(&target.run) else { break };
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
                self.prepared.records.insert(launch, record);
                self.mark_task_unsaved(launch);
            }
        }
    }

    fn count_launches_to_prepare(&self, context: &Context) -> BTreeMap<LaunchTarget, usize> {
        let mut counts = BTreeMap::new();
        if self.tasks.len() > MAX_ACTIVE_TASKS || context.store.used_percent() >= DEFINITION_LIMIT_PERCENT {
            return counts;
        }

        for task in self.tasks.values() {
            let record = &task.record;
            // Ports and domains depend on the offer.
            let is_predictable = may_prepare(&self.specs[&record.version])
                && record.ports.is_empty()
                && record.domains.is_empty();
            if is_predictable && !task.is_unheard() && is_open(&self.record.runs, record.run) {
                *counts.entry(LaunchTarget::of(record)).or_default() += PREPARED_PER_TASK;
            }
        }
        counts
    }

    /// Discards the launches of runs that start nothing more, and all of them once tasks are no longer short.
    pub(crate) fn expire_prepared(&mut self, deadlines: &mut Deadlines) {
        // This also arms the timer for the launches that the next commit prepares.
        let is_due = deadlines.is_due(self.prepared.until_ms);
        if self.prepared.records.is_empty() {
            return;
        }

        let runs = &self.record.runs;
        let open: Vec<u64> =
            runs.iter().map(|run| run.status.run).filter(|run| is_open(runs, *run)).collect();
        self.discard_prepared(|record| is_due || !open.contains(&record.run));
    }

    /// Marks a waiting index of a run active. Returns it, with the number of its launch if that is prepared.
    pub(super) fn start_index(&mut self, run: u64, agent: &str) -> Option<(u32, Option<u64>)> {
        let table = self.index_tables.get_mut(&run)?;
        let records = &mut self.prepared.records;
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
        self.mark_task_unsaved(launch);
        Some((record.index, None))
    }

    fn discard_prepared(&mut self, mut select: impl FnMut(&TaskRecord) -> bool) {
        let discarded: Vec<_> = self.prepared.records.extract_if(.., |_, record| select(record)).collect();
        for (launch, record) in discarded {
            if let Some(table) = self.index_tables.get_mut(&record.run) {
                table.put_back(record.index);
            }
            self.mark_task_unsaved(launch);
        }
    }
}
