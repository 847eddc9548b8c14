//! OOM detection for a container's memory cgroup. The kernel kills one process, and the shim then kills the rest,
//! because a program that has lost a process is rarely still useful.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, eventfd};

use super::records::{Excess, MemoryGroup};
use crate::containerizer::{read_number, read_short};

/// Delay before the first check. Most short commands have exited by then, and checking once is cheaper than registering
/// for OOM notifications.
const FIRST_LOOK: Duration = Duration::from_millis(50);
/// How many times, and at what interval, to poll for the kill that follows an OOM notification.
const LOOKS: u32 = 200;
const LOOK_PAUSE: Duration = Duration::from_millis(5);
/// Poll interval when notifications are unavailable or one may have been missed.
const UNTOLD_PAUSE: Duration = Duration::from_secs(1);

/// Detects OOM kills in a v1 cgroup. It is not needed in v2, where the kernel kills the whole cgroup, so the command
/// exits.
pub(super) struct Watch<'a> {
    group: &'a MemoryGroup,
    alarm: Option<Alarm>,
    look_at: Option<Instant>,
    looks_left: u32,
}

/// An eventfd that the kernel signals when a cgroup is out of memory.
struct Alarm {
    event: File,
    _control: File,
}

impl Alarm {
    fn set(group: &Path) -> io::Result<Self> {
        let control = File::open(group.join("memory.oom_control"))?;
        let event: OwnedFd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let wish = format!("{} {}", event.as_raw_fd(), control.as_raw_fd());
        fs::write(group.join("cgroup.event_control"), wish)?;
        Ok(Self { event: event.into(), _control: control })
    }
}

impl<'a> Watch<'a> {
    /// Returns `None` for a v2 cgroup, which needs no watching.
    pub(super) fn new(group: &'a MemoryGroup, now: Instant) -> Option<Self> {
        let look_at = Some(now + FIRST_LOOK);
        (!group.unified).then_some(Self { group, alarm: None, look_at, looks_left: 0 })
    }

    /// Returns a file descriptor that becomes readable on an OOM notification.
    pub(super) fn alarm(&self) -> Option<BorrowedFd<'_>> {
        self.alarm.as_ref().map(|alarm| alarm.event.as_fd())
    }

    /// Returns when to check even without a notification.
    pub(super) fn due(&self) -> Option<Instant> {
        self.look_at
    }

    /// Checks the cgroup if a check is due. Returns whether the kernel has OOM-killed a process.
    pub(super) fn look(&mut self, now: Instant) -> bool {
        if self.alarm.as_mut().is_some_and(|alarm| alarm.event.read_exact(&mut [0; 8]).is_ok()) {
            // The notification arrives before the kernel has killed a process and counted the kill.
            (self.look_at, self.looks_left) = (Some(now + LOOK_PAUSE), LOOKS);
        }
        if self.look_at.is_none_or(|at| now < at) {
            return false;
        }
        let is_first = self.alarm.is_none();
        if is_first {
            // Register before checking, so that no later OOM is missed.
            self.alarm = Alarm::set(Path::new(&self.group.folder)).ok();
        }
        let ended = excess(self.group).is_some();
        self.looks_left = if ended { 0 } else { self.looks_left.saturating_sub(1) };
        self.look_at = match self.alarm {
            Some(_) if ended || !is_first => (self.looks_left > 0).then(|| now + LOOK_PAUSE),
            // An OOM just before the registration may not have been counted yet.
            Some(_) | None => Some(now + UNTOLD_PAUSE),
        };
        ended
    }
}

