//! Test support: seeds, output recounts and servers. Used by this crate and, through the `testing` feature, by cluster
//! tests.
//!
//! Each server belongs to one test, lives in a temporary directory, and stops with the test. Any failure in these
//! helpers panics.

mod kafka;
mod minio;
#[cfg(test)]
pub(crate) mod mock_s3;
mod postgres;
#[cfg(test)]
pub(crate) mod registry;
#[cfg(test)]
pub(crate) mod tls_front;

use std::path::Path;

use tepui_testkit::{Prerequisite, require};

pub use kafka::{Apache, Broker};
pub use minio::Minio;
pub use postgres::Postgres;

/// The result of a recount that found every record exactly once.
pub const EACH_ONCE: &str = tepui_testkit::EACH_ONCE;

/// Recounts the `records` or `sums` in a sink's directory with an independent program; `None` without `python3`.
pub fn recount(what: &str, dir: &Path, partitions: u64, last: u64) -> Option<String> {
    require(Prerequisite::Python).then(|| tepui_testkit::recount(what, dir, partitions, last))
}

/// Recounts the rows of one partition that were read from a table or a topic.
pub fn recount_lines(what: &str, lines: &[String], last: u64) -> Option<String> {
    require(Prerequisite::Python).then(|| tepui_testkit::recount_lines(what, lines, last))
}

/// Returns whether a third-party server may be started. This crate's unit tests leave those to `.ci/run`.
fn may_start_server() -> bool {
    !cfg!(test) || tepui_testkit::require_ci_tier()
}

/// Returns the seeds to run. `TEPUI_STREAM_SEEDS=1000` sets their number, and `TEPUI_STREAM_SEED=7` selects one.
pub fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("TEPUI_STREAM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("TEPUI_STREAM_SEEDS").unwrap_or(default),
    }
}
