//! Dead letters: bad and late records, each stored with its location and the reason as one JSON line in
//! `<checkpoint>/dead-letters/<job>-b<batch>-s<slot>.jsonl`.
//!
//! A slot publishes its own file before it returns its result. This is exactly-once without involving the register: the
//! batch's plan is already durable, so a retry of the slot reads the same records and keeps the existing file.

use std::io;

use serde::Serialize;

use super::bad_record::{FatalRecordError, RecordError};
use super::task::SlotTask;
use crate::connectors::sink::webhook::GENERATIONS_PER_RESTORE;
use crate::language::job::Job;
use crate::storage::{Disk, FileFault, names, remove_if_present};

/// Maximum number of bad records per slot. With more, the input is probably not what the job expects.
const MAX_DEAD_LETTERS: u64 = 10_000;

#[derive(Serialize)]
struct DeadLetter<'a> {
    file: &'a str,
    /// Offset at which the record starts.
    offset: u64,
    reason: &'a str,
    record: &'a str,
}

/// The dead letters of one slot.
#[derive(Default)]
pub(super) struct DeadLetters {
    lines: Vec<u8>,
    bad_records: u64,
}

impl DeadLetters {
    /// Adds a bad record.
    ///
    /// # Errors
    /// If the slot has too many dead letters.
    pub(super) fn add(
        &mut self,
        file: &str,
        offset: u64,
        error: Box<RecordError>,
        record: &[u8],
    ) -> Result<(), FatalRecordError> {
        if self.bad_records == MAX_DEAD_LETTERS {
            return Err(FatalRecordError::DeadLetterLimit { error, limit: MAX_DEAD_LETTERS });
        }
        self.bad_records += 1;
        self.append(file, offset, &error, record);
        Ok(())
    }

    /// Adds a late record. A delayed file can make a whole slot late, so only the executor's memory limits these.
    ///
    /// # Errors
    /// If the dead letters take half of `mem_mib`.
    pub(super) fn add_late(
        &mut self,
        file: &str,
        offset: u64,
        error: &RecordError,
        record: &[u8],
        mem_mib: u64,
    ) -> Result<(), FatalRecordError> {
        if self.lines.len() as u64 >= mem_mib << 19 {
            return Err(FatalRecordError::LateRecordLimit { mem_mib });
        }
        self.append(file, offset, error, record);
        Ok(())
    }

    /// Appends a line, replacing invalid UTF-8.
    fn append(&mut self, file: &str, offset: u64, error: &RecordError, record: &[u8]) {
        let record = String::from_utf8_lossy(record);
        let record = record.trim_matches(['\r', '\n']);
        let line = DeadLetter { file, offset, reason: &error.to_string(), record };
        serde_json::to_writer(&mut self.lines, &line).expect("plain data always serializes to JSON");
        self.lines.push(b'\n');
    }

    /// Publishes the dead letters, if there are any.
    pub(super) fn publish(&self, job: &Job, task: &SlotTask, disk: Disk) -> Result<(), FileFault> {
        if self.lines.is_empty() {
            return Ok(());
        }

        let dir = job.checkpoint.dead_letter_dir();
        let staging = job.checkpoint.state_dir();

        // A backup can hold the files of batches after its register, which the restored job plans differently.
        let restores = task.generation / GENERATIONS_PER_RESTORE;
        let suffix = if restores > 0 && job.checkpoint.is_in_cluster() {
            format!("-r{restores}")
        } else {
            String::new()
        };
        let name = format!("{}-b{:010}-s{:05}{suffix}.jsonl", job.name, task.batch, task.slot);
        if !dir.is_directory() {
            return disk.write_if_absent(&dir, &name, &self.lines);
        }

        let target = dir.path.join(name);
        disk.create_dir(&dir.path)?;

        // Stage in the state directory, where orphans are swept.
        let name = names::unique(task.batch, task.generation, "letters");
        disk.write_new(&staging, &name, &self.lines)?;
        let staged = staging.path.join(name);

        // The first attempt of a slot wins.
        match disk.link_new(&staged, &target) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(FileFault::io("publish", &target)(error));
            }
            _ => disk.sync_dir(&dir.path)?,
        }
        remove_if_present(&staged)
    }
}
