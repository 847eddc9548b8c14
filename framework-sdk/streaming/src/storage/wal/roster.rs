//! The roster: the register that lists a job's WAL disks, and which of their receivers are live.
//!
//! Only the driver writes it. If the checkpoint is a directory, the endpoint files list the disks, as the drivers and
//! executors of every release expect, and the roster mirrors them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tepui_proto::discovery::{Instance, Service, ServicePort};

use super::endpoint::WalEndpoint;
use crate::storage::register::StoreError;

/// Key of the register that [`list_receivers`] reads.
pub const RECEIVERS_KEY: &str = "receivers";
/// Maximum number of disks, so that the roster fits in a register.
pub(crate) const MAX_DISKS: usize = 100;
pub(crate) const FORMAT: u32 = 1;

/// The value of the register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Roster {
    pub(crate) format: u32,
    /// Generation of the driver that wrote it.
    pub(crate) generation: u64,
    /// The address at which that driver takes announcements.
    pub(crate) registrar: Option<SocketAddr>,
    /// The directory of endpoint files that `disks` mirrors.
    pub(crate) mirror_of: Option<PathBuf>,
    /// The URL scheme for senders.
    pub(crate) scheme: String,
    pub(crate) disks: Vec<WalEndpoint>,
    /// Addresses of the WAL servers that respond to the driver.
    pub(crate) live: BTreeSet<String>,
    /// The latest agents whose disks were retired because an operator marked them gone, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) gone_agents: Vec<String>,
}

/// Where senders reach one receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ReceiverAddress {
    /// ID of its agent.
    pub agent: String,
    pub address: SocketAddr,
    /// Its scheme is `http`, `https`, `tcp` or `tls`.
    pub url: String,
}

/// Returns the receivers that a job's driver last saw live, given the value of its register [`RECEIVERS_KEY`].
///
/// # Errors
/// If the value is corrupt or has an unknown format.
pub fn list_receivers(register: &[u8]) -> Result<Vec<ReceiverAddress>, StoreError> {
    let roster = Roster::decode(register)?.unwrap_or_default();
    let path = if roster.scheme.starts_with("http") { "/records" } else { "" };

    let receivers = roster.live_receivers().map(|(disk, address)| ReceiverAddress {
        agent: disk.agent.clone(),
        address,
        url: format!("{}://{address}{path}", roster.scheme),
    });
    Ok(receivers.collect())
}

impl Roster {
    /// Returns `None` for a register that was never written.
    pub(crate) fn decode(value: &[u8]) -> Result<Option<Self>, StoreError> {
        if value.is_empty() {
            return Ok(None);
        }

        let roster: Self = serde_json::from_slice(value)
            .map_err(|error| StoreError(format!("failed to parse `{RECEIVERS_KEY}`: {error}")))?;
        if roster.format != FORMAT {
            return Err(StoreError(format!("`{RECEIVERS_KEY}` has format {}; upgrade Tepui", roster.format)));
        }
        Ok(Some(roster))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data always serializes to JSON")
    }

    /// Adds or updates a disk, and drops its predecessors. Returns `false` if the roster is full.
    pub(crate) fn admit(&mut self, endpoint: &WalEndpoint) -> bool {
        let predecessors = endpoint.find_predecessors(&self.disks);
        self.disks.retain(|disk| disk.id != endpoint.id && !predecessors.contains(disk));
        if self.disks.len() >= MAX_DISKS {
            return false;
        }

        self.disks.push(endpoint.clone());
        self.disks.sort_by(|left, right| left.id.cmp(&right.id));
        true
    }

    /// Returns whether the disk's agent is marked gone. A receiver that still responds is read until it exits.
    pub(crate) fn is_gone(&self, disk: &WalEndpoint) -> bool {
        self.gone_agents.contains(&disk.agent) && !self.live.contains(&disk.address)
    }

    /// Returns the live receivers for service discovery.
    pub(crate) fn to_service(&self, job: &str) -> Service {
        let instances = self.live_receivers().filter_map(|(disk, address)| {
            Some(Instance::new(disk.task.as_ref()?, &address.ip().to_string(), vec![address.port().into()]))
        });
        Service::new(job, vec![ServicePort::new(&self.scheme, None)], instances.collect())
    }

    fn live_receivers(&self) -> impl Iterator<Item = (&WalEndpoint, SocketAddr)> {
        let live = self.disks.iter().filter(|disk| self.live.contains(&disk.address));
        live.filter_map(|disk| Some((disk, disk.sender_address()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(number: usize, host: usize) -> WalEndpoint {
        WalEndpoint {
            id: format!("disk{number}"),
            agent: format!("agent{number}"),
            agent_address: format!("192.0.2.{host}:5051").parse().ok(),
            ..WalEndpoint::default()
        }
    }

    #[test]
    fn wiped_hosts_leave_no_records_and_the_roster_is_bounded() {
        let mut roster = Roster::default();
        for number in 0..300 {
            assert!(roster.admit(&disk(number, number % 3)));
        }
        assert_eq!(roster.disks, [disk(297, 0), disk(298, 1), disk(299, 2)]);

        assert!(roster.admit(&disk(297, 1)));
        assert_eq!(roster.disks.len(), 3, "a host that gets the address of another does not replace it");

        assert!((3..MAX_DISKS).all(|host| roster.admit(&disk(host, host))));
        assert!(!roster.admit(&disk(200, 200)));
        assert!(roster.admit(&disk(201, 5)));
    }

    #[test]
    fn format_1_lists_live_receivers_at_the_address_of_their_host() {
        let stored = r#"{"format":1,"generation":2,"registrar":"192.0.2.1:9","mirror_of":null,"scheme":"https",
            "live":["192.0.2.1:7"],"disks":[
            {"id":"a","address":"192.0.2.1:7","agent":"A","listens":"0.0.0.0:8088","tls":true,
             "agent_address":"192.0.2.1:5051","dir":"/wal/job","task":"x1"},
            {"id":"b","address":"192.0.2.2:7","agent":"B","listens":"0.0.0.0:8088"}]}"#;

        let receivers = list_receivers(stored.as_bytes()).unwrap();
        assert!(matches!(&receivers[..], [only] if only.url == "https://192.0.2.1:8088/records"));
        assert!(list_receivers(stored.replacen('1', "2", 1).as_bytes()).is_err());
        assert!(list_receivers(b"nonsense").is_err());
    }
}
