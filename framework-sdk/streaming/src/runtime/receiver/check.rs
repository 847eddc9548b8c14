//! The check before an acknowledgment. An acknowledged record cannot be withdrawn, so with `on_bad_record = "fail"` one
//! bad record would stop the job for all senders. The check is a dry run of the slots' own code.

use std::sync::Arc;

use bytes::Bytes;
use tepui_std_ext::clock::unix_time_ms;
use tokio::sync::Mutex;

use crate::language::job::{Job, OnBadRecord};
use crate::runtime::batch::messages::CheckError;
use crate::runtime::batch::slot::SlotRunner;
use crate::runtime::clock::SteadyClock;
use crate::storage::Disk;
use crate::storage::wal::block::split_records;

/// Checks one request at a time, which bounds the memory for its results.
#[derive(Clone)]
pub(super) struct RecordChecker {
    /// `None` if the job tolerates bad records.
    runner: Option<Arc<Mutex<SlotRunner>>>,
    clock: SteadyClock,
}

impl RecordChecker {
    pub(super) fn new(job: &Job, disk: Disk) -> Self {
        let is_strict = job.source.on_bad_record == OnBadRecord::Fail;
        Self {
            runner: is_strict.then(|| Arc::new(Mutex::new(SlotRunner::new(job, disk)))),
            clock: SteadyClock::start(None),
        }
    }

    /// Checks that no record in `lines` would stop the job.
    pub(super) async fn check(&self, lines: &Bytes) -> Result<(), CheckError> {
        let Some(runner) = &self.runner else { return Ok(()) };
        let mut runner = Arc::clone(runner).lock_owned().await;
        let lines = lines.clone();
        let now_ms = unix_time_ms().cast_signed().max(self.clock.now_ms());

        let checked = tokio::task::spawn_blocking(move || {
            runner.check_records(split_records(&lines).map(|record| lines.slice_ref(record)), now_ms)
        });
        checked.await.map_err(|error| CheckError::Unavailable(error.to_string()))?
    }
}
