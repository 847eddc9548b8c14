//! Finds the server that opened a loopback connection: first the socket's inode, then the process that holds it.
//!
//! The lookup must be cheap. Clients reconnect after each timeout, so a slow lookup causes more timeouts and more
//! lookups, until the proxies take all CPU time and the cluster cannot recover.

use std::io::{Read, Write};
use std::net::{SocketAddr, SocketAddrV4};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Protocol, Socket, Type};
use tepui::cluster::{NODE_VARIABLE, find_processes};

use super::network::Site;

/// Returns the site that owns the connection from `local` to `remote`. `work_dirs` identify the servers' processes; any
/// other origin, or a connection that is already closed, counts as a client.
pub(super) fn find(local: SocketAddr, remote: SocketAddr, work_dirs: &[(Site, String)]) -> Site {
    let (SocketAddr::V4(local), SocketAddr::V4(remote)) = (local, remote) else { return Site::Clients };
    inode(local, remote).and_then(|inode| server_with(inode, work_dirs)).unwrap_or(Site::Clients)
}

fn inode(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    // A kernel without `sock_diag` for TCP gives the same error as for a missing socket.
    static HAS_SOCK_DIAG: AtomicBool = AtomicBool::new(false);
    if let Some(inode) = query_sock_diag(local, remote) {
        HAS_SOCK_DIAG.store(true, Ordering::Relaxed);
        return (inode != 0).then_some(inode);
    }
    if HAS_SOCK_DIAG.load(Ordering::Relaxed) {
        return None;
    }
    // A hundred times slower. The kernel generates the table page by page and may skip a row if others change.
    const SCANS: usize = 3;
    let scan =
        |_| find_in_table(&std::fs::read_to_string("/proc/net/tcp").ok()?, local.port(), remote.port());
    (0..SCANS).find_map(scan)
}

/// Asks the kernel for one TCP socket, as `sock_diag(7)` describes. The inode of a closed socket is 0.
fn query_sock_diag(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const AF_INET: u8 = 2;
    const IPPROTO_TCP: u8 = 6;
    const REQUEST_BYTES: u32 = 72;
    /// Offset of `idiag_inode` in the response, with the netlink header.
    const INODE_AT: usize = 84;

    let request = [
        // nlmsghdr: length, type, flags, sequence number and port ID.
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        // inet_diag_req_v2: family, protocol, no extensions, padding, all states.
        &[AF_INET, IPPROTO_TCP, 0, 0],
        &[0xff; 4],
        // inet_diag_sockid: ports, addresses of 16 bytes, any interface, no cookie.
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &local.ip().octets(),
        &[0; 12],
        &remote.ip().octets(),
        &[0; 12],
        &[0; 4],
        &[0xff; 8],
    ]
    .concat();
    let protocol = Protocol::from(NETLINK_SOCK_DIAG);
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol)).ok()?;
    socket.write_all(&request).ok()?;
    let mut response = [0; 512];
    let length = socket.read(&mut response).ok()?;
    let inode = response[..length].get(INODE_AT..INODE_AT + 4)?.try_into().ok()?;
    (response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then(|| u32::from_ne_bytes(inode))
}

/// Finds a connection's inode in the text of `/proc/net/tcp`. The local port alone does not identify it: connections to
/// other servers may share it, as may closed ones, whose inode is 0.
fn find_in_table(table: &str, local: u16, remote: u16) -> Option<u32> {
    let port = |address: &str| u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok();
    table.lines().skip(1).find_map(|line| {
        let mut columns = line.split_whitespace().skip(1);
        let ports = (port(columns.next()?)?, port(columns.next()?)?);
        let inode = columns.nth(6)?.parse().ok()?;
        (ports == (local, remote) && inode != 0).then_some(inode)
    })
}

fn server_with(inode: u32, work_dirs: &[(Site, String)]) -> Option<Site> {
    let socket = format!("socket:[{inode}]");
    if has_open(std::process::id().cast_signed(), &socket) {
        return None;
    }

    let owner = find_owner(&socket, work_dirs)?;
    let environment = std::fs::read(format!("/proc/{owner}/environ")).ok()?;
    work_dirs.iter().find_map(|(site, work_dir)| {
        let marker = format!("{NODE_VARIABLE}={work_dir}");
        environment.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes()).then_some(*site)
    })
}

/// Tries the owners of recent connections first, because a search reads the environment of every process.
fn find_owner(socket: &str, work_dirs: &[(Site, String)]) -> Option<i32> {
    const MAX_RECENT_OWNERS: usize = 32;
    static RECENT_OWNERS: Mutex<Vec<i32>> = Mutex::new(Vec::new());

    let lock = || RECENT_OWNERS.lock().unwrap_or_else(PoisonError::into_inner);
    let find_among = |pids: Vec<i32>| pids.into_iter().find(|pid| has_open(*pid, socket));
    let markers: Vec<_> = work_dirs.iter().map(|(_, dir)| (NODE_VARIABLE, Path::new(dir))).collect();

    let candidates = lock().clone();
    let owner = find_among(candidates).or_else(|| find_among(find_processes(&markers)))?;

    let mut recent = lock();
    recent.retain(|pid| *pid != owner);
    recent.insert(0, owner);
    recent.truncate(MAX_RECENT_OWNERS);
    Some(owner)
}

fn has_open(pid: i32, socket: &str) -> bool {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
    let mut targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    targets.any(|target| target.as_os_str() == socket)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_connection_is_found_by_its_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let addresses = (client.local_addr().unwrap(), client.peer_addr().unwrap());
        let (SocketAddr::V4(local), SocketAddr::V4(remote)) = addresses else { panic!("{addresses:?}") };
        let expected = rustix::fs::fstat(&client).unwrap().st_ino;
        assert_eq!(inode(local, remote).map(u64::from), Some(expected));

        let work_dirs = [(Site::Agent(0), "/no/such/directory".to_owned())];
        assert_eq!(find(addresses.0, addresses.1, &work_dirs), Site::Clients);
        assert_eq!(inode(local, SocketAddrV4::new(*remote.ip(), 0)), None);
    }

    #[test]
    fn a_remembered_process_belongs_only_to_the_site_that_its_environment_names() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let remote = listener.local_addr().unwrap();
        let client = OwnedFd::from(TcpStream::connect(remote).unwrap());
        let mut child = Command::new("sh")
            .args(["-c", "echo; read line"])
            .env(NODE_VARIABLE, "/second")
            .stdin(client.try_clone().unwrap())
            .stdout(client)
            .spawn()
            .unwrap();
        let (mut server, local) = listener.accept().unwrap();
        server.read_exact(&mut [0]).unwrap();

        let work_dirs = [(Site::Master(0), "/first".to_owned()), (Site::Agent(1), "/second".to_owned())];
        let sites = [2, 2, 1].map(|count| find(local, remote, &work_dirs[..count]));
        drop(server);
        child.wait().unwrap();

        assert_eq!(sites, [Site::Agent(1), Site::Agent(1), Site::Clients]);
    }

    #[test]
    fn connections_that_share_a_local_port_are_distinguished() {
        let row = |remote, inode| format!("0: 0100007F:8000 0100007F:{remote} 01 0:0 00:0 0 0 0 {inode} 1\n");
        let table = ["header\n".to_owned(), row("9000", 0), row("9001", 11), row("9000", 12)].concat();
        assert_eq!(find_in_table(&table, 0x8000, 0x9000), Some(12));
        assert_eq!(find_in_table(&table, 0x8000, 0x9002), None);
    }
}
