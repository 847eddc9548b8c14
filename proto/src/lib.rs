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
pub mod drain;
mod drivers;
pub mod duration;
mod encoding;
mod http;
pub mod ids;
#[doc(hidden)]
pub mod legacy_text;
pub mod observation;
pub mod outcome;
pub mod payload;
pub mod placement;
pub mod redact;
pub mod release;
pub mod resources;
pub mod role;
pub mod role_user;
pub mod secret;
pub mod sharing;
pub mod size;
pub mod state_digest;
pub mod task_setup;
mod task_state;
pub mod template;
pub mod text;

pub use drivers::{
    child_driver, discovery, dns, driver_limits, failure, fencing, final_exit, flink_health, internal_ports,
    job_driver, registers, restarts, stream_scaling, stream_status, stream_stop, transient_exit, upgrade,
};
pub use encoding::{decoded_size, json, media_type, recordio, unknown, wire};
pub use generated::{google, mesos, tepui};
#[cfg(feature = "connections")]
pub use http::connections;
pub use http::{basic, lines, origin, plain, process, routes};
pub use media_type::MediaType;
pub use mesos::v1;

// Names from release 0.1.0.
#[deprecated(note = "renamed to `state_digest`")]
pub use state_digest as standing;
