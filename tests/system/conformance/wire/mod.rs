//! Wire-level test client: plain HTTP, RecordIO streams, and a framework that sends exactly what a scenario specifies.
//!
//! It deliberately avoids the SDK, which would hide the protocol details under test.

pub mod chunks;
pub(crate) mod executor;
mod framework;
mod http;
pub(crate) mod messages;
pub(crate) mod operations;
mod stream;

pub(crate) use framework::{Framework, SCHEDULER_PATH, next_with_timeout};
pub(crate) use http::{HttpClient, HttpResponse};
pub(crate) use stream::{EventStream, check_record};
