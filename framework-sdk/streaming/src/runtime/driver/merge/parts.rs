//! Part writer: stages the rows of a merge as consecutive files, since one batch may close the entire state. The cuts
//! depend only on the rows. A full part is compressed and written while the rows of the next are encoded.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::{self, Scope, ScopedJoinHandle};

use super::Merger;
use crate::connectors::sink::{EncodedRows, SampledRow};
use crate::language::value::Value;
use crate::storage::FileFault;
use crate::storage::register::OutputFile;

/// A part is at least this fraction of the parts before it, so that their number grows only logarithmically and the
/// register can list them all.
const PART_GROWTH_DIVISOR: usize = 8;
/// A larger part is not held in memory beside the next one.
const MAX_BACKGROUND_BYTES: usize = 16 << 20;

pub(super) struct PartWriter<'scope, 'env> {
    pub(super) merger: &'env Merger,
    scope: &'scope Scope<'scope, 'env>,
    rows: EncodedRows,
    /// The rows of the last full part, and the thread that stages them. The part after the next reuses their text.
    previous: Arc<EncodedRows>,
    staging: Option<ScopedJoinHandle<'scope, Result<Option<OutputFile>, FileFault>>>,
    /// Before compression.
    staged_bytes: usize,
    files: Vec<OutputFile>,
    sample: Vec<SampledRow>,
}

impl<'scope, 'env> PartWriter<'scope, 'env> {
    pub(super) fn new(merger: &'env Merger, scope: &'scope Scope<'scope, 'env>) -> Self {
        Self {
            merger,
            scope,
            rows: EncodedRows::default(),
            previous: Arc::default(),
            staging: None,
            staged_bytes: 0,
            files: Vec::new(),
            sample: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, row: &[Value]) -> Result<(), FileFault> {
        self.merger.sink.encode(row, &mut self.rows);
        let bytes = self.rows.bytes();
        if bytes >= self.merger.disk.min_part_bytes.max(self.staged_bytes / PART_GROWTH_DIVISOR) {
            self.staged_bytes += bytes;
            self.stage(bytes <= MAX_BACKGROUND_BYTES)?;
        }
        Ok(())
    }

    /// Returns all files, which are durable, and a sample of their rows.
    pub(super) fn finish(mut self) -> Result<(Vec<OutputFile>, Vec<SampledRow>), FileFault> {
        self.stage(false)?;
        Ok((self.files, self.sample))
    }

    fn stage(&mut self, is_in_background: bool) -> Result<(), FileFault> {
        if let Some(staging) = self.staging.take() {
            self.files.extend(staging.join().unwrap_or_else(|panic| resume_unwind(panic))?);
        }

        let mut rows = std::mem::take(&mut self.rows);
        self.sample.append(&mut rows.sample.rows);
        self.reuse_previous();
        self.previous = Arc::new(rows);

        let merger = self.merger;
        let part = self.files.len() as u32;
        let write =
            move |rows: &EncodedRows| merger.sink.stage_encoded(merger.batch, merger.generation, part, rows);
        if is_in_background {
            let rows = Arc::clone(&self.previous);
            let builder = thread::Builder::new().name("part".to_owned());
            self.staging = builder.spawn_scoped(self.scope, move || write(&rows)).ok();
        }

        // This includes a thread that could not start.
        if self.staging.is_none() {
            self.files.extend(write(&self.previous)?);
            self.reuse_previous();
        }
        Ok(())
    }

    fn reuse_previous(&mut self) {
        self.rows.text = Arc::into_inner(std::mem::take(&mut self.previous)).unwrap_or_default().text;
        self.rows.text.clear();
    }
}
