//! Lease renewal for a supervised driver.
//!
//! `Lease::keep` returns when the lease is lost, and the program must then stop itself. Fencing protects the registers
//! regardless; the lease only bounds how long two generations run at the same time. An exclusive driver, whose
//! generations must not overlap at all, calls `Lease::acquire` first.
//!
//! Renewals also report what the driver waits for, so that the leader can move it off a broken host.

use std::sync::LazyLock;
use std::time::Duration;

use tepui_proto::observation::{Observation, POLL_INTERVAL, Recorder};
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::environment::DriverEnvironment;
use crate::leader_call::CallError;
use crate::operator::tepui_client::renew_lease;
use crate::operator::{Client, OperatorError};
use crate::transport::SetupError;

const DEFAULT_RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const DEFAULT_LEASE_DURATION: Duration = Duration::from_secs(10);
const RENEWALS_PER_SUSPICION_TIMEOUT: u32 = 5;

/// Returns the recorder whose waits this process's lease reports. Register reads and writes are recorded automatically.
pub fn waits() -> &'static Recorder {
    static RECORDER: LazyLock<Recorder> = LazyLock::new(|| Recorder::new(std::time::Instant::now));
    &RECORDER
}

/// Why the lease was lost. The driver must stop immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum LeaseLost {
    /// The masters have launched a newer generation, or are about to.
    #[error("this driver was replaced by generation {generation}")]
    Replaced {
        /// The newest generation, or the next one if a secure cluster does not disclose it.
        generation: u64,
    },
    /// No renewal succeeded within the lease duration, so the masters may be launching a new generation.
    #[error("the lease was not renewed for {unrenewed_ms} ms")]
    Expired {
        /// Milliseconds since the last successful renewal was sent.
        unrenewed_ms: u64,
    },
}

/// The lease of one driver generation.
#[derive(Debug, Clone)]
pub struct Lease {
    client: Client,
    name: String,
    generation: u64,
    token: String,
    renewal_interval: Duration,
    duration: Duration,
    /// How long before its expiry the lease counts as lost.
    margin: Duration,
    /// When the last successful renewal was sent.
    renewed_at: Option<Instant>,
    /// For a fenced driver, the leader's suspicion timeout.
    suspicion_timeout: Option<watch::Sender<Option<Duration>>>,
    /// The renewal interval that the leader has named for a fenced driver that shares its host with others.
    shared_interval: Option<Duration>,
    leader_takes_observations: bool,
    /// Whether the last renewal reported a wait.
    has_reported_wait: bool,
}

impl Lease {
    /// Creates a lease from the driver's name, generation and token.
    pub fn new(client: Client, name: &str, generation: u64, token: &str) -> Self {
        let name = name.to_owned();
        let token = token.to_owned();
        Lease {
            client,
            name,
            generation,
            token,
            renewal_interval: DEFAULT_RENEWAL_INTERVAL,
            duration: DEFAULT_LEASE_DURATION,
            margin: Duration::ZERO,
            renewed_at: None,
            suspicion_timeout: None,
            shared_interval: None,
            leader_takes_observations: false,
            has_reported_wait: false,
        }
    }

    /// Creates a lease from the environment that the supervisor set.
    pub fn from_environment(environment: &DriverEnvironment) -> Result<Self, SetupError> {
        let client = Client::new(environment.masters.clone())?;
        Ok(Self::new(client, &environment.name, environment.generation, &environment.token))
    }

    /// Sets the renewal interval (default 3 s) and the lease duration that is assumed until the masters return the
    /// actual one (default 10 s).
    pub fn timing(mut self, renewal_interval: Duration, duration: Duration) -> Self {
        self.renewal_interval = renewal_interval;
        self.duration = duration;
        self
    }

    /// Renews often enough for a driver that subscribes with [`tepui_proto::fencing::label`]. Each renewal publishes
    /// the leader's suspicion timeout, or `None` if it has none.
    pub fn fenced(mut self, suspicion_timeout: watch::Sender<Option<Duration>>) -> Self {
        self.suspicion_timeout = Some(suspicion_timeout);
        self
    }

    /// Waits for the first renewal, before which an exclusive driver must not act. [`Self::keep`] then returns `margin`
    /// before the lease expires, which leaves the program time to stop. The margin is at most a third of the lease.
    pub async fn acquire(mut self, margin: Duration) -> Result<Self, LeaseLost> {
        self.margin = margin;
        let renewed_at = self.renew(Instant::now()).await?;
        // A slow response may grant a lease that has already expired.
        if Instant::now() >= self.lost_at(renewed_at) {
            return Err(LeaseLost::Expired { unrenewed_ms: milliseconds(renewed_at.elapsed()) });
        }

        self.renewed_at = Some(renewed_at);
        Ok(self)
    }

