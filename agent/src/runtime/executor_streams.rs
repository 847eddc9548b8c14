//! Event streams to executors. Each has an ID, a bounded queue and an encoding, and feeds the core's events into an
//! HTTP response body. An executor whose queue fills up is disconnected rather than waited for.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::Stream;
use tepui_agent_core::{ExecutorKey, Input};
use tepui_proto::v1::executor::Event;
use tepui_proto::{MediaType, wire};
use tepui_std_ext::sync::lock;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::LoopHandle;

/// Queue limits per executor. A launch can carry 50 MB of executor data.
const MAX_QUEUED_RECORDS: usize = 16_384;
const MAX_QUEUED_BYTES: usize = 512 << 20;

/// Shared table of all executor streams.
#[derive(Clone)]
pub(crate) struct ExecutorStreams {
    table: Arc<Mutex<StreamTable>>,
    /// Each stream sends its ID here once, so the number of streams bounds the queue.
    closed: mpsc::UnboundedSender<u64>,
}

#[derive(Default)]
struct StreamTable {
    last_id: u64,
    open: BTreeMap<u64, EventSender>,
    owners: BTreeMap<u64, ExecutorKey>,
}

struct EventSender {
    records: mpsc::Sender<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
    media: MediaType,
}

/// The reading end of a stream, with one record per item. Dropping it reports that the executor disconnected.
pub(crate) struct EventReceiver {
    id: u64,
    records: mpsc::Receiver<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
    closed: mpsc::UnboundedSender<u64>,
}

impl ExecutorStreams {
    /// Returns an empty table and a receiver for the IDs of streams that have ended.
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<u64>) {
        let (closed, ended) = mpsc::unbounded_channel();
        (Self { table: Arc::default(), closed }, ended)
    }

    /// Opens a stream whose events are encoded as `media`.
    pub(crate) fn open(&self, executor: ExecutorKey, media: MediaType) -> (u64, EventReceiver) {
        let (sender, records) = mpsc::channel(MAX_QUEUED_RECORDS);
        let queued_bytes = Arc::new(AtomicUsize::new(0));

        let mut table = self.table();
        table.last_id += 1;
        let id = table.last_id;
        table.open.insert(id, EventSender { records: sender, queued_bytes: queued_bytes.clone(), media });
        table.owners.insert(id, executor);

        (id, EventReceiver { id, records, queued_bytes, closed: self.closed.clone() })
    }

    /// Queues an event. If the queue is full, closes the stream, which is reported like any other disconnect.
    pub(crate) fn push(&self, id: u64, event: &Event) {
        let mut table = self.table();
        let Some(sender) = table.open.get(&id) else { return };
        let record = wire::encode_record(sender.media, event);

        // An event above the byte limit is allowed if the queue is empty.
        let bytes = record.len();
        let queued_bytes = sender.queued_bytes.load(Ordering::Relaxed);
        let fits = queued_bytes == 0 || queued_bytes.saturating_add(bytes) <= MAX_QUEUED_BYTES;
        sender.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        if !fits || sender.records.try_send(record).is_err() {
            tracing::warn!(connection = id, "disconnecting an executor that does not read its events");
            table.open.remove(&id);
        }
    }

    /// Closes a stream after its queued events.
    pub(crate) fn close(&self, id: u64) {
        self.table().open.remove(&id);
    }

    /// Reports every ended stream to the core until `stop` is cancelled, then closes all streams.
    pub(crate) async fn watch(
        self,
        mut ended: mpsc::UnboundedReceiver<u64>,
        handle: LoopHandle,
        stop: CancellationToken,
    ) {
        loop {
            let id = tokio::select! {
                id = ended.recv() => id,
                () = stop.cancelled() => None,
            };
            let Some(id) = id else { break };

            let executor = {
                let mut table = self.table();
                table.open.remove(&id);
                table.owners.remove(&id)
            };
            if let Some(executor) = executor {
                handle.send_input(Input::ExecutorDisconnected { executor, connection: id }).await;
            }
        }

        self.table().open.clear();
    }

    fn table(&self) -> MutexGuard<'_, StreamTable> {
        // Nothing panics while the lock is held, and the table would be consistent even then.
        lock(&self.table)
    }
}

impl Stream for EventReceiver {
    type Item = Result<Bytes, Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.records.poll_recv(context).map(|record| {
            let record = record?;
            self.queued_bytes.fetch_sub(record.len(), Ordering::Relaxed);
            Some(Ok(record))
        })
    }
}

impl Drop for EventReceiver {
    fn drop(&mut self) {
        // The receiver is only gone when the agent is stopping.
        let _ignored = self.closed.send(self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tepui_proto::v1::executor::event::Type;

    use super::*;

    fn event() -> Event {
        Event { r#type: Some(Type::Shutdown.into()), ..Default::default() }
    }

    #[tokio::test]
    async fn queued_events_are_delivered_before_the_stream_closes() {
        let (streams, mut ended) = ExecutorStreams::new();
        let (id, mut receiver) = streams.open(ExecutorKey::new("f", "e"), MediaType::Json);
        streams.push(id, &event());
        streams.close(id);
        streams.push(id, &event());
        assert_eq!(receiver.next().await.unwrap().unwrap(), &b"19\n{\"type\":\"SHUTDOWN\"}"[..]);
        assert!(receiver.next().await.is_none());
        drop(receiver);
        assert_eq!(ended.recv().await, Some(id));
    }

    #[test]
    fn an_executor_that_does_not_read_is_disconnected() {
        let (streams, mut ended) = ExecutorStreams::new();
        let (id, receiver) = streams.open(ExecutorKey::new("f", "e"), MediaType::Json);
        for _ in 0..=MAX_QUEUED_RECORDS {
            streams.push(id, &event());
        }
        assert!(streams.table().open.is_empty());
        drop(receiver);
        assert_eq!(ended.try_recv(), Ok(id));
    }
}
