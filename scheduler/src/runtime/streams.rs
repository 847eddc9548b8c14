//! Table of open streaming connections, each with an ID, a bounded queue and a media type.
//!
//! A consumer whose queue fills up is disconnected; the sender never waits for it.
//!
//! ```text
//!   StreamTable::push ─▶ [ bounded queue ] ─▶ StreamReceiver (in the HTTP body)
//!            ▲                                   │ dropped: the client disconnected
//!            └──────────── Closed ◀──────────────┘
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tepui_proto::MediaType;
use tepui_std_ext::sync::lock;
use tokio::sync::mpsc;

use crate::runtime::wording::Wording;

/// Maximum size of a chunk of several records.
const COALESCE_BYTES: usize = 32 << 10;
/// All queues together may hold this many times the byte limit of one.
const TOTAL_LIMIT_FACTOR: usize = 8;
/// Number of records that an empty queue keeps room for.
const IDLE_CAPACITY: usize = 8;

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
    /// Closed connections with unsent records.
    closing: BTreeMap<ConnectionId, SharedQueue>,
    total_bytes: Arc<AtomicUsize>,
    /// The receivers to wake at the next flush.
    wakers: Vec<Waker>,
    /// Each connection sends its ID here exactly once, so the number of open connections bounds the queue.
    closed_tx: mpsc::UnboundedSender<ConnectionId>,
}

#[derive(Default)]
struct RecordQueue {
    /// Records, each with the size that it was charged against the byte limit.
    records: VecDeque<(Bytes, usize)>,
    bytes: usize,
    total_bytes: Arc<AtomicUsize>,
    closed: bool,
    waker: Option<Waker>,
}

type SharedQueue = Arc<Mutex<RecordQueue>>;

impl RecordQueue {
    fn pop(&mut self) -> Option<Bytes> {
        let (record, charged) = self.records.pop_front()?;
        self.bytes -= charged;
        self.total_bytes.fetch_sub(charged, Ordering::Relaxed);
        if self.records.is_empty() {
            self.records.shrink_to(IDLE_CAPACITY);
        }
        Some(record)
    }

    fn pop_coalesced(&mut self) -> Option<Bytes> {
        let mut bytes = 0;
        let fitting = self.records.iter().take_while(|(record, _)| {
            bytes += record.len();
            bytes <= COALESCE_BYTES
        });
        let count @ 2.. = fitting.count() else { return self.pop() };

        let mut chunk = Vec::with_capacity(bytes.min(COALESCE_BYTES));
        for record in (0..count).filter_map(|_| self.pop()) {
            chunk.extend_from_slice(&record);
        }
        Some(chunk.into())
    }

    /// Closes the queue and frees its records.
    fn discard(&mut self) {
        self.closed = true;
        while self.pop().is_some() {}
    }
}

struct StreamSender {
    queue: SharedQueue,
    media: MediaType,
    wording: Wording,
}

impl Drop for StreamSender {
    fn drop(&mut self) {
        let mut queue = lock(&self.queue);
        queue.closed = true;
        let waker = queue.waker.take();
        drop(queue);
        waker.into_iter().for_each(Waker::wake);
    }
}

/// The receiving end of a connection. Dropping it reports the connection as closed.
pub(crate) struct StreamReceiver {
    id: ConnectionId,
    queue: SharedQueue,
    coalesce: bool,
    /// Records that `ready` has already dequeued.
    first: Option<Bytes>,
    closed_tx: mpsc::UnboundedSender<ConnectionId>,
}

/// The consumer was too slow and has been disconnected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooSlow;

impl StreamTable {
    /// Creates an empty table. The receiver yields the ID of each connection that is closed by either side.
    pub(crate) fn new(limits: QueueLimits) -> (StreamTable, mpsc::UnboundedReceiver<ConnectionId>) {
        let (closed_tx, closed) = mpsc::unbounded_channel();
        let (open, closing, total_bytes, wakers) = Default::default();
        (StreamTable { next: 1, limits, open, closing, total_bytes, wakers, closed_tx }, closed)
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

        let queue = Arc::new(Mutex::new(RecordQueue {
            total_bytes: self.total_bytes.clone(),
            ..RecordQueue::default()
        }));
        self.open.insert(id, StreamSender { queue: queue.clone(), media, wording });
        (id, StreamReceiver { id, queue, coalesce: false, first: None, closed_tx: self.closed_tx.clone() })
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
        let result = self.enqueue(id, record);
        self.flush();
        result
    }

