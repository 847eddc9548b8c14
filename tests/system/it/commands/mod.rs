//! Tests of commands that depend on signals, terminals and running tasks.

mod interrupts;
mod logs;
pub(super) mod terminals;
mod wait;
