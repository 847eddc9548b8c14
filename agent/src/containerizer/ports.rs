//! Ports that containers listen on, and may not: they share the network of their host, so only looking tells. Owns whose sockets are whose.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::supervise::processes::Family;

/// What Linux calls a listening socket, in hexadecimal digits.
const LISTENS: &str = "0A";

/// One look at a host.
pub(super) struct Listeners {
    /// Sockets that listen for TCP, by their inode, with their port.
    ports: BTreeMap<u64, u16>,
    processes: Family,
}

impl Listeners {
    /// Blocking.
    pub(super) fn look() -> Self {
        let tables =
            ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
        let ports = tables.iter().flat_map(|table| table.lines().skip(1).filter_map(listener)).collect();
        Self { ports, processes: Family::look() }
    }

    /// Returns a port on which something below this supervising process listens although it is in none of the ranges. Blocking.
    pub(super) fn strange(&self, supervisor: i32, allowed: &[(u16, u16)]) -> Option<u16> {
        let own: BTreeSet<u16> = self
            .processes
            .descendants(supervisor)
            .into_iter()
            .flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten())
            .filter_map(|entry| {
                let target = fs::read_link(entry.path()).ok()?;
                let inode = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()?;
                self.ports.get(&inode).copied()
            })
            .collect();
        own.into_iter().find(|port| !allowed.iter().any(|(first, last)| (first..=last).contains(&port)))
    }
}

/// Returns inode and port of a line of the table, if that is a listener.
fn listener(line: &str) -> Option<(u64, u16)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let port = fields.get(1)?.rsplit(':').next()?;
    if *fields.get(3)? != LISTENS {
        return None;
    }
    Some((fields.get(9)?.parse().ok()?, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_belongs_to_whoever_listens_there() {
        // A child that has the socket: this process is the supervising one.
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let input = std::os::fd::OwnedFd::from(socket);
        let mut child = std::process::Command::new("sleep").arg("60").stdin(input).spawn().unwrap();
        let listeners = Listeners::look();
        let own = std::process::id().cast_signed();
        assert_eq!(listeners.strange(own, &[]), Some(port));
        assert_eq!(listeners.strange(own, &[(port, port)]), None);
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
