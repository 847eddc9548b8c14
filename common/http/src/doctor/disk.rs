//! Disk probe: writes and syncs a file without a name, which a crash cannot leave behind.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use super::{DiskReport, to_millis};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Held by the writing thread, so that a disk that hangs blocks only one.
static WRITER: Semaphore = Semaphore::const_new(1);

pub(super) async fn probe(dir: PathBuf) -> DiskReport {
    let name = dir.display().to_string();
    let writing = async {
        let permit = WRITER.acquire().await;
        let written = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            write_and_sync(&dir)
        });
        written.await.unwrap_or_else(|error| Err(io::Error::other(error)))
    };

    let error = match tokio::time::timeout(TIMEOUT, writing).await {
        Ok(Ok(elapsed)) => return DiskReport { sync_ms: Some(to_millis(elapsed)), error: None },
        Ok(Err(error)) => format!("cannot write to {name}: {error}"),
        Err(_) => format!("a write to {name} did not complete within {TIMEOUT:?}"),
    };
    DiskReport { sync_ms: None, error: Some(error) }
}

fn write_and_sync(dir: &Path) -> io::Result<Duration> {
    let started_at = Instant::now();
    let mut file = tempfile::tempfile_in(dir)?;
    file.write_all(&[1; 4096])?;
    file.sync_all()?;
    Ok(started_at.elapsed())
}
