//! A register with a report of the framework scheduler. It is written beside the engine, so a long batch or a stalled
//! sink does not delay it.

use std::convert::Infallible;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use crate::storage::register::RegisterStore;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the register is to hold. Clones share it.
#[derive(Clone)]
pub(crate) struct RegisterReport<T> {
    key: &'static str,
    /// `None` until the report of earlier drivers is loaded.
    current: watch::Sender<Option<T>>,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> RegisterReport<T> {
    pub(super) fn new(key: &'static str) -> Self {
        Self { key, current: watch::Sender::new(None) }
    }

    /// Has no effect before the register is loaded.
    pub(super) fn update(&self, change: impl FnOnce(&mut T)) {
        self.current.send_if_modified(|current| {
            let before = current.clone();
            if let Some(report) = current {
                change(report);
            }
            *current != before
        });
    }

    /// Keeps the register up to date while polled.
    pub(super) async fn publish(self, store: &impl RegisterStore) -> Infallible {
        let mut stored: T = loop {
            match store.read_note(self.key).await {
                Ok(text) => break serde_json::from_slice(&text).unwrap_or_default(),
                Err(error) => debug!(%error, key = self.key, "failed to read the earlier report; will retry"),
            }
            sleep(RETRY_DELAY).await;
        };
        self.current.send_replace(Some(stored.clone()));

        let mut changes = self.current.subscribe();
        loop {
            drop(changes.wait_for(|current| current.as_ref() != Some(&stored)).await);
            let current = changes.borrow().clone().unwrap_or_default();

            let text = serde_json::to_vec(&current).expect("plain data always serializes to JSON");
            while let Err(error) = store.note(self.key, text.clone()).await {
                debug!(%error, key = self.key, "failed to write a report; will retry");
                sleep(RETRY_DELAY).await;
            }
            stored = current;
        }
    }
}
