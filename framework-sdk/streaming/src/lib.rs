//! Tepui's streaming framework: exactly-once micro-batches, each planned durably and committed by one compare-and-set.
//!
//! The crate contains job files, sources, operators, keyed state, sinks, the driver and its executors. It has no
//! special role in the cluster: it is an ordinary framework whose driver the masters supervise.
//!
//! ```text
//! job/        TOML → validated job                  batch/      plan, run and commit one batch
//! source/     replayable inputs                     register/   the job's document in the masters' log
//! receiver/   HTTP and TCP input, and its WALs      driver/     engine, framework scheduler, executor pool
//! ops/        filter … aggregate                    executor/   runs slots for the driver
//! state/      keyed state files                     wire/       the protocol between driver and executors
//! sink/       outputs                               local/      the same engine in one process
//! savepoint/  copies of a job's last commit         program/    user-defined functions in the user's executable
//! sql/        SQL → operators                       infer/      sample files → job file
//! parquet/    Parquet, for source and sink          storage/    files in the cluster, a directory or a bucket
//!
//! submit.rs, environment.rs   job → driver specification; the environment of drivers and executors
//! checkpoint.rs               an operator's access to dead letters and stored files
//! stall.rs                    reports why a stream is stalled
//! value.rs, time.rs           column types and values; timestamps
//! kafka.rs                    connections, for source and sink
//! probe.rs, fail_point.rs     named points and injected faults, for crash tests
//! testing/                    servers and recounts for tests
//! ```

mod batch;
pub mod checkpoint;
pub mod driver;
mod environment;
pub mod executor;
mod fail_point;
pub mod infer;
pub mod job;
mod kafka;
pub mod local;
mod ops;
mod parquet;
mod probe;
mod program;
pub mod receiver;
pub mod register;
pub mod savepoint;
pub mod sink;
pub mod source;
pub mod sql;
mod stall;
mod state;
mod storage;
pub mod submit;
#[cfg(any(test, feature = "testing"))]
#[expect(clippy::unwrap_used, clippy::print_stdout, reason = "it is for tests")]
pub mod testing;
mod time;
pub mod value;
mod wire;

pub use batch::{Inconsistent, SlotFailure};
pub use driver::driver_main;
pub use executor::executor_main;
pub use job::Job;
pub use ops::Overflow;
pub use program::{IntoRecords, Program};
pub use state::StateError;
pub use storage::{Disk, FileFault, FileRef};

// Names from release 0.1.0.
#[deprecated(note = "renamed to `IntoRecords`")]
pub use program::IntoRecords as Returned;
