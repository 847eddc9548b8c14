//! Tepui's streaming framework: micro-batches with a durable plan, committed by one compare-and-set, exactly once.
//!
//! Owns the job description, the file source, the operators, keyed state, the file sink, the driver and its executors. Decides
//! nothing about the cluster: it is a framework like any other, whose driver the masters happen to supervise.
//!
//! ```text
//! job       TOML → checked job          batch     plan, run, commit one batch (pure parts)
//! source    replayable inputs           register  the document in the masters' log
//! ops       filter … aggregate          driver    the engine, the framework, executors' connections
//! state     keyed state files           executor  runs slots for the driver
//! sink      exactly-once outputs        local     the same engine in one process, and its tests
//! submit    job → driver specification        kafka     connections, for source and sink
//! savepoint a job's last committed point as a folder, from which another one begins
//! place     a folder or a bucket, for state and staged output
//! shared    whether executors see their driver's folders
//! waits     what a stream that stands still is waiting for
//! program   functions of an author, in an executable of their own
//! ```

mod batch;
mod bucket;
mod digits;
pub mod driver;
mod environment;
pub mod executor;
mod files;
pub mod job;
mod kafka;
pub mod local;
mod names;
mod ops;
mod place;
mod program;
pub mod receiver;
pub mod register;
pub mod savepoint;
mod shared;
pub mod sink;
pub mod source;
mod state;
pub mod submit;
#[cfg(any(test, feature = "testing"))]
#[expect(clippy::unwrap_used, clippy::print_stdout, reason = "it is for tests")]
pub mod testing;
mod time;
pub mod value;
mod waits;
mod wire;

pub use batch::{Inconsistent, SlotFailure};
pub use driver::driver_main;
pub use executor::executor_main;
pub use files::{Disk, FileFault, FileRef};
pub use job::Job;
pub use ops::Overflow;
pub use program::{Program, Returned};
pub use state::StateError;
