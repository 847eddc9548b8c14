//! An executor's session with one driver: mutual authentication, then running slots and returning results until the
//! connection ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tepui_proto::release::Release;
use tepui_std_ext::sync::lock;
use tepui_tls::{Alpn, Expect, MaybeTls, Tls};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{debug, info, warn};

use super::{DriverLocation, DriverLocator, HighestGeneration};
use crate::language::job::{Job, RulesVersion};
use crate::operators::Duplicates;
use crate::runtime::batch::slot::SlotRunner;
use crate::runtime::batch::{AttemptError, AttemptOutcome, HoldBudget, SlotFailure, SlotResult, SlotTask};
use crate::runtime::environment;
use crate::runtime::python::CallProgress;
use crate::runtime::wire::auth;
use crate::runtime::wire::{
    FromExecutor, HANDSHAKE_TIMEOUT, HandshakeError, IDLE_TIMEOUT, Payload, ToExecutor, read_frame,
    read_handshake_frame, write_frame,
};
use crate::storage::Disk;
use crate::storage::job_key::JobKey;
use crate::storage::wal::client::WalClient;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Silence after which the executor looks for a successor of its driver. Just above the longest ping interval.
const SUCCESSOR_LOOKUP_DELAY: Duration = Duration::from_millis(1_100);
/// Bounds of the interval between those lookups, which grows with the silence.
const MIN_LOOKUP_INTERVAL: Duration = Duration::from_millis(100);
const MAX_LOOKUP_INTERVAL: Duration = Duration::from_millis(500);
/// Capacity of the queue of messages to the driver.
const OUTBOX_CAPACITY: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SessionEnd {
    /// The driver is gone or unreachable. A successor may appear.
    Lost(String),
    /// The driver is silent, and the register names this newer generation.
    Replaced(u64),
    /// The driver no longer needs this executor.
    Dismissed(String),
}

/// Executor state that is shared by all sessions.
pub(crate) struct Worker {
    job: Job,
    name: String,
    capacity: u32,
    disk: Disk,
    pub(super) uses_tls: bool,
    /// Idle slot runners, kept because they hold input files open.
    idle: Arc<Mutex<Vec<SlotRunner>>>,
    hold_budget: HoldBudget,
    /// When a driver last sent a message.
    heard_at: watch::Sender<Instant>,
}

impl Worker {
    pub(crate) fn new(job: &Job, name: &str, capacity: u32, disk: Disk) -> Self {
        let uses_tls = environment::executor_uses_tls();
        Self {
            job: job.clone(),
            name: name.to_owned(),
            capacity,
            disk,
            uses_tls,
            idle: Arc::default(),
            hold_budget: HoldBudget::new(job),
            heard_at: watch::Sender::new(Instant::now()),
        }
    }

    /// Connects to a driver and serves it until the connection ends. Calls `on_authenticated` after the handshake.
    pub(super) async fn serve(
        &self,
        address: &str,
        highest: &mut HighestGeneration,
        on_authenticated: impl FnOnce(),
    ) -> SessionEnd {
        let stream = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return SessionEnd::Lost(format!("failed to connect to {address}: {error}")),
            Err(_) => return SessionEnd::Lost(format!("failed to connect to {address}: timed out")),
        };
        drop(stream.set_nodelay(true));

