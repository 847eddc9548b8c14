//! The life of one supervising process, from the lock to the exit record, and perhaps again. Owns the order of those steps.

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

/// Exit codes of the supervising process itself; the agent reads the exit record, these are for people.
const OK: i32 = 0;
pub(super) const FAILED: i32 = 1;
pub(super) const USAGE: i32 = 2;
const NOT_MINE: i32 = 3;

/// Characters of one message, each of up to four bytes: a pipe takes 4,096 bytes in one piece.
const WORDS_MAX: usize = 1000;

/// How long killed processes may take to disappear (one that waits for a disk may take for ever).
const REAP_TIMEOUT: Duration = Duration::from_secs(5);

/// Between two attempts to write something on a full disk.
const ROOM_PAUSE: Duration = Duration::from_secs(1);

/// After a command that ran longer, a new container for the next one is not worth saving.
const SHORT: Duration = Duration::from_secs(1);

/// Of the thread that waits for the end of the container around this one.
const TIE_STACK_BYTES: usize = 128 << 10;

/// `folder` is a whole path: this process goes elsewhere. `id` is what whoever forked this process calls the container; without one, it has
/// its agent's ear alone.
pub(super) fn run(folder: &Path, id: Option<u64>) -> i32 {
    let (mut folder, mut own, mut next) = (folder.to_owned(), None, None);
    loop {
        let status = match attend(&folder, id, &mut own) {
            Ok(status) => status,
            Err(code) => return code,
        };
        // Containers inside this one are made sure of by the agent, when this process is gone.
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

/// This process, once it is ready for commands.
struct Own {
    started: Started,
    signals: SignalFd,
}

impl Own {
    fn new(id: Option<u64>) -> io::Result<Self> {
        if id.is_none() {
            // Whoever forks others has done so for all of them.
            descriptors::keep_from_children()?;
            command::heed_signals()?;
        }
        // Fails only for a leader of a process group, and then this process is apart from the agent already.
        let _already_apart = setsid();
        prctl::set_child_subreaper(true)?;
        let pid = std::process::id().cast_signed();
        let start_time = processes::stat(pid).map(|stat| stat.start_time).unwrap_or_default();
        // Whoever reads the record may send a signal at once: it must be waited for by then, and not end this process.
        Ok(Self { started: Started { pid, start_time, earlier: None }, signals: hold_signals()? })
    }
}

/// Sees one container through. Returns the wait status of its command if this process may stay for another one, else the code to end with.
fn attend(folder: &Path, id: Option<u64>, own: &mut Option<Own>) -> Result<i32, i32> {
    // Held until the very end: whoever gets the lock knows that nobody supervises any more.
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
            // Nobody else knows how it ended; that it has not begun was said.
            (Err(error), ExitRecord::Ended { .. }) if is_full(&error) => thread::sleep(ROOM_PAUSE),
            (Err(_), _) => return Err(FAILED),
        }
    }
}

/// Starts the command and waits for its end; says as well whether it was short and left nothing, if the agent wants to know. An error means
/// that it was not started.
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
    // Before there are other threads.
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
    // Looking through all processes of the host is only worth it if something was left behind.
    if !childless {
        end_stragglers(&spec, pid);
    }
    // Checks run commands in there that are not below this process.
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
    // With processes of its own, the first of them waited for the command.
    let status = voice.as_mut().and_then(Voice::status).unwrap_or(status);
    // Before the exit record: with that the agent may forget the task, and what it does not know it may sweep. This process is in the sandbox.
    gc::restart_age(Path::new("."));
    let stays = spec.stays && is_clean && began.elapsed() < SHORT;
    Ok((ExitRecord::Ended { status, kill_asked, excess }, stays))
}

/// Keeps signals from this process and its threads until they are asked for. The last two are for nobody, and must not end it either.
fn hold_signals() -> io::Result<SignalFd> {
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGUSR1, Signal::SIGUSR2] {
        signals.add(signal);
    }
    sigprocmask(SigmaskHow::SIG_BLOCK, Some(&signals), None)?;
    Ok(SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

/// Asks this process to end its command as soon as the container around it has ended; nothing of this one is left a moment later. Signals must
/// be held already.
fn end_with_outer(own: i32, folder: &Path, outer: &str) -> io::Result<()> {
    let (folder, outer) = (folder.to_owned(), PathBuf::from(outer));
    let watch = move || {
        // Without a lock there is no container.
        let _ended = records::await_end(&outer);
        let _without_grace = records::write_kill(&folder, Kill { grace_ms: 0, excess: None });
        processes::signal(own, Signal::SIGTERM);
    };
    thread::Builder::new().stack_size(TIE_STACK_BYTES).spawn(watch).map(drop)
}

/// How the command is brought to its end.
struct Ending<'a> {
    folder: &'a Path,
    spec: &'a Spec,
    pid: Pid,
    /// Set as soon as somebody asks for the end.
    force_at: Option<Instant>,
    forced: bool,
}

