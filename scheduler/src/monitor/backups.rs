//! Problems of scheduled backups.

use std::time::Instant;

use tepui_std_ext::text::format_count;

use super::object::{Subject, quote};
use super::problem::{self, Cause, Problem};
use crate::backup::ScheduleStatus;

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
