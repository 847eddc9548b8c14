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

/// A service with the addresses of its instances.
#[derive(Clone, PartialEq, Message)]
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

/// An instance of a service.
#[derive(Clone, PartialEq, Message)]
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
