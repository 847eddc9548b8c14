//! Authentication, authorization, TLS, secrets and request limits on real processes. `.ci/full security` runs the
//! ignored tests.

mod agent_access;
mod authorization;
mod clients;
mod harness;
mod lifecycle;
mod limits;
mod master_access;
mod migration;
mod outsider;
mod secrets;
mod streams;
