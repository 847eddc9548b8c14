//! Problems of scheduled backups.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tepui_std_ext::text::format_count;

use super::Monitor;
use super::object::{Subject, quote};
use super::problem::{self, Cause, Problem};
use crate::backup::ScheduleStatus;

const LOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn check(status: &ScheduleStatus, now: Instant) -> Option<Problem> {
    let (kind, what, cause) = match status.find_failure(now) {
        Some(why) => {
            let remedy =
                "Fix that; the leader retries. Under systemd, a directory must be in ReadWritePaths=.";
            let cause = Cause::new(why, remedy, "tepui raft backup tepui.backup");
            (problem::BACKUP_FAILED, "The scheduled backup has failed", cause)
        }
        None => {
            let newest = status.newest.as_ref().filter(|newest| newest.is_incomplete)?;
            // The warnings name jobs, which not every viewer may see.
            let why = format!("it has {}", format_count(newest.warnings.len() as u64, "warning"));
            let command = format!("tepui raft backup --verify {}", quote(&newest.location));
            let cause =
                Cause::new(&why, "Read them on the leader's host, and follow their advice.", &command);
            (problem::BACKUP_INCOMPLETE, "Some jobs may not resume from the newest backup", cause)
        }
    };
    Some(Problem { what: what.to_owned(), ..Problem::new(kind, Subject::cluster(), "", cause) })
}

/// Follows whether the backups are on this master's own file system. A mount that hangs holds up only this future.
pub(super) async fn watch_location(monitor: &Monitor, work_dir: &Path) {
    let flag = monitor.node.info.flags.iter().find(|(name, path)| name == "backup_path" && !path.is_empty());
    let path = match flag {
        // A cluster on loopback is lost with its only host in any case.
        Some((_, path)) if !monitor.node.info.is_on_loopback() => path,
        _ => return std::future::pending().await,
    };

    loop {
        let is_shared = is_same_file_system(Path::new(path), work_dir).await;
        monitor.has_local_backups.store(is_shared, Ordering::Relaxed);
        tokio::time::sleep(LOCATION_CHECK_INTERVAL).await;
    }
}

async fn is_same_file_system(left: &Path, right: &Path) -> bool {
    match (tokio::fs::metadata(left).await, tokio::fs::metadata(right).await) {
        (Ok(left), Ok(right)) => left.dev() == right.dev(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn neither_a_mount_nor_a_bucket_is_on_the_masters_file_system() {
        let work_dir = tempfile::tempdir().unwrap();
        let beside = tempfile::tempdir().unwrap();
        for (path, expected) in
            [(beside.path(), true), (Path::new("/proc"), false), (Path::new("s3://b/p"), false)]
        {
            assert_eq!(is_same_file_system(path, work_dir.path()).await, expected, "{}", path.display());
        }
    }
}
