//! Tepui's streaming framework: exactly-once micro-batches, each planned durably and committed by one compare-and-set.
//!
//! The crate contains job files, sources, operators, keyed state, sinks, the driver and its executors. It has no
//! special role in the cluster: it is an ordinary framework whose driver the masters supervise.
//!
//! ```text
//! job       TOML → validated job        batch     plan, run and commit one batch (pure parts)
//! source    replayable inputs           register  the job's document in the masters' log
//! ops       filter … aggregate          driver    engine, framework scheduler, executor connections
//! state     keyed state files           executor  runs slots for the driver
//! sink      exactly-once outputs        local     the same engine in one process, and its tests
//! submit    job → driver specification  kafka     connections, for source and sink
//! savepoint a copy of a job's last commit, from which another job can start
//! storage   storage location (directory or bucket) of state and staged output
//! shared_dirs checks that executors share the driver's directories
//! stall     reports why a stream is stalled
//! program   user-defined functions, in the user's own executable
//! ```

mod batch;
mod bucket;
mod digits;
pub mod driver;
mod environment;
pub mod executor;
pub(crate) mod fail_point;
mod files;
pub mod job;
mod kafka;
pub mod local;
mod names;
mod ops;
mod program;
pub mod receiver;
pub mod register;
pub mod savepoint;
mod shared_dirs;
pub mod sink;
pub mod source;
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
pub use files::{Disk, FileFault, FileRef};
pub use job::Job;
pub use ops::Overflow;
pub use program::{IntoRecords, Program};
pub use state::StateError;

// Names from release 0.1.0.
#[deprecated(note = "renamed to `IntoRecords`")]
pub use program::IntoRecords as Returned;
