//! Stall reporting: tracks what a stream is waiting for, and publishes it while the stall lasts.
//!
//! It uses a separate register, because the job's register is written by commits and a stalled stream makes none.
//! Processing does not depend on it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::register::{RegisterStore, WAITING_KEY};

/// Shorter waits are normal and not worth a write to the masters' log.
const WORTH_TELLING: Duration = Duration::from_secs(3);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum length of a reason in characters.
const MAX_REASON: usize = 1000;

/// What a stream can be stalled on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Awaited {
    Source,
    Executors,
    Receivers,
    Checkpoint,
    Bucket,
    Sink,
}

impl Awaited {
    fn name(self) -> &'static str {
        match self {
            Self::Source => "its source",
            Self::Executors => "its executors",
            Self::Receivers => "its receivers",
            Self::Checkpoint => "its state",
            Self::Bucket => "its bucket",
            Self::Sink => "its sink",
        }
    }
}

struct Wait {
    since: Instant,
    reason: Option<String>,
}

/// The current waits of one driver.
#[derive(Clone, Default)]
pub(crate) struct Waits(Arc<Mutex<BTreeMap<Awaited, Wait>>>);

impl Waits {
    /// Starts a wait, unless one is in progress. Call it before a request, because a hanging request reports no error.
    pub(crate) fn begin(&self, what: Awaited) {
        self.lock().entry(what).or_insert_with(|| Wait { since: Instant::now(), reason: None });
    }

    /// Sets the reason for a wait, or ends the wait if `amiss` is `None`.
    pub(crate) fn set(&self, what: Awaited, amiss: Option<&str>) {
        let mut all = self.lock();
        let since = all.remove(&what).map_or_else(Instant::now, |wait| wait.since);
        if let Some(reason) = amiss {
            all.insert(what, Wait { since, reason: Some(reason.chars().take(MAX_REASON).collect()) });
        }
    }

    /// Keeps the register up to date. Readers trust it only for the running generation, so a dead driver needs no
    /// cleanup.
    pub(crate) async fn tell(&self, store: &impl RegisterStore, generation: u64) -> Infallible {
        // The last value written. Unknown (`None`) after a failed write, which may still have been applied.
        let mut told = Some(None);
        loop {
            sleep(LOOK_INTERVAL).await;
            let text = self.text();
            if told.as_ref() != Some(&text) {
                let document = json!({ "format": 1, "generation": generation, "for": text });
                let written = store.note(WAITING_KEY, document.to_string().into_bytes()).await;
                told = written
                    .inspect_err(|error| debug!(%error, "failed to report a stall; will retry"))
                    .ok()
                    .map(|()| text);
            }
        }
    }

    fn text(&self) -> Option<String> {
        let all = self.lock();
        let long = all.iter().filter(|(_, wait)| wait.since.elapsed() >= WORTH_TELLING);
        let texts: Vec<String> = long
            .map(|(what, wait)| {
                format!("{}: {}", what.name(), wait.reason.as_deref().unwrap_or("no answer yet"))
            })
            .collect();
        (!texts.is_empty()).then(|| texts.join("; and for "))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Awaited, Wait>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use tokio::time::timeout;

    use super::*;
    use crate::local::MemoryRegister;

    #[tokio::test(start_paused = true)]
    async fn long_waits_are_reported_until_they_end() {
        let (register, waits) = (MemoryRegister::default(), Waits::default());
        let store = register.writer(register.next_generation());
        let mut telling = Box::pin(waits.tell(&store, 1));
        let mut after = async |seconds| {
            timeout(Duration::from_secs(seconds), &mut telling).await.unwrap_err();
            let written = store.read_note(WAITING_KEY).await.unwrap();
            serde_json::from_slice::<Value>(&written).ok().map(|document| document["for"].clone())
        };
        waits.begin(Awaited::Sink);
        assert_eq!(after(2).await, None, "a healthy stream writes nothing");
        assert_eq!(after(2).await.unwrap(), "its sink: no answer yet");
        waits.set(Awaited::Sink, Some("full"));
        waits.set(Awaited::Source, Some("away"));
        waits.begin(Awaited::Source);
        assert_eq!(after(1).await.unwrap(), "its sink: full");
        assert_eq!(after(3).await.unwrap(), "its source: away; and for its sink: full");
        waits.set(Awaited::Sink, None);
        waits.set(Awaited::Source, None);
        assert_eq!(after(1).await, Some(Value::Null));
    }
}
