//! Wire protocol: protobuf messages, their JSON and protobuf encodings, RecordIO framing, IDs and resource arithmetic.
//!
//! Contains the Mesos v1 protocol (`mesos`), Tepui's own messages (`tepui`), the logic common to both encodings, and
//! HTTP helpers shared by all servers (`basic`, `plain`, `routes`, `connections`, `lines`). The crate performs no I/O,
//! reads no clock and holds no cluster state.

mod generated {
    include!(concat!(env!("OUT_DIR"), "/modules.rs"));
}

mod impls {
    include!(concat!(env!("OUT_DIR"), "/impls.rs"));
}

/// A protobuf-encoded `FileDescriptorSet` of all messages, as declared in the `.proto` files.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

pub mod address;
pub mod artifact;
pub mod basic;
#[cfg(feature = "connections")]
pub mod connections;
pub mod decoded_size;
pub mod discovery;
pub mod drain;
pub mod duration;
pub mod fencing;
pub mod final_exit;
pub mod ids;
pub mod job_driver;
pub mod json;
pub mod lines;
pub mod media_type;
pub mod origin;
pub mod payload;
pub mod plain;
pub mod process;
pub mod recordio;
pub mod redact;
pub mod registers;
pub mod resources;
pub mod restarts;
pub mod role;
pub mod routes;
pub mod secret;
pub mod size;
pub mod state_digest;
pub mod stream_status;
mod task_state;
pub mod text;
pub mod wire;

pub use generated::{google, mesos, tepui};
pub use media_type::MediaType;
pub use mesos::v1;

// Names from release 0.1.0.
#[deprecated(note = "renamed to `state_digest`")]
pub use state_digest as standing;
