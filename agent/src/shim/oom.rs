//! OOM detection for a container's memory cgroup. The kernel kills one process, and the shim then kills the rest,
//! because a program that has lost a process is rarely still useful.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, eventfd};

use crate::kernel_files::{read_number, read_small_file};
use crate::runtime_dir::records::ExceededLimitRecord;
use crate::runtime_dir::spec::MemoryCgroup;

/// Delay before the first check. Most short commands have exited by then, and checking once is cheaper than registering
/// for OOM notifications.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(50);
/// How many times, and at what interval, to poll for the kill that follows an OOM notification.
const POLLS_AFTER_OOM: u32 = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Poll interval when notifications are unavailable or one may have been missed.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Detects OOM kills in a v1 cgroup. It is not needed in v2, where the kernel kills the whole cgroup, so the command
/// exits.
pub(super) struct OomWatcher<'a> {
    cgroup: &'a MemoryCgroup,
    notifier: Option<OomNotifier>,
    poll_at: Option<Instant>,
    polls_left: u32,
}

/// An eventfd that the kernel signals when a cgroup is out of memory.
struct OomNotifier {
    event: File,
    _control: File,
}

impl OomNotifier {
    fn register(cgroup: &Path) -> io::Result<Self> {
        let control = File::open(cgroup.join("memory.oom_control"))?;
        let event: OwnedFd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let registration = format!("{} {}", event.as_raw_fd(), control.as_raw_fd());
        fs::write(cgroup.join("cgroup.event_control"), registration)?;
        Ok(Self { event: event.into(), _control: control })
    }
}

impl<'a> OomWatcher<'a> {
    /// Returns `None` for a v2 cgroup, which needs no watching.
    pub(super) fn new(cgroup: &'a MemoryCgroup, now: Instant) -> Option<Self> {
        let poll_at = Some(now + FIRST_POLL_DELAY);
        (!cgroup.unified).then_some(Self { cgroup, notifier: None, poll_at, polls_left: 0 })
    }

    /// Returns a file descriptor that becomes readable on an OOM notification.
    pub(super) fn notifier(&self) -> Option<BorrowedFd<'_>> {
        self.notifier.as_ref().map(|notifier| notifier.event.as_fd())
    }

    /// Returns when to check even without a notification.
    pub(super) fn next_poll_at(&self) -> Option<Instant> {
        self.poll_at
    }

    /// Checks the cgroup if a check is due. Returns whether the kernel has OOM-killed a process.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        if self.notifier.as_mut().is_some_and(|notifier| notifier.event.read_exact(&mut [0; 8]).is_ok()) {
            // The notification arrives before the kernel has killed a process and counted the kill.
            self.poll_at = Some(now + POLL_INTERVAL);
            self.polls_left = POLLS_AFTER_OOM;
        }
        if self.poll_at.is_none_or(|at| now < at) {
            return false;
        }

        let is_first = self.notifier.is_none();
        if is_first {
            // Register before checking, so that no later OOM is missed.
            self.notifier = OomNotifier::register(Path::new(&self.cgroup.dir)).ok();
        }

        let oom_killed = read_exceeded_limit(self.cgroup).is_some();
        self.polls_left = if oom_killed { 0 } else { self.polls_left.saturating_sub(1) };
        self.poll_at = match self.notifier {
            Some(_) if oom_killed || !is_first => (self.polls_left > 0).then(|| now + POLL_INTERVAL),
            // An OOM just before the registration may not have been counted yet.
            Some(_) | None => Some(now + FALLBACK_POLL_INTERVAL),
        };
        oom_killed
    }
}

