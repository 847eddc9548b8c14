//! Network configuration: the agent's options, the built-in bridge and the operator's CNI files. Translates a
//! container's request into the input of each plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use ipnet::Ipv4Net;
use serde_json::{Value, json};
use tepui_agent_core::container::{ContainerOptions, NetworkMode, PortMapping};
use tepui_proto::v1;

use super::NetworkError;
use super::record::Attachment;
use crate::config::network::NetworkOptions;

const BRIDGE_INTERFACE: &str = "tepui0";
/// Names of the built-in bridge, unless they are configured. The second is Marathon's.
const BRIDGE_NAMES: [&str; 2] = ["bridge", "mesos-bridge"];
const MAX_NETWORKS: usize = 8;
/// Each mapping costs the agent a file descriptor and the host three firewall rules.
const MAX_PORT_MAPPINGS: usize = 128;
const MAX_CONFIG_BYTES: u64 = 1 << 20;

impl NetworkOptions {
    pub(super) fn validate(&self) -> Result<(), NetworkError> {
        // A bad file can appear at any time, and must not keep an agent from recovering its tasks.
        if let Err(error) = self.read_networks() {
            tracing::warn!(%error, "containers cannot join named networks");
        }
        self.parse_subnet().map(drop)
    }

    pub(super) fn plugin_path(&self) -> String {
        self.plugin_dirs.iter().map(|dir| dir.to_string_lossy()).collect::<Vec<_>>().join(":")
    }

    pub(super) fn find_plugin(&self, plugin: &str) -> Result<PathBuf, NetworkError> {
        let found = self.plugin_dirs.iter().map(|dir| dir.join(plugin)).find(|path| path.is_file());
        found.ok_or_else(|| NetworkError::MissingPlugin {
            plugin: plugin.to_owned(),
            dirs: self.plugin_path(),
        })
    }

    /// Returns the interfaces that a container gets besides loopback, or `None` if it uses the host's network.
    pub(super) fn plan(&self, container: &ContainerOptions) -> Result<Option<Vec<Attachment>>, NetworkError> {
        let bridge = [v1::NetworkInfo { name: Some(BRIDGE_NAMES[0].to_owned()), ..Default::default() }];
        let (requested, ports) = match &container.network.mode {
            NetworkMode::Host => return Ok(None),
            NetworkMode::None => return Ok(Some(Vec::new())),
            NetworkMode::Bridge => (&bridge[..], &container.network.ports),
            NetworkMode::Named(infos) => (&infos[..], &container.network.ports),
        };
        validate_request(requested, ports)?;

        let mut configured = self.read_networks()?;
        let mut attachments = Vec::new();
        for (index, info) in requested.iter().enumerate() {
            let network = match (configured.remove(info.name()), info.name()) {
                (Some(network), _) => network,
                // Docker's `default` is its bridge, and nothing else can publish the ports.
                (None, "default") if container.is_docker && !ports.is_empty() => self.bridge_network()?,
                (None, "default") if requested.len() == 1 => return Ok(None),
                (None, name) if BRIDGE_NAMES.contains(&name) => self.bridge_network()?,
                (None, name) => return Err(NetworkError::UnknownNetwork(name.to_owned())),
            };

            let index_of = |port: &PortMapping| requested.iter().position(|info| info.name == port.network);
            let own_ports = ports.iter().filter(|port| index_of(port).unwrap_or(0) == index);
            let port_mappings = own_ports.map(|port| v1::network_info::PortMapping {
                host_port: Some(port.host_port.into()),
                container_port: Some(port.container_port.into()),
                protocol: Some(port.protocol.clone()),
            });
            let info = v1::NetworkInfo { port_mappings: port_mappings.collect(), ..info.clone() };

            let plugins = build_inputs(&network, &info, &container.network.aliases);
            for plugin in &plugins {
                self.find_plugin(plugin["type"].as_str().unwrap_or_default())?;
            }

            let interface = format!("eth{index}");
            attachments.push(Attachment {
                info,
                interface,
                plugins,
                started: 0,
                has_failed: false,
                result: Value::Null,
            });
        }
        Ok(Some(attachments))
    }

