//! Job file settings of the `http` and `tcp` sources (receivers).

use std::net::SocketAddr;
use std::path::PathBuf;

use super::kafka::{MessageFormat, OnGap, Taken};
use super::restart::{RestartPolicy, read_restart_policy};
use crate::job::parse::section::Section;
use crate::job::parse::validate::read_path;

/// Placeholder for the agent ID in `source.wal`, so that agents on one host do not share a directory.
const AGENT_PLACEHOLDER: &str = "{agent}";

/// Settings of a receiver: where it listens and where it keeps its write-ahead logs (WALs).
#[derive(Clone, Debug)]
pub struct Receiver {
    pub protocol: Protocol,
    pub listen: SocketAddr,
    /// WAL directory on each agent's local disk.
    pub wal: PathBuf,
    /// Number of agents that must persist a request before it is acknowledged.
    pub copies: u64,
    /// Reject requests that have no sequence number.
    pub numbered: bool,
    pub token_file: Option<PathBuf>,
    /// Senders get back-pressure while the WALs on an agent's disk exceed this many bytes.
    pub max_backlog: u64,
    pub on_gap: OnGap,
    pub format: MessageFormat,
    /// Every column is read from the record's value.
    pub taken: Vec<Taken>,
    pub restarts: RestartPolicy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Http,
    Tcp,
}

impl Receiver {
    /// Reads every setting except the columns.
    pub(crate) fn read(section: &mut Section<'_>, protocol: Protocol) -> Self {
        let address = section.text("listen");
        let listen = address.parse().unwrap_or_else(|_| {
            if !address.is_empty() {
                section.report("listen", "expected an IP address and a port, such as `0.0.0.0:8088`");
            }
            SocketAddr::from(([127, 0, 0, 1], 0))
        });
        let wal = read_path(section, "wal");
        let formats = [("json", MessageFormat::Json), ("csv", MessageFormat::Csv)];
        let gaps = [("fail", OnGap::Fail), ("skip", OnGap::Skip)];
        let (numbered, token_file) = match protocol {
            Protocol::Http => (
                section.boolean("numbered", false),
                section.has("token_file").then(|| read_path(section, "token_file")),
            ),
            Protocol::Tcp => (false, None),
        };
        Self {
            protocol,
            listen,
            wal,
            copies: section.integer("copies", 2, 1, 2),
            numbered,
            token_file,
            max_backlog: section.bytes("max_backlog", 1 << 30, 1 << 20, 1 << 50),
            on_gap: section.choice("on_gap", &gaps, Some(OnGap::Fail)),
            format: section.choice("format", &formats, Some(MessageFormat::Json)),
            taken: Vec::new(),
            restarts: section.section("supervision", read_restart_policy),
        }
    }

    /// Returns the WAL directory of one agent.
    pub(crate) fn wal_dir(&self, agent: &str) -> PathBuf {
        PathBuf::from(self.wal.to_string_lossy().replace(AGENT_PLACEHOLDER, agent))
    }
}
