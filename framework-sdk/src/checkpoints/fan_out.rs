//! Fan-out of one request to the masters. Each master is retried on its own, so a silent one delays no other.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tepui_checkpoints::Refusal;
use tepui_checkpoints::quorum::QuorumTally;
use tepui_std_ext::sync::lock;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::CheckpointError;
use super::exchange::{MasterReply, exchange};
use crate::leader_call::CallError;
use crate::operator::Client;
use crate::transport::Request;

/// A read goes to one more master whenever no data has arrived for this long.
const HEDGE_DELAY: Duration = Duration::from_millis(100);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long the copies beyond a majority may take.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);
/// Memory for those copies. Each write counts as at least 1 MiB, and a larger one than this takes all of it.
const STRAGGLER_MIB: u32 = 32;
const THROTTLED_WINDOW: Duration = Duration::from_secs(10);

/// What the calls of one client share.
pub(super) struct MasterPool {
    client: Client,
    /// The generation, if the client is the driver.
    generation: Option<u64>,
    straggler_permits: Arc<Semaphore>,
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    /// Addresses of the members, as last reported.
    members: Vec<String>,
    /// The master that last served a request, which a read tries first.
    preferred: String,
    throttled_at: Option<Instant>,
    stragglers: JoinSet<()>,
}

impl MasterPool {
    pub(super) fn new(client: Client, generation: Option<u64>) -> Self {
        let straggler_permits = Arc::new(Semaphore::new(STRAGGLER_MIB as usize));
        // A driver may be new because a master's host has lost power. The leader has just served the store's record.
        let preferred = generation.and(client.caller().detector().leader()).unwrap_or_default();
        let state = Mutex::new(PoolState { preferred, ..PoolState::default() });
        Self { client, generation, straggler_permits, state }
    }

    pub(super) fn is_throttled(&self) -> bool {
        lock(&self.state).throttled_at.is_some_and(|at| at.elapsed() < THROTTLED_WINDOW)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Spread {
    AllAtOnce,
    /// One master after the other, as they fail or stall.
    Hedged,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum AttemptState {
    Unsent,
    Running,
    /// A retry that has started after the deadline.
    RunningLate,
    RetryAt(Instant),
    Served,
    OldRelease,
}

pub(super) struct FanOut<'a> {
    pub(super) tally: QuorumTally,
    pool: &'a MasterPool,
    request: Request,
    spread: Spread,
    started_at: Instant,
    /// After this, retries continue only while an earlier attempt is running, which the call waits for anyway.
    deadline: Instant,
    attempts: BTreeMap<String, AttemptState>,
    running: FuturesUnordered<BoxFuture<'static, (String, MasterReply)>>,
    progress: watch::Sender<Instant>,
    failures: BTreeMap<String, String>,
    /// A rejection of the caller or the store. It counts only if no master accepts them, because it may come from a
    /// deposed leader, or from another cluster at a former master's address.
    rejection: Option<CheckpointError>,
}

impl<'a> FanOut<'a> {
    pub(super) fn new(
        pool: &'a MasterPool,
        request: Request,
        spread: Spread,
        retry_timeout: Duration,
    ) -> Self {
        let now = Instant::now();
        let mut fan_out = Self {
            tally: QuorumTally::default(),
            pool,
            request,
            spread,
            started_at: now,
            deadline: now + retry_timeout,
            attempts: BTreeMap::new(),
            running: FuturesUnordered::new(),
            progress: watch::Sender::new(now),
            failures: BTreeMap::new(),
            rejection: None,
        };

        let members = lock(&pool.state).members.clone();
        fan_out.add_targets(if members.is_empty() {
            pool.client.caller().detector().masters()
        } else {
            members
        });
        // The members are those of this client's last call, and a replaced one may be silent instead of failing.
        fan_out.add_targets(pool.client.caller().detector().list().learned());
        fan_out
    }

    /// Waits for the next response, adds it to the tally, and returns its body if it is a success.
    ///
    /// # Errors
    /// If no further response can be expected to help.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, CheckpointError> {
        self.check_rejections()?;
        loop {
            let wake_at = self.start_due_attempts();
            tokio::select! {
                Some((address, reply)) = self.running.next() => return self.record(address, reply),
                () = sleep_until(wake_at.unwrap_or(self.deadline)), if wake_at.is_some() => {}
                else => return Err(self.describe_failure()),
            }
        }
    }

    /// Lets the running attempts of a write of `bytes` finish in the background, if there is memory for them.
    pub(super) fn detach(self, bytes: u64) {
        let mib = (bytes >> 20).clamp(1, STRAGGLER_MIB.into()) as u32;
        let Ok(permit) = self.pool.straggler_permits.clone().try_acquire_many_owned(mib) else { return };
        let mut running = self.running;

        let mut state = lock(&self.pool.state);
        while state.stragglers.try_join_next().is_some() {}
        state.stragglers.spawn(async move {
            let _permit = permit;
            let _ = timeout(STRAGGLER_TIMEOUT, async { while running.next().await.is_some() {} }).await;
        });
    }

    fn add_targets(&mut self, addresses: Vec<String>) {
        for address in addresses {
            self.attempts.entry(address).or_insert(AttemptState::Unsent);
        }
    }

    /// Returns when the next attempt is due.
    fn start_due_attempts(&mut self) -> Option<Instant> {
        let preferred = lock(&self.pool.state).preferred.clone();
        loop {
            let is_extended = self.attempts.values().any(|state| *state == AttemptState::Running);
            let waiting = self.attempts.iter().filter_map(|(address, state)| match *state {
                AttemptState::Unsent => Some((self.started_at, address)),
                AttemptState::RetryAt(at) if at <= self.deadline || is_extended => Some((at, address)),
                _ => None,
            });
            let (mut due_at, address) = waiting.min_by_key(|(at, address)| (*at, **address != preferred))?;

            if self.spread == Spread::Hedged && !self.running.is_empty() {
                due_at = due_at.max(*self.progress.borrow() + HEDGE_DELAY);
            }
            if due_at > Instant::now() {
                return Some(due_at);
            }
            self.start(address.clone());
        }
    }

    fn start(&mut self, address: String) {
        let state = match self.attempts.get(&address) {
            Some(AttemptState::RetryAt(at)) if *at > self.deadline => AttemptState::RunningLate,
            _ => AttemptState::Running,
        };
        self.attempts.insert(address.clone(), state);
        self.progress.send_replace(Instant::now());

        let transport = self.pool.client.caller().transport().clone();
        let request = self.request.clone();
        let progress = self.progress.clone();
        self.running.push(Box::pin(async move {
            let reply = exchange(&transport, &address, &request, &progress).await;
            (address, reply)
        }));
    }

    fn record(&mut self, address: String, reply: MasterReply) -> Result<Option<Bytes>, CheckpointError> {
        let now = Instant::now();
        let mut state =
            AttemptState::RetryAt(now + (now - self.started_at).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY));

        let failure = match reply {
            MasterReply::Served { master, body, was_throttled } => {
                if was_throttled {
                    lock(&self.pool.state).throttled_at = Some(now);
                }
                self.tally.record(master, Ok(()));
                self.learn_members();
                self.failures.remove(&address);
                self.attempts.insert(address.clone(), AttemptState::Served);
                lock(&self.pool.state).preferred = address;
                return Ok(Some(body));
            }
            MasterReply::Refused { master, refusal } => {
                let failure = refusal.to_string();
                match refusal {
                    Refusal::Invalid(_) => return Err(refusal.into()),
                    Refusal::NoStore(_) => self.rejection = Some(refusal.into()),
                    Refusal::Unavailable(_) => {}
                    Refusal::Throttled { wait_ms } => {
                        lock(&self.pool.state).throttled_at = Some(now);
                        state =
                            AttemptState::RetryAt(now + Duration::from_millis(wait_ms).min(THROTTLED_WINDOW));
                    }
                    Refusal::Absent | Refusal::Corrupt | Refusal::Garbage(_) | Refusal::Full(_) => {
                        self.tally.record(master, Err(refusal));
                        self.learn_members();
                    }
                }
                failure
            }
            MasterReply::Denied { status, reason } => {
                self.rejection = Some(self.describe_denial(status, &reason));
                reason
            }
            MasterReply::OldRelease => {
                state = AttemptState::OldRelease;
                "its release cannot keep checkpoints; upgrade it".to_owned()
            }
            MasterReply::Failed(reason) => {
                // The members may have changed, or be reachable only at the configured addresses.
                self.add_targets(self.pool.client.caller().detector().masters());
                reason
            }
        };

        self.failures.insert(address.clone(), failure);
        self.attempts.insert(address, state);
        Ok(None)
    }

