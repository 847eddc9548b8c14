//! Memory budget of a receiver's HTTP requests. Bytes are charged as they arrive, so a stalled sender holds only what
//! it has sent.

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::storage::wal::MAX_REQUEST_BYTES;

/// Total size of the bodies in progress.
pub(super) const BODY_BUDGET_BYTES: usize = 16 << 20;
/// This much of each body is not charged, so large bodies never keep out small ones.
const FREE_BYTES: usize = 64 << 10;
/// Size of the buffers in which an incomplete body is held.
const SEGMENT_BYTES: usize = 16 << 10;

/// Why a body was not read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ReadBodyError {
    #[error("the body exceeds {MAX_REQUEST_BYTES} bytes; send fewer records per request")]
    TooLarge,
    #[error("too many large requests are in progress")]
    Busy,
    #[error("the body is incomplete")]
    Incomplete,
}

/// One request's share of the budget, returned when dropped.
pub(super) struct BodyCharge<'a> {
    budget: &'a Semaphore,
    held: Option<SemaphorePermit<'a>>,
}

impl<'a> BodyCharge<'a> {
    pub(super) fn new(budget: &'a Semaphore) -> Self {
        Self { budget, held: None }
    }

    /// Raises the charge to that of a body of `bytes`.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), ReadBodyError> {
        let held = self.held.take();
        let missing =
            bytes.saturating_sub(FREE_BYTES + held.as_ref().map_or(0, SemaphorePermit::num_permits));

        let permit = self.budget.try_acquire_many(u32::try_from(missing).unwrap_or(u32::MAX));
        let permit = self.held.insert(permit.map_err(|_| ReadBodyError::Busy)?);
        if let Some(held) = held {
            permit.merge(held);
        }
        Ok(())
    }

    /// Reads a body. Without budget it discards the rest, because many senders read no response before that.
    pub(super) async fn read(&mut self, body: Body) -> Result<Bytes, ReadBodyError> {
        let mut chunks = body.into_data_stream();
        let mut length = 0;
        let mut content = Ok(Segments::default());
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|_| ReadBodyError::Incomplete)?;
            length += chunk.len();
            if length > MAX_REQUEST_BYTES {
                return Err(ReadBodyError::TooLarge);
            }

            content = content.and_then(|mut segments: Segments| {
                self.grow_to(length)?;
                segments.push(&chunk);
                Ok(segments)
            });
        }
        content.map(Segments::join)
    }
}

/// An incomplete body, in buffers of one size, which the allocator can pass from one request to the next. A single
/// growing buffer would take up to twice its charge, and leave freed memory of every size behind.
#[derive(Default)]
struct Segments {
    full: Vec<Vec<u8>>,
    last: Vec<u8>,
}

impl Segments {
    fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.last.len() == SEGMENT_BYTES {
                self.full.push(std::mem::take(&mut self.last));
            }

            let room = SEGMENT_BYTES - self.last.len();
            let taken = room.min(bytes.len());
            self.last.reserve_exact(room);
            self.last.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];
        }
    }

    fn join(mut self) -> Bytes {
        self.full.push(self.last);
        Bytes::from(self.full.concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_bodies_share_the_budget_and_small_ones_always_pass() {
        let budget = Semaphore::new(MAX_REQUEST_BYTES - FREE_BYTES);
        let read = async |bytes| {
            BodyCharge::new(&budget).read(vec![b'x'; bytes].into()).await.map(|body| body.len())
        };
        let mut other = BodyCharge::new(&budget);
        other.grow_to(MAX_REQUEST_BYTES / 2).unwrap();
        other.grow_to(MAX_REQUEST_BYTES).unwrap();
        assert_eq!(read(FREE_BYTES).await, Ok(FREE_BYTES));
        assert_eq!(read(FREE_BYTES + 1).await, Err(ReadBodyError::Busy));
        drop(other);
        assert_eq!(read(MAX_REQUEST_BYTES).await, Ok(MAX_REQUEST_BYTES));
        assert_eq!(read(MAX_REQUEST_BYTES + 1).await, Err(ReadBodyError::TooLarge));
    }

    #[test]
    fn segments_keep_a_body_whole_and_waste_less_than_one_segment() {
        let body: Vec<u8> = (0..=250).cycle().take(3 * SEGMENT_BYTES + 7).collect();
        for chunk_bytes in [1, 1_000, SEGMENT_BYTES - 1, SEGMENT_BYTES, SEGMENT_BYTES + 1, body.len()] {
            let mut segments = Segments::default();
            body.chunks(chunk_bytes).for_each(|chunk| segments.push(chunk));

            let buffers = segments.full.iter().chain([&segments.last]);
            assert_eq!(buffers.map(Vec::capacity).sum::<usize>(), 4 * SEGMENT_BYTES);
            assert_eq!(segments.join(), body);
        }
        assert_eq!(Segments::default().join(), "");
    }
}
