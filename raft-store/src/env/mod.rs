//! Execution environment of a replica: I/O, threads, the async runtime and randomness. The simulation replaces them.

pub(crate) mod blocking;
pub(crate) mod environment;
pub(crate) mod priority;
pub(crate) mod rng;
pub(crate) mod runtime;
#[cfg(any(test, feature = "simulation"))]
pub(crate) mod seeded_rng;
#[cfg(any(test, feature = "simulation"))]
pub(crate) mod sim_context;
