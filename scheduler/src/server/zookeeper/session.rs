//! ZooKeeper client protocol for one session, without I/O.
//!
//! The tree is `/mesos/json.info_EPOCH`, and the epoch is the zxid. Sessions own nothing, so any session ID is accepted
//! and none expires. Functions return `None` for a malformed request.

use std::mem::take;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};

const DIRECTORY: &str = "/mesos";
/// ZooKeeper's default bounds of the session timeout.
const MIN_TIMEOUT_MS: u32 = 4_000;
const MAX_TIMEOUT_MS: u32 = 40_000;

const OP_CLOSE: i32 = -11;
const OP_CREATE: i32 = 1;
const OP_EXISTS: i32 = 3;
const OP_GET_DATA: i32 = 4;
const OP_GET_CHILDREN: i32 = 8;
const OP_SYNC: i32 = 9;
const OP_PING: i32 = 11;
const OP_GET_CHILDREN2: i32 = 12;
const OP_AUTH: i32 = 100;
const OP_SET_WATCHES: i32 = 101;

const OK: i32 = 0;
const ERROR_UNIMPLEMENTED: i32 = -6;
const ERROR_NO_NODE: i32 = -101;
const ERROR_NODE_EXISTS: i32 = -110;

const EVENT_DELETED: i32 = 2;
const EVENT_CHILDREN_CHANGED: i32 = 4;
const STATE_CONNECTED: i32 = 3;

/// The only child of `/mesos`.
#[derive(Clone)]
pub(super) struct LeaderNode {
    pub(super) epoch: u64,
    pub(super) elected_wall_ms: u64,
    /// `MasterInfo` as JSON.
    pub(super) data: Bytes,
}

impl LeaderNode {
    fn name(&self) -> String {
        format!("json.info_{:010}", self.epoch)
    }

    fn path(&self) -> String {
        format!("{DIRECTORY}/{}", self.name())
    }
}

#[derive(Clone, Copy, PartialEq)]
enum NodeKind {
    Root,
    Directory,
    Leader,
}

pub(super) struct Session {
    /// The client must send a request this often.
    pub(super) timeout: Duration,
    pub(super) is_closed: bool,
    leader: LeaderNode,
    watches_children: bool,
    watches_leader: bool,
}

impl Session {
    /// Handles the first frame. Rejects a client that has seen a later leader, so that it tries another master.
    pub(super) fn connect(mut request: &[u8], leader: LeaderNode, output: &mut Vec<u8>) -> Option<Self> {
        let _version = request.try_get_i32().ok()?;
        let last_seen_epoch = request.try_get_i64().ok()?;
        if last_seen_epoch > leader.epoch.cast_signed() {
            return None;
        }
        let timeout_ms = request.try_get_u32().ok()?.clamp(MIN_TIMEOUT_MS, MAX_TIMEOUT_MS);
        let id = request.try_get_u64().ok()?;
        let _password = read_buffer(&mut request)?;

        let mut response = vec![0; 4];
        response.put_u32(timeout_ms);
        response.put_u64(if id == 0 { u64::from(rand::random::<u32>()) + 1 } else { id });
        write_buffer(&mut response, &[0; 16]);
        // Only some clients know the read-only flag. If it is set, they look for another server.
        if !request.is_empty() {
            response.put_u8(0);
        }
        write_buffer(output, &response);

        let timeout = Duration::from_millis(timeout_ms.into());
        Some(Self { timeout, is_closed: false, leader, watches_children: false, watches_leader: false })
    }

    /// Replaces the leader's node and fires the watches.
    pub(super) fn change_leader(&mut self, leader: LeaderNode, output: &mut Vec<u8>) {
        if leader.epoch == self.leader.epoch {
            return;
        }

        if take(&mut self.watches_leader) {
            write_event(output, EVENT_DELETED, self.leader.path().as_bytes());
        }
        if take(&mut self.watches_children) {
            write_event(output, EVENT_CHILDREN_CHANGED, DIRECTORY.as_bytes());
        }
        self.leader = leader;
    }

    pub(super) fn handle_request(&mut self, mut request: &[u8], output: &mut Vec<u8>) -> Option<()> {
        let xid = request.try_get_i32().ok()?;
        let opcode = request.try_get_i32().ok()?;

        let mut body = Vec::new();
        let error = match opcode {
            OP_PING | OP_AUTH | OP_CLOSE => OK,
            OP_EXISTS | OP_GET_DATA | OP_GET_CHILDREN | OP_GET_CHILDREN2 => {
                self.read_node(opcode, request, &mut body)?
            }
            OP_SET_WATCHES => self.restore_watches(request, output)?,
            OP_SYNC => {
                write_buffer(&mut body, read_buffer(&mut request)?);
                OK
            }
            // Some clients create the directory before they read it.
            OP_CREATE if self.find_node(read_buffer(&mut request)?).is_some() => ERROR_NODE_EXISTS,
            _ => ERROR_UNIMPLEMENTED,
        };

        self.is_closed = opcode == OP_CLOSE;
        write_response(output, xid, self.leader.epoch.cast_signed(), error, &body);
        Some(())
    }

