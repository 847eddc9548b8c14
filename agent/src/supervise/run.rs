//! Main loop of the shim: takes the lock, starts the command, waits for it and writes the exit record, then possibly
//! repeats this for another command.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, killpg, sigprocmask};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getpgid, setsid};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{WaitOptions, wait};

use super::memory::{self, Watch};
use super::next::Next;
use super::records::{self, Excess, ExitRecord, Kill, Spec, Started};
use super::terminal::Held;
use super::view::Voice;
use super::{command, descriptors, processes, streams};
use crate::containerizer::{has_inner, read_number};
use crate::gc;
use crate::layout::is_full;

/// Exit codes of the shim itself. They are only for debugging; the agent reads the exit record.
const OK: i32 = 0;
pub(super) const FAILED: i32 = 1;
pub(super) const USAGE: i32 = 2;
const NOT_MINE: i32 = 3;

/// Maximum characters per status line. Each takes up to four bytes, and a pipe write is atomic up to 4,096 bytes.
const WORDS_MAX: usize = 1000;

/// How long killed processes may take to disappear. One that waits for a disk may never do so.
const REAP_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry interval for writing to a full disk.
const ROOM_PAUSE: Duration = Duration::from_secs(1);

/// The shim is reused only after commands shorter than this. For longer ones the saving is negligible.
const SHORT: Duration = Duration::from_secs(1);

/// Stack size of the thread that waits for the parent container to terminate.
const TIE_STACK_BYTES: usize = 128 << 10;

/// Runs the shim and returns its exit code. `folder` must be absolute, because the working directory changes. `id` is
/// the zygote's request ID; without one, the shim has its own pipe to the agent.
pub(super) fn run(folder: &Path, id: Option<u64>) -> i32 {
    let (mut folder, mut own, mut next) = (folder.to_owned(), None, None);
    loop {
        let status = match attend(&folder, id, &mut own) {
            Ok(status) => status,
            Err(code) => return code,
        };
        // The agent finalizes nested containers only after this shim has exited.
        if has_inner(&folder) || std::env::set_current_dir("/").is_err() {
            return OK;
        }
        next = next.or_else(|| Next::listen(&folder).ok());
        let (Some(next), Some(own)) = (&mut next, &mut own) else { return OK };
        match say(id, &format!("waits {status}")).then(|| next.wait(&own.signals)).flatten() {
            Some(other) => (folder, own.started.earlier) = (other, Some(processes::so_far())),
            None => return OK,
        }
    }
}

/// State of the shim process once it is ready to run commands.
struct Own {
    started: Started,
    signals: SignalFd,
}

impl Own {
    fn new(id: Option<u64>) -> io::Result<Self> {
        if id.is_none() {
            // The zygote has already done this for the shims that it forks.
            descriptors::keep_from_children()?;
            command::heed_signals()?;
        }
        // Fails only for a process group leader, which is already separate from the agent.
        let _already_apart = setsid();
        prctl::set_child_subreaper(true)?;
        let pid = std::process::id().cast_signed();
        let start_time = processes::stat(pid).map(|stat| stat.start_time).unwrap_or_default();
        // Block signals before the `started` record is written: a reader may signal at once, and that must not kill the
        // shim.
        Ok(Self { started: Started { pid, start_time, earlier: None }, signals: hold_signals()? })
    }
}

