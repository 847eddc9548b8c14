//! Event stream decoder: RecordIO-framed messages in an HTTP response body.
//!
//! Limits the size of a record. Reconnecting is left to the caller.

use std::marker::PhantomData;

use tepui_proto::wire::{self, DecodeError, WireMessage};
use tepui_proto::{MediaType, recordio};
use thiserror::Error;

use crate::transport::root_cause;

/// Maximum size of an event. The operator stream's SUBSCRIBED event contains the full state and can be large.
const MAX_RECORD_BYTES: usize = 512 << 20;

/// Error from reading an event stream.
#[derive(Debug, Error)]
pub enum StreamError {
    /// The connection failed.
    #[error("connection lost: {0}")]
    Connection(String),
    /// The body is not valid RecordIO.
    #[error(transparent)]
    Record(#[from] recordio::RecordError),
    /// A record cannot be decoded as the expected message.
    #[error(transparent)]
    Message(#[from] DecodeError),
}

/// Stream of events of type `M` from one server.
#[derive(Debug)]
pub struct EventStream<M> {
    response: reqwest::Response,
    decoder: recordio::Decoder,
    encoding: MediaType,
    event: PhantomData<fn() -> M>,
}

impl<M: WireMessage> EventStream<M> {
    /// Wraps a response whose headers have arrived.
    pub fn new(response: reqwest::Response, encoding: MediaType) -> Self {
        EventStream {
            response,
            decoder: recordio::Decoder::new(MAX_RECORD_BYTES),
            encoding,
            event: PhantomData,
        }
    }

    /// Returns a response header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// Returns the next event, or `None` when the server closed the stream. Cancel safe.
    pub async fn next(&mut self) -> Result<Option<M>, StreamError> {
        loop {
            if let Some(record) = self.decoder.next_record()? {
                return Ok(Some(wire::decode(self.encoding, &record)?));
            }

            match self.response.chunk().await {
                Ok(Some(chunk)) => self.decoder.push(&chunk),
                Ok(None) => {
                    self.decoder.finish()?;
                    return Ok(None);
                }
                Err(error) => return Err(StreamError::Connection(root_cause(&error))),
            }
        }
    }
}
