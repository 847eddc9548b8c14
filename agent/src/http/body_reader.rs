//! Reads request bodies with limits on their size, their transfer rate, and the total memory of all bodies. It does not
//! parse them.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use tepui_http::{HttpError, request};

pub(crate) struct BodyReader {
    /// Timeout for the first bytes, and for each later pause.
    timeout: Duration,
}

/// A complete body. It is charged to the memory budget until the handler returns.
pub(crate) struct BufferedBody {
    pub(super) bytes: Bytes,
}

impl BodyReader {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout }
    }

    /// Reads a body of at most `limit` bytes.
    ///
    /// # Errors
    /// 413 above the limit, 408 if it arrives too slowly, 503 if the memory budget is exhausted, 400 if reading fails.
    pub(super) async fn read(&self, body: Body, limit: usize) -> Result<BufferedBody, HttpError> {
        Ok(BufferedBody { bytes: request::read_body(body, limit, self.timeout).await? })
    }

    /// Returns the timeout for the first bytes of a body.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) fn timeout_error(&self) -> HttpError {
        request::timeout_error(self.timeout)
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
    }
}