/// Returns the peak usage and the limit if the kernel has OOM-killed a process in the cgroup.
pub(super) fn excess(group: &MemoryGroup) -> Option<Excess> {
    let folder = Path::new(&group.folder);
    let (counts, peak, limit) = if group.unified {
        ("memory.events", "memory.peak", "memory.max")
    } else {
        ("memory.oom_control", "memory.max_usage_in_bytes", "memory.limit_in_bytes")
    };
    let counts = read_short(&folder.join(counts)).ok()?;
    let ended = counts.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse::<u64>().ok())?;
    if ended == 0 {
        return None;
    }
    // A command whose cgroup has siblings in its container is only limited by their common parent.
    let limited = folder
        .parent()
        .filter(|all| read_number(folder, limit).is_none() && read_number(all, limit).is_some());
    let limited = limited.unwrap_or(folder);
    let allowed_bytes = read_number(limited, limit).unwrap_or(u64::MAX);
    // Older kernels do not track the peak in cgroup v2.
    let used_bytes = read_number(limited, peak).unwrap_or(allowed_bytes);
    Some(Excess { port: None, disk: false, used_bytes, allowed_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_oom_kills_count_as_exceeding_the_limit() {
        let folder = tempfile::tempdir().unwrap();
        let put = |file: &str, text: &str| fs::write(folder.path().join(file), text).unwrap();
        let group = |unified| MemoryGroup { folder: folder.path().display().to_string(), unified };
        assert_eq!((excess(&group(true)), excess(&group(false))), (None, None));
        put("memory.events", "low 0\nhigh 0\nmax 7\noom 1\noom_kill 0\noom_group_kill 0\n");
        put("memory.max", "100\n");
        assert_eq!(excess(&group(true)), None);
        put("memory.events", "oom 1\noom_kill 2\n");
        assert_eq!(
            excess(&group(true)),
            Some(Excess { port: None, disk: false, used_bytes: 100, allowed_bytes: 100 })
        );
        // The same with sibling cgroups: the limit is set on the parent.
        let own = folder.path().join("own");
        fs::create_dir(&own).unwrap();
        fs::write(own.join("memory.events"), "oom_kill 1\n").unwrap();
        fs::write(own.join("memory.max"), "max\n").unwrap();
        let found = excess(&MemoryGroup { folder: own.display().to_string(), unified: true });
        assert_eq!(found.map(|found| found.allowed_bytes), Some(100));
        put("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n");
        put("memory.limit_in_bytes", "50\n");
        put("memory.max_usage_in_bytes", "49\n");
        assert_eq!(
            excess(&group(false)),
            Some(Excess { port: None, disk: false, used_bytes: 49, allowed_bytes: 50 })
        );
    }

    #[test]
    fn a_check_is_due_after_a_delay_and_after_a_notification() {
        let folder = tempfile::tempdir().unwrap();
        let count = |ended| {
            fs::write(folder.path().join("memory.oom_control"), format!("under_oom 0\noom_kill {ended}\n"))
                .unwrap();
        };
        let group = MemoryGroup { folder: folder.path().display().to_string(), unified: false };
        let now = Instant::now();
        assert!(Watch::new(&MemoryGroup { unified: true, ..group.clone() }, now).is_none());
        let mut watch = Watch::new(&group, now).unwrap();
        count(1);
        assert!(!watch.look(now) && watch.alarm().is_none());
        assert!(watch.look(now + FIRST_LOOK) && watch.alarm().is_some());
        assert_eq!(watch.due(), None);
        count(0);
        // Simulate the kernel's notification.
        let event = watch.alarm().unwrap().try_clone_to_owned().unwrap();
        rustix::io::write(&event, &1_u64.to_ne_bytes()).unwrap();
        assert!(!watch.look(now), "no process was killed yet");
        assert!(!watch.look(now + LOOK_PAUSE) && watch.due().is_some());
        count(2);
        assert!(watch.look(now + 2 * LOOK_PAUSE));
        assert_eq!(watch.due(), None);
        // The OOM happens before the registration and is counted after the first check.
        count(0);
        let mut watch = Watch::new(&group, now).unwrap();
        assert!(!watch.look(now + FIRST_LOOK) && watch.alarm().is_some());
        count(1);
        let due = watch.due().unwrap();
        assert!(watch.look(due));
        assert_eq!(watch.due(), None);
    }
}
