//! Removes sandboxes of tasks that ended long ago, and the folders above them that nothing is left in. Owns the age at which
//! they go; never touches one of a task that the agent knows.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime};

use nix::fcntl::OFlag;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::images::Images;
use crate::layout::Layout;
use crate::runtime::{Count, Handle, Observed};

/// Threads of one sweep. To remove a folder may wait for the disk: one alone removes fewer sandboxes than a busy agent makes.
const SWEEPERS: usize = 4;

/// What decides when a sandbox goes.
pub(crate) struct Sweeper {
    pub(crate) layout: Layout,
    /// Those that nobody uses go at the same age.
    pub(crate) images: Option<Images>,
    /// Age at which one goes from an empty disk.
    pub(crate) delay: Duration,
    pub(crate) interval: Duration,
    /// Share of the disk that is to be free.
    pub(crate) headroom: f64,
}

impl Sweeper {
    /// Looks at all sandboxes again and again until `stop`.
    pub(crate) async fn run(self, handle: Handle, observed: Arc<Observed>, stop: CancellationToken) {
        let mut began = Instant::now();
        loop {
            // From one beginning to the next: with a whole pause after a long sweep, the next one would be longer still.
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep_until(began + self.interval) => began = Instant::now(),
            }
            let known = handle.look(|agent| {
                let tasks = agent.tasks().map(|task| task.container_id);
                let executors = agent.executors().map(|executor| executor.container_id);
                tasks.chain(executors).map(str::to_owned).collect::<BTreeSet<String>>()
            });
            // File systems count time in steps, and a sandbox that was made just now is not known here.
            let looked_at = SystemTime::now() - Duration::from_secs(1);
            let Some(known) = known.await else { return };
            let (layout, delay, headroom) = (self.layout.clone(), self.delay, self.headroom);
            let images = self.images.clone();
            let swept = tokio::task::spawn_blocking(move || {
                let delay = allowed_age(delay, used_share(layout.work_dir()), headroom);
                images.inspect(|images| images.sweep(delay));
                sweep(&layout, &known, looked_at, delay)
            });
            let Ok(Swept { removed, stuck }) = swept.await else { continue };
            observed.add(Count::SandboxesRemoved, removed);
            observed.add(Count::SandboxesStuck, stuck);
            if removed > 0 {
                tracing::info!(removed, "removed old sandboxes");
            }
        }
    }
}

/// Returns how old a sandbox may become: the fuller the disk, the less. The formula is that of Mesos' agents.
fn allowed_age(delay: Duration, used: f64, headroom: f64) -> Duration {
    delay.mul_f64((1.0 - headroom - used).clamp(0.0, 1.0))
}

/// Returns which share of a disk is in use, 0 to 1; nothing of one that cannot be asked. Blocking.
fn used_share(path: &Path) -> f64 {
    let Ok(found) = nix::sys::statvfs::statvfs(path) else { return 0.0 };
    let (all, free) = (found.blocks() as f64, found.blocks_available() as f64);
    if all > 0.0 { 1.0 - free / all } else { 0.0 }
}

/// Lets the age of a sandbox begin now. Called at the end of its task, which may have written nothing at its top for longer
/// than sandboxes are kept.
pub(crate) fn restart_age(sandbox: &Path) {
    // The task may have put anything in the place of its folder: opening a pipe would wait, a link leads elsewhere.
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
    let folder = OpenOptions::new().read(true).custom_flags(flags.bits()).open(sandbox);
    // A sandbox whose time cannot be set goes too early; that is no reason to lose the end of its task.
    let _too_early = folder.and_then(|folder: File| folder.set_modified(SystemTime::now()));
}

/// How many sandboxes a sweep removed, and how many it could not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Swept {
    pub(crate) removed: u64,
    pub(crate) stuck: u64,
}

