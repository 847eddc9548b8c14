//! The `oom_score_adj` of commands, which makes the kernel kill them before the servers of their host.
//!
//! A shim keeps the agent's value, so that it survives to report the kill. Each command raises its own before exec.

use std::os::fd::OwnedFd;
use std::sync::LazyLock;

use rustix::fs::{Mode, OFlags, open};
use tepui_agent_core::ResourceLimits;

/// The kernel adds a thousandth of the host's memory to a process' size for each point.
const MAX_ADJUSTMENT: i16 = 1000;
/// The distance between an agent and its tasks. A larger one would also make all tasks die before a program that has
/// taken most of the host's memory.
const MIN_DISTANCE: i16 = 300;
/// A task that can exceed its request by no more than this, such as a process of a quiet stream, is ranked by its size.
/// The kernel would otherwise kill many of them for the little memory that each frees.
const MAX_MINOR_EXCESS_BYTES: u64 = 1 << 30;

/// Returns the value for a task of this agent.
pub(crate) fn choose_for_task(limits: &ResourceLimits) -> i16 {
    static AGENT: LazyLock<i16> = LazyLock::new(|| open_own().and_then(|file| read(&file)).unwrap_or(0));
    choose(*AGENT, limits)
}

/// Gives a helper that the agent has started the value of a task, in place of the agent's own.
pub(crate) fn raise_helper(pid: u32) {
    let value = choose_for_task(&ResourceLimits::default());
    let _has_exited = std::fs::write(format!("/proc/{pid}/oom_score_adj"), value.to_string());
}

fn choose(agent: i16, limits: &ResourceLimits) -> i16 {
    // Only such a task can take memory that was promised to others.
    let may_exceed_request = limits.mem_limit_bytes.saturating_sub(limits.mem_bytes) > MAX_MINOR_EXCESS_BYTES;
    if may_exceed_request { MAX_ADJUSTMENT } else { (agent + MIN_DISTANCE).clamp(0, MAX_ADJUSTMENT) }
}

/// Raises the value of this process to at least `minimum`. It does not allocate, so it can run between fork and exec.
/// The child of a `vfork` changes only its own value.
pub(super) fn raise(minimum: i16) {
    let Some(file) = open_own() else { return };
    if read(&file).is_some_and(|own| own >= minimum) {
        return;
    }

    let mut text = [0; 8];
    let mut cursor = std::io::Cursor::new(&mut text[..]);
    let _fits = std::io::Write::write_fmt(&mut cursor, format_args!("{minimum}"));
    // The kernel lets every process raise its value, and stops reading at the first NUL.
    let _unsupported = rustix::io::write(&file, &text);
}

fn open_own() -> Option<OwnedFd> {
    open(c"/proc/self/oom_score_adj", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).ok()
}

fn read(file: &OwnedFd) -> Option<i16> {
    let mut text = [0; 8];
    let length = rustix::io::pread(file, &mut text[..], 0).ok()?;
    str::from_utf8(&text[..length]).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_task_is_never_protected_and_goes_before_its_agent() {
        let fixed = ResourceLimits { mem_bytes: 1, mem_limit_bytes: 1, ..ResourceLimits::default() };
        assert_eq!([-1000, -900, -100, 0, 900].map(|agent| choose(agent, &fixed)), [0, 0, 200, 300, 1000]);

        let with_excess = |bytes: u64| choose(-900, &ResourceLimits { mem_limit_bytes: 1 + bytes, ..fixed });
        assert_eq!([MAX_MINOR_EXCESS_BYTES, MAX_MINOR_EXCESS_BYTES + 1].map(with_excess), [0, 1000]);
    }

    #[test]
    fn a_helper_goes_before_its_agent() {
        let mut helper = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        raise_helper(helper.id());
        let value = std::fs::read_to_string(format!("/proc/{}/oom_score_adj", helper.id())).unwrap();
        helper.wait().unwrap();

        let own = read(&open_own().unwrap()).unwrap();
        assert_eq!(value.trim().parse(), Ok((own + MIN_DISTANCE).clamp(0, MAX_ADJUSTMENT)));
    }
}