impl Ending<'_> {
    /// Waits until the command has ended, and sees to it when somebody asks for that, or the kernel has ended a part of it. Returns its raw
    /// wait status, and whether it left nothing behind. One thread is enough for all of this, and the end of a thread is not cheap.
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
                // What comes there is for somebody else, if for anybody: only that the other end is closed matters here.
                ready.push(PollFd::new(&input, PollFlags::empty()));
            }
            let due = memory.as_ref().and_then(Watch::due).into_iter().chain(self.due()).min();
            let pause = due.map(|due| due.saturating_duration_since(Instant::now()));
            let pause = pause.and_then(|pause| Timespec::try_from(pause).ok());
            match poll(&mut ready, pause.as_ref()) {
                Ok(_) | Err(Errno::INTR) => {}
                // It cannot fail; if it does, a pause keeps this loop from spinning.
                Err(_) => thread::sleep(Duration::from_millis(10)),
            }
            if is_tied && ready.last().is_some_and(|input| !input.revents().is_empty()) {
                is_tied = false;
                self.ask();
            }
            drop(ready);
            // The lowest number comes first: who was asked to end, and has, ended by that.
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

    /// Asks the command to end, and arranges to force it; a nearer end wins over a later one.
    fn ask(&mut self) {
        let grace_ms = match records::read_kill(self.folder) {
            Ok(Some(kill)) => kill.grace_ms,
            Ok(None) | Err(_) => self.spec.grace_ms,
        };
        let grace = Duration::from_millis(grace_ms);
        // Beyond what the clock can express it would never be forced.
        let Some(force_at) = Instant::now().checked_add(grace) else { return };
        if self.force_at.is_some_and(|known| known <= force_at) {
            return;
        }
        if self.force_at.replace(force_at).is_none() {
            self.signal_all(Signal::SIGTERM);
        }
    }

    /// When the command is to be forced, if that is still to come.
    fn due(&self) -> Option<Instant> {
        self.force_at.filter(|_| !self.forced)
    }

    /// What the command used too much of, as the agent or the kernel found.
    fn excess(&self) -> Option<Excess> {
        // The agent writes it down before it asks for the end.
        let told = self.force_at.and_then(|_| records::read_kill(self.folder).ok()??.excess);
        told.or_else(|| self.spec.confinement.groups.memory.as_ref().and_then(memory::excess))
    }

    fn signal_all(&self, signal: Signal) {
        if signal == Signal::SIGKILL && kill_group(self.spec) {
            return;
        }
        let _gone = killpg(self.pid, signal);
        // Whoever left the group is still below this process.
        for pid in processes::descendants(std::process::id().cast_signed()) {
            if getpgid(Some(Pid::from_raw(pid))) != Ok(self.pid) {
                processes::signal(pid, signal);
            }
        }
    }
}

/// Collects every child that has ended; returns the wait status of the command if it is among them, and whether no child is
/// left.
///
/// The status is taken as it is: nix collects a child that died of a real-time signal and then fails, as it has no name for
/// the signal, so that the end would be lost.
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

/// Kills all of a container in one step, if it has a group that can do that and the kernel knows how (5.14 and later). Else it kills what a group
/// finds that counts processes, and returns `false`: there may be others.
pub(crate) fn kill_group(spec: &Spec) -> bool {
    let groups = &spec.confinement.groups;
    let write = |folder: &String, file, text| std::fs::write(Path::new(folder).join(file), text).is_ok();
    if groups.unified.as_ref().is_some_and(|folder| write(folder, "cgroup.kill", "1")) {
        return true;
    }
    let counts =
        groups.pids.as_ref().filter(|folder| read_number(Path::new(folder), "pids.current") != Some(0));
    if let Some(folder) = counts {
        // Nothing more begins there while what runs is looked for.
        write(folder, "pids.max", "0");
        // Whoever was just beginning is there the second time.
        for _ in 0..2 {
            let all = std::fs::read_to_string(Path::new(folder).join("cgroup.procs")).unwrap_or_default();
            for pid in all.lines().filter_map(|line| line.parse().ok()) {
                processes::signal(pid, Signal::SIGKILL);
            }
        }
    }
    false
}

/// Kills whatever the command left behind, and waits until it is gone. All of it is below this process, wherever it was
/// started from, because orphans come to their nearest reaper.
fn end_stragglers(spec: &Spec, group: Pid) {
    let own = std::process::id().cast_signed();
    let deadline = Instant::now() + REAP_TIMEOUT;
    loop {
        kill_group(spec);
        let left = processes::descendants(own);
        // The whole group at once stops one that forks faster than it is found. The command itself is reaped, so its id
        // names the group only as long as the group has a member.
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

/// Tells the agent, if it still listens. One write, since others may say something at the same time, and shorter than what is written in
/// one piece. Returns whether it does.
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
    fn nothing_is_started_where_somebody_has_begun_and_died() {
        let folder = tempfile::tempdir().unwrap();
        records::write_started(folder.path(), Started { pid: 7, start_time: 1, earlier: None }).unwrap();
        assert_eq!(run(folder.path(), None), NOT_MINE);
    }
}
