//! The judge of hosts that are alive but broken: turns reported waits into verdicts.

mod verdict;

pub use verdict::{Action, Finding, Observer, Verdict};
