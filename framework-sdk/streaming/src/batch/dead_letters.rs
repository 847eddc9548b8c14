//! Records that do not fit, each kept with its place and the reason, as one JSON line:
//! `<checkpoint>/dead-letters/<job>-b<batch>-s<slot>.jsonl`.
//!
//! The slot publishes its file itself, before it answers. That is exactly once without a word in the register: the plan of
//! the batch is durable by then, so whoever runs the slot again meets the same records, and leaves the file that is there.

use std::io;

use serde::Serialize;

use super::task::SlotTask;
use crate::files::{Disk, FileFault, remove_if_present};
use crate::job::Job;
use crate::names;

/// Lines of one slot. Input of which so much does not fit is hardly what the job is meant for.
const MAX_LINES: u64 = 10_000;

#[derive(Serialize)]
struct DeadLetter<'a> {
    file: &'a str,
    /// Where the record starts.
    offset: u64,
    reason: &'a str,
    record: &'a str,
}

/// The dead letters of one slot.
#[derive(Default)]
pub(super) struct DeadLetters {
    lines: Vec<u8>,
    count: u64,
}

impl DeadLetters {
    /// Adds a record; bytes that are not UTF-8 are replaced.
    ///
    /// # Errors
    /// If there are too many.
    pub(super) fn add(&mut self, file: &str, offset: u64, reason: &str, record: &[u8]) -> Result<(), String> {
        if self.count == MAX_LINES {
            return Err(format!("{reason}; and {MAX_LINES} dead letters in one slot are enough"));
        }
        let record = String::from_utf8_lossy(record);
        let record = record.trim_matches(['\r', '\n']);
        let line = DeadLetter { file, offset, reason, record };
        serde_json::to_writer(&mut self.lines, &line).map_err(|error| error.to_string())?;
        self.lines.push(b'\n');
        self.count += 1;
        Ok(())
    }

    /// Publishes them, if there are any.
    pub(super) fn publish(&self, job: &Job, task: &SlotTask, disk: Disk) -> Result<(), FileFault> {
        if self.count == 0 {
            return Ok(());
        }
        let (folder, staging) = (job.checkpoint.dead_letter_folder(), job.checkpoint.state_folder());
        let target = folder.path.join(format!("{}-b{:010}-s{:05}.jsonl", job.name, task.batch, task.slot));
        if let Some(bucket) = &folder.bucket {
            return bucket.put_first(&target, &self.lines).map_err(FileFault::io("publish", &target));
        }
        disk.make_folder(&folder.path)?;
        // Left-overs below the state folder are swept.
        let name = names::unique(task.batch, task.generation, "letters");
        disk.write_new(&staging, &name, &self.lines)?;
        let staged = staging.path.join(name);
        match disk.name_new(&staged, &target) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(FileFault::io("publish", &target)(error));
            }
            _ => disk.sync_folder(&folder.path)?,
        }
        remove_if_present(&staged)
    }
}
