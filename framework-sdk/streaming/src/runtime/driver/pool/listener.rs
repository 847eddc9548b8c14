//! Executor listener: accepts connections and runs the handshake, which authenticates both sides and tells the executor
//! the driver's generation.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tepui_tls::{MaybeTls, Tls};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tracing::{info, warn};

use super::connection::AdmittedExecutor;
use super::{ConnectedExecutors, ConnectionId, PoolEvent};
use crate::language::job::Job;
use crate::runtime::environment;
use crate::runtime::wire::auth;
use crate::runtime::wire::{
    FromExecutor, HANDSHAKE_TIMEOUT, HandshakeError, ToExecutor, read_handshake_frame, write_frame,
};
use crate::storage::job_key::JobKey;

/// Maximum number of concurrent connections. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 2048;
/// Maximum number of concurrent handshakes. A further one ends the oldest, so stalled peers cannot keep executors out.
const MAX_HANDSHAKES: usize = 256;

/// The job identity and key against which executors are checked.
#[derive(Clone)]
pub(crate) struct Admission {
    pub(crate) job: String,
    pub(crate) job_hash: String,
    pub(crate) work_hash: String,
    pub(crate) parses_input: bool,
    /// The version of the rules that an executor must know.
    rules: u32,
    pub(crate) generation: u64,
    pub(crate) key: JobKey,
    /// Whether executors without TLS are replaced. Those with TLS are always accepted.
    pub(crate) requires_tls: bool,
    tls: Tls,
}

impl Admission {
    pub(crate) fn new(job: &Job, generation: u64, key: JobKey) -> Self {
        let job_hash = job.text_hash();
        let work_hash = job.work_hash();
        let parses_input = job.source.generator().is_none();

        let tls = Tls::new();
        let requires_tls = environment::cluster_ca().is_some();
        key.configure_tls(&tls);
        Self {
            job: job.name.clone(),
            job_hash,
            work_hash,
            parses_input,
            rules: job.rules.version.number(),
            generation,
            key,
            requires_tls,
            tls,
        }
    }
}

/// Accepts executors for as long as it is polled.
pub(crate) struct Listener {
    listener: TcpListener,
    admission: Admission,
    connected: ConnectedExecutors,
    events: mpsc::Sender<PoolEvent>,
}

impl Listener {
    pub(crate) fn new(
        listener: TcpListener,
        admission: Admission,
        connected: ConnectedExecutors,
        events: mpsc::Sender<PoolEvent>,
    ) -> Self {
        Self { listener, admission, connected, events }
    }

    /// Runs until dropped, which closes all connections.
    pub(crate) async fn run(self) {
        let mut connections = JoinSet::new();
        let mut handshakes = JoinSet::new();
        let mut pending = VecDeque::<AbortHandle>::new();
        let mut next = 0;

        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, peer)) => {
                        pending.retain(|handshake| !handshake.is_finished());
                        if pending.len() >= MAX_HANDSHAKES && let Some(oldest) = pending.pop_front() {
                            oldest.abort();
                        }
                        pending.push_back(handshakes.spawn(admit(stream, peer, self.admission.clone())));
                        tokio::task::yield_now().await;
                    }
                    Err(error) => {
                        warn!(%error, "failed to accept an executor connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(ended) = handshakes.join_next() => if let Ok(Some(admitted)) = ended {
                    next += 1;
                    let connected = self.connected.clone();
                    let events = self.events.clone();
                    connections.spawn(admitted.serve(ConnectionId(next), connected, events));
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

async fn admit(
    stream: TcpStream,
    peer: SocketAddr,
    admission: Admission,
) -> Option<AdmittedExecutor<MaybeTls>> {
    match timeout(HANDSHAKE_TIMEOUT, handshake(stream, &admission)).await {
        Ok(Ok(admitted)) => {
            let AdmittedExecutor { executor, capacity, stream, .. } = &admitted;
            info!(executor, capacity, %peer, tls = stream.is_tls(), "executor connected");
            return Some(admitted);
        }
        Ok(Err(error)) => info!(%peer, reason = error.to_string(), "executor rejected"),
        Err(_) => info!(%peer, "executor rejected: handshake timed out"),
    }
    None
}

async fn handshake(
    stream: TcpStream,
    admission: &Admission,
) -> Result<AdmittedExecutor<MaybeTls>, HandshakeError> {
    drop(stream.set_nodelay(true));
    let (mut stream, connection) = admission.tls.accept(stream).await.map_err(HandshakeError::Tls)?;
    // Otherwise a relay could pass off the handshake of a plain executor as encrypted.
    if connection.tls && connection.host.is_none() {
        return Err(HandshakeError::UnauthenticatedExecutor);
    }

    let hello = read_handshake_frame(&mut stream).await?;
    let FromExecutor::Hello {
        job,
        job_hash,
        work_hash,
        reads_formats,
        max_rules,
        release,
        executor,
        capacity,
        highest_generation,
        nonce: peer_nonce,
    } = hello
    else {
        return Err(HandshakeError::ExpectedHello);
    };

    // The reason, and whether the executor must exit.
    let rejection = if job != admission.job {
        Some((format!("the executor belongs to job {job}"), false))
    } else if highest_generation > admission.generation {
        Some((format!("the executor has already seen newer generation {highest_generation}"), false))
    } else if job_hash != admission.job_hash && work_hash.as_ref() != Some(&admission.work_hash) {
        // It was launched for an older job file and is of no use for this one.
        Some(("the executor has a different job file".to_owned(), true))
    } else if (admission.parses_input && !reads_formats) || max_rules < admission.rules {
        // It would ignore the rules that a task names.
        Some(("the executor is from an older release".to_owned(), true))
    } else if admission.requires_tls && !connection.tls {
        // It lacks the CA too, so it could not find the next driver once the masters require TLS.
        Some(("the executor does not use TLS".to_owned(), true))
    } else {
        None
    };

    let generation = admission.generation.to_string();
    let own_nonce = auth::nonce();
    let mac =
        admission.key.mac(&auth::driver_mac_input(&admission.job, &generation, &peer_nonce, &own_nonce));
    let welcome = ToExecutor::Welcome { generation: admission.generation, nonce: own_nonce.clone(), mac };
    write_frame(&mut stream, &welcome).await?;

    let FromExecutor::Proof { mac } = read_handshake_frame(&mut stream).await? else {
        return Err(HandshakeError::ExpectedProof);
    };
    if !admission
        .key
        .verify(&auth::executor_mac_input(&admission.job, &executor, &own_nonce, &peer_nonce), &mac)
    {
        return Err(HandshakeError::UnauthenticatedExecutor);
    }

    // The rejection is sent last, because an executor obeys only a driver that has proved to have the key.
    if let Some((reason, exit)) = rejection {
        write_frame(&mut stream, &ToExecutor::Stop { reason: reason.clone(), exit }).await?;
        return Err(HandshakeError::Rejected(reason));
    }
    Ok(AdmittedExecutor { executor, capacity: capacity.clamp(1, 1024), release, stream })
}
