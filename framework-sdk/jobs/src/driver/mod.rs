//! The job driver: the supervised process that runs the jobs of one principal in one role, and its client.
//!
//! ```text
//! JobClient ──SEND_REQUEST──► leader ◄──POLL_REQUESTS── driver ──STATE_BATCH──► registers
//!                           (authorizes)                  └─────scheduler API──► tasks
//! ```

mod client;
mod clock;
mod event_loop;
mod failure_reports;
mod process;
mod queued;

use serde::{Deserialize, Serialize};
use tepui_jobs_core::Command;

pub use self::client::{JobClient, JobClientError};
pub use self::process::run;

/// The JSON body of a request. The response is a `Result<Response, Rejection>`.
#[derive(Serialize, Deserialize)]
struct CommandRequest {
    /// Idempotency key.
    key: String,
    command: Command,
    /// The client can read `Rejection::Full`. Those of earlier releases get a conflict in its place.
    #[serde(default)]
    knows_full: bool,
}

impl CommandRequest {
    fn new(key: String, command: Command) -> Self {
        Self { key, command, knows_full: true }
    }
}
