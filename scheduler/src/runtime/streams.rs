//! Table of open streaming connections, each with an ID, a bounded queue and a media type.
//!
//! A consumer whose queue fills up is disconnected; the sender never waits for it.
//!
//! ```text
//!   StreamTable::push ─▶ [ bounded queue ] ─▶ StreamReceiver (in the HTTP body)
//!            ▲                                   │ dropped: the client disconnected
//!            └──────────── Closed ◀──────────────┘
//! ```

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tepui_proto::MediaType;
use tokio::sync::mpsc;

use crate::runtime::wording::Wording;

/// The first records of a stream are coalesced until they reach this size.
const COALESCE_BYTES: usize = 4096;

/// Connection ID, unique within this process.
pub(crate) type ConnectionId = u64;

/// Queue limits for one connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueLimits {
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

/// The sending ends of all open connections.
pub(crate) struct StreamTable {
    next: ConnectionId,
    limits: QueueLimits,
    open: BTreeMap<ConnectionId, StreamSender>,
    /// Each connection sends its ID here exactly once, so the number of open connections bounds the queue.
    closed_tx: mpsc::UnboundedSender<ConnectionId>,
}

struct StreamSender {
    /// Records, each with the size that it was charged against the byte limit.
    records: mpsc::Sender<(Bytes, usize)>,
    queued_bytes: Arc<AtomicUsize>,
    media: MediaType,
    wording: Wording,
}

/// The receiving end of a connection. Dropping it reports the connection as closed.
pub(crate) struct StreamReceiver {
    id: ConnectionId,
    records: mpsc::Receiver<(Bytes, usize)>,
    /// Records that `ready` has already dequeued.
    first: Option<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
    closed_tx: mpsc::UnboundedSender<ConnectionId>,
}

/// The consumer was too slow and has been disconnected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooSlow;

impl StreamTable {
    /// Creates an empty table. The receiver yields the ID of each connection that is closed by either side.
    pub(crate) fn new(limits: QueueLimits) -> (StreamTable, mpsc::UnboundedReceiver<ConnectionId>) {
        let (closed_tx, closed) = mpsc::unbounded_channel();
        (StreamTable { next: 1, limits, open: BTreeMap::new(), closed_tx }, closed)
    }

    /// Opens a connection whose records are encoded as `media`.
    pub(crate) fn open(&mut self, media: MediaType) -> (ConnectionId, StreamReceiver) {
        self.open_with_wording(media, Wording::Tepui)
    }

    /// Opens a framework's connection.
    pub(crate) fn open_with_wording(
        &mut self,
        media: MediaType,
        wording: Wording,
    ) -> (ConnectionId, StreamReceiver) {
        let id = self.next;
        self.next += 1;
        let (sender, receiver) = mpsc::channel(self.limits.records);
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        self.open
            .insert(id, StreamSender { records: sender, queued_bytes: queued_bytes.clone(), media, wording });
        (
            id,
            StreamReceiver {
                id,
                records: receiver,
                first: None,
                queued_bytes,
                closed_tx: self.closed_tx.clone(),
            },
        )
    }

    /// Returns the media type of an open connection.
    pub(crate) fn media(&self, id: ConnectionId) -> Option<MediaType> {
        self.open.get(&id).map(|stream| stream.media)
    }

    /// Returns the wording of an open connection.
    pub(crate) fn wording(&mut self, id: ConnectionId) -> Option<&mut Wording> {
        self.open.get_mut(&id).map(|stream| &mut stream.wording)
    }

    /// Queues one record. A record for a closed connection is discarded.
    ///
    /// # Errors
    /// [`TooSlow`] if the queue is full; the connection is then closed.
    pub(crate) fn push(&mut self, id: ConnectionId, record: Bytes) -> Result<(), TooSlow> {
        let Some(stream) = self.open.get(&id) else { return Ok(()) };
        // A record larger than the byte limit is accepted into an empty queue, or it could never be delivered. It is
        // charged one byte, or no record could follow it until it has been sent.
        let was_empty = stream.queued_bytes.load(Ordering::Relaxed) == 0;
        let length = if was_empty && record.len() > self.limits.bytes { 1 } else { record.len() };
        let queued = stream.queued_bytes.fetch_add(length, Ordering::Relaxed);
        if queued + length > self.limits.bytes {
            self.open.remove(&id);
            return Err(TooSlow);
        }
        match stream.records.try_send((record, length)) {
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => {
                self.open.remove(&id);
                Err(TooSlow)
            }
        }
    }

    /// Closes a connection once its queued records have been sent. Returns whether it was open.
    pub(crate) fn close(&mut self, id: ConnectionId) -> bool {
        self.open.remove(&id).is_some()
    }