/// Returns the peak usage and the limit if the kernel has OOM-killed a process in the cgroup.
pub(super) fn read_exceeded_limit(cgroup: &MemoryCgroup) -> Option<ExceededLimitRecord> {
    let dir = Path::new(&cgroup.dir);
    let (counts, peak, limit) = if cgroup.unified {
        ("memory.events", "memory.peak", "memory.max")
    } else {
        ("memory.oom_control", "memory.max_usage_in_bytes", "memory.limit_in_bytes")
    };

    let counts = read_small_file(&dir.join(counts)).ok()?;
    let kills = counts.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse::<u64>().ok())?;
    if kills == 0 {
        return None;
    }

    // A command whose cgroup has siblings in its container is only limited by their common parent.
    let limited = dir
        .parent()
        .filter(|parent| read_number(dir, limit).is_none() && read_number(parent, limit).is_some());
    let limited = limited.unwrap_or(dir);
    let allowed_bytes = read_number(limited, limit).unwrap_or(u64::MAX);
    // Older kernels do not track the peak in cgroup v2.
    let used_bytes = read_number(limited, peak).unwrap_or(allowed_bytes);
    Some(ExceededLimitRecord { port: None, disk: false, threatens_volumes: false, used_bytes, allowed_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_oom_kills_count_as_exceeding_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let put = |file: &str, text: &str| fs::write(dir.path().join(file), text).unwrap();
        let cgroup = |unified| MemoryCgroup { dir: dir.path().display().to_string(), unified };
        assert_eq!((read_exceeded_limit(&cgroup(true)), read_exceeded_limit(&cgroup(false))), (None, None));
        put("memory.events", "low 0\nhigh 0\nmax 7\noom 1\noom_kill 0\noom_group_kill 0\n");
        put("memory.max", "100\n");
        assert_eq!(read_exceeded_limit(&cgroup(true)), None);
        put("memory.events", "oom 1\noom_kill 2\n");
        assert_eq!(
            read_exceeded_limit(&cgroup(true)),
            Some(ExceededLimitRecord {
                port: None,
                disk: false,
                threatens_volumes: false,
                used_bytes: 100,
                allowed_bytes: 100
            })
        );
        // The same with sibling cgroups: the limit is set on the parent.
        let own = dir.path().join("own");
        fs::create_dir(&own).unwrap();
        fs::write(own.join("memory.events"), "oom_kill 1\n").unwrap();
        fs::write(own.join("memory.max"), "max\n").unwrap();
        let exceeded = read_exceeded_limit(&MemoryCgroup { dir: own.display().to_string(), unified: true });
        assert_eq!(exceeded.map(|exceeded| exceeded.allowed_bytes), Some(100));
        put("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n");
        put("memory.limit_in_bytes", "50\n");
        put("memory.max_usage_in_bytes", "49\n");
        assert_eq!(
            read_exceeded_limit(&cgroup(false)),
            Some(ExceededLimitRecord {
                port: None,
                disk: false,
                threatens_volumes: false,
                used_bytes: 49,
                allowed_bytes: 50
            })
        );
    }

    #[test]
    fn a_check_is_due_after_a_delay_and_after_a_notification() {
        let dir = tempfile::tempdir().unwrap();
        let count = |kills| {
            fs::write(dir.path().join("memory.oom_control"), format!("under_oom 0\noom_kill {kills}\n"))
                .unwrap();
        };
        let cgroup = MemoryCgroup { dir: dir.path().display().to_string(), unified: false };
        let now = Instant::now();
        assert!(OomWatcher::new(&MemoryCgroup { unified: true, ..cgroup.clone() }, now).is_none());
        let mut watcher = OomWatcher::new(&cgroup, now).unwrap();
        count(1);
        assert!(!watcher.poll(now) && watcher.notifier().is_none());
        assert!(watcher.poll(now + FIRST_POLL_DELAY) && watcher.notifier().is_some());
        assert_eq!(watcher.next_poll_at(), None);
        count(0);
        // Simulate the kernel's notification.
        let event = watcher.notifier().unwrap().try_clone_to_owned().unwrap();
        rustix::io::write(&event, &1_u64.to_ne_bytes()).unwrap();
        assert!(!watcher.poll(now), "no process was killed yet");
        assert!(!watcher.poll(now + POLL_INTERVAL) && watcher.next_poll_at().is_some());
        count(2);
        assert!(watcher.poll(now + 2 * POLL_INTERVAL));
        assert_eq!(watcher.next_poll_at(), None);
        // The OOM happens before the registration and is counted after the first check.
        count(0);
        let mut watcher = OomWatcher::new(&cgroup, now).unwrap();
        assert!(!watcher.poll(now + FIRST_POLL_DELAY) && watcher.notifier().is_some());
        count(1);
        let due = watcher.next_poll_at().unwrap();
        assert!(watcher.poll(due));
        assert_eq!(watcher.next_poll_at(), None);
    }
}
