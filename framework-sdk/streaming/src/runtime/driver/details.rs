//! Writer of the register with a job's pipeline and samples of its late and bad records. Only the dashboard reads it.

use std::time::Duration;

use tepui_proto::stream_status::{DETAILS_KEY, RecordSample, StreamDetails};
use tokio::time::Instant;
use tracing::debug;

use crate::language::job::{Job, Step};
use crate::storage::register::RegisterStore;

/// Minimum time between two writes, so that bad input adds few log entries.
const WRITE_INTERVAL: Duration = Duration::from_secs(3);

/// Buffers the details until they are written.
pub(crate) struct DetailsWriter {
    details: StreamDetails,
    is_loaded: bool,
    is_saved: bool,
    next_write: Instant,
}

/// Returns the steps of a job's plan, without its settings.
pub(super) fn list_steps(job: &Job) -> Vec<Step> {
    let mut steps = job.steps();
    steps.retain(|step| !["columns", "state", "batches", "executors"].contains(&step.part));
    steps
}

impl DetailsWriter {
    pub(super) fn new(job: &Job) -> Self {
        let mut details = StreamDetails::default();
        for step in list_steps(job) {
            details.add_step(step.part, &step.text);
        }

        details.executors = Some(job.executors.count.into());
        // The masters explain a stall with these, but a driver that can run its slots never waits for an executor.
        if job.count_standing_executors() > 0 {
            let (cpus, mem_mib) = job.find_standing_reservation();
            details.executor_resources = format!("cpus:{cpus};mem:{mem_mib}");
        }
        Self { details, is_loaded: false, is_saved: false, next_write: Instant::now() }
    }

    pub(super) fn add_samples(&mut self, batch: u64, samples: &[RecordSample]) {
        for mut sample in samples.iter().cloned() {
            sample.batch = batch;
            self.details.add_sample(sample);
            self.is_saved = false;
        }
    }

    /// Writes any changes, unless the last write was recent and the job continues.
    pub(super) async fn flush(&mut self, store: &impl RegisterStore, is_finished: bool) {
        if self.is_saved || (!is_finished && Instant::now() < self.next_write) {
            return;
        }
        self.next_write = Instant::now() + WRITE_INTERVAL;

        // The samples of earlier generations come before this driver's.
        if !self.is_loaded {
            let Ok(text) = store.read_note(DETAILS_KEY).await else { return };
            let stored: StreamDetails = serde_json::from_slice(&text).unwrap_or_default();
            for sample in std::mem::replace(&mut self.details.samples, stored.samples.clone()) {
                self.details.add_sample(sample);
            }
            self.is_loaded = true;
            self.is_saved = stored == self.details;
        }

        if !self.is_saved {
            let text = serde_json::to_vec(&self.details).expect("plain data always serializes to JSON");
            let written = store.note(DETAILS_KEY, text).await;
            self.is_saved = written
                .inspect_err(|error| debug!(%error, "failed to write the job's details; will retry"))
                .is_ok();
        }
    }
}
