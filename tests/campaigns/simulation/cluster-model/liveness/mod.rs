//! Liveness mode: one or two faults that leave their hosts alive, and that stay in place.
//!
//! Work must continue without a repair, the verdicts must name the right host, and harmless faults must move nothing.
//! After the repair, the run settles and is checked like any other.

mod faults;
mod oracles;
mod run;
mod sensors;

pub use faults::LIVENESS_SCENARIOS;
pub(crate) use run::run;
