//! Limits that a healthy cluster approaches with age: the bounds of its stores, and the expiries of its credentials.
//!
//! ```text
//! bounds    the table of bounds, with their consequences and remedies
//! usage     what counts against each bound
//! expiries  CAs, certificates and tokens
//! watcher   turns both into problems and metrics
//! ```
//! Another bound needs a row in `bounds` and a measurement in `usage`.

mod bounds;
mod expiries;
#[cfg(test)]
mod tests;
mod usage;
mod watcher;

pub(super) use expiries::{CERTIFICATES_KEY, CertificateValidities, StreamCertificates, poll_certificates};
pub(super) use watcher::{LimitReport, LimitWatcher};
