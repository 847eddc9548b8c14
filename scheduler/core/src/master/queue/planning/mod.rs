//! A pass of the queue: decides from the master's state which demands claim which agents, and who is evicted.
//!
//! It changes nothing outside the queue. Its cost is counted in the allocator's units of about 50 nanoseconds.

mod candidate;
mod capacity;
mod head;
mod occupants;
mod order;
mod pass;
mod placement;
mod survey;
mod sweeps;
mod task_cache;
mod victims;
mod waiting;

pub(super) use head::Head;
pub(super) use pass::{PassResult, run_pass};
pub(super) use sweeps::{Sweeps, Visits};
pub(super) use task_cache::TaskCache;
