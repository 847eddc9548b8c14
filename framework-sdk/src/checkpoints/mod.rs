//! Client of the masters' checkpoint store: a driver's immutable files, each synced on a majority of the masters.
//!
//! The files live as long as the driver's registers. The driver and its tasks write and read them, and only the
//! driver's latest generation can release them, with [`CheckpointClient::retain`]. Reads and writes need no leader.
//!
//! A write returns at a majority. Its remaining copies finish in tasks that the client owns, so use the client on one
//! long-lived runtime. The masters repair any copy that does not arrive.

mod client;
mod error;
mod exchange;
mod fan_out;

pub use tepui_checkpoints::{DEAD_LETTERS, MAX_FILE_BYTES, REGISTER_KEY, Retention};

pub use self::client::{CheckpointClient, Listing};
pub use self::error::CheckpointError;
