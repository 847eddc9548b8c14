//! The driver's buffer of sampled rows. The engine adds to it, and the request server copies it for viewers.
//!
//! It reaches the masters' log only when the driver exits, so a crash loses this generation's part of the sample.

use std::sync::{Arc, Mutex};

use serde_json::value::RawValue;
use tepui_std_ext::sync::lock;
use tracing::warn;

use crate::connectors::sink::SampledRow;
use crate::storage::register::{RegisterStore, StoreError};
use crate::storage::tail::{MAX_TAIL_ROWS, OutputTail, TAIL_KEY, TailRow};

/// The rows of one driver generation. The lock is never held during I/O.
#[derive(Clone, Default)]
pub(crate) struct TailBuffer(Arc<Mutex<OutputTail>>);

impl TailBuffer {
    /// Adds the sample of a committed batch.
    pub(super) fn record(&self, batch: u64, committed_at_ms: u64, sample: Vec<SampledRow>) {
        let surplus = sample.len().saturating_sub(MAX_TAIL_ROWS);
        let rows = sample.into_iter().skip(surplus).filter_map(|row| {
            let values = RawValue::from_string(row.json)
                .inspect_err(|error| warn!(%error, "a sampled row is invalid"));
            Some(TailRow { batch, committed_at_ms, truncated: row.is_truncated, values: values.ok()? })
        });
        lock(&self.0).append(rows);
    }

    /// Returns the rows of earlier generations, followed by those of this one.
    pub(crate) fn append_to(&self, mut saved: OutputTail) -> OutputTail {
        let own = lock(&self.0).rows.clone();
        // This driver may have just saved its rows.
        if let Some(first) = own.front() {
            saved.rows.retain(|row| row.batch < first.batch);
        }
        saved.append(own);
        saved
    }

    /// Stores the rows for the time without a driver, and for the next one.
    pub(crate) async fn save(&self, store: &impl RegisterStore) -> Result<(), StoreError> {
        if lock(&self.0).rows.is_empty() {
            return Ok(());
        }

        let tail = self.append_to(decode_saved(&store.read_note(TAIL_KEY).await?));
        store.note(TAIL_KEY, serde_json::to_vec(&tail).expect("plain data always serializes to JSON")).await
    }
}

/// Decodes the register. A corrupt sample must not hide the new rows, which replace it.
pub(crate) fn decode_saved(value: &[u8]) -> OutputTail {
    if value.is_empty() {
        return OutputTail::default();
    }

    let decoded = serde_json::from_slice(value);
    decoded.inspect_err(|error| warn!(%error, "the saved sample of rows is unreadable")).unwrap_or_default()
}
