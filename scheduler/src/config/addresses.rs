//! Addresses of masters: the entries of `--masters`, and the diagnosis of addresses that cannot work.
//!
//! Most findings are warnings, because a proxy or an address translation can make any address reachable.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;
use std::time::Duration;

use tepui_proto::address;
use tepui_raft_store::{NodeId, Peer, RaftStore};

use super::{Config, ConfigError};

/// Time for a master to catch up with the membership before its flags are compared with it.
const CATCH_UP_DELAY: Duration = Duration::from_secs(1);
/// A master that has no membership after this many delays says so.
const DELAYS_UNTIL_WARNING: u64 = 10;

/// One entry of the list of masters: `1=host:peer_port/api_port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MasterAddress {
    pub node_id: NodeId,
    /// Host name or IP address at which other masters, agents and frameworks reach this master.
    pub host: String,
    pub peer_port: u16,
    pub api_port: u16,
}

impl MasterAddress {
    /// Converts the address to the form that the Raft store keeps.
    pub fn peer(&self) -> Peer {
        Peer {
            peer_addr: address::join(&self.host, self.peer_port),
            api_addr: address::join(&self.host, self.api_port),
        }
    }

    /// Ignores the host of the API, which `--hostname` overrides, and ports that are chosen at startup.
    fn matches(&self, peer: &Peer) -> bool {
        (self.peer_port == 0 || self.peer().peer_addr == peer.peer_addr)
            && (self.api_port == 0
                || address::split(&peer.api_addr).is_some_and(|(_, port)| port == self.api_port))
    }
}

impl fmt::Display for MasterAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}/{}", self.node_id, address::join(&self.host, self.peer_port), self.api_port)
    }
}

impl FromStr for MasterAddress {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || ConfigError::Master(text.to_owned());
        let (id, rest) = text.split_once('=').ok_or_else(invalid)?;
        let (peer, api_port) = rest.rsplit_once('/').ok_or_else(invalid)?;
        let (host, peer_port) = address::split(peer).filter(|(host, _)| is_host(host)).ok_or_else(invalid)?;
        Ok(MasterAddress {
            node_id: id.trim().parse().map_err(|_| invalid())?,
            host: host.to_owned(),
            peer_port,
            api_port: api_port.parse().map_err(|_| invalid())?,
        })
    }
}

pub(super) fn is_host(text: &str) -> bool {
    text.parse::<Ipv6Addr>().is_ok() || !(text.is_empty() || text.contains([':', '/', ' ']))
}

impl Config {
    /// Returns the reasons why other hosts probably cannot reach this master.
    pub(crate) fn diagnose_addresses(&self) -> Vec<String> {
        let mut findings = Vec::new();
        let own = self.masters.iter().find(|master| master.node_id == self.node_id);
        let differs = |listed: u16, bound: u16| listed != 0 && bound != 0 && listed != bound;
        if let Some(own) = own
            && (differs(own.peer_port, self.peer_port) || differs(own.api_port, self.port))
        {
            findings.push(format!(
                "--masters lists this master as {own}, but it listens on --peer-port {} and --port {}; the form is \
                 ID=HOST:PEER_PORT/API_PORT",
                self.peer_port, self.port
            ));
        }

        let ip = self.ip;
        let host = self.advertised_host();
        let mut hosts = self.masters.iter().map(|master| &master.host).chain([&host]);
        if let Some(remote) = hosts.find(|host| !address::is_loopback(host)) {
            if ip.is_loopback() {
                findings.push(format!(
                    "this master listens on the loopback address {ip}, but the cluster is at {remote}: other hosts \
                     cannot connect; set --ip"
                ));
            }
            let local = self.masters.iter().filter(|master| address::is_loopback(&master.host));
            findings.extend(local.map(|master| {
                format!("--masters: {master} is a loopback address, which other hosts cannot reach")
            }));
        } else if !ip.is_loopback() {
            findings.push(format!(
                "this master listens on {ip}, but directs agents and clients to the loopback address {host}; set \
                 --hostname"
            ));
        }

        if ip.is_ipv4() && host.contains(':') {
            findings.push(format!("this master advertises the IPv6 address {host}, but --ip {ip} is IPv4"));
        }
        findings
    }

    /// Warns if the flags disagree with the membership in the Raft log, which takes precedence.
    pub(crate) async fn compare_with_membership(self, store: RaftStore, me: Peer) {
        for delays in 1.. {
            tokio::time::sleep(CATCH_UP_DELAY).await;
            if store.member_address(self.node_id).is_some() {
                break;
            }
            if delays == DELAYS_UNTIL_WARNING {
                tracing::warn!(
                    "this master is not in a cluster yet; a new cluster needs --bootstrap on one master, and the \
                     leader must be able to reach {}",
                    me.peer_addr
                );
            }
        }

        let ids = store.status().members.into_keys();
        let members: Vec<_> =
            ids.filter_map(|id| Some(format!("{id} at {}", store.member_address(id)?))).collect();
        let is_member = |master: &MasterAddress| {
            match store.member_address(master.node_id) {
                Some(peer) => master.matches(&peer),
                // It may have rejoined under another node ID.
                None => store.status().members.values().any(|(peer, _)| master.matches(peer)),
            }
        };
        let finding = if self.masters.is_empty() {
            (store.member_address(self.node_id).as_ref() != Some(&me))
                .then(|| format!("this master is now at {me}"))
        } else {
            let is_same = self.masters.len() == members.len() && self.masters.iter().all(is_member);
            (!is_same).then(|| "--masters is ignored".to_owned())
        };

        if let Some(finding) = finding {
            tracing::warn!(
                "{finding}: the members are those in the Raft log, {}. Correct the flags, or record new addresses \
                 with `tepui raft move` or, without a leader, `tepui raft readdress`",
                members.join(", ")
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_addresses_are_named_but_not_rejected() {
        for (ip, masters, expected) in [
            ("127.0.0.1", "", None),
            ("fd00::1", "1=[fd00::1]:5060/5050 2=m2:1/2", None),
            ("10.0.0.1", "1=m1:5050/5060", Some("listens on --peer-port 5060 and --port 5050")),
            ("127.0.0.1", "1=m1:5060/5050 2=m2:5060/5050", Some("set --ip")),
            ("10.0.0.1", "1=m1:5060/5050 2=[::1]:1/2", Some("2=[::1]:1/2 is a loopback address")),
            ("0.0.0.0", "", Some("set --hostname")),
            ("0.0.0.0", "1=[fd00::1]:5060/5050", Some("is IPv4")),
        ] {
            let mut config = Config::new(1, "/nowhere");
            config.ip = ip.parse().unwrap();
            config.masters = masters.split_whitespace().map(|master| master.parse().unwrap()).collect();
            config.validate().unwrap();
            let findings = config.diagnose_addresses();
            assert_eq!(findings.len(), expected.iter().len(), "{findings:?}");
            assert!(findings.concat().contains(expected.unwrap_or_default()), "{findings:?}");
        }
    }
}
