//! DNS zone transfer: the messages in which the leading master sends the addresses of all services to its agents.

use prost::Message;

/// `GET` returns a [`ZoneUpdate`] in protobuf, as soon as the zone differs from the one in [`VERSION_PARAMETER`]. It
/// returns 204 if there is no change within [`MAX_WAIT_SECS`].
pub const PATH: &str = "/tepui/v1/dns";
/// Query parameter with the version that the agent has.
pub const VERSION_PARAMETER: &str = "version";
/// Maximum time for which the master holds a request.
pub const MAX_WAIT_SECS: u64 = 300;

/// A whole zone, or its difference from the version in the request.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct ZoneUpdate {
    /// A digest of the resulting zone, so that a new leader with the same zone sends nothing.
    #[prost(string, tag = "1")]
    pub version: String,
    /// Whether the services that are not mentioned stay.
    #[prost(bool, tag = "2")]
    pub is_incremental: bool,
    /// New and changed services, each in full.
    #[prost(message, repeated, tag = "3")]
    pub services: Vec<ZoneService>,
    /// Names of the services that no longer exist.
    #[prost(string, repeated, tag = "4")]
    pub removed: Vec<String>,
}

impl ZoneUpdate {
    /// Creates a whole zone.
    #[must_use]
    pub fn complete(version: String, services: Vec<ZoneService>) -> Self {
        Self { version, is_incremental: false, services, removed: Vec::new() }
    }

    /// Creates a difference that changes these services and removes none.
    #[must_use]
    pub fn incremental(version: String, services: Vec<ZoneService>) -> Self {
        Self { is_incremental: true, ..Self::complete(version, services) }
    }
}

/// A service with the addresses of its instances.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct ZoneService {
    /// `SERVICE.ROLE.tepui`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Names of the ports.
    #[prost(string, repeated, tag = "2")]
    pub ports: Vec<String>,
    /// Ordered by index. Of several instances with one index, the first has the name.
    #[prost(message, repeated, tag = "3")]
    pub instances: Vec<ZoneInstance>,
}

impl ZoneService {
    /// Creates a service from the names of its ports and its instances.
    #[must_use]
    pub fn new(name: String, ports: Vec<String>, instances: Vec<ZoneInstance>) -> Self {
        Self { name, ports, instances }
    }
}

/// An instance of a service.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct ZoneInstance {
    /// Absent if its driver publishes only endpoints.
    #[prost(uint32, optional, tag = "1")]
    pub index: Option<u32>,
    /// An IP address in its canonical form.
    #[prost(string, tag = "2")]
    pub address: String,
    /// Whether the service's name and its SRV records list the instance.
    #[prost(bool, tag = "3")]
    pub is_ready: bool,
    /// For a ready instance, a number for each port of the service; 0 or absent if the instance lacks it.
    #[prost(uint32, repeated, tag = "4")]
    pub ports: Vec<u32>,
}

impl ZoneInstance {
    /// Creates an instance. One with `ready_ports` is ready, even if that list is empty.
    #[must_use]
    pub fn new(index: Option<u32>, address: String, ready_ports: Option<Vec<u32>>) -> Self {
        Self { index, address, is_ready: ready_ports.is_some(), ports: ready_ports.unwrap_or_default() }
    }
}
