//! Access control of the HTTP API: authentication and authorization.
//!
//! The router admits every request here before its body is read. The core authorizes scheduler calls, driver changes
//! and reservations itself; `view/viewer.rs` filters reads.
//!
//! ```text
//! admission    TLS, credentials, the end of streams     credentials  verification of tokens and passwords
//! caller       the admitted client; authorization       guard        the action of each route and call
//! endpoints    whoami, can-i, tickets, reviews          session      the dashboard's login
//! signed       tickets, cookies, artifact tokens        management   the routes of `security_admin`
//! origin       requests from pages of other origins
//! client_address   the client behind a forwarded request
//! ```

mod admission;
mod caller;
pub(crate) mod client_address;
mod credentials;
pub(crate) mod endpoints;
pub(crate) mod guard;
pub(crate) mod management;
pub(crate) mod origin;
mod session;
pub(crate) mod signed;

pub(crate) use self::admission::{Freshness, admit, finish};
pub(crate) use self::caller::Caller;
pub(crate) use self::session::{SESSION_HEADER, find_authorization};
