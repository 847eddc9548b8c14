//! Separate hosts on one Linux machine, which can lose their power, their disk and their links.
//!
//! A [`Site`] is a switch without a route to anything else, so any number of sites can use the same addresses. Each
//! [`Host`] has its own network, mount, PID, UTS and IPC namespaces, cgroups and boot ID. All of it is held by
//! processes that exit when a pipe from the test closes, so nothing remains even if the test is killed.
//!
//! A power cut reveals a missing fsync only on a host with a [`Drive`].

mod cgroups;
pub mod clock;
mod drive;
mod host;
mod name_server;
mod namespaces;
mod site;

pub(crate) use drive::supports_drives;
pub use drive::{Drive, DriveSnapshot, FileSystem};
pub use host::Host;
pub use site::Site;
pub(crate) use site::{is_supported, supports_impairments};
