//! Lease renewal for a supervised driver.
//!
//! `Lease::keep` returns when the lease is lost, and the program must then stop itself. Fencing protects the registers
//! regardless; the lease only bounds how long two generations run at the same time.

use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::environment::DriverEnvironment;
use crate::operator::Client;
use crate::operator::tepui_client::renew_lease;
use crate::transport::SetupError;

const DEFAULT_RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const DEFAULT_LEASE_DURATION: Duration = Duration::from_secs(10);

/// Why the lease was lost. The driver must stop immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum LeaseLost {
    /// The masters have launched a newer generation.
    #[error("this driver was replaced by generation {generation}")]
    Replaced {
        /// The newest generation.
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
}

impl Lease {
    /// Creates a lease from the driver's name, generation and token.
    pub fn new(client: Client, name: &str, generation: u64, token: &str) -> Self {
        let (name, token) = (name.to_owned(), token.to_owned());
        Lease {
            client,
            name,
            generation,
            token,
            renewal_interval: DEFAULT_RENEWAL_INTERVAL,
            duration: DEFAULT_LEASE_DURATION,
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

    /// Renews the lease until it is lost. Run the program concurrently with this future, and stop it when the future
    /// completes.
    pub async fn keep(mut self) -> LeaseLost {
        let mut renewed_at = Instant::now();
        loop {
            // Check expiry first: after the whole process was paused, it must not act on an expired lease.
            let expires_at = renewed_at + self.duration;
            let sent_at = Instant::now();
            if sent_at >= expires_at {
                return LeaseLost::Expired { unrenewed_ms: milliseconds(renewed_at.elapsed()) };
            }
            let call = renew_lease(&self.name, self.generation);
            let deadline = expires_at.min(sent_at + self.renewal_interval);
            let renewal = self.client.tepui_with(&call, Some(&self.token), deadline);
            match tokio::time::timeout_at(expires_at, renewal).await {
                Ok(Ok(response)) => {
                    let renewed = response.renew_lease.unwrap_or_default();
                    if renewed.valid == Some(false) {
                        return LeaseLost::Replaced { generation: renewed.generation.unwrap_or_default() };
                    }
                    renewed_at = sent_at;
                    if let Some(lease_ms) = renewed.lease_ms.filter(|lease_ms| *lease_ms > 0) {
                        self.duration = Duration::from_millis(lease_ms);
                        self.renewal_interval = self.renewal_interval.min(self.duration / 3);
                    }
                    debug!(generation = self.generation, "lease renewed");
                    tokio::time::sleep(self.renewal_interval).await;
                }
                Ok(Err(error)) => {
                    warn!(%error, "failed to renew the driver's lease, retrying");
                    tokio::time::sleep(self.renewal_interval / 10).await;
                }
                Err(_) => {}
            }
        }
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
