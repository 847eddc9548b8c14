//! Settings of container networks.

use std::path::PathBuf;
use std::time::Duration;

/// Settings of container networks.
#[derive(Clone, Debug)]
pub struct NetworkOptions {
    /// Directories to search for CNI plugins, in order.
    pub plugin_dirs: Vec<PathBuf>,
    /// Directory with a CNI configuration file for each named network.
    pub config_dir: Option<PathBuf>,
    /// IPv4 subnet of the built-in bridge, which all agents of a host share.
    pub bridge_subnet: String,
    /// Time limit of one plugin execution.
    pub plugin_timeout: Duration,
    /// Directory of the bridge's address leases and the plugin locks. All agents of a host must use the same one.
    pub state_dir: PathBuf,
    /// Whether tasks resolve the DNS names of services through the agent.
    pub serves_dns: bool,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            plugin_dirs: ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"].map(PathBuf::from).to_vec(),
            config_dir: None,
            bridge_subnet: "10.87.0.0/16".to_owned(),
            plugin_timeout: Duration::from_secs(60),
            state_dir: PathBuf::from("/var/lib/cni"),
            serves_dns: true,
        }
    }
}