    fn learn_members(&mut self) {
        let Some(latest) = self.tally.membership() else { return };
        let members: Vec<_> = latest.voters.values().chain(latest.learners.values()).cloned().collect();
        lock(&self.pool.state).members.clone_from(&members);
        self.add_targets(members);
    }

    fn check_rejections(&self) -> Result<(), CheckpointError> {
        let has_tried_all = self.attempts.keys().all(|address| self.failures.contains_key(address));
        let voters: Vec<_> = match (self.tally.membership(), &self.rejection) {
            (Some(latest), _) => latest.voters.values().collect(),
            (None, _) if !has_tried_all => return Ok(()),
            (None, Some(rejection)) => return Err(rejection.clone()),
            (None, None) => self.attempts.keys().collect(),
        };

        let is_old = |address: &&String| self.attempts.get(*address) == Some(&AttemptState::OldRelease);
        let old: Vec<_> = voters.iter().copied().filter(is_old).collect();
        match old.first() {
            Some(address) if 2 * old.len() >= voters.len() => Err(CheckpointError::old_release(address)),
            _ => Ok(()),
        }
    }

    fn describe_denial(&self, status: u16, reason: &str) -> CheckpointError {
        let error = CallError::Refused { status, reason: reason.to_owned() }.into();
        match self.pool.generation {
            Some(own) if self.pool.client.is_fenced(&error) => {
                CheckpointError::Fenced { generation: own + 1 }
            }
            _ => CheckpointError::Denied(format!("access to the checkpoint store was {error}")),
        }
    }

    fn describe_failure(&self) -> CheckpointError {
        if let Some(full) = self.tally.find_full() {
            return full.into();
        }
        let failures: Vec<_> =
            self.failures.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        CheckpointError::Unavailable(format!(
            "the cluster's checkpoint store is unavailable ({})",
            failures.join("; ")
        ))
    }
}
