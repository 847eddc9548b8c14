//! Errors of container networks. Their messages appear in status updates.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

/// Why a network was not set up or released.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NetworkError {
    #[error("network {0:?} is not configured on this agent; add it to --network-cni-config-dir")]
    UnknownNetwork(String),
    #[error("invalid network configuration {}: {reason}", path.display())]
    Config { path: PathBuf, reason: String },
    #[error("--bridge-subnet '{0}' is not an IPv4 subnet of at least 4 addresses, such as 10.87.0.0/16")]
    InvalidSubnet(String),
    #[error("the bridge's subnet overlaps that of interface {0}; choose another with --bridge-subnet")]
    SubnetInUse(String),
    #[error("invalid network request: {0}")]
    InvalidRequest(String),
    #[error(
        "CNI plugin '{plugin}' is not in {dirs}; install containernetworking-plugins or set --network-cni-plugins-dir"
    )]
    MissingPlugin { plugin: String, dirs: String },
    #[error("{command} of CNI plugin '{plugin}' failed on network '{network}': {reason}")]
    Plugin { command: &'static str, plugin: String, network: String, reason: String },
    #[error("the network's plugins did not assign the requested address {0}")]
    AddressNotAssigned(IpAddr),
    #[error("host port {0} is not among the 'ports' resources of the task or executor that maps it")]
    PortNotAllocated(u32),
    #[error(
        "failed to reserve host port {port}: {cause}; an agent must offer only ports that nothing else uses"
    )]
    PortUnavailable { port: u32, cause: io::Error },
    #[error("failed to create a network namespace, which requires an agent that runs as root: {0}")]
    Namespace(io::Error),
    #[error("failed to configure the container's network: {0}")]
    Io(#[from] io::Error),
    #[error("killed while its network was being set up")]
    Killed,
}
