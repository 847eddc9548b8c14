//! The stream executor: a command task that runs slots for the newest driver generation and survives driver restarts.
//!
//! ```text
//! locate.rs     finds the driver through the job's register
//! generation.rs the highest generation seen, stored in the sandbox
//! session.rs    one connection: handshake, run slots, return results
//! receiving.rs  starts the receiver of an `http` or `tcp` source
//! main.rs       the locate, connect and serve loop
//! ```

mod generation;
mod locate;
mod main;
mod receiving;
mod session;

pub(crate) use generation::GENERATION_FILE;
use generation::HighestGeneration;
use locate::{DriverLocation, DriverLocator};
pub use main::executor_main;
pub(crate) use session::Worker;

#[cfg(test)]
pub(crate) use {
    generation::HighestGeneration as TestGeneration,
    locate::MastersLocator,
    main::{ExecutorExit, serve_driver},
};

#[cfg(test)]
mod tests;
