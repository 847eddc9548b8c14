//! HTTP server code that master and agent share.
//!
//! Route tables, authentication, body limits and the wording of most errors differ, and stay with each server. Helpers
//! that need no I/O and no HTTP library are in `tepui-proto`.

mod error;
pub mod files;
pub mod gzip;
pub mod host;
pub mod listener;
pub mod process;
pub mod prometheus;
pub mod request;
pub mod response;

pub use error::HttpError;
