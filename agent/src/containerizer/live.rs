//! The agent's handle to a running container. Kills the container through its shim, and ensures that no signal reaches
//! a later command that reuses the shim.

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

/// A container whose shim is believed to be running.
#[derive(Clone, Debug)]
pub(super) struct Live {
    pub(super) folder: PathBuf,
    pub(super) started: Started,
    /// Disk quota of the sandbox, if it has changed since the launch.
    pub(super) disk_bytes: Option<u64>,
    /// Cancelled when the container has fully terminated or the agent stops.
    pub(super) ended: CancellationToken,
    tracker: TaskTracker,
    /// Whether the container goes to the warm pool. Set once by the first caller, since clones are used on other
    /// threads.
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

    /// Claims the right to send a signal or a process into the container, which rules out reuse. Returns `false` if it
    /// is already in the warm pool.
    pub(super) fn touch(&self) -> bool {
        !self.is_spare.get_or_init(|| false)
    }

    /// Claims the container for the warm pool. Returns `false` if a signal or process may still be on its way to it.
    pub(super) fn spare(&self) -> bool {
        *self.is_spare.get_or_init(|| true)
    }

    /// Asks the shim to kill the command, and kills the shim itself if it does not do so in time.
    pub(super) fn end(&self, owner: &Owner, kill: Kill) {
        if !self.touch() {
            return;
        }
        if let Err(error) = records::write_kill(&self.folder, kill) {
            tracing::warn!(%owner, %error, "failed to write the kill record");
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
                tracing::warn!(%owner, "the shim did not terminate the container in time; killing the shim");
                processes::signal(live.started.pid, Signal::SIGKILL);
            }
        });
    }

    /// Returns the ports on which the container and its nested containers listen. Blocking.
    pub(super) fn ports(&self, listeners: &Listeners) -> Vec<u16> {
        let supervisors = with_inner(self.folder.clone()).into_iter();
        let supervisors = supervisors.filter_map(|folder| records::read_started(&folder).ok()?);
        supervisors.filter(|one| processes::is_alive(*one)).flat_map(|one| listeners.below(one.pid)).collect()
    }

    /// Kills the container if it exceeds its disk quota. Blocking.
    pub(super) fn end_if_too_large(&self, owner: &Owner, spec: &Spec, nameless: &Nameless) {
        let Some(allowed_bytes) = self.disk_bytes.or(spec.disk_bytes) else { return };
        // Changes to its image count too, as do those of its nested containers.
        let changed =
            with_inner(self.folder.clone()).into_iter().map(|folder| disk::used(&folder.join(ROOT)));
        let own = [disk::used(Path::new(&spec.sandbox)), nameless.room(self.started.pid, spec)];
        let used_bytes = changed.chain(own).fold(0, u64::saturating_add);
        if used_bytes > allowed_bytes {
            tracing::info!(%owner, used_bytes, allowed_bytes, "killing a container over its disk quota");
            let excess = Some(Excess { port: None, disk: true, used_bytes, allowed_bytes });
            self.end(owner, Kill { grace_ms: 0, excess });
        }
    }
}
