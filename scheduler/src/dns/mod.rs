//! DNS zone of the cluster: the leader derives it from the registry, and every agent keeps a copy that it serves to its
//! tasks. No master answers DNS queries, so names resolve while the masters are down.
//!
//! ```text
//! registers, agents, tasks ─► build ─► feed (one zone for all agents) ─► GET /tepui/v1/dns, held open
//! ```

mod build;
mod feed;

pub(crate) use build::{OmissionCause, OmittedService, find_holder};
pub(crate) use feed::{ZoneFeed, ZoneVersion};