        match timeout(HANDSHAKE_TIMEOUT, self.handshake(stream, highest)).await {
            Ok(Ok((stream, generation))) => {
                info!(address, generation, "connected to the driver");
                on_authenticated();
                self.run_session(stream, generation).await
            }
            Ok(Err(error)) => SessionEnd::Lost(error.to_string()),
            Err(_) => SessionEnd::Lost("the handshake with the driver timed out".to_owned()),
        }
    }

    /// Waits until the driver of `generation` is silent and the register names a newer one. A driver that has lost
    /// power closes no connection, while one that is only slow keeps its executors.
    pub(super) async fn wait_for_successor(
        &self,
        locator: &impl DriverLocator,
        generation: u64,
    ) -> SessionEnd {
        let find_successor = |location: Option<DriverLocation>| match location {
            Some(DriverLocation::Driver { generation: newest, .. }) if newest > generation => Some(newest),
            _ => None,
        };

        let mut messages = self.heard_at.subscribe();
        let mut looked_at = Instant::now();
        loop {
            let heard_at = *messages.borrow_and_update();
            let pause = (heard_at.elapsed() / 20).clamp(MIN_LOOKUP_INTERVAL, MAX_LOOKUP_INTERVAL);
            let lookup_at = (heard_at + SUCCESSOR_LOOKUP_DELAY).max(looked_at + pause);
            if timeout_at(lookup_at, messages.changed()).await.is_ok() {
                continue;
            }

            if let Some(newest) = find_successor(locator.locate().await.ok()) {
                return SessionEnd::Replaced(newest);
            }

            looked_at = Instant::now();
            if let Some(newest) = find_successor(locator.wait_for_change().await) {
                return SessionEnd::Replaced(newest);
            }
        }
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        highest: &mut HighestGeneration,
    ) -> Result<(MaybeTls, u64), HandshakeError> {
        let key = self.job.checkpoint.location().run_blocking(JobKey::load).await?;
        let mut stream = if self.uses_tls {
            let tls = Tls::new();
            key.configure_tls(&tls);
            tls.connect(stream, Expect::AnyHost, Alpn::Both).await.map_err(HandshakeError::Tls)?
        } else {
            MaybeTls::Plain(stream)
        };

        let own_nonce = auth::nonce();
        let hello = FromExecutor::Hello {
            job: self.job.name.clone(),
            job_hash: self.job.text_hash(),
            work_hash: Some(self.job.work_hash()),
            reads_formats: true,
            max_rules: RulesVersion::default().number(),
            release: Some(Release::current()),
            executor: self.name.clone(),
            capacity: self.capacity,
            highest_generation: highest.get(),
            nonce: own_nonce.clone(),
        };
        write_frame(&mut stream, &hello).await?;

        let welcome = read_handshake_frame(&mut stream).await?;
        let ToExecutor::Welcome { generation, nonce: peer_nonce, mac } = welcome else {
            return Err(HandshakeError::ExpectedWelcome);
        };
        let text = generation.to_string();
        if !key.verify(&auth::driver_mac_input(&self.job.name, &text, &own_nonce, &peer_nonce), &mac) {
            return Err(HandshakeError::UnauthenticatedDriver);
        }

        // Only an authenticated driver may raise the generation. Otherwise any peer could lock out the real one.
        if !highest.raise(generation).await {
            return Err(HandshakeError::StaleDriver { generation, highest: highest.get() });
        }

        let mac = key.mac(&auth::executor_mac_input(&self.job.name, &self.name, &peer_nonce, &own_nonce));
        write_frame(&mut stream, &FromExecutor::Proof { mac }).await?;
        Ok((stream, generation))
    }

    /// Runs the slots that an authenticated driver sends, until the connection ends.
    pub(crate) async fn run_session(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        generation: u64,
    ) -> SessionEnd {
        let (reader, writer) = tokio::io::split(stream);
        let (responses, outbox) = mpsc::channel(OUTBOX_CAPACITY);
        tokio::select! {
            end = self.receive(reader, generation, responses) => end,
            reason = send(writer, outbox) => SessionEnd::Lost(reason),
        }
    }

    async fn receive(
        &self,
        mut reader: impl AsyncRead + Unpin,
        generation: u64,
        responses: mpsc::Sender<FromExecutor>,
    ) -> SessionEnd {
        // Dropped with the session, which discards the results of slots that are still running.
        let mut slots = JoinSet::new();
        let mut decisions: BTreeMap<String, oneshot::Sender<Duplicates>> = BTreeMap::new();
        let mut calls: BTreeMap<String, CallProgress> = BTreeMap::new();
        let runners = Arc::new(Runners {
            job: self.job.clone(),
            disk: self.disk,
            idle: Arc::clone(&self.idle),
            hold_budget: self.hold_budget.clone(),
            capacity: Semaphore::new(self.capacity.max(1) as usize),
        });

        loop {
            decisions.retain(|_, decision| !decision.is_closed());
            calls.retain(|attempt, _| decisions.contains_key(attempt));
            while let Some(ended) = slots.try_join_next() {
                if let Err(error) = ended {
                    warn!(%error, "slot task failed");
                }
            }

            let message = match timeout(IDLE_TIMEOUT, read_frame(&mut reader)).await {
                Err(_) => {
                    return SessionEnd::Lost(format!("no message from the driver for {IDLE_TIMEOUT:?}"));
                }
                Ok(Err(error)) => return SessionEnd::Lost(error.to_string()),
                Ok(Ok(message)) => message,
            };
            self.heard_at.send_replace(Instant::now());

            match message {
                ToExecutor::Ping => {
                    let advancing = calls.iter().filter(|(_, progress)| progress.is_advancing());
                    let advancing = advancing.map(|(attempt, _)| attempt.clone()).collect();
                    let response =
                        match self.job.checkpoint.cluster().and_then(|cluster| cluster.find_delay()) {
                            Some(delay) => FromExecutor::Waiting { delay },
                            None => FromExecutor::Pong { advancing },
                        };
                    // If the queue is full, its messages serve as heartbeats.
                    let _ = responses.try_send(response);
                }
                ToExecutor::Run { task } if task.generation == generation => {
                    debug!(batch = task.batch, slot = task.slot, "slot started");
                    if self.job.source.has_receivers() {
                        WalClient::of(&self.job).set_reported_silent(&task.silent_disks);
                    }

                    let (sender, decision) = oneshot::channel();
                    decisions.insert(task.attempt.clone(), sender);
                    let progress = calls.entry(task.attempt.clone()).or_default().clone();
                    slots.spawn(Arc::clone(&runners).run_slot(*task, progress, decision, responses.clone()));
                }
                ToExecutor::Run { task } => {
                    return SessionEnd::Lost(format!("received a task of generation {}", task.generation));
                }
                ToExecutor::Duplicates { attempt, duplicates } => {
                    let duplicates = match duplicates.read(&mut reader, || {}).await {
                        Ok(bits) => Duplicates(bits),
                        Err(error) => return SessionEnd::Lost(error.to_string()),
                    };
                    if let Some(decision) = decisions.remove(&attempt) {
                        let _ = decision.send(duplicates);
                    }
                }
                ToExecutor::Discard { attempt } => drop(decisions.remove(&attempt)),
                ToExecutor::Stop { reason, exit: true } => return SessionEnd::Dismissed(reason),
                ToExecutor::Stop { reason, exit: false } => return SessionEnd::Lost(reason),
                ToExecutor::Welcome { .. } => {
                    return SessionEnd::Lost("unexpected second handshake".to_owned());
                }
            }
        }
    }
}

