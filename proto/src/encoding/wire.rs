//! Encoding and decoding of messages as JSON or protobuf, with the same validation for both.
//!
//! Decoding never panics. The decoders limit the nesting depth (100 levels for protobuf, 128 for JSON). Container IDs
//! have a lower limit, so that any accepted message can be wrapped in another and decoded again. The caller must limit
//! the body size and, for untrusted input, the [decoded size](crate::decoded_size).

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::json;
use crate::json::check::TOO_DEEP;
use crate::media_type::MediaType;

/// A message that supports both encodings.
pub trait WireMessage: prost::Message + Default + Serialize + DeserializeOwned + json::Message {
    /// Returns the dotted path of the first missing required field, at any depth.
    fn missing(&self) -> Option<String> {
        self.missing_field()
    }
}

impl<T: prost::Message + Default + Serialize + DeserializeOwned + json::Message> WireMessage for T {}

/// Error from decoding a message. Always a client error.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The body is not JSON, or does not match the message. Includes the field and its position.
    #[error("body is not a {message} in JSON: {source}")]
    Json {
        /// Full name of the expected message.
        message: &'static str,
        /// The underlying error.
        source: serde_json::Error,
    },
    /// The body is not a protobuf encoding of this message.
    #[error("body is not a {message} in protobuf: {source}")]
    Protobuf {
        /// Full name of the expected message.
        message: &'static str,
        /// The underlying error.
        source: prost::DecodeError,
    },
    /// A container ID is nested too deeply.
    #[error("{message} has an invalid field '{field}'")]
    Depth {
        /// Full name of the expected message.
        message: &'static str,
        /// Dotted path of the field.
        field: String,
    },
    /// A required field is missing.
    #[error("{message} lacks the required field '{field}'")]
    Missing {
        /// Full name of the expected message.
        message: &'static str,
        /// Dotted path of the field.
        field: String,
    },
}

/// Decodes and validates one message.
///
/// Unknown fields are ignored, and enum fields with unknown values are left unset.
///
/// # Errors
/// The body is malformed, or a required field is missing.
pub fn decode<M: WireMessage>(media: MediaType, body: &[u8]) -> Result<M, DecodeError> {
    M::decode_body(media, body)
}

pub(crate) fn decode_generic<M: WireMessage>(media: MediaType, body: &[u8]) -> Result<M, DecodeError> {
    let name = <M as json::Message>::NAME;
    let message: M = match media {
        MediaType::Json => {
            serde_json::from_slice(body).map_err(|source| DecodeError::Json { message: name, source })?
        }
        MediaType::Protobuf => {
            let mut message =
                M::decode(body).map_err(|source| DecodeError::Protobuf { message: name, source })?;
            message.forget_unknown();
            message
        }
    };

    match message.missing_field() {
        Some(field) if field.ends_with(TOO_DEEP) => Err(DecodeError::Depth { message: name, field }),
        Some(field) => Err(DecodeError::Missing { message: name, field }),
        None => Ok(message),
    }
}

/// Returns an error message that quotes the `type` of a JSON call. Use it when the decoded type is unset: an unknown
/// name decodes as unset, which would hide a typo. Returns `None` for protobuf, which has no names.
pub fn unknown_type(media: MediaType, body: &[u8]) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Typed {
        r#type: Option<String>,
    }
    const MAX_QUOTED_CHARS: usize = 64;

    if media != MediaType::Json {
        return None;
    }

    let name = serde_json::from_slice::<Typed>(body).ok()?.r#type?;
    let excerpt: String = name.chars().take(MAX_QUOTED_CHARS).collect();
    Some(format!("expecting 'type' to be a call type, but {excerpt:?} is not known"))
}

/// Encodes one message.
#[must_use]
pub fn encode<M: WireMessage>(media: MediaType, message: &M) -> Bytes {
    message.encode_body(media)
}

pub(crate) fn encode_generic<M: WireMessage>(media: MediaType, message: &M) -> Bytes {
    match media {
        MediaType::Json => json::to_vec(message)
            .expect("messages have string keys, and writing to memory cannot fail")
            .into(),
        MediaType::Protobuf => message.encode_to_vec().into(),
    }
}

/// Encodes one message as a RecordIO record, ready to send as one chunk of a stream.
#[must_use]
pub fn encode_record<M: WireMessage>(media: MediaType, message: &M) -> Bytes {
    crate::recordio::frame(&encode(media, message))
}

/// Overrides a message's generic codecs with non-generic ones, which are compiled once, in this crate. A generic codec
/// is compiled in every crate that calls it, together with the codecs of all nested messages.
macro_rules! compile_here {
    () => {
        #[inline(never)]
        fn decode_body(media: crate::MediaType, body: &[u8]) -> Result<Self, crate::wire::DecodeError> {
            crate::wire::decode_generic(media, body)
        }
        #[inline(never)]
        fn encode_body(&self, media: crate::MediaType) -> bytes::Bytes {
            crate::wire::encode_generic(media, self)
        }
    };
}
pub(crate) use compile_here;