    /// Closes all connections.
    pub(crate) fn close_all(&mut self) {
        self.open.clear();
    }

    /// Returns the number of open connections.
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }
}

impl StreamReceiver {
    /// Polls for the next record; `None` marks the end of the stream.
    pub(crate) fn poll_record(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        self.records.poll_recv(context).map(|record| {
            let (bytes, counted) = record?;
            self.queued_bytes.fetch_sub(counted, Ordering::Relaxed);
            Some(bytes)
        })
    }

    /// Waits at most `timeout` for a record or the end of the stream. Records already queued behind the first are
    /// coalesced with it.
    pub(crate) async fn ready(&mut self, timeout: Duration) {
        let next = poll_fn(|context| self.poll_record(context));
        let first = tokio::time::timeout(timeout, next).await;
        let Ok(Some(first)) = first else { return };
        let mut all = Vec::from(first);
        while all.len() < COALESCE_BYTES
            && let Ok((bytes, counted)) = self.records.try_recv()
        {
            self.queued_bytes.fetch_sub(counted, Ordering::Relaxed);
            all.extend_from_slice(&bytes);
        }
        self.first = Some(all.into());
    }
}

impl Drop for StreamReceiver {
    fn drop(&mut self) {
        // Fails only if the event loop has exited, and then the report is not needed.
        let _ = self.closed_tx.send(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn streams(records: usize, bytes: usize) -> (StreamTable, mpsc::UnboundedReceiver<ConnectionId>) {
        StreamTable::new(QueueLimits { records, bytes })
    }

    #[tokio::test]
    async fn records_arrive_in_order_and_the_end_comes_after_them() {
        let (mut streams, mut closed) = streams(8, 1000);
        let (id, mut receiver) = streams.open(MediaType::Json);
        streams.push(id, Bytes::from_static(b"one")).unwrap();
        streams.push(id, Bytes::from_static(b"two")).unwrap();
        assert!(streams.close(id));
        assert_eq!(poll_fn(|cx| receiver.poll_record(cx)).await.unwrap(), "one");
        assert_eq!(poll_fn(|cx| receiver.poll_record(cx)).await.unwrap(), "two");
        assert_eq!(poll_fn(|cx| receiver.poll_record(cx)).await, None);
        drop(receiver);
        assert_eq!(closed.recv().await, Some(id));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_the_first_record_times_out_and_loses_no_data() {
        let (mut streams, _closed) = streams(8, 1000);
        let (id, mut receiver) = streams.open(MediaType::Protobuf);
        receiver.ready(Duration::from_secs(1)).await;
        streams.push(id, Bytes::from_static(b"one")).unwrap();
        streams.push(id, Bytes::from_static(b"two")).unwrap();
        for _ in 0..2 {
            receiver.ready(Duration::from_secs(1)).await;
        }
        assert_eq!(poll_fn(|cx| receiver.poll_record(cx)).await.unwrap(), "onetwo");
        assert_eq!(receiver.queued_bytes.load(Ordering::Relaxed), 0);
        streams.close(id);
        receiver.ready(Duration::from_secs(1)).await;
        assert_eq!(poll_fn(|cx| receiver.poll_record(cx)).await, None);
    }

    #[test]
    fn a_full_queue_disconnects_by_count_and_by_bytes() {
        let (mut by_count, _closed) = streams(2, 1000);
        let (id, _receiver) = by_count.open(MediaType::Json);
        by_count.push(id, Bytes::from_static(b"x")).unwrap();
        by_count.push(id, Bytes::from_static(b"x")).unwrap();
        assert_eq!(by_count.push(id, Bytes::from_static(b"x")), Err(TooSlow));
        assert_eq!(by_count.len(), 0);

        let (mut by_bytes, _closed) = streams(100, 10);
        let (id, _receiver) = by_bytes.open(MediaType::Json);
        by_bytes.push(id, Bytes::from(vec![0; 50])).unwrap();
        by_bytes.push(id, Bytes::from(vec![0; 9])).unwrap();
        assert_eq!(by_bytes.push(id, Bytes::from_static(b"x")), Err(TooSlow));
    }

    #[test]
    fn pushing_to_a_closed_connection_is_harmless() {
        let (mut streams, mut closed) = streams(2, 1000);
        let (id, receiver) = streams.open(MediaType::Json);
        drop(receiver);
        assert_eq!(closed.try_recv(), Ok(id));
        streams.push(id, Bytes::from_static(b"x")).unwrap();
        assert!(streams.close(id));
        assert!(!streams.close(id));
        streams.push(id, Bytes::from_static(b"x")).unwrap();
    }
}