/// Runs the slots of one session on blocking threads.
struct Runners {
    job: Job,
    disk: Disk,
    idle: Arc<Mutex<Vec<SlotRunner>>>,
    hold_budget: HoldBudget,
    /// The driver starts a slot in place of one that is held, so the second phase of that one may have to wait.
    capacity: Semaphore,
}

impl Runners {
    async fn run_slot(
        self: Arc<Self>,
        task: SlotTask,
        progress: CallProgress,
        decision: oneshot::Receiver<Duplicates>,
        responses: mpsc::Sender<FromExecutor>,
    ) {
        let attempt = task.attempt.clone();
        let response = match self.run_phases(task, progress, decision, &responses).await {
            Ok(Some(done)) => FromExecutor::Done { done },
            Ok(None) => return,
            Err(AttemptError::Failed(failure)) => FromExecutor::Failed { attempt, failure },
            Err(AttemptError::PythonFailed(failure)) => FromExecutor::PythonFailed { attempt, failure },
            Err(AttemptError::Stalled(reason)) => FromExecutor::Stalled { attempt, reason },
        };
        if responses.send(response).await.is_err() {
            debug!("the session has ended; dropping the slot result");
        }
    }

    /// Returns `None` if the driver no longer needs the attempt.
    async fn run_phases(
        self: &Arc<Self>,
        task: SlotTask,
        progress: CallProgress,
        decision: oneshot::Receiver<Duplicates>,
        responses: &mpsc::Sender<FromExecutor>,
    ) -> Result<Option<SlotResult>, AttemptError> {
        let attempt = task.attempt.clone();
        let budget = self.hold_budget.clone();
        let read = move |runner: &mut SlotRunner| {
            runner.call_progress = progress;
            runner.attempt(&task, &budget)
        };
        let slot = match self.run_phase(read).await? {
            AttemptOutcome::Done(result) => return Ok(Some(*result)),
            AttemptOutcome::Held { slot, keys } => {
                // If the session has ended, so has the decision's channel.
                let _ = responses.send(FromExecutor::Keys { attempt, keys: Payload::new(keys) }).await;
                slot
            }
        };

        let Ok(duplicates) = decision.await else { return Ok(None) };
        self.run_phase(move |runner| runner.finish(*slot, &duplicates).map_err(AttemptError::Failed))
            .await
            .map(Some)
    }

    async fn run_phase<T: Send + 'static>(
        self: &Arc<Self>,
        phase: impl FnOnce(&mut SlotRunner) -> Result<T, AttemptError> + Send + 'static,
    ) -> Result<T, AttemptError> {
        let _permit = self.capacity.acquire().await;
        let runners = Arc::clone(self);
        let handle = tokio::task::spawn_blocking(move || {
            let cached = lock(&runners.idle).pop();
            let mut runner = cached.unwrap_or_else(|| SlotRunner::new(&runners.job, runners.disk));
            let result = phase(&mut runner);
            lock(&runners.idle).push(runner);
            result
        });
        handle.await.unwrap_or_else(|error| {
            Err(AttemptError::Failed(SlotFailure::fatal(format!("the slot panicked: {error}"))))
        })
    }
}

async fn send(mut writer: impl AsyncWrite + Unpin, mut outbox: mpsc::Receiver<FromExecutor>) -> String {
    while let Some(message) = outbox.recv().await {
        if let Err(error) = write_frame(&mut writer, &message).await {
            return error.to_string();
        }
        if let FromExecutor::Keys { keys, .. } = &message
            && let Err(error) = keys.write(&mut writer).await
        {
            return error.to_string();
        }
    }
    "the session has ended".to_owned()
}
