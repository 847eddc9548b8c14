//! Tunnel, `/tepui/v1/tunnel/…`: passes a request to another master or to an agent, for a client that reaches only
//! this master.
//!
//! The destination is a member or a registered agent, and authorizes the request itself. No
//! certificate or secret of this master goes with it. Bodies are streamed in both directions, at the receiver's pace.

mod destination;
mod exchange;
mod permits;

pub(crate) use destination::{Destination, unwrap_request};
pub(crate) use exchange::{Tunnel, send};
