//! Unmodified releases of Apache Spark and Apache Flink on a cluster of real processes.
//!
//! `.ci/engines` installs them. The tests are skipped unless `TEPUI_ENGINES_DIR` names that installation. `.ci/run`
//! runs the short scenarios, and `.ci/full engines` the ignored ones.

mod client;
mod demo;
mod flink;
mod harness;
mod spark;
