//! Executor listener: accepts connections and runs the handshake, which authenticates both sides and tells the executor
//! the driver's generation.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::connection::Connection;
use super::{ConnectionId, OUTBOX, PoolEvent, Roster};
use crate::job::Job;
use crate::wire::auth::{self, JobKey};
use crate::wire::{FrameError, FromExecutor, HANDSHAKE_TIMEOUT, ToExecutor, read_frame, write_frame};

/// Maximum number of concurrent connections. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 2048;

/// The job identity and key against which executors are checked.
#[derive(Clone)]
pub(crate) struct Gate {
    pub(crate) job: String,
    pub(crate) job_hash: String,
    pub(crate) work_hash: String,
    pub(crate) generation: u64,
    pub(crate) key: JobKey,
}

impl Gate {
    pub(crate) fn new(job: &Job, generation: u64, key: JobKey) -> Self {
        let (job_hash, work_hash) = (job.text_hash(), job.work_hash());
        Self { job: job.name.clone(), job_hash, work_hash, generation, key }
    }
}

/// An executor that has completed the handshake.
struct Guest {
    executor: String,
    capacity: u32,
    stream: TcpStream,
}

/// Accepts executors for as long as it is polled.
pub(crate) struct Listener {
    listener: TcpListener,
    gate: Gate,
    roster: Roster,
    events: mpsc::Sender<PoolEvent>,
}

impl Listener {
    pub(crate) fn new(
        listener: TcpListener,
        gate: Gate,
        roster: Roster,
        events: mpsc::Sender<PoolEvent>,
    ) -> Self {
        Self { listener, gate, roster, events }
    }

    /// Runs until dropped, which closes all connections.
    pub(crate) async fn run(self) {
        let mut connections = JoinSet::new();
        let mut next = 0;
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, peer)) => {
                        next += 1;
                        let (gate, roster, events) = (self.gate.clone(), self.roster.clone(), self.events.clone());
                        connections.spawn(serve(ConnectionId(next), stream, peer, gate, roster, events));
                    }
                    Err(error) => {
                        warn!(%error, "failed to accept an executor connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(ended) = connections.join_next() => {
                    if let Err(error) = ended {
                        warn!(%error, "executor connection task failed");
                    }
                }
            }
        }
    }
}

async fn serve(
    id: ConnectionId,
    stream: TcpStream,
    peer: SocketAddr,
    gate: Gate,
    roster: Roster,
    events: mpsc::Sender<PoolEvent>,
) {
    let guest = match timeout(HANDSHAKE_TIMEOUT, admit(stream, &gate)).await {
        Ok(Ok(guest)) => guest,
        Ok(Err(reason)) => return info!(%peer, %reason, "executor rejected"),
        Err(_) => return info!(%peer, "executor rejected: handshake timed out"),
    };
    let (outbox, frames) = mpsc::channel(OUTBOX);
    let Guest { executor, capacity, stream } = guest;
    info!(executor, capacity, %peer, "executor connected");
    roster.join(id, &executor, outbox.clone());
    let joined = PoolEvent::Joined { connection: id, executor: executor.clone(), capacity, outbox };
    let reason = if events.send(joined).await.is_ok() {
        Connection::new(id, stream, frames, events.clone()).run().await
    } else {
        "the driver is shutting down".to_owned()
    };
    roster.leave(id);
    info!(executor, reason, "executor disconnected");
    if events.send(PoolEvent::Left { connection: id }).await.is_err() {
        debug!(executor, "the engine has stopped; dropping the disconnect event");
    }
}

async fn admit(mut stream: TcpStream, gate: &Gate) -> Result<Guest, String> {
    let broken = |error: FrameError| error.to_string();
    drop(stream.set_nodelay(true));
    let hello = read_frame(&mut stream).await.map_err(broken)?;
    let FromExecutor::Hello {
        job,
        job_hash,
        work_hash,
        executor,
        capacity,
        highest_generation,
        nonce: theirs,
    } = hello
    else {
        return Err("the executor's first message is not Hello".to_owned());
    };
    let refusal = if job != gate.job {
        Some((format!("the executor belongs to job {job}"), false))
    } else if highest_generation > gate.generation {
        Some((format!("the executor has already seen newer generation {highest_generation}"), false))
    } else if job_hash != gate.job_hash && work_hash.as_ref() != Some(&gate.work_hash) {
        // It was launched for an older job file and is of no use for this one.
        Some(("the executor has a different job file".to_owned(), true))
    } else {
        None
    };
    let (generation, mine) = (gate.generation.to_string(), auth::nonce());
    let mac = gate.key.mac(&auth::welcome_parts(&gate.job, &generation, &theirs, &mine));
    let welcome = ToExecutor::Welcome { generation: gate.generation, nonce: mine.clone(), mac };
    write_frame(&mut stream, &welcome).await.map_err(broken)?;
    let FromExecutor::Proof { mac } = read_frame(&mut stream).await.map_err(broken)? else {
        return Err("the executor's second message is not Proof".to_owned());
    };
    if !gate.key.verify(&auth::proof_parts(&gate.job, &executor, &mine, &theirs), &mac) {
        return Err("the executor does not have the job key".to_owned());
    }
    if let Some((reason, exit)) = refusal {
        write_frame(&mut stream, &ToExecutor::Stop { reason: reason.clone(), exit }).await.map_err(broken)?;
        return Err(reason);
    }
    Ok(Guest { executor, capacity: capacity.clamp(1, 1024), stream })
}
