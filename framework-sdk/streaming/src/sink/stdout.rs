//! Rows as lines on the driver's standard output, for trying things out: `tepui logs NAME -f` shows them. At least once: a driver that takes over
//! prints the last batch again.

use std::io::Write;

use super::Trouble;
use crate::files::fetch_verified;
use crate::place::Place;
use crate::register::Register;

/// The way to whoever reads along.
pub(crate) struct StdoutPublisher {
    staging: Place,
}

impl StdoutPublisher {
    pub(crate) fn new(staging: Place) -> Self {
        Self { staging }
    }

    /// Prints the last committed batch.
    pub(crate) async fn print(&self, register: &Register) -> Result<(), Trouble> {
        for file in &register.committed.outputs {
            let text = match fetch_verified(&self.staging, file.reference()).await {
                // All was printed and swept.
                Err(fault) if register.finished && fault.is_absent() => return Ok(()),
                text => text?,
            };
            let mut out = std::io::stdout().lock();
            out.write_all(&text)
                .and_then(|()| out.flush())
                .map_err(|error| Trouble::Passing(error.to_string()))?;
        }
        Ok(())
    }
}