    fn parse_subnet(&self) -> Result<Ipv4Net, NetworkError> {
        let subnet = self.bridge_subnet.parse::<Ipv4Net>().ok();
        let subnet = subnet.filter(|subnet| subnet.prefix_len() <= 30 && *subnet == subnet.trunc());
        subnet.ok_or_else(|| NetworkError::InvalidSubnet(self.bridge_subnet.clone()))
    }

    fn bridge_network(&self) -> Result<Value, NetworkError> {
        let subnet = self.parse_subnet()?;
        let routes = fs::read_to_string("/proc/thread-self/net/route")?;
        if let Some(interface) = routes.lines().find_map(|route| find_overlap(route, subnet)) {
            return Err(NetworkError::SubnetInUse(interface.to_owned()));
        }

        let leases = self.state_dir.join("networks").display().to_string();
        let bridge = json!({
            "type": "bridge",
            "bridge": BRIDGE_INTERFACE,
            "isDefaultGateway": true,
            "ipMasq": true,
            "hairpinMode": true,
            "ipam": {"type": "host-local", "subnet": self.bridge_subnet, "dataDir": leases},
        });
        // `firewall` lets the traffic through on hosts that drop forwarded packets, as those with Docker do.
        Ok(json!({"cniVersion": "0.4.0", "name": "tepui", "plugins": [bridge, {"type": "firewall"}]}))
    }

    /// Reads the configured networks, by name. This happens at every launch, so that a change needs no restart.
    fn read_networks(&self) -> Result<BTreeMap<String, Value>, NetworkError> {
        let invalid = |path: &Path, reason: String| NetworkError::Config { path: path.to_owned(), reason };
        let mut networks = BTreeMap::new();
        let Some(dir) = &self.config_dir else { return Ok(networks) };

        for entry in fs::read_dir(dir).map_err(|error| invalid(dir, error.to_string()))? {
            let path = entry?.path();
            let extension = path.extension().unwrap_or_default().to_string_lossy();
            if !path.is_file() || !["conf", "conflist", "json", "cni"].contains(&&*extension) {
                continue;
            }

            let network = read_network(&path).map_err(|error| invalid(&path, error.to_string()))?;
            let name = network["name"].as_str().unwrap_or_default().to_owned();
            if networks.insert(name.clone(), network).is_some() {
                return Err(invalid(&path, format!("another file also defines network '{name}'")));
            }
        }
        Ok(networks)
    }
}

fn validate_request(networks: &[v1::NetworkInfo], ports: &[PortMapping]) -> Result<(), NetworkError> {
    let mut names = BTreeSet::new();
    let mut host_ports = BTreeSet::new();
    let mut addresses = networks.iter().flat_map(requested_addresses);

    let reason = if networks.len() > MAX_NETWORKS || ports.len() > MAX_PORT_MAPPINGS {
        format!("a container can have at most {MAX_NETWORKS} networks and {MAX_PORT_MAPPINGS} port mappings")
    } else if let Some(info) = networks.iter().find(|info| !names.insert(info.name())) {
        format!("network {:?} is named twice", info.name())
    } else if let Some(port) = ports.iter().find(|port| !host_ports.insert((port.host_port, &port.protocol)))
    {
        format!("host port {}/{} is mapped twice", port.host_port, port.protocol)
    } else if let Some(address) = addresses.find(|address| address.parse::<IpAddr>().is_err()) {
        format!("{address:?} is not an IP address")
    } else {
        return Ok(());
    };
    Err(NetworkError::InvalidRequest(reason))
}

fn requested_addresses(info: &v1::NetworkInfo) -> Vec<&str> {
    info.ip_addresses.iter().map(|ip| ip.ip_address()).filter(|address| !address.is_empty()).collect()
}

