//! An operator's view of a stream's dead letters, in which each is in exactly one file.
//!
//! Readers of release 0.3.0 print every file. They must not get one that a merge has replaced or not yet committed, nor
//! the purged lines of a merged one.

use axum::body::Body;
use tepui_checkpoints::dead_letters::{
    DeadLetterIndex, INDEX_KEY, batch_prefix, is_merged_file, measure_lines_below,
};
use tepui_checkpoints::{Checksum, DEAD_LETTERS, DirectoryId, FileId, Refusal, StoreRecord};

use crate::checkpoints::run_blocking;
use crate::http::App;

/// No driver merges more.
const MAX_MERGED_BYTES: usize = 16 << 20;

pub(super) struct DeadLetterView {
    directory: DirectoryId,
    index: DeadLetterIndex,
}

impl DeadLetterView {
    /// Returns `None` for any other directory.
    pub(super) async fn open(app: &App, directory: &DirectoryId) -> Result<Option<Self>, Refusal> {
        if *directory != directory.store().join(DEAD_LETTERS)? {
            return Ok(None);
        }

        // A reader joins the listings of several masters.
        app.checkpoints.catch_up().await?;
        let registry = &app.applied_state.latest().registry;
        let index = match registry.register(directory.store().driver(), INDEX_KEY) {
            Some(register) => DeadLetterIndex::decode(&register.value).ok(),
            None => Some(DeadLetterIndex::default()),
        };
        Ok(index.map(|index| Self { directory: directory.clone(), index }))
    }

    pub(super) fn hides(&self, name: &str) -> bool {
        self.index.excludes(self.directory.store().driver(), name)
    }

    /// Returns the letters of a file that still count.
    pub(super) async fn download(
        self,
        app: &App,
        file: FileId,
        record: StoreRecord,
    ) -> Result<(Checksum, Body), Refusal> {
        if self.hides(file.name()) {
            return Err(Refusal::Garbage(format!("{file} has just been merged or has expired; try again")));
        }

        let (checksum, body) = app.checkpoints.download(file.clone()).await?;
        if !is_merged_file(file.store().driver(), file.name()) {
            return Ok((checksum, body));
        }

        let content = axum::body::to_bytes(body, MAX_MERGED_BYTES).await.map_err(|_| Refusal::Corrupt)?;
        let local = app.checkpoints.local.clone();
        let cut = run_blocking(move || {
            if Checksum::of(&content) != checksum {
                return Err(Refusal::Corrupt);
            }

            let job = file.store().driver();
            let purged_below = local.list_directory(&self.directory, &record).purged_below;
            let start = purged_below.max(batch_prefix(job, self.index.expired_below));
            let rest = content.slice(measure_lines_below(job, &content, &start)..);
            Ok((Checksum::of(&rest), rest))
        });
        cut.await.map(|(checksum, rest)| (checksum, Body::from(rest)))
    }
}
