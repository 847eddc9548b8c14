//! The driver's own slot: runs a batch of a few received records, whose bytes its scan already has.
//!
//! Sending the task to an executor, which would fetch them again, costs far more than processing them. This is an
//! attempt like any other, so if it fails or takes long, the executors run the slot and report the error or stall.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::SlotRunner;
use crate::connectors::source::Chunk;
use crate::connectors::source::received::ChunkReader;
use crate::language::job::{Job, Operator};
use crate::runtime::batch::{SlotResult, SlotTask};
use crate::storage::{Disk, shared_dirs};

const MAX_INPUT_BYTES: usize = 4 << 10;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The executors get a batch this often. It shows whether they work, and their pool takes its events only during one.
const DISPATCH_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the batches that are not worth an executor.
#[derive(Default)]
pub(crate) struct DriverSlot {
    /// Locked by an attempt, even after its timeout, so at most one thread can hang.
    runner: Option<Arc<Mutex<SlotRunner>>>,
    /// The input of the next batch, if it is such a one.
    input: Option<Vec<Chunk>>,
    /// When a batch was last left to the executors. They get the first, which may have killed the previous driver.
    dispatched_at: Option<Instant>,
    /// After a timeout, the executors get all batches until this time.
    resumes_at: Option<Instant>,
}

impl DriverSlot {
    /// Offers the scanned input of the next batch.
    pub(crate) fn offer(&mut self, job: &Job, disk: Disk, chunks: Vec<Chunk>) {
        let bytes: usize = chunks.iter().map(|chunk| chunk.data.len()).sum();
        if bytes <= MAX_INPUT_BYTES && is_self_contained(job) {
            self.runner.get_or_insert_with(|| Arc::new(Mutex::new(SlotRunner::new(job, disk))));
            self.input = Some(chunks);
        }
    }

    /// Returns the only result of a batch, or `None` if the executors have to run it.
    pub(crate) async fn run(&mut self, tasks: &[SlotTask], now: Instant) -> Option<SlotResult> {
        let result = self.attempt(tasks, now).await;
        // A batch without records reaches no executor.
        if result.is_none() && !tasks.is_empty() {
            self.dispatched_at = Some(now);
        }
        result
    }

    async fn attempt(&mut self, tasks: &[SlotTask], now: Instant) -> Option<SlotResult> {
        let chunks = self.input.take()?;
        let [task] = tasks else { return None };
        if now >= self.dispatched_at? + DISPATCH_INTERVAL || self.resumes_at.is_some_and(|at| now < at) {
            return None;
        }

        let mut runner = self.runner.clone()?.try_lock_owned().ok()?;
        let task = task.clone();
        let running = spawn_blocking(move || {
            runner.adopt_rules(&task);
            runner.reader = Box::new(ChunkReader(chunks));

            let progress = runner.read(&task).ok()?;
            runner.stage(&task, progress).ok()
        });

        let Ok(ended) = timeout(ATTEMPT_TIMEOUT, running).await else {
            self.resumes_at = Some(now + DISPATCH_INTERVAL);
            return None;
        };
        ended.ok()?
    }
}

