//! HTTP API of a master: routing, request admission and response encoding.
//!
//! Handlers are thin: extract, convert, make one call, convert the result. They contain no rules about agents,
//! frameworks or tasks.

pub(crate) mod access;
pub(crate) mod api;
pub(crate) mod app;
pub(crate) mod dashboard;
mod doctor;
pub(crate) mod gateway;
pub(crate) mod legacy;
pub(crate) mod listener;
pub(crate) mod metrics;
pub(crate) mod middleware;
mod probe;
mod proxy;
pub(crate) mod response;
pub(crate) mod route;
pub(crate) mod router;
mod tunnel;
mod webhooks;

#[cfg(test)]
mod tests;

pub(crate) use app::App;
pub use route::route_paths;
