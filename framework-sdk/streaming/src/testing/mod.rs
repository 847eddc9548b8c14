//! Seeds, a recount and servers for tests; each server of one test's own, below a temporary folder, and ended with the test. For this package, and with the feature
//! `testing` for those that try it on clusters. Whatever goes wrong with them ends the test.

mod kafka;
mod minio;
mod postgres;

use std::path::Path;

pub use kafka::{Apache, Broker};
pub use minio::Minio;
pub use postgres::Postgres;

/// The result of a recount that found every record exactly once.
pub const EACH_ONCE: &str = tepui_testkit::EACH_ONCE;

/// Recounts the `records` or `sums` in a sink's directory with an independent program; `None` without `python3`.
pub fn recount(what: &str, dir: &Path, partitions: u64, last: u64) -> Option<String> {
    tepui_testkit::recount(what, dir, partitions, last)
}

/// Recounts the rows of one partition that were read from a table or a topic.
pub fn recount_lines(what: &str, lines: &[String], last: u64) -> Option<String> {
    tepui_testkit::recount_lines(what, lines, last)
}

/// Seeds of the test run; `TEPUI_STREAM_SEEDS=1000` runs more, `TEPUI_STREAM_SEED=7` one of them.
pub fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("TEPUI_STREAM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("TEPUI_STREAM_SEEDS").unwrap_or(default),
    }
}