/// Removes sandboxes that nobody knew at that time and that were last changed before it, and before `delay`.
pub(crate) fn sweep(
    layout: &Layout,
    known: &BTreeSet<String>,
    looked_at: SystemTime,
    delay: Duration,
) -> Swept {
    let may_go = |run: &Path| {
        let name = run.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_old = |changed: SystemTime| {
            changed < looked_at && SystemTime::now().duration_since(changed).is_ok_and(|age| age >= delay)
        };
        !known.contains(name)
            && fs::symlink_metadata(run).is_ok_and(|metadata| metadata.is_dir())
            && changed(run).is_some_and(is_old)
    };
    let frameworks = || entries(&layout.sandboxes()).flat_map(|agent| entries(&agent.join("frameworks")));
    // Each command has one, and many thousands of them may wait for their time: they are never all in memory.
    let executors = Mutex::new(frameworks().flat_map(|framework| entries(&framework.join("executors"))));
    let next = || executors.lock().unwrap_or_else(PoisonError::into_inner).next();
    let (removed, stuck) = (AtomicU64::new(0), AtomicU64::new(0));
    let work = || {
        while let Some(executor) = next() {
            let runs = executor.join("runs");
            for run in entries(&runs).filter(|run| may_go(run)) {
                let gone = remove(&run).inspect_err(|error| {
                    tracing::warn!(path = %run.display(), %error, "failed to remove a sandbox");
                });
                if gone.is_ok() { &removed } else { &stuck }.fetch_add(1, Ordering::Relaxed);
            }
            // Of all executors, so that what an interrupted sweep left goes as well.
            let _alone = layout.hold_runs(&runs);
            prune(&runs);
        }
    };
    thread::scope(|scope| {
        for _ in 1..SWEEPERS {
            // Where the host has no room for another thread, fewer do it.
            let _fewer = thread::Builder::new().spawn_scoped(scope, work);
        }
        work();
    });
    for framework in frameworks() {
        let _alone = layout.prune_parents();
        remove_empty([&framework.join("executors"), &framework]);
    }
    Swept { removed: removed.into_inner(), stuck: stuck.into_inner() }
}

/// Removes a `runs` folder and that of its executor, as far as nothing is in them.
fn prune(runs: &Path) {
    let latest = runs.join("latest");
    match fs::metadata(&latest) {
        Ok(_) => return,
        Err(error) if error.kind() == io::ErrorKind::NotFound => drop(fs::remove_file(&latest)),
        Err(_) => {}
    }
    remove_empty([runs, runs.parent().unwrap_or(runs)]);
}

fn remove_empty(folders: [&Path; 2]) {
    for folder in folders {
        let _not_empty = fs::remove_dir(folder);
    }
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().filter_map(Result::ok).map(|entry| entry.path())
}

/// Returns when anything at the top of a sandbox changed last; `None` if the disk does not tell.
fn changed(run: &Path) -> Option<SystemTime> {
    let changed = |path: &Path| {
        let metadata = fs::symlink_metadata(path).ok()?;
        // A task, or an archive, may give its files any time of modification, also one that would keep them for a century.
        let touched =
            Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec().try_into().ok()?);
        Some(metadata.modified().ok()?.min(SystemTime::UNIX_EPOCH + touched))
    };
    entries(run).filter_map(|path| changed(&path)).chain(changed(run)).max()
}