    /// Renews the lease until it is lost. Run the program concurrently with this future, and stop it when the future
    /// completes.
    pub async fn keep(mut self) -> LeaseLost {
        let mut renewed_at = self.renewed_at.unwrap_or_else(Instant::now);
        loop {
            renewed_at = match self.renew(renewed_at).await {
                Ok(sent_at) => sent_at,
                Err(lost) => return lost,
            };

            let fenced_interval =
                self.shared_interval.unwrap_or(self.max_silence() / RENEWALS_PER_SUSPICION_TIMEOUT);
            let interval = self.renewal_interval.min(fenced_interval);
            let due_at = self.lost_at(renewed_at).min(Instant::now() + interval);
            let _is_early = tokio::time::timeout_at(due_at, self.wait_for_news()).await.is_ok();
        }
    }

    /// Returns when there is a wait to report, or the end of one.
    async fn wait_for_news(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.has_reported_wait || self.observe().is_some_and(|seen| !seen.waits.is_empty()) {
                return;
            }
        }
    }

    fn observe(&self) -> Option<Observation> {
        let mut observation = waits().observe();
        if observation.waits.is_empty() {
            observation.reached.clear();
        }
        (self.leader_takes_observations && observation != Observation::default()).then_some(observation)
    }

    /// Returns how long the driver may be silent without being suspected.
    fn max_silence(&self) -> Duration {
        self.suspicion_timeout.as_ref().and_then(|timeout| *timeout.borrow()).unwrap_or(Duration::MAX)
    }

    fn lost_at(&self, renewed_at: Instant) -> Instant {
        renewed_at + (self.duration - self.margin.min(self.duration / 3))
    }

    /// Retries until one renewal succeeds, and returns when it was sent.
    async fn renew(&mut self, renewed_at: Instant) -> Result<Instant, LeaseLost> {
        let mut unanswered = 0_u32;
        loop {
            // Check expiry first: after the whole process was paused, it must not act on an expired lease.
            let expires_at = self.lost_at(renewed_at);
            let sent_at = Instant::now();
            if sent_at >= expires_at {
                return Err(LeaseLost::Expired { unrenewed_ms: milliseconds(renewed_at.elapsed()) });
            }

            let observation = self.observe();
            self.has_reported_wait = observation.as_ref().is_some_and(|seen| !seen.waits.is_empty());
            let call = renew_lease(&self.name, self.generation, observation);

            // A new attempt resets all backoffs, which could otherwise outlast the suspicion timeout. But a leader
            // that is found again and again is only slow, and gets the full time to respond.
            let attempt_timeout = if unanswered > 1 {
                self.renewal_interval
            } else {
                self.renewal_interval.min(self.max_silence())
            };
            let deadline = expires_at.min(sent_at + attempt_timeout);

            let renewal = self.client.tepui_with(&call, Some(&self.token), deadline);
            match tokio::time::timeout_at(expires_at, renewal).await {
                Ok(Ok(response)) => {
                    let renewed = response.renew_lease.unwrap_or_default();
                    if renewed.valid == Some(false) {
                        return Err(LeaseLost::Replaced { generation: renewed.generation() });
                    }

                    self.leader_takes_observations = renewed.takes_observations();
                    if let Some(lease_ms) = renewed.lease_ms.filter(|lease_ms| *lease_ms > 0) {
                        self.duration = Duration::from_millis(lease_ms);
                        self.renewal_interval = self.renewal_interval.min(self.duration / 3);
                    }
                    if let Some(timeout) = &self.suspicion_timeout {
                        timeout.send_replace(
                            renewed.suspicion_ms.filter(|ms| *ms > 0).map(Duration::from_millis),
                        );
                        self.shared_interval =
                            renewed.renew_ms.filter(|ms| *ms > 0).map(Duration::from_millis);
                    }

                    debug!(generation = self.generation, "lease renewed");
                    return Ok(sent_at);
                }
                Ok(Err(error)) if self.client.is_fenced(&error) => {
                    return Err(LeaseLost::Replaced { generation: self.generation.saturating_add(1) });
                }
                Ok(Err(error)) => {
                    let was_sent = matches!(error, OperatorError::Call(CallError::Unknown(_)));
                    unanswered = if was_sent { unanswered + 1 } else { 0 };
                    warn!(%error, "failed to renew the driver's lease, retrying");
                    tokio::time::sleep_until(expires_at.min(Instant::now() + attempt_timeout / 10)).await;
                }
                Err(_) => {}
            }
        }
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
