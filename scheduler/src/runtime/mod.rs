//! The master's runtime: the event loop around the core, the replicated state machine, event streams and
//! background tasks.
//!
//! Everything that waits or reads a clock is here. Decisions about the cluster are made in the core.

pub(crate) mod background;
pub(crate) mod commit;
pub(crate) mod effects;
pub(crate) mod event_loop;
pub(crate) mod events;
pub(crate) mod handle;
pub(crate) mod operator_events;
pub(crate) mod own_host;
pub(crate) mod registrar;
pub(crate) mod request_relay;
pub(crate) mod streams;
pub(crate) mod timers;
pub(crate) mod wording;

#[cfg(test)]
mod tests;
