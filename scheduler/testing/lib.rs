//! Test harness of the master's core, for other packages. The core's unit tests compile the same source as a module.

#[expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#[path = "../core/src/testing/mod.rs"]
mod testing;

// The harness refers to these as `crate::…`.
use tepui_scheduler_core::{authorization, ids, master, registry, validation};
pub use testing::*;
