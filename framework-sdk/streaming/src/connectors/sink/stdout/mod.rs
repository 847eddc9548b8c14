//! The stdout sink, for experiments: the driver prints rows as lines, which `tepui logs NAME -f` shows.
//!
//! It is at-least-once: a new driver prints the last batch again.

use std::io::Write;

use super::PublishError;
use crate::storage::register::Register;
use crate::storage::{StorageLocation, fetch_verified};

/// Publishes committed batches to the driver's standard output.
pub(crate) struct StdoutPublisher {
    staging: StorageLocation,
}

impl StdoutPublisher {
    pub(crate) fn new(staging: StorageLocation) -> Self {
        Self { staging }
    }

    /// Prints the last committed batch.
    pub(crate) async fn print(&self, register: &Register) -> Result<(), PublishError> {
        for file in &register.committed.outputs {
            let text = match fetch_verified(&self.staging, file.reference()).await {
                // The job has finished: everything was printed and the staged files were swept.
                Err(error) if register.finished && error.is_absent() => return Ok(()),
                text => text?,
            };

            let mut out = std::io::stdout().lock();
            out.write_all(&text)
                .and_then(|()| out.flush())
                .map_err(|error| PublishError::Transient(error.to_string()))?;
        }
        Ok(())
    }
}