    /// Like [`Self::push`], but wakes the receiver only at the next flush, so that it writes many records at once.
    pub(crate) fn enqueue(&mut self, id: ConnectionId, record: Bytes) -> Result<(), TooSlow> {
        let Some(stream) = self.open.get(&id) else { return Ok(()) };
        let mut queue = lock(&stream.queue);
        if queue.closed {
            return Ok(());
        }

        // A record larger than the byte limit is accepted into an empty queue, or it could never be delivered. It is
        // charged one byte, or no record could follow it until it has been sent.
        let length = if queue.bytes == 0 && record.len() > self.limits.bytes { 1 } else { record.len() };
        if queue.bytes + length > self.limits.bytes || queue.records.len() >= self.limits.records {
            drop(queue);
            self.close(id);
            return Err(TooSlow);
        }

        queue.bytes += length;
        self.total_bytes.fetch_add(length, Ordering::Relaxed);
        queue.records.push_back((record, length));
        self.wakers.extend(queue.waker.take());
        Ok(())
    }

    pub(crate) fn flush(&mut self) {
        self.wakers.drain(..).for_each(Waker::wake);
    }

    /// If all queues together exceed their limit, closes the connection with the largest one and discards its records.
    pub(crate) fn evict_largest(&mut self) -> Option<ConnectionId> {
        if self.total_bytes.load(Ordering::Relaxed) <= self.limits.bytes.saturating_mul(TOTAL_LIMIT_FACTOR) {
            return None;
        }

        let queues = self.open.iter().map(|(id, stream)| (id, &stream.queue)).chain(&self.closing);
        let (&id, queue) = queues.max_by_key(|(_, queue)| lock(queue).bytes)?;
        lock(queue).discard();
        self.close(id);
        Some(id)
    }

    /// Closes a connection once its queued records have been sent. Returns whether it was open.
    pub(crate) fn close(&mut self, id: ConnectionId) -> bool {
        let open = self.open.remove(&id);
        let queue = open.as_ref().map(|stream| stream.queue.clone()).or_else(|| self.closing.remove(&id));
        self.closing.extend(queue.filter(|queue| lock(queue).bytes > 0).map(|queue| (id, queue)));
        open.is_some()
    }

    /// Closes all connections.
    pub(crate) fn close_all(&mut self) {
        while let Some(&id) = self.open.keys().next() {
            self.close(id);
        }
    }

    /// Returns the number of open connections.
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }
}

impl StreamReceiver {
    /// Joins queued records into larger chunks. Some Mesos clients need one chunk per record.
    pub(crate) fn coalesced(mut self) -> StreamReceiver {
        self.coalesce = true;
        self
    }

    /// Polls for the next record; `None` marks the end of the stream.
    pub(crate) fn poll_record(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }

        let mut queue = lock(&self.queue);
        let chunk = if self.coalesce { queue.pop_coalesced() } else { queue.pop() };
        if chunk.is_none() && !queue.closed {
            queue.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(chunk)
    }

    /// Waits at most `timeout` for a record or the end of the stream.
    pub(crate) async fn ready(&mut self, timeout: Duration) {
        let next = poll_fn(|context| self.poll_record(context));
        self.first = tokio::time::timeout(timeout, next).await.ok().flatten();
    }
}

impl Drop for StreamReceiver {
    fn drop(&mut self) {
        lock(&self.queue).discard();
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
        let (id, receiver) = streams.open(MediaType::Protobuf);
        let mut receiver = receiver.coalesced();
        receiver.ready(Duration::from_secs(1)).await;
        streams.push(id, Bytes::from_static(b"one")).unwrap();
        streams.push(id, Bytes::from_static(b"two")).unwrap();
        for _ in 0..2 {
            receiver.ready(Duration::from_secs(1)).await;
        }
        assert_eq!(poll_fn(|cx| receiver.poll_record(cx)).await.unwrap(), "onetwo");
        assert_eq!(streams.total_bytes.load(Ordering::Relaxed), 0);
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
    fn the_largest_queue_is_evicted_beyond_the_total_limit_even_if_it_is_closed() {
        let (mut streams, _closed) = streams(8, 10);
        let all: Vec<_> = (0..10).map(|_| streams.open(MediaType::Json)).collect();
        for ((id, _), length) in all.iter().zip([8, 8, 10, 8, 9, 9, 9, 8, 8, 8]) {
            assert_eq!(streams.evict_largest(), None);
            streams.push(*id, Bytes::from(vec![0; length])).unwrap();
        }
        streams.close(all[2].0);
        assert_eq!([streams.evict_largest(), streams.evict_largest()], [Some(all[2].0), None]);
        drop(all);
        assert_eq!((streams.total_bytes.load(Ordering::Relaxed), streams.closing.len()), (0, 0));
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
