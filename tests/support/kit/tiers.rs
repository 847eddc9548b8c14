//! Test tiers, which decide how much work a test does. `docs/internals/testing.md` describes them.

use std::env::{self, VarError};

use crate::skips;

const TIER_VARIABLE: &str = "TEPUI_TEST_TIER";

/// `.ci/run` finds the tests that were left to it by this text in the skip log.
const CI_PREREQUISITE: &str = "TEPUI_TEST_TIER=ci (.ci/run)";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tier {
    /// `cargo test --workspace`
    Quick,
    /// `.ci/run`
    Ci,
    /// `.ci/full`
    Full,
}

impl Tier {
    fn current() -> Self {
        match env::var(TIER_VARIABLE).as_deref() {
            Err(VarError::NotPresent) | Ok("" | "quick") => Self::Quick,
            Ok("ci") => Self::Ci,
            Ok("full") => Self::Full,
            _unknown => panic!("{TIER_VARIABLE} must be quick, ci or full"),
        }
    }
}

/// Returns whether tests run with all their seeds and at their full size, as in `.ci/full`.
pub fn is_full_scale() -> bool {
    Tier::current() == Tier::Full
}

/// Chooses a test's size or number of seeds: `full` in `.ci/full`, and `small` in the other tiers.
pub fn scale<T>(small: T, full: T) -> T {
    if is_full_scale() { full } else { small }
}

/// Returns false in the first tier, and reports a skip that makes `.ci/run` run the current unit test afterwards.
#[must_use]
pub fn require_ci_tier() -> bool {
    // A run of ignored tests has asked for slow ones.
    let runs_ignored = env::args_os().any(|flag| flag == "--ignored" || flag == "--include-ignored");
    if runs_ignored || Tier::current() != Tier::Quick {
        return true;
    }

    skips::report_allowed(CI_PREREQUISITE);
    false
}
