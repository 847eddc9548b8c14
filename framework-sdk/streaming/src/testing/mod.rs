//! Seeds, a recount and servers for tests; each server of one test's own, below a temporary folder, and ended with the test. For this package, and with the feature
//! `testing` for those that try it on clusters. Whatever goes wrong with them ends the test.

mod kafka;
mod minio;
mod postgres;
mod recount;
mod tied;

pub use kafka::{Apache, Broker};
pub use minio::Minio;
pub use postgres::Postgres;
pub use recount::{EACH_ONCE, recount, recount_lines};

/// Seeds of the test run; `TEPUI_STREAM_SEEDS=1000` runs more, `TEPUI_STREAM_SEED=7` one of them.
pub fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("TEPUI_STREAM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("TEPUI_STREAM_SEEDS").unwrap_or(default),
    }
}
