//! Example: a counter replicated on three replicas. It increments the counter, kills the leader, continues on the new
//! leader, then restarts the killed replica and waits for it to catch up.
//!
//!     cargo run -p tepui-raft-store --example counter
//!
//! The replicas are three stores in one process, so that one command runs the example. Each has its own directory and
//! port; three processes would work the same way.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tepui_raft_store::{
    Config, Entry, Lead, Leadership, OpenError, Peer, ProposeError, RaftStore, StateMachine,
};

/// The replicated state: a single number.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    type Frozen = u64;

    /// A command is a compare-and-set: the expected value and the new value. The response is the resulting value.
    /// Commands are thus idempotent, and one with an unknown outcome can be retried safely.
    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Bytes> {
        let mut responses = Vec::new();
        for entry in entries {
            let from = number(&entry.command, 0);
            let to = number(&entry.command, 8);
            if self.0 == from {
                self.0 = to;
            }
            responses.push(Bytes::copy_from_slice(&self.0.to_le_bytes()));
        }
        responses
    }

    fn freeze(&self) -> u64 {
        self.0
    }

    fn write_snapshot(frozen: &u64, out: &mut dyn Write) -> std::io::Result<()> {
        out.write_all(&frozen.to_le_bytes())
    }

    fn install(&mut self, input: &mut dyn Read, _last_index: u64) -> Result<(), anyhow::Error> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

fn number(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).and_then(|b| b.first_chunk()).map_or(0, |b| u64::from_le_bytes(*b))
}

type Replicas = BTreeMap<u64, RaftStore>;

/// Opens one replica. Retries while a just-killed replica still holds the directory or the port.
async fn open(id: u64, dir: &Path, peers: &BTreeMap<u64, Peer>) -> anyhow::Result<RaftStore> {
    let me = peers[&id].clone();
    let listen: SocketAddr = me.peer_addr.parse()?;
    loop {
        let config = Config::new(id, dir.join(id.to_string()), listen, me.clone());
        match RaftStore::open(config, Counter::default()).await {
            Ok(store) => return Ok(store),
            Err(OpenError::InUse { .. } | OpenError::Listen { .. }) => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits for a leader and returns it.
async fn leader(replicas: &Replicas) -> (u64, Lead) {
    loop {
        for (id, store) in replicas {
            let leadership = store.leadership().borrow().clone();
            if let Leadership::Leading(lead) = leadership {
                return (*id, lead);
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Increments the counter and returns the new value.
async fn increment(replicas: &Replicas, from: u64) -> anyhow::Result<u64> {
    let command = Bytes::from([from.to_le_bytes(), (from + 1).to_le_bytes()].concat());
    loop {
        let (id, lead) = leader(replicas).await;
        match replicas[&id].propose(&lead, command.clone()).await {
            // Durable on a majority and applied locally.
            Ok(applied) => return Ok(number(&applied.answer, 0)),
            // Guaranteed to have no effect: retry, on the new leader if there is one.
            Err(ProposeError::NotLeading { .. } | ProposeError::Busy) => {}
            // May or may not have been committed. The command is idempotent, so retry.
            Err(ProposeError::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[tokio::main]
pub(crate) async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut peers = BTreeMap::new();
    let mut reserved_ports = Vec::new();
    for id in 1..=3 {
        // A socket that is bound but does not listen keeps the port free for its replica.
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind("127.0.0.1:0".parse()?)?;
        let peer_addr = socket.local_addr()?.to_string();
        reserved_ports.push(socket);
        peers.insert(id, Peer { peer_addr, api_addr: String::new() });
    }
    let mut replicas = Replicas::new();
    for id in 1..=3 {
        replicas.insert(id, open(id, dir.path(), &peers).await?);
    }
    // Bootstrap exactly once in the lifetime of the cluster, on exactly one replica.
    replicas[&1].bootstrap(peers.clone()).await?;

    let mut count = 0;
    while count < 100 {
        count = increment(&replicas, count).await?;
    }
    let (killed, _) = leader(&replicas).await;
    writeln!(std::io::stdout(), "counted to {count}; killing the leader, replica {killed}")?;
    drop(replicas.remove(&killed));

    while count < 200 {
        count = increment(&replicas, count).await?;
    }
    let (new_leader, lead) = leader(&replicas).await;
    writeln!(std::io::stdout(), "counted to {count}; replica {new_leader} leads in term {}", lead.term)?;
    anyhow::ensure!(count == 200 && new_leader != killed, "the counter must continue on a new leader");

    replicas.insert(killed, open(killed, dir.path(), &peers).await?);
    let read_index = replicas[&new_leader].read_barrier(&lead).await?;
    while replicas[&killed].status().applied_index < Some(read_index) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    writeln!(std::io::stdout(), "replica {killed} has restarted and caught up")?;
    for store in replicas.values() {
        store.shutdown().await;
    }
    Ok(())
}
