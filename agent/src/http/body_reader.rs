//! Reads request bodies with limits on their size, their transfer rate, and the total memory of all bodies. It does not
//! parse them.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use tepui_http::HttpError;
use tepui_http::request::{MAX_DRAIN_FACTOR, check_length, next_chunk};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::error;

/// Memory budget for all bodies that are being read or whose calls have not been handed over yet.
const BUDGET_KIB: usize = 512 << 10;
/// The budget is acquired in units of this size.
const BUDGET_UNIT_KIB: u32 = 64;
/// Minimum transfer rate: the timeout grows by one second per this many bytes.
const BYTES_PER_SECOND: u64 = 256 << 10;

pub(crate) struct BodyReader {
    budget: Arc<Semaphore>,
    /// Timeout for the first bytes. Waiting for memory budget times out after a third of it.
    timeout: Duration,
}

/// A complete body. It holds its share of the memory budget until dropped.
pub(crate) struct BufferedBody {
    pub(super) bytes: Bytes,
    permit: Option<OwnedSemaphorePermit>,
}

impl BodyReader {
    pub(super) fn new(timeout: Duration) -> Self {
        Self::with_budget(timeout, BUDGET_KIB)
    }

    fn with_budget(timeout: Duration, kib: usize) -> Self {
        Self { budget: Arc::new(Semaphore::new(kib)), timeout }
    }

    /// Reads a body of at most `limit` bytes.
    ///
    /// # Errors
    /// 413 above the limit, 408 if it arrives too slowly, 503 if the memory budget is exhausted, 400 if reading fails.
    pub(super) async fn read(&self, mut body: Body, limit: usize) -> Result<BufferedBody, HttpError> {
        let start = Instant::now();
        let mut buffered = BufferedBody { bytes: Bytes::new(), permit: None };
        let (mut bytes, mut length, mut reserved) = (BytesMut::new(), 0_usize, 0_usize);
        while length <= limit.saturating_mul(MAX_DRAIN_FACTOR) {
            let extra_seconds = u64::try_from(length).unwrap_or(u64::MAX) / BYTES_PER_SECOND;
            let deadline = start + self.timeout + Duration::from_secs(extra_seconds);
            let chunk =
                timeout_at(deadline, next_chunk(&mut body)).await.map_err(|_| self.timeout_error())??;
            let Some(data) = chunk else { break };
            length = length.saturating_add(data.len());
            if length > limit {
                (bytes, buffered.permit) = (BytesMut::new(), None);
                continue;
            }
            while reserved < length {
                let permit = self.budget.clone().acquire_many_owned(BUDGET_UNIT_KIB);
                let permit =
                    tokio::time::timeout(self.timeout / 3, permit).await.map_err(|_| error::overloaded())?;
                let permit = permit.map_err(|_| error::stopping())?;
                match &mut buffered.permit {
                    Some(held) => held.merge(permit),
                    None => buffered.permit = Some(permit),
                }
                reserved += 1024 * BUDGET_UNIT_KIB as usize;
            }
            bytes.extend_from_slice(&data);
        }
        check_length(length, limit)?;
        Ok(BufferedBody { bytes: bytes.freeze(), ..buffered })
    }

    /// Returns the timeout for the first bytes of a body.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) fn timeout_error(&self) -> HttpError {
        let reason = format!("the body did not arrive within {:?} plus one second per 256 KiB", self.timeout);
        HttpError::new(StatusCode::REQUEST_TIMEOUT, reason)
    }
}

#[cfg(test)]
mod unit {
    use axum::response::IntoResponse;
    use futures::{StreamExt, stream};

    use super::*;

    fn status(result: Result<BufferedBody, HttpError>) -> u16 {
        result.map(|_| 200).unwrap_or_else(|rejection| rejection.into_response().status().as_u16())
    }

    #[tokio::test]
    async fn oversized_and_slow_bodies_are_rejected() {
        let reader = BodyReader::new(Duration::from_millis(100));
        let read_bytes = |length: usize| reader.read(Body::from(vec![b' '; length]), 1 << 20);
        assert_eq!(read_bytes(1 << 20).await.unwrap().bytes.len(), 1 << 20);
        assert_eq!(status(read_bytes((1 << 20) + 1).await), 413);
        let never = Body::from_stream(stream::pending::<Result<Bytes, std::io::Error>>());
        assert_eq!(status(reader.read(never, 9).await), 408);
        let drip = stream::repeat(()).then(|()| async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok::<_, std::io::Error>(Bytes::from_static(b"x"))
        });
        assert_eq!(
            status(reader.read(Body::from_stream(drip), 1 << 30).await),
            408,
            "a trickling body must time out"
        );
        assert_eq!(reader.budget.available_permits(), BUDGET_KIB, "the whole budget is released");
    }

    #[tokio::test]
    async fn all_bodies_share_one_memory_budget() {
        let reader = BodyReader::with_budget(Duration::from_millis(100), 256);
        let quarter = 64 << 10;
        let mut held = Vec::new();
        for _ in 0..4 {
            held.push(reader.read(Body::from(vec![0; quarter]), quarter).await.unwrap());
        }
        assert_eq!(status(reader.read(Body::from("{}"), 9).await), 503);
        held.pop();
        assert_eq!(status(reader.read(Body::from("{}"), 9).await), 200);
    }
}