/// Runs one container to completion. Returns `Ok` with the command's wait status if the shim may be reused, or `Err`
/// with the shim's exit code.
fn attend(folder: &Path, id: Option<u64>, own: &mut Option<Own>) -> Result<i32, i32> {
    // Held until the very end: a process that gets the lock knows that no shim is in charge any more.
    let lock = records::try_lock(folder).map_err(|_| FAILED)?.ok_or(NOT_MINE)?;
    let has_begun = records::read_started(folder).map_err(|_| FAILED)?.is_some();
    if has_begun || records::read_exit(folder).map_err(|_| FAILED)?.is_some() {
        return Err(NOT_MINE);
    }
    let (exit, stays) = supervise(folder, &lock, id, own).unwrap_or_else(|error| {
        let message = error.to_string();
        say(id, &format!("failed {}", message.replace('\n', " ")));
        (ExitRecord::NotStarted { message, left: false }, false)
    });
    loop {
        match (records::write_reserved_exit(folder, &lock, &exit), &exit) {
            (Ok(()), ExitRecord::Ended { status, kill_asked: false, excess: None }) if stays => {
                return Ok(*status);
            }
            (Ok(()), _) => return Err(OK),
            // Retry, because only this shim knows the exit status. A failure to start was already reported on stdout.
            (Err(error), ExitRecord::Ended { .. }) if is_full(&error) => thread::sleep(ROOM_PAUSE),
            (Err(_), _) => return Err(FAILED),
        }
    }
}

/// Starts the command and waits for it to exit. Also returns whether the shim can be reused: the agent asked for that,
/// and the command was short and left no processes. An error means that the command was not started.
fn supervise(
    folder: &Path,
    lock: &File,
    id: Option<u64>,
    own: &mut Option<Own>,
) -> io::Result<(ExitRecord, bool)> {
    let spec = records::read_spec(folder)?;
    records::reserve_exit(lock)?;
    let Own { started, signals } = match own {
        Some(own) => own,
        None => own.insert(Own::new(id)?),
    };
    records::write_started(folder, *started)?;
    // Must happen before other threads exist.
    let mut ends = streams::open(folder, &spec)?;
    let silence = ends.held.take().map(Held::serve).transpose()?;
    if let Some(outer) = &spec.outer {
        end_with_outer(started.pid, folder, outer)?;
    }
    let (pid, mut voice) = command::start(&spec, ends)?;
    let began = Instant::now();
    say(id, &format!("started {pid} {}", started.start_time));
    let mut ending = Ending { folder, spec: &spec, pid, force_at: None, forced: false };
    let (status, childless) = ending.wait(signals);
    let (kill_asked, excess) = (ending.force_at.is_some(), ending.excess());
    // Scanning all processes of the host is only worthwhile if some were left behind.
    if !childless {
        end_stragglers(&spec, pid);
    }
    // Check commands run in the cgroup but are not descendants of the shim.
    let groups = &spec.confinement.groups;
    let is_empty =
        groups.pids.as_ref().is_some_and(|pids| read_number(Path::new(pids), "pids.current") == Some(0));
    if !is_empty || groups.unified.is_some() {
        kill_group(&spec);
    }
    let is_clean = childless && (is_empty || groups.pids.is_none());
    if let Some(silence) = silence {
        silence.wait();
    }
    // With a PID namespace, its init process reaped the command.
    let status = voice.as_mut().and_then(Voice::status).unwrap_or(status);
    // Do this before writing the exit record, after which the agent may forget the task and garbage-collect its
    // sandbox. The working directory is the sandbox.
    gc::restart_age(Path::new("."));
    let stays = spec.stays && is_clean && began.elapsed() < SHORT;
    Ok((ExitRecord::Ended { status, kill_asked, excess }, stays))
}

/// Blocks the signals for this process and its threads, and returns a signalfd for them. SIGUSR1 and SIGUSR2 are unused
/// but must not kill the shim.
fn hold_signals() -> io::Result<SignalFd> {
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGUSR1, Signal::SIGUSR2] {
        signals.add(signal);
    }
    sigprocmask(SigmaskHow::SIG_BLOCK, Some(&signals), None)?;
    Ok(SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

/// Starts a thread that makes this shim kill its command, without a grace period, when the parent container terminates.
/// Signals must already be blocked.
fn end_with_outer(own: i32, folder: &Path, outer: &str) -> io::Result<()> {
    let (folder, outer) = (folder.to_owned(), PathBuf::from(outer));
    let watch = move || {
        // An error means that the lock file, and so the parent, is gone.
        let _ended = records::await_end(&outer);
        let _without_grace = records::write_kill(&folder, Kill { grace_ms: 0, excess: None });
        processes::signal(own, Signal::SIGTERM);
    };
    thread::Builder::new().stack_size(TIE_STACK_BYTES).spawn(watch).map(drop)
}

/// State of waiting for the command and killing it.
struct Ending<'a> {
    folder: &'a Path,
    spec: &'a Spec,
    pid: Pid,
    /// Deadline for SIGKILL; set when a kill is requested.
    force_at: Option<Instant>,
    forced: bool,
}

