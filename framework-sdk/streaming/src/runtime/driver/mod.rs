//! The driver: the single process that plans and commits a job's batches.
//!
//! ```text
//! main.rs              entry point: runs the parts below concurrently
//! engine.rs            claim → recover → (run slots → commit → publish)*; generic over register, executors and probe
//! merge.rs             slot results → keyed state and output files
//! deduplication.rs     the keys of a batch's slots → their duplicates
//! masters_register.rs  the register in the masters' log
//! pool/                executor connections and slot scheduling
//! framework.rs         offers, launches, scaling, reconciliation; fleet.rs: executor accounting
//! observer/            what the driver waits for, as reported to the masters' failure detector
//! receivers.rs         zones, drains and unusable directories of the agents with receivers
//! demands.rs           what the driver tells the masters about the executors that it waits for
//! resources.rs         the resources of drivers and executors
//! memory.rs            relaunches the driver with more memory as its state grows
//! history.rs           the history of recent batches
//! pauses.rs            how long each recovery has paused the job
//! requests.rs          savepoints and scaling for the dashboard, and reads of the tail
//! tail.rs              the sample of committed rows, in memory
//! error.rs             errors that stop the engine
//! ```

mod certificates;
mod deduplication;
mod demands;
mod details;
mod engine;
mod error;
mod fleet;
mod framework;
mod history;
mod host_check;
mod main;
mod masters_register;
pub(crate) mod memory;
mod merge;
mod observer;
pub(crate) mod pauses;
pub(crate) mod pool;
mod receivers;
mod requests;
mod resources;
pub(crate) mod tail;
#[cfg(test)]
mod tests;

pub(crate) use engine::{BatchWork, EarlyResults, Engine, EngineSetup, SlotExecutor};
pub use error::EngineError;
pub use main::{EXIT_DATA, EXIT_FAILED, EXIT_FINISHED, EXIT_REPLACED, driver_main};
pub(crate) use resources::scalars;

pub use crate::storage::probe::{NoProbe, Point, Probe, Stopped};