/// Removes a sandbox. An agent that is not root may have to make folders writable first that its tasks left otherwise.
fn remove(run: &Path) -> io::Result<()> {
    match fs::remove_dir_all(run) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let mut open = vec![run.to_owned()];
            while let Some(folder) = open.pop() {
                // If this is refused, so is what follows.
                let _refused = fs::set_permissions(&folder, fs::Permissions::from_mode(0o700));
                let is_folder = |path: &PathBuf| fs::symlink_metadata(path).is_ok_and(|found| found.is_dir());
                open.extend(entries(&folder).filter(is_folder));
            }
            fs::remove_dir_all(run)
        }
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As if the agent had been asked just now.
    fn sweep(layout: &Layout, known: &BTreeSet<String>, delay: Duration) -> Swept {
        // The clock of files goes in steps.
        super::sweep(layout, known, SystemTime::now() + HOUR, delay)
    }

    const HOUR: Duration = Duration::from_secs(3600);

    fn layout() -> (tempfile::TempDir, Layout) {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        (folder, layout)
    }

    fn sandbox(layout: &Layout, executor: &str, container: &str) -> PathBuf {
        let runs = layout.runs("a", "f", executor);
        fs::create_dir_all(runs.join(container)).unwrap();
        fs::write(runs.join(container).join("stdout"), "x").unwrap();
        let _former = fs::remove_file(runs.join("latest"));
        std::os::unix::fs::symlink(container, runs.join("latest")).unwrap();
        runs.join(container)
    }

    fn set_age(path: &Path, age: Duration) {
        File::open(path).unwrap().set_modified(SystemTime::now() - age).unwrap();
    }

    #[test]
    fn the_fuller_the_disk_the_earlier_they_go() {
        let day = Duration::from_secs(24 * 3600);
        assert_eq!(allowed_age(day, 0.4, 0.1), day / 2);
        assert_eq!(allowed_age(day, 0.95, 0.1), Duration::ZERO);
        assert_eq!(allowed_age(day, 0.0, 0.0), day);
        assert!((0.0..=1.0).contains(&used_share(Path::new("/"))));
    }

    #[test]
    fn only_old_and_unknown_sandboxes_go() {
        let (_folder, layout) = layout();
        let (old, kept) = (sandbox(&layout, "t", "old"), sandbox(&layout, "t", "known"));
        let known = BTreeSet::from(["known".to_owned()]);
        assert_eq!(sweep(&layout, &known, HOUR).removed, 0);
        assert_eq!(sweep(&layout, &known, Duration::ZERO), Swept { removed: 1, stuck: 0 });
        assert!(kept.join("stdout").exists() && !old.exists());
        assert!(kept.with_file_name("latest").exists(), "it leads to one that stays");
    }

    #[test]
    fn one_that_is_younger_than_the_question_stays_however_full_the_disk_is() {
        let (_folder, layout) = layout();
        let run = sandbox(&layout, "t", "new");
        let before = SystemTime::now() - HOUR;
        assert_eq!(super::sweep(&layout, &BTreeSet::new(), before, Duration::ZERO).removed, 0);
        assert!(run.exists());
    }

    #[test]
    fn folders_that_a_task_made_unwritable_go_as_well() {
        let (_folder, layout) = layout();
        let run = sandbox(&layout, "t", "c");
        let inner = run.join("module/cache");
        fs::create_dir_all(&inner).unwrap();
        fs::write(inner.join("file"), "x").unwrap();
        for folder in [&inner, &run.join("module")] {
            fs::set_permissions(folder, fs::Permissions::from_mode(0o500)).unwrap();
        }
        assert_eq!(sweep(&layout, &BTreeSet::new(), Duration::ZERO), Swept { removed: 1, stuck: 0 });
    }

    #[test]
    fn a_sandbox_is_kept_from_the_end_of_its_task() {
        let (_folder, layout) = layout();
        let run = sandbox(&layout, "t", "c");
        for path in [run.join("stdout"), run.clone()] {
            set_age(&path, 2 * HOUR);
        }
        restart_age(&run);
        assert_eq!(sweep(&layout, &BTreeSet::new(), HOUR).removed, 0);
        set_age(&run, 2 * HOUR);
        assert_eq!(sweep(&layout, &BTreeSet::new(), HOUR).removed, 1);
    }

    #[test]
    fn a_file_of_the_future_does_not_keep_its_sandbox() {
        let (_folder, layout) = layout();
        let file = File::open(sandbox(&layout, "t", "c").join("stdout")).unwrap();
        file.set_modified(SystemTime::now() + 1_000 * HOUR).unwrap();
        assert_eq!(sweep(&layout, &BTreeSet::new(), Duration::ZERO).removed, 1);
    }

    #[test]
    fn folders_go_with_the_last_sandbox_in_them() {
        let (_folder, layout) = layout();
        let (_, other) = (sandbox(&layout, "t", "c"), sandbox(&layout, "other", "known"));
        let framework = layout.sandboxes().join("a/frameworks/f");
        sweep(&layout, &BTreeSet::from(["known".to_owned()]), Duration::ZERO);
        assert!(!framework.join("executors/t").exists() && other.exists());
        sweep(&layout, &BTreeSet::new(), Duration::ZERO);
        assert!(!framework.exists() && layout.sandboxes().join("a/frameworks").exists());
    }

    /// Folders are read while what is in them goes.
    #[test]
    fn one_sweep_takes_all_however_many_there_are() {
        let (_folder, layout) = layout();
        for number in 0..2_000 {
            fs::create_dir_all(layout.runs("a", "f", &format!("executor-{number}")).join("c")).unwrap();
        }
        assert_eq!(sweep(&layout, &BTreeSet::new(), Duration::ZERO), Swept { removed: 2_000, stuck: 0 });
        assert!(!layout.sandboxes().join("a/frameworks/f").exists());
    }
}
