//! The register with a job's scaling decisions. It is written beside the engine, so a long batch or a stalled sink does
//! not delay it.

use std::convert::Infallible;
use std::time::Duration;

use tepui_proto::stream_scaling::{SCALING_KEY, StreamScaling};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use crate::storage::register::RegisterStore;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the register is to hold. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct ScalingReport {
    /// `None` until the decisions of earlier drivers are loaded.
    current: watch::Sender<Option<StreamScaling>>,
}

impl ScalingReport {
    /// Has no effect before the register is loaded.
    pub(super) fn update(&self, change: impl FnOnce(&mut StreamScaling)) {
        self.current.send_if_modified(|current| {
            let before = current.clone();
            if let Some(scaling) = current {
                change(scaling);
            }
            *current != before
        });
    }

    /// Keeps the register up to date while polled.
    pub(crate) async fn publish(self, store: &impl RegisterStore) -> Infallible {
        let mut stored: StreamScaling = loop {
            match store.read_note(SCALING_KEY).await {
                Ok(text) => break serde_json::from_slice(&text).unwrap_or_default(),
                Err(error) => debug!(%error, "failed to read the earlier scaling decisions; will retry"),
            }
            sleep(RETRY_DELAY).await;
        };
        self.current.send_replace(Some(stored.clone()));

        let mut changes = self.current.subscribe();
        loop {
            drop(changes.wait_for(|current| current.as_ref() != Some(&stored)).await);
            let current = changes.borrow().clone().unwrap_or_default();

            let text = serde_json::to_vec(&current).expect("plain data always serializes to JSON");
            while let Err(error) = store.note(SCALING_KEY, text.clone()).await {
                debug!(%error, "failed to report a scaling decision; will retry");
                sleep(RETRY_DELAY).await;
            }
            stored = current;
        }
    }
}
