//! The errors of several files, reported as one.

use crate::error::{ErrorKind, Mistake, Result, WorkloadError};

#[derive(Default)]
pub(super) struct FileFailures(Vec<(String, WorkloadError)>);

impl FileFailures {
    pub(super) fn add(&mut self, file: &str, error: WorkloadError) {
        self.0.push((file.to_owned(), error));
    }

    /// Fails with the kind of the first error. The key of each mistake is `FILE:KEY`, or the file alone.
    pub(super) fn into_result(self) -> Result<()> {
        let Some((_, first)) = self.0.first() else { return Ok(()) };
        let kind = first.kind.clone();

        let mut lines = vec!["nothing was changed".to_owned()];
        let mut mistakes = Vec::new();
        for (file, mut error) in self.0 {
            let message = error.describe();
            lines.push(if message.contains(&file) { message.clone() } else { format!("{file}: {message}") });

            if error.mistakes.is_empty() {
                error.mistakes.push(Mistake { key: error.key.unwrap_or_default(), line: None, message });
            }
            for mistake in error.mistakes {
                let separator = if mistake.key.is_empty() { "" } else { ":" };
                mistakes.push(Mistake { key: format!("{file}{separator}{}", mistake.key), ..mistake });
            }
        }

        let mut error = WorkloadError::new(kind, lines.join("\n"));
        error.mistakes = mistakes;
        Err(error)
    }
}

/// Returns whether every further file would fail in the same way, perhaps after a timeout.
pub(super) fn concerns_all_files(error: &WorkloadError) -> bool {
    matches!(error.kind, ErrorKind::Unavailable | ErrorKind::UnknownOutcome | ErrorKind::Rejected(401))
}
