//! WAL endpoints: the record of one WAL disk, and the endpoint files that hold these records in a checkpoint directory.

use std::fs;
use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tepui_std_ext::fs::{AtomicWrite, Durability};

use crate::language::job::Job;
use crate::storage::{Disk, FileFault, remove_if_present};

/// Revision of this build's receivers and drivers. Releases up to 0.3.0 have 0.
pub(crate) const REVISION: u32 = 1;

/// A WAL disk, and the process that served it last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WalEndpoint {
    /// Disk ID. Successive processes may serve the same disk.
    pub(crate) id: String,
    /// `ip:port` of the WAL server, or empty if it is unknown.
    pub(crate) address: String,
    /// The agent whose disk holds the WALs.
    pub(crate) agent: String,
    /// The address on which it accepts senders, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) listens: Option<String>,
    /// Whether the server requires mutual TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) tls: bool,
    /// The agent's address, which outlives its ID. Releases before 0.3.0 write neither this nor the following fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) agent_address: Option<SocketAddr>,
    /// The WAL directory on that agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dir: Option<PathBuf>,
    /// The executor's task ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) task: Option<String>,
    /// Why the receiver has stopped for good.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// The receiver's [`REVISION`]. With revision 0, a process drops this and the following fields.
    #[serde(default)]
    pub(crate) revision: u32,
    /// The agent's fault domain, as `region/zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) zone: Option<String>,
    /// No disk in another zone has accepted the receiver's last replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) needs_own_zone: bool,
    /// The token of the departure for which the disk has stopped accepting records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sealed: Option<u32>,
    /// The latest predecessors whose directories the receiver did not find.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) lacks: Vec<String>,
}

impl WalEndpoint {
    /// Returns whether the receiver may be of a release that neither verifies reads nor seals its disk.
    pub(crate) fn is_legacy(&self) -> bool {
        self.revision == 0
    }

    /// Returns the record as a driver of revision 0 stores it.
    pub(crate) fn to_legacy(&self) -> Self {
        Self {
            revision: 0,
            zone: None,
            needs_own_zone: false,
            sealed: None,
            lacks: Vec::new(),
            ..self.clone()
        }
    }

    /// Returns whether both disks are known to be in different zones.
    pub(crate) fn is_in_other_zone(&self, other: &Self) -> bool {
        self.zone.is_some() && other.zone.is_some() && self.zone != other.zone
    }

    /// Returns the disks that this one replaces: the earlier ones of its agent, which may have had another ID.
    pub(crate) fn find_predecessors(&self, known: &[Self]) -> Vec<Self> {
        // A known disk at the address of another one has only been given that address.
        let is_new = known.iter().all(|disk| disk.id != self.id);
        let address = if is_new { self.agent_address } else { None };

        known.iter().filter(|disk| disk.id != self.id && disk.is_on(&self.agent, address)).cloned().collect()
    }

    /// Returns whether the disk is on the agent with this ID or address.
    pub(crate) fn is_on(&self, agent: &str, address: Option<SocketAddr>) -> bool {
        self.agent == agent || (address.is_some() && self.agent_address == address)
    }

    /// Names the disk's host and agent, for messages.
    pub(crate) fn describe_host(&self) -> String {
        match self.address.parse::<SocketAddr>().ok().or(self.agent_address) {
            Some(address) => format!("{} (agent {})", address.ip(), self.agent),
            None => format!("agent {}", self.agent),
        }
    }

    /// Returns the address at which senders on other hosts reach the receiver.
    pub(crate) fn sender_address(&self) -> Option<SocketAddr> {
        let mut address: SocketAddr = self.listens.as_ref()?.parse().ok()?;
        if address.ip().is_unspecified() {
            address.set_ip(self.address.parse::<SocketAddr>().ok()?.ip());
        }
        Some(address)
    }
}

/// The endpoint files of a job whose checkpoint is a directory: one for each disk. Calls block briefly.
pub(crate) struct EndpointFiles {
    pub(crate) dir: PathBuf,
}

impl EndpointFiles {
    pub(crate) fn of(job: &Job) -> Option<Self> {
        job.checkpoint.location().is_directory().then(|| Self { dir: job.checkpoint.path.join("receivers") })
    }

    /// Returns the endpoints in the order of their IDs, or `None` if the directory does not exist.
    pub(crate) fn read(&self) -> Result<Option<Vec<WalEndpoint>>, FileFault> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            entries => entries.map_err(FileFault::io("read", &self.dir))?,
        };

        let mut endpoints = Vec::new();
        for entry in entries {
            let path = entry.map_err(FileFault::io("read", &self.dir))?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                endpoints.push(read_endpoint(&path));
            }
        }

        endpoints.sort_by(|left, right| left.id.cmp(&right.id));
        endpoints.dedup_by(|left, right| left.id == right.id);
        Ok(Some(endpoints))
    }

    pub(crate) fn write(&self, endpoint: &WalEndpoint, disk: Disk) -> Result<(), FileFault> {
        disk.create_dir(&self.dir)?;

        // `disk` decides what is fsynced.
        let path = self.path(endpoint);
        AtomicWrite::new(&path)
            .temp_path(self.dir.join(format!(".{}", endpoint.id)))
            .durability(Durability::Volatile)
            .write_with(|file| {
                file.write_all(&serde_json::to_vec(endpoint)?)?;
                disk.sync_file(file)
            })
            .map_err(FileFault::io("write", &path))?;
        disk.sync_dir(&self.dir)
    }

    pub(crate) fn remove(&self, endpoint: &WalEndpoint) -> Result<(), FileFault> {
        remove_if_present(&self.path(endpoint))
    }

    fn path(&self, endpoint: &WalEndpoint) -> PathBuf {
        self.dir.join(format!("{}.json", endpoint.id))
    }
}

/// An unreadable file stands for an unreachable disk. Skipping it would make that disk's WALs count as lost.
fn read_endpoint(path: &Path) -> WalEndpoint {
    let endpoint = fs::read(path).ok().and_then(|text| serde_json::from_slice(&text).ok());
    endpoint.unwrap_or_else(|| WalEndpoint {
        id: path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
        agent: format!("unknown ({} is unreadable)", path.display()),
        ..WalEndpoint::default()
    })
}
