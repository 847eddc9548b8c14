//! DNS server for the agent's tasks: answers for the domain `tepui` from a copy of the leader's zone, and forwards all
//! other queries to the host's resolver.
//!
//! ```text
//! leader ─► replica ─► zone ◄─ answer ◄─ server ◄─ 127.x.y.z:53 on the host, 127.0.0.11:53 in a container's network
//!              └─► file in `meta`          └─► forward ─► the servers in the host's resolv.conf
//! ```
//! It listens only on loopback addresses and changes nothing on the host. A task finds it through a `resolv.conf` of
//! its own, which lists no other server. While the agent is down, `standby` serves the same addresses.

mod answer;
mod forward;
mod host_config;
mod listener;
mod replica;
mod server;
mod service;
mod standby;
mod tcp_port;
mod zone;

#[cfg(test)]
mod tests;

pub(crate) use host_config::{NSSWITCH_CONF, RESOLV_CONF, ResolvConf};
pub(crate) use listener::{CONTAINER_ADDRESS, DNS_PORT, DnsError, DnsSockets, check_host};
pub(crate) use replica::ZoneSource;
pub(crate) use service::DnsService;
pub(crate) use standby::{BindInContainer, STANDBY_COMMAND, run_standby};
