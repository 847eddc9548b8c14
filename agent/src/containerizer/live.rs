//! One container that runs, as the agent sees it. Owns which process is signalled to end it, and that no signal meets a later command.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::disk;
use super::isolators::ROOT;
use super::lineage::with_inner;
use super::nameless::Nameless;
use super::ports::Listeners;
use super::start::Owner;
use crate::fail_point;
use crate::supervise::processes::{self, OVERDUE, STOPPED_OVERDUE};
use crate::supervise::records::{self, Excess, Kill, Spec, Started};

/// A container whose supervising process is thought to run.
#[derive(Clone, Debug)]
pub(super) struct Live {
    pub(super) folder: PathBuf,
    pub(super) started: Started,
    /// What its sandbox may take, if that has changed since the start.
    pub(super) disk_bytes: Option<u64>,
    /// Cancelled when nothing of it is left, or the agent stops.
    pub(super) ended: CancellationToken,
    tracker: TaskTracker,
    /// Decided once, by whoever comes first: copies of this are at work on other threads.
    is_spare: Arc<OnceLock<bool>>,
}

impl Live {
    pub(super) fn new(
        folder: PathBuf,
        started: Started,
        ended: CancellationToken,
        tracker: TaskTracker,
    ) -> Self {
        Self { folder, started, disk_bytes: None, ended, tracker, is_spare: Arc::default() }
    }

    /// Asks to send a signal or a process there, after which it goes to no other command. Returns `false` if it is too late for that.
    pub(super) fn touch(&self) -> bool {
        !self.is_spare.get_or_init(|| false)
    }

    /// Asks to keep it for another command. Returns `false` if something may still be on its way there.
    pub(super) fn spare(&self) -> bool {
        *self.is_spare.get_or_init(|| true)
    }

    /// Tells the supervising process to end it, and ends that as well if nothing comes of it.
    pub(super) fn end(&self, owner: &Owner, kill: Kill) {
        if !self.touch() {
            return;
        }
        if let Err(error) = records::write_kill(&self.folder, kill) {
            tracing::warn!(%owner, %error, "failed to tell the grace of a kill");
        }
        fail_point::pass("grace-told");
        if processes::is_alive(self.started) {
            processes::signal(self.started.pid, Signal::SIGTERM);
        }
        fail_point::pass("kill-told");
        let (live, owner) = (self.clone(), owner.clone());
        let overdue = async move {
            tokio::time::sleep(Duration::from_millis(kill.grace_ms).saturating_add(STOPPED_OVERDUE)).await;
            if processes::stat(live.started.pid).is_none_or(|stat| !stat.stopped) {
                tokio::time::sleep(OVERDUE.saturating_sub(STOPPED_OVERDUE)).await;
            }
        };
        self.tracker.spawn(async move {
            tokio::select! {
                () = overdue => {}
                () = live.ended.cancelled() => return,
            }
            if processes::is_alive(live.started) {
                tracing::warn!(%owner, "its supervising process does not end it, and is killed as well");
                processes::signal(live.started.pid, Signal::SIGKILL);
            }
        });
    }

    /// Returns the ports on which it listens, with the containers inside it. Blocking.
    pub(super) fn ports(&self, listeners: &Listeners) -> Vec<u16> {
        let supervisors = with_inner(self.folder.clone()).into_iter();
        let supervisors = supervisors.filter_map(|folder| records::read_started(&folder).ok()?);
        supervisors.filter(|one| processes::is_alive(*one)).flat_map(|one| listeners.below(one.pid)).collect()
    }

    /// Ends it if its sandbox takes more than it may. Blocking.
    pub(super) fn end_if_too_large(&self, owner: &Owner, spec: &Spec, nameless: &Nameless) {
        let Some(allowed_bytes) = self.disk_bytes.or(spec.disk_bytes) else { return };
        // What it changed in its image counts, and what those inside it changed in theirs.
        let changed =
            with_inner(self.folder.clone()).into_iter().map(|folder| disk::used(&folder.join(ROOT)));
        let own = [disk::used(Path::new(&spec.sandbox)), nameless.room(self.started.pid, spec)];
        let used_bytes = changed.chain(own).fold(0, u64::saturating_add);
        if used_bytes > allowed_bytes {
            tracing::info!(%owner, used_bytes, allowed_bytes, "its sandbox takes more than it may");
            let excess = Some(Excess { port: None, disk: true, used_bytes, allowed_bytes });
            self.end(owner, Kill { grace_ms: 0, excess });
        }
    }
}
