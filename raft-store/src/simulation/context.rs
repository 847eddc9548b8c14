//! Thread-local simulation context, from which the rest of the crate gets seeded randomness and the enabled mutant.
//!
//! Outside a simulation run the context is empty and the crate behaves as in production.

use std::cell::RefCell;

use super::rng::Rng;
use crate::mutants::Mutant;

struct Context {
    rng: Rng,
    mutant: Option<Mutant>,
}

thread_local! {
    static CONTEXT: RefCell<Option<Context>> = const { RefCell::new(None) };
}

/// Guard that clears the context when dropped.
pub(super) struct ContextGuard;

impl Drop for ContextGuard {
    fn drop(&mut self) {
        CONTEXT.with(|slot| slot.borrow_mut().take());
    }
}

pub(super) fn enter(seed: u64, mutant: Option<Mutant>) -> ContextGuard {
    CONTEXT.with(|slot| *slot.borrow_mut() = Some(Context { rng: Rng::new(seed ^ 0xC0FFEE), mutant }));
    ContextGuard
}

/// Returns whether this thread runs a simulation.
pub(crate) fn is_simulated() -> bool {
    CONTEXT.with(|slot| slot.borrow().is_some())
}

/// Returns the next seeded random number, if this thread runs a simulation.
pub(crate) fn next_random() -> Option<u64> {
    CONTEXT.with(|slot| slot.borrow_mut().as_mut().map(|context| context.rng.next_u64()))
}

/// Returns the enabled mutant, if this thread runs a simulation with one.
pub(crate) fn mutant() -> Option<Mutant> {
    CONTEXT.with(|slot| slot.borrow().as_ref().and_then(|context| context.mutant))
}