/// Returns the interface in a line of `/proc/net/route`, if the bridge would hide hosts that are directly on it.
fn find_overlap(route: &str, subnet: Ipv4Net) -> Option<&str> {
    let fields: Vec<&str> = route.split_whitespace().collect();
    let [interface, destination, "00000000", _, _, _, _, mask, ..] = fields[..] else { return None };
    let parse = |text| Some(Ipv4Addr::from(u32::from_str_radix(text, 16).ok()?.to_ne_bytes()));
    let other = Ipv4Net::with_netmask(parse(destination)?, parse(mask)?).ok()?;
    // Shorter prefixes are default routes, such as those of a VPN.
    let overlaps = other.prefix_len() >= 8 && (other.contains(&subnet) || subnet.contains(&other));
    (overlaps && interface != BRIDGE_INTERFACE).then_some(interface)
}

/// Reads the configuration of one plugin or of a list of plugins, and returns it as a list.
fn read_network(path: &Path) -> io::Result<Value> {
    let text = io::read_to_string(File::open(path)?.take(MAX_CONFIG_BYTES + 1))?;
    if text.len() as u64 > MAX_CONFIG_BYTES {
        return Err(io::Error::other(format!("the file exceeds {MAX_CONFIG_BYTES} bytes")));
    }

    let mut network: Value = serde_json::from_str(text.trim_start_matches('\u{feff}'))?;
    let is_name = |value: &Value| value.as_str().is_some_and(|name| !name.is_empty() && !name.contains('/'));
    if !is_name(&network["name"]) {
        return Err(io::Error::other("expected an object with a 'name'"));
    }

    if network["plugins"].is_null() {
        network["plugins"] = json!([network]);
    }
    let is_plugin = |plugin: &Value| {
        let sections = [&plugin["args"], &plugin["args"]["cni"], &plugin["runtimeConfig"]];
        is_name(&plugin["type"]) && sections.iter().all(|section| section.is_null() || section.is_object())
    };
    match network["plugins"].as_array() {
        Some(plugins) if !plugins.is_empty() && plugins.iter().all(is_plugin) => Ok(network),
        _ => Err(io::Error::other(
            "expected plugins with a 'type', whose 'args' and 'runtimeConfig' are objects",
        )),
    }
}

/// Returns the input of each plugin of a network. Appends `portmap` if no plugin would map the ports.
fn build_inputs(network: &Value, info: &v1::NetworkInfo, aliases: &[String]) -> Vec<Value> {
    let mut plugins = network["plugins"].as_array().cloned().unwrap_or_default();

    let to_json = |port: &v1::network_info::PortMapping| {
        let host = port.host_port;
        let container = port.container_port;
        json!({"hostPort": host, "containerPort": container, "protocol": port.protocol})
    };
    let ports: Vec<Value> = info.port_mappings.iter().map(to_json).collect();
    let maps_ports = |plugin: &Value| {
        plugin["capabilities"]["portMappings"] == true || plugin["type"] == "mesos-cni-port-mapper"
    };
    if !ports.is_empty() && !plugins.iter().any(maps_ports) {
        plugins.push(json!({"type": "portmap", "capabilities": {"portMappings": true}}));
    }

    let addresses = requested_addresses(info);
    for plugin in &mut plugins {
        for key in ["name", "cniVersion"] {
            plugin[key] = network[key].clone();
        }
        plugin["args"]["org.apache.mesos"] = json!({"network_info": info});
        if !addresses.is_empty() {
            plugin["args"]["cni"]["ips"] = json!(addresses);
        }

        for (capability, value) in
            [("portMappings", json!(ports)), ("aliases", json!({info.name(): aliases}))]
        {
            if plugin["capabilities"][capability] == true {
                plugin["runtimeConfig"][capability] = value;
            }
        }
    }
    plugins
}