impl Ending<'_> {
    /// Waits for the command to exit, and kills it on request or after an OOM kill. Returns its raw wait status and
    /// whether it left no processes. Everything runs on one thread, because ending a thread is not cheap.
    fn wait(&mut self, signals: &SignalFd) -> (i32, bool) {
        let spec = self.spec;
        let input = io::stdin();
        let mut is_tied = spec.ends_with_agent;
        let mut memory =
            spec.confinement.groups.memory.as_ref().and_then(|group| Watch::new(group, Instant::now()));
        loop {
            let mut ready = vec![PollFd::new(signals, PollFlags::IN)];
            let alarm = memory.as_ref().and_then(Watch::alarm);
            ready.extend(alarm.map(|alarm| PollFd::from_borrowed_fd(alarm, PollFlags::IN)));
            if is_tied {
                // Any data on stdin is meant for another process; only the hangup matters here.
                ready.push(PollFd::new(&input, PollFlags::empty()));
            }
            let due = memory.as_ref().and_then(Watch::due).into_iter().chain(self.due()).min();
            let pause = due.map(|due| due.saturating_duration_since(Instant::now()));
            let pause = pause.and_then(|pause| Timespec::try_from(pause).ok());
            match poll(&mut ready, pause.as_ref()) {
                Ok(_) | Err(Errno::INTR) => {}
                // `poll` should not fail. If it does, the pause keeps this loop from spinning.
                Err(_) => thread::sleep(Duration::from_millis(10)),
            }
            if is_tied && ready.last().is_some_and(|input| !input.revents().is_empty()) {
                is_tied = false;
                self.ask();
            }
            drop(ready);
            // Signals are read lowest number first, so SIGTERM precedes SIGCHLD and such an exit counts as killed.
            let heard = signals.read_signal().ok().flatten();
            match heard.and_then(|heard| Signal::try_from(heard.ssi_signo.cast_signed()).ok()) {
                Some(Signal::SIGCHLD) => {
                    if let (Some(status), childless) = reap(self.pid) {
                        return (status, childless);
                    }
                }
                Some(Signal::SIGTERM | Signal::SIGINT) => self.ask(),
                Some(_) | None => {}
            }
            let now = Instant::now();
            if self.due().is_some_and(|due| due <= now) {
                self.forced = true;
                self.signal_all(Signal::SIGKILL);
            }
            if memory.as_mut().is_some_and(|memory| memory.look(now)) {
                self.signal_all(Signal::SIGKILL);
            }
        }
    }

    /// Sends SIGTERM to the command and schedules SIGKILL. An earlier deadline overrides a later one.
    fn ask(&mut self) {
        let grace_ms = match records::read_kill(self.folder) {
            Ok(Some(kill)) => kill.grace_ms,
            Ok(None) | Err(_) => self.spec.grace_ms,
        };
        let grace = Duration::from_millis(grace_ms);
        // A deadline that overflows the clock would never be reached.
        let Some(force_at) = Instant::now().checked_add(grace) else { return };
        if self.force_at.is_some_and(|known| known <= force_at) {
            return;
        }
        if self.force_at.replace(force_at).is_none() {
            self.signal_all(Signal::SIGTERM);
        }
    }

    /// Returns the deadline for SIGKILL, if it is still pending.
    fn due(&self) -> Option<Instant> {
        self.force_at.filter(|_| !self.forced)
    }

    /// Returns the limit that the command exceeded, as detected by the agent or the kernel.
    fn excess(&self) -> Option<Excess> {
        // The agent writes it into the kill record before sending SIGTERM.
        let told = self.force_at.and_then(|_| records::read_kill(self.folder).ok()??.excess);
        told.or_else(|| self.spec.confinement.groups.memory.as_ref().and_then(memory::excess))
    }

    fn signal_all(&self, signal: Signal) {
        if signal == Signal::SIGKILL && kill_group(self.spec) {
            return;
        }
        let _gone = killpg(self.pid, signal);
        // Processes that left the process group are still descendants of the shim.
        for pid in processes::descendants(std::process::id().cast_signed()) {
            if getpgid(Some(Pid::from_raw(pid))) != Ok(self.pid) {
                processes::signal(pid, signal);
            }
        }
    }
}

