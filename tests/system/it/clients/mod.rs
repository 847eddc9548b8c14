//! Tests of unmodified third-party Mesos clients against real clusters, including leader failovers.
//!
//! The scripts in `scripts/` only connect a library to the test that drives it; all expectations are in the tests.
//! Scenario prefixes are PY for pymesos, MH for mesoshttp and NF for mesos-framework. `.ci/clients` installs the
//! libraries. Without them a test reports that it is skipped.

mod client;
mod cluster;
mod connections;
mod conventions;
mod installation;
mod mesos_framework;
mod mesoshttp;
mod pymesos;
