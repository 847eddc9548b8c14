//! What keeps committed output from its target, and how long it is waited for.

use std::time::Duration;

use tepui_sdk::backoff::Backoff;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::files::FileFault;
use crate::waits::{Awaited, Waits};

const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(10);
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// The target will not take the output however often it is tried. What has been committed stays staged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {message}")]
pub struct Refused {
    /// The key of the job description that is to be looked at.
    pub key: &'static str,
    pub message: String,
}

/// Why an attempt to publish has failed.
#[derive(Debug)]
pub(crate) enum Trouble {
    /// It may pass.
    Passing(String),
    Refused(Refused),
}

impl Trouble {
    pub(crate) fn refused(key: &'static str, message: impl Into<String>) -> Self {
        Self::Refused(Refused { key, message: message.into() })
    }
}

/// A folder may be away for a while; a file that is gone or changed does not come back.
impl From<FileFault> for Trouble {
    fn from(fault: FileFault) -> Self {
        match &fault {
            FileFault::Io { source, .. } if source.kind() != std::io::ErrorKind::NotFound => {
                Self::Passing(fault.to_string())
            }
            _ => {
                Self::refused("checkpoint.path", format!("staged output that was committed is lost: {fault}"))
            }
        }
    }
}

/// Waits between attempts for as long as it takes: the stream stands still meanwhile, and its driver lives.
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

    /// Returns when it is time for another attempt.
    ///
    /// # Errors
    /// If there is no use in one.
    pub(crate) async fn after(&mut self, trouble: Trouble) -> Result<(), Refused> {
        let reason = match trouble {
            Trouble::Refused(refused) => return Err(refused),
            Trouble::Passing(reason) => reason,
        };
        self.waits.set(Awaited::Sink, Some(&reason));
        if self.told.is_none_or(|told| told.elapsed() >= TOLD_EVERY) {
            let seconds = self.since.elapsed().as_secs();
            warn!(reason, seconds, "the sink takes no output; the stream waits for it");
            self.told = Some(Instant::now());
        }
        tokio::time::sleep(self.backoff.next(rand::random())).await;
        Ok(())
    }

    /// Says that it is over, if it had been said that it began.
    pub(crate) fn ends(&self) {
        self.waits.set(Awaited::Sink, None);
        if self.told.is_some() {
            info!(seconds = self.since.elapsed().as_secs(), "the sink takes output again");
        }
    }
}
