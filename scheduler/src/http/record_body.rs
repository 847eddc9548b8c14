//! Streaming response body that sends each record as one HTTP chunk.
//!
//! It drains a connection's bounded queue, which `runtime/streams.rs` fills.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};

use crate::runtime::streams::Inlet;

/// Pulls records from an [`Inlet`] as the socket accepts them. Each record is one frame, which hyper writes as one
/// chunk.
pub(crate) struct RecordBody {
    inlet: Inlet,
}

impl RecordBody {
    /// Wraps the receiving end of a connection's queue.
    pub(crate) fn new(inlet: Inlet) -> RecordBody {
        RecordBody { inlet }
    }

    /// Converts to an axum body.
    pub(crate) fn into_body(self) -> Body {
        Body::new(self)
    }
}

impl HttpBody for RecordBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.inlet.poll_record(context).map(|record| record.map(|bytes| Ok(Frame::data(bytes))))
    }
}
