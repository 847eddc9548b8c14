//! Writes the journal beside the event loop: whatever has gathered while one batch was made durable is the next batch.
//! Owns the only thread that waits for the disk.

use std::time::Duration;

use tepui_agent_core::checkpoint::Record;
use tokio::sync::{mpsc, watch};

use super::JournalFile;
use crate::Error;
use crate::fail_point;

/// Turns of the event loop whose records wait for the disk before it waits too.
const QUEUE: usize = 4096;
const BATCH: usize = 512;
/// Between two attempts to write on a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// Where the event loop puts records.
pub(crate) struct Journal {
    records: mpsc::Sender<(u64, Vec<Record>)>,
    /// Of this turn, with the number of the last one.
    gathered: Option<(u64, Vec<Record>)>,
}

impl Journal {
    /// Returns the journal, the number of the newest durable record, and the work to be done on a thread of its own; the
    /// work ends when the journal is dropped.
    pub(crate) fn new(
        file: JournalFile,
    ) -> (Self, watch::Receiver<u64>, impl FnOnce() -> Result<(), Error> + Send + 'static) {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (durable, newest) = watch::channel(0);
        (Self { records: sender, gathered: None }, newest, move || write(file, receiver, &durable))
    }

    /// Keeps a record until the end of the turn: if the first left at once, the second would wait for the disk twice.
    pub(crate) fn gather(&mut self, id: u64, record: Record) {
        let (last, records) = self.gathered.get_or_insert_default();
        *last = id;
        records.push(record);
    }

    /// Hands over what was gathered. Returns `false` if nobody writes any more.
    pub(crate) async fn hand_over(&mut self) -> bool {
        let Some(gathered) = self.gathered.take() else { return true };
        self.records.send(gathered).await.is_ok()
    }
}

fn write(
    mut file: JournalFile,
    mut records: mpsc::Receiver<(u64, Vec<Record>)>,
    durable: &watch::Sender<u64>,
) -> Result<(), Error> {
    while let Some((mut last, mut batch)) = records.blocking_recv() {
        while batch.len() < BATCH {
            let Ok((id, more)) = records.try_recv() else { break };
            last = id;
            batch.extend(more);
        }
        fail_point::pass("checkpoint-due");
        let mut said = false;
        while !file.append(&batch)? {
            if records.is_closed() {
                // The agent stops: what was not confirmed did not happen.
                return Ok(());
            }
            if !std::mem::replace(&mut said, true) {
                tracing::error!("the disk is full: nothing is decided until there is room for the journal");
            }
            std::thread::sleep(FULL_PAUSE);
        }
        fail_point::pass("checkpoint-written");
        durable.send_replace(last);
    }
    Ok(())
}
