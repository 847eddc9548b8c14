//! The wire protocol between a driver and its executors.
//!
//! ```text
//! executor ── connects to the address in the job's register
//!    Hello { job, job hash, executor, capacity, highest generation, nonce } ──▶
//!    ◀── Welcome { generation, nonce, mac }        the driver proves it has the job key, and its generation
//!    Proof { mac } ──▶                             the executor proves it has the key too
//!    ◀── Run / Ping / Stop        Done / Failed / Pong ──▶
//!    Keys ──▶                     ◀── Duplicates / Discard        between the phases of a deduplicating slot
//! ```
//!
//! A frame is the length of the rest (u32, big endian), the format version (u8), and JSON. Rows travel only in
//! files, but keys and duplicates follow their frame as a payload. In a secure cluster all this is sent over mutual
//! TLS, whose CA is derived from the key.

pub(crate) mod auth;
mod executor_kind;
mod frame;
mod handshake;
mod message;
mod payload;

pub(crate) use executor_kind::{DRIVER_WORKER, ExecutorKind};
pub(crate) use frame::{FrameError, read_frame, read_handshake_frame, write_frame};
pub(crate) use handshake::HandshakeError;
pub(crate) use message::{FromExecutor, ToExecutor};
pub(crate) use payload::Payload;

use std::time::Duration;

/// Maximum interval between pings.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that sends nothing for this long is considered dead.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