/// Reaps all exited children. Returns the command's wait status if it is among them, and whether no child is left.
///
/// Uses the raw status: nix reaps a child that died of a real-time signal and then fails because it has no name for the
/// signal, which would lose the exit.
fn reap(command: Pid) -> (Option<i32>, bool) {
    let mut status = None;
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, ended))) if pid.as_raw_pid() == command.as_raw() => status = Some(ended.as_raw()),
            Ok(Some(_)) | Err(Errno::INTR) => {}
            Err(Errno::CHILD) => return (status, true),
            Ok(None) | Err(_) => return (status, false),
        }
    }
}

/// Kills all processes of a container at once through `cgroup.kill` (cgroup v2, Linux 5.14 and later). If that is
/// unavailable, kills the processes listed in the `pids` cgroup and returns `false`, because there may be others.
pub(crate) fn kill_group(spec: &Spec) -> bool {
    let groups = &spec.confinement.groups;
    let write = |folder: &String, file, text| std::fs::write(Path::new(folder).join(file), text).is_ok();
    if groups.unified.as_ref().is_some_and(|folder| write(folder, "cgroup.kill", "1")) {
        return true;
    }
    let counts =
        groups.pids.as_ref().filter(|folder| read_number(Path::new(folder), "pids.current") != Some(0));
    if let Some(folder) = counts {
        // Prevent forks while the processes are being listed.
        write(folder, "pids.max", "0");
        // The second pass catches processes that were being forked during the first.
        for _ in 0..2 {
            let all = std::fs::read_to_string(Path::new(folder).join("cgroup.procs")).unwrap_or_default();
            for pid in all.lines().filter_map(|line| line.parse().ok()) {
                processes::signal(pid, Signal::SIGKILL);
            }
        }
    }
    false
}

/// Kills all processes that the command left behind and waits until they are gone. They are all descendants of the
/// shim, because orphans are reparented to the nearest subreaper.
fn end_stragglers(spec: &Spec, group: Pid) {
    let own = std::process::id().cast_signed();
    let deadline = Instant::now() + REAP_TIMEOUT;
    loop {
        kill_group(spec);
        let left = processes::descendants(own);
        // Killing the whole process group stops a process that forks faster than it can be found. The command is
        // already reaped, so its PID identifies the group only while the group has a member.
        if left.iter().any(|pid| getpgid(Some(Pid::from_raw(*pid))) == Ok(group)) {
            let _gone = killpg(group, Signal::SIGKILL);
        }
        for pid in &left {
            processes::signal(*pid, Signal::SIGKILL);
        }
        let (_, childless) = reap(group);
        if childless || Instant::now() > deadline {
            return;
        }
        thread::sleep(Duration::from_millis(2));
    }
}

/// Sends a status line to the agent and returns whether the agent is still reading. Uses a single write below the
/// atomic pipe size, since other shims may write concurrently.
fn say(id: Option<u64>, line: &str) -> bool {
    let whole = id.map_or_else(|| line.to_owned(), |id| format!("{id} {line}"));
    let whole: String = whole.chars().take(WORDS_MAX).chain(['\n']).collect();
    let mut out = io::stdout().lock();
    out.write_all(whole.as_bytes()).and_then(|()| out.flush()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_not_started_again_after_its_shim_died() {
        let folder = tempfile::tempdir().unwrap();
        records::write_started(folder.path(), Started { pid: 7, start_time: 1, earlier: None }).unwrap();
        assert_eq!(run(folder.path(), None), NOT_MINE);
    }
}