    fn find_node(&self, path: &[u8]) -> Option<NodeKind> {
        match str::from_utf8(path).ok()?.trim_end_matches('/') {
            "" => Some(NodeKind::Root),
            DIRECTORY => Some(NodeKind::Directory),
            path => (path == self.leader.path()).then_some(NodeKind::Leader),
        }
    }

    fn read_node(&mut self, opcode: i32, mut request: &[u8], body: &mut Vec<u8>) -> Option<i32> {
        let path = read_buffer(&mut request)?;
        let watch = request.try_get_u8().ok()? != 0;
        let Some(kind) = self.find_node(path) else { return Some(ERROR_NO_NODE) };

        let name = self.leader.name();
        let (data, child) = match kind {
            NodeKind::Root => (&[][..], Some(&DIRECTORY[1..])),
            NodeKind::Directory => (&[][..], Some(name.as_str())),
            NodeKind::Leader => (&self.leader.data[..], None),
        };

        self.watches_leader |= watch && kind == NodeKind::Leader;
        if opcode == OP_GET_DATA {
            write_buffer(body, data);
        } else if opcode != OP_EXISTS {
            self.watches_children |= watch && kind == NodeKind::Directory;
            body.put_u32(child.is_some().into());
            if let Some(child) = child {
                write_buffer(body, child.as_bytes());
            }
        }
        if opcode != OP_GET_CHILDREN {
            self.write_stat(kind, data.len(), body);
        }
        Some(OK)
    }

    fn write_stat(&self, kind: NodeKind, data_bytes: usize, body: &mut Vec<u8>) {
        let LeaderNode { epoch, elected_wall_ms, .. } = self.leader;
        let (zxid, time) = if kind == NodeKind::Leader { (epoch, elected_wall_ms) } else { (0, 0) };
        let children_zxid = if kind == NodeKind::Directory { epoch } else { 0 };

        // Creation and last modification.
        for field in [zxid, zxid, time, time] {
            body.put_u64(field);
        }
        // Versions of the data, the children and the ACL.
        for version in [0, children_zxid as u32, 0] {
            body.put_u32(version);
        }
        // The session that owns an ephemeral node.
        body.put_u64(zxid);
        body.put_u32(data_bytes as u32);
        body.put_u32((kind != NodeKind::Leader).into());
        body.put_u64(children_zxid);
    }

    /// Sets the watches of a client that has reconnected, and fires those whose event it has missed.
    fn restore_watches(&mut self, mut request: &[u8], output: &mut Vec<u8>) -> Option<i32> {
        let is_behind = request.try_get_i64().ok()? < self.leader.epoch.cast_signed();
        for opcode in [OP_GET_DATA, OP_EXISTS, OP_GET_CHILDREN] {
            for _ in 0..request.try_get_i32().ok()? {
                let path = read_buffer(&mut request)?;
                match (self.find_node(path), opcode) {
                    (Some(NodeKind::Leader), _) => self.watches_leader = true,
                    (Some(NodeKind::Directory), OP_GET_CHILDREN) if is_behind => {
                        write_event(output, EVENT_CHILDREN_CHANGED, path);
                    }
                    (Some(NodeKind::Directory), OP_GET_CHILDREN) => self.watches_children = true,
                    (None, OP_GET_DATA | OP_GET_CHILDREN) => write_event(output, EVENT_DELETED, path),
                    _ => {}
                }
            }
        }
        Some(OK)
    }
}

/// Reads length-prefixed bytes. A negative length means null.
fn read_buffer<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(input.try_get_i32().ok()?).unwrap_or(0);
    input.split_off(..length)
}

fn write_buffer(output: &mut Vec<u8>, bytes: &[u8]) {
    output.put_u32(bytes.len() as u32);
    output.put_slice(bytes);
}

fn write_response(output: &mut Vec<u8>, xid: i32, zxid: i64, error: i32, body: &[u8]) {
    write_buffer(output, &[&xid.to_be_bytes()[..], &zxid.to_be_bytes(), &error.to_be_bytes(), body].concat());
}

fn write_event(output: &mut Vec<u8>, event: i32, path: &[u8]) {
    let mut body = [event.to_be_bytes(), STATE_CONNECTED.to_be_bytes()].concat();
    write_buffer(&mut body, path);
    write_response(output, -1, -1, OK, &body);
}
