//! Publish errors, transient and permanent, and the retry loop for transient ones.

use std::time::Duration;

use tepui_sdk::backoff::Backoff;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::files::FileFault;
use crate::waits::{Awaited, Waits};

const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(10);
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// A permanent publish error: retrying will not help. The committed output stays staged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {message}")]
pub struct Refused {
    /// The job file key to check.
    pub key: &'static str,
    pub message: String,
}

/// Why a publish attempt failed.
#[derive(Debug)]
pub(crate) enum Trouble {
    /// A transient error.
    Passing(String),
    Refused(Refused),
}

impl Trouble {
    pub(crate) fn refused(key: &'static str, message: impl Into<String>) -> Self {
        Self::Refused(Refused { key, message: message.into() })
    }
}

/// A directory may be temporarily unavailable, but a missing or modified file is a permanent error.
impl From<FileFault> for Trouble {
    fn from(fault: FileFault) -> Self {
        match &fault {
            FileFault::Io { source, .. } if source.kind() != std::io::ErrorKind::NotFound => {
                Self::Passing(fault.to_string())
            }
            _ => Self::refused("checkpoint.path", format!("committed output is lost from staging: {fault}")),
        }
    }
}

/// Retries with backoff, without a limit. The stream stalls meanwhile, but the driver stays alive.
pub(crate) struct Patience {
    backoff: Backoff,
    since: Instant,
    told: Option<Instant>,
    waits: Waits,
}

impl Patience {
    pub(crate) fn new(waits: &Waits) -> Self {
        waits.begin(Awaited::Sink);
        Self {
            backoff: Backoff::new(RETRY_MIN, RETRY_MAX),
            since: Instant::now(),
            told: None,
            waits: waits.clone(),
        }
    }

    /// Waits for the backoff after a failed attempt.
    ///
    /// # Errors
    /// If the error is permanent.
    pub(crate) async fn after(&mut self, trouble: Trouble) -> Result<(), Refused> {
        let reason = match trouble {
            Trouble::Refused(refused) => return Err(refused),
            Trouble::Passing(reason) => reason,
        };
        self.waits.set(Awaited::Sink, Some(&reason));
        if self.told.is_none_or(|told| told.elapsed() >= TOLD_EVERY) {
            let seconds = self.since.elapsed().as_secs();
            warn!(reason, seconds, "failed to publish to the sink; the stream stalls until it recovers");
            self.told = Some(Instant::now());
        }
        tokio::time::sleep(self.backoff.next(rand::random())).await;
        Ok(())
    }

    /// Ends the stall, and logs the recovery if the stall was logged.
    pub(crate) fn ends(&self) {
        self.waits.set(Awaited::Sink, None);
        if self.told.is_some() {
            info!(seconds = self.since.elapsed().as_secs(), "the sink has recovered");
        }
    }
}