/// Returns whether a slot needs nothing but received records: no state, no directory and no code of the user.
fn is_self_contained(job: &Job) -> bool {
    job.source.has_receivers()
        && !job.has_keyed_state()
        && job.operators.iter().all(Operator::is_scalar)
        && shared_dirs::list_shared(job).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connectors::source::{FilePosition, Scan};
    use crate::runtime::batch::plan_next;
    use crate::storage::wal::block;

    const JOB: &str = "name = 'a'\nsink = { kind = 'webhook', url = 'http://localhost/in' }\n\
        [source]\nkind = 'http'\nlisten = '127.0.0.1:0'\ncolumns = [{ name = 'n', type = 'int' }]\n";

    /// Returns the number of skipped records, if the driver runs the batch of `record`.
    async fn run(slot: &mut DriverSlot, job: &Job, record: &str, now: Instant) -> Option<u64> {
        let (data, _) = block::encode(None, record.as_bytes()).unwrap();
        let end = 100 + data.len() as u64;
        let after = FilePosition { offset: end, records: 1, size: end, done: true, event_ms: None };
        let chunk = Chunk {
            start: 100,
            ends: vec![data.len()],
            data,
            ..Chunk::without_records("log".to_owned(), after)
        };
        let scan = Scan { chunks: vec![chunk], ..Scan::default() };

        let ranges = plan_next(2, &scan, 1, false, 0).unwrap().slots.remove(0);
        slot.offer(job, Disk::VOLATILE, scan.chunks);
        slot.run(&[SlotTask { ranges, ..SlotTask::default() }], now).await.map(|result| result.bad)
    }

    #[tokio::test(start_paused = true)]
    async fn the_executors_get_the_first_batch_large_ones_and_one_in_each_interval() {
        let job = Job::from_toml_str(&format!("{JOB}on_bad_record = 'skip'")).unwrap();
        let mut slot = DriverSlot::default();
        let zero = Instant::now();

        for (second, bytes, expected) in [
            (0, 1, None),
            (1, 1, Some(1)),
            (2, 5000, None),
            (61, 1, Some(1)),
            (62, 1, None),
            (63, 1, Some(1)),
        ] {
            let now = zero + Duration::from_secs(second);
            assert_eq!(run(&mut slot, &job, &"x".repeat(bytes), now).await, expected, "second {second}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_without_records_is_not_the_executors_turn() {
        let job = Job::from_toml_str(&format!("{JOB}on_bad_record = 'skip'")).unwrap();
        let mut slot = DriverSlot::default();
        let now = Instant::now();

        assert!(slot.run(&[], now).await.is_none());
        assert_eq!(run(&mut slot, &job, "x", now).await, None);
        assert_eq!(run(&mut slot, &job, "x", now).await, Some(1));
    }

    #[test]
    fn after_an_attempt_that_hangs_the_executors_get_the_batches_of_an_interval() {
        let job = Job::from_toml_str(&format!("{JOB}on_bad_record = 'skip'")).unwrap();
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().start_paused(true).max_blocking_threads(1).build().unwrap();

        runtime.block_on(async {
            let zero = Instant::now();
            let mut slot = DriverSlot { dispatched_at: Some(zero), ..DriverSlot::default() };
            let (release, released) = std::sync::mpsc::channel();
            let obstacle = spawn_blocking(move || released.recv());

            let (result, ()) =
                tokio::join!(run(&mut slot, &job, "x", zero), tokio::time::advance(2 * ATTEMPT_TIMEOUT));
            assert_eq!(result, None);

            release.send(()).unwrap();
            obstacle.await.unwrap().unwrap();
            drop(slot.runner.as_ref().unwrap().lock().await);

            assert_eq!(run(&mut slot, &job, "x", zero + DISPATCH_INTERVAL / 2).await, None);
            assert_eq!(run(&mut slot, &job, "x", zero + DISPATCH_INTERVAL).await, Some(1));
        });
    }

    #[tokio::test(start_paused = true)]
    async fn failures_state_and_directories_are_left_to_the_executors() {
        for rest in [
            "on_bad_record = 'fail'",
            "on_bad_record = 'skip'\n[aggregate]\nvalues = [{ function = 'count', as = 'rows' }]",
            "on_bad_record = 'skip'\n[checkpoint]\npath = '/state'",
        ] {
            let job = Job::from_toml_str(&format!("{JOB}{rest}")).unwrap();
            let now = Instant::now();
            let mut slot = DriverSlot { dispatched_at: Some(now), ..DriverSlot::default() };
            assert_eq!(run(&mut slot, &job, "x", now).await, None, "{rest}");
        }
    }
}
