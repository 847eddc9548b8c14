//! Journal writer thread, with group commit: the records that accumulate during one fsync form the next batch. This
//! thread waits for the disk so that the event loop does not have to.

use std::sync::Arc;
use std::time::Duration;

use tepui_agent_core::checkpoint::Record;
use tokio::sync::{mpsc, watch};

use super::JournalFile;
use crate::disk_health::{DiskHealth, describe_error};
use crate::fail_point;

/// Number of event loop turns whose records can be queued before back-pressure blocks the loop.
const QUEUE_CAPACITY: usize = 4096;
const MAX_BATCH_RECORDS: usize = 512;
/// Retry interval for writing to a full or failing disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The event loop's handle to the journal writer.
pub(crate) struct Journal {
    records: mpsc::Sender<(u64, Vec<Record>)>,
    /// Records of the current turn, with the ID of the last one.
    buffered: Option<(u64, Vec<Record>)>,
}

impl Journal {
    /// Returns the handle, a watch on the ID of the latest durable record, and the writer function to run on a
    /// dedicated thread. The writer returns when the handle is dropped.
    pub(crate) fn new(
        file: JournalFile,
        health: Arc<DiskHealth>,
    ) -> (Self, watch::Receiver<u64>, impl FnOnce() + Send + 'static) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let (durable, newest) = watch::channel(0);
        (Self { records: sender, buffered: None }, newest, move || write(file, receiver, &durable, &health))
    }

    /// Buffers a record until the end of the turn. If the first were sent at once, the second would wait for two
    /// fsyncs.
    pub(crate) fn buffer(&mut self, id: u64, record: Record) {
        let (last, records) = self.buffered.get_or_insert_default();
        *last = id;
        records.push(record);
    }

    /// Sends the buffered records to the writer. Returns `false` if the writer has stopped.
    pub(crate) async fn submit(&mut self) -> bool {
        let Some(buffered) = self.buffered.take() else { return true };
        self.records.send(buffered).await.is_ok()
    }
}

fn write(
    mut file: JournalFile,
    mut records: mpsc::Receiver<(u64, Vec<Record>)>,
    durable: &watch::Sender<u64>,
    health: &DiskHealth,
) {
    while let Some((mut last, mut batch)) = records.blocking_recv() {
        while batch.len() < MAX_BATCH_RECORDS {
            let Ok((id, more)) = records.try_recv() else { break };
            last = id;
            batch.extend(more);
        }

        fail_point::hit("checkpoint-due");
        while let Err(error) = file.append(&batch) {
            if records.is_closed() {
                // The agent is stopping. Unconfirmed records have had no effect and can be dropped.
                return;
            }

            if health.journal_fault.swap(Some(Arc::new(describe_error(file.path(), &error)))).is_none() {
                let path = file.path().display();
                tracing::error!(%path, %error, "the agent is stalled until the journal can be written");
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        if health.journal_fault.load().is_some() {
            health.journal_fault.store(None);
        }

        fail_point::hit("checkpoint-written");
        durable.send_replace(last);
    }
}
