//! The exactly-once PostgreSQL sink.
//!
//! ```text
//! staged files ── COPY ──▶ temporary table ── one statement ──▶ table + marker N-1 → N
//! ```
//!
//! The commit marker is the job's row in `tepui_stream_commit`. The statement that inserts batch N also advances the
//! marker from N-1 to N, and inserts nothing if the marker is not N-1. So a batch takes effect once, however many
//! drivers publish it, in sequence or concurrently. A paused driver holds no locks, because no transaction spans two of
//! its messages.
//!
//! ```text
//! publisher.rs  publishes one batch
//! session.rs    connection setup; tls.rs: its TLS configuration
//! sql.rs        the SQL statements of a job
//! error.rs      server errors → transient, or the job file key at fault
//! ```

mod error;
mod publisher;
mod session;
mod sql;
mod tls;

pub(crate) use publisher::{PostgresPublisher, find_key_inputs};
