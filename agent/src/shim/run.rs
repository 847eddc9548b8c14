//! Main loop of the shim: takes the lock, starts the command, waits for it and writes the exit record, then possibly
//! repeats this for another command.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::BorrowedFd;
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

use super::namespaces::{ResolverNamespace, StatusPipe};
use super::oom::{self, OomWatcher};
use super::page_cache::CacheSampler;
use super::reuse::ReuseListener;
use super::setup::{self, InitRunner};
use super::terminal::TerminalMaster;
use super::{command, descriptors, processes, streams};
use crate::error::shortage::retry_io;
use crate::kernel_files::read_number;
use crate::layout::{is_disk_full, reset_age};
use crate::runtime_dir::nested::has_nested;
use crate::runtime_dir::records::{self, ExceededLimitRecord, ExitRecord, KillRecord, StartRecord};
use crate::runtime_dir::spec::ContainerSpec;

/// Exit codes of the shim itself. They are only for debugging; the agent reads the exit record.
const OK: i32 = 0;
pub(crate) const FAILED: i32 = 1;
pub(crate) const USAGE: i32 = 2;
const ALREADY_LOCKED: i32 = 3;

/// Maximum characters per status line. Each takes up to four bytes, and a pipe write is atomic up to 4,096 bytes.
const MAX_LINE_CHARS: usize = 1000;

/// How long killed processes usually take to disappear at most. One that waits for a disk may take any time.
const FAST_REAP_TIME: Duration = Duration::from_secs(5);
const FAST_REAP_INTERVAL: Duration = Duration::from_millis(2);
const SLOW_REAP_INTERVAL: Duration = Duration::from_secs(1);

const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The shim is reused only after commands shorter than this. For longer ones the saving is negligible.
const MAX_RUNTIME_FOR_REUSE: Duration = Duration::from_secs(1);

/// Stack size of the thread that waits for the parent container to terminate.
const PARENT_WATCH_STACK_BYTES: usize = 128 << 10;

/// Runs the shim and returns its exit code. `dir` must be absolute, because the working directory changes. `id` is
/// the zygote's request ID; without one, the shim has its own pipe to the agent.
pub(crate) fn run(dir: &Path, id: Option<u64>) -> i32 {
    let mut dir = dir.to_owned();
    let mut state = None;
    let mut listener = None;
    loop {
        let status = match run_container(&dir, id, &mut state) {
            Ok(status) => status,
            Err(code) => return code,
        };

        // The agent finalizes nested containers only after this shim has exited.
        if has_nested(&dir) || std::env::set_current_dir("/").is_err() {
            return OK;
        }

        listener = listener.or_else(|| ReuseListener::listen(&dir).ok());
        let Some(listener) = &mut listener else { return OK };
        let Some(state) = &mut state else { return OK };
        if !send_status(id, &format!("waits {status}")) {
            return OK;
        }

        let Some(next_dir) = listener.wait(&state.signals) else { return OK };
        dir = next_dir;
        state.started.earlier = Some(processes::usage_so_far());
    }
}

/// State of the shim process once it is ready to run commands.
struct ShimState {
    started: StartRecord,
    signals: SignalFd,
    resolver: Option<ResolverNamespace>,
}

impl ShimState {
    fn new(id: Option<u64>) -> io::Result<Self> {
        if id.is_none() {
            // The zygote has already done this for the shims that it forks.
            descriptors::set_cloexec_on_all()?;
            command::restore_default_signals()?;
        }

        // Fails only for a process group leader, which is already separate from the agent.
        let _already_leader = setsid();
        prctl::set_child_subreaper(true)?;

        let pid = std::process::id().cast_signed();
        let start_time = processes::stat(pid).map(|stat| stat.start_time).unwrap_or_default();
        // Block signals before the `started` record is written: a reader may signal at once, and that must not kill the
        // shim.
        Ok(Self {
            started: StartRecord { pid, start_time, earlier: None },
            signals: block_signals()?,
            resolver: None,
        })
    }
}

/// Runs one container to completion. Returns `Ok` with the command's wait status if the shim may be reused, or `Err`
/// with the shim's exit code.
fn run_container(dir: &Path, id: Option<u64>, state: &mut Option<ShimState>) -> Result<i32, i32> {
    // Held until the very end: a process that gets the lock knows that no shim is in charge any more.
    let lock = records::try_lock(dir).map_err(|_| FAILED)?.ok_or(ALREADY_LOCKED)?;
    let has_started = records::read_started(dir).map_err(|_| FAILED)?.is_some();
    if has_started || records::read_exit(dir).map_err(|_| FAILED)?.is_some() {
        return Err(ALREADY_LOCKED);
    }

    let spec = records::read_spec(dir);
    let resolver = state.as_ref().and_then(|state| state.resolver.as_ref());
    if spec.as_ref().is_ok_and(|spec| !ResolverNamespace::suits(resolver, spec)) {
        // Nothing is recorded yet, so the agent starts a new shim.
        return Err(OK);
    }

    let outcome = spec.and_then(|spec| run_command(dir, spec, lock.file(), id, state));
    let (exit, reusable) = outcome.unwrap_or_else(|error| {
        let message = error.to_string();
        send_status(id, &format!("failed {}", message.replace('\n', " ")));
        (ExitRecord::NotStarted { message, abandoned: false }, false)
    });

    loop {
        match (records::write_reserved_exit(dir, lock.file(), &exit), &exit) {
            (Ok(()), ExitRecord::Ended { status, kill_requested: false, exceeded: None }) if reusable => {
                return Ok(*status);
            }
            (Ok(()), _) => return Err(OK),
            // Retry, because only this shim knows the exit status. A failure to start was already reported on stdout.
            (Err(error), ExitRecord::Ended { .. }) if is_disk_full(&error) => {
                thread::sleep(DISK_FULL_RETRY_INTERVAL)
            }
            (Err(_), _) => return Err(FAILED),
        }
    }
}

/// Starts the command and waits for it to exit. Also returns whether the shim can be reused: the agent asked for that,
/// and the command was short and left no processes. An error means that the command was not started.
fn run_command(
    dir: &Path,
    mut spec: ContainerSpec,
    lock: &File,
    id: Option<u64>,
    state: &mut Option<ShimState>,
) -> io::Result<(ExitRecord, bool)> {
    let secret_names = crate::runtime_dir::secrets::list_variables(&spec);
    let secret_links = crate::runtime_dir::secrets::expose(dir, &mut spec)?;
    let task_setup = setup::take(&mut spec)?;
    // Before the `started` record, after which an agent may ask for the progress.
    let init = InitRunner::new(dir, &spec, &task_setup)?;
    records::reserve_exit(lock)?;

    let ShimState { started, signals, resolver } = match state {
        Some(state) => state,
        None => state.insert(ShimState::new(id)?),
    };
    // Before the `started` record, after which other processes may join the namespace.
    let mut resolver_error = None;
    if resolver.is_none() {
        match ResolverNamespace::enter(dir, &spec) {
            Ok(entered) => *resolver = entered,
            Err(error) => resolver_error = Some(error),
        }
    }
    records::write_started(dir, *started)?;

    // Must happen before other threads exist.
    let mut stdio = streams::open(dir, &spec)?;
    if let Some(error) = resolver_error {
        // Most commands work without the names.
        let _ignored = writeln!(stdio.errors, "tepui: the DNS names of services are unavailable: {error}");
        spec.reuse_shim = false;
    }
    for link in &secret_links {
        spec.confinement.as_user(|| link.create())?;
    }
    let hint = streams::FailureHint::new(&spec, &stdio);
    setup::write_files(dir, &mut spec, &task_setup.files, &secret_names)?;
    let drain = stdio.master.take().map(TerminalMaster::serve).transpose()?;
    if let Some(parent_dir) = &spec.parent_dir {
        exit_with_parent(started.pid, dir, parent_dir)?;
    }

    let (pid, mut status_pipe) = command::start(&spec, stdio, init)?;
    let start = Instant::now();
    send_status(id, &format!("started {pid} {}", started.start_time));

    let mut waiter = CommandWaiter {
        dir,
        spec: &spec,
        pid,
        kill: KillState::NotRequested,
        deferred_signal: None,
        oom: spec.confinement.cgroups.memory.as_ref().and_then(|cgroup| OomWatcher::new(cgroup, start)),
        cache: spec.confinement.cgroups.memory.as_ref().map(|cgroup| CacheSampler::new(cgroup, start)),
        resolver: resolver.as_mut(),
    };
    let (status, childless) = waiter.wait(signals, status_pipe.as_ref().and_then(StatusPipe::exit_notifier));
    let kill_requested = waiter.kill != KillState::NotRequested;
    let exceeded = waiter.exceeded_limit();

    // Scanning all processes of the host is only worthwhile if some were left behind.
    if !childless {
        kill_descendants(&spec, pid);
    }
    // Check commands run in the cgroup but are not descendants of the shim.
    let cgroups = &spec.confinement.cgroups;
    let is_empty =
        cgroups.pids.as_ref().is_some_and(|pids| read_number(Path::new(pids), "pids.current") == Some(0));
    if !is_empty || cgroups.unified.is_some() {
        kill_cgroup(&spec);
    }
    let is_clean = childless && (is_empty || cgroups.pids.is_none());

    if let Some(drain) = drain {
        drain.wait();
    }
    // With a PID namespace, its init process reaped the command.
    let status = status_pipe.as_mut().and_then(StatusPipe::status).unwrap_or(status);
    // This waits for the relays, so that the hint follows the command's output.
    drop(status_pipe);
    if !kill_requested && let Some(hint) = hint {
        hint.print_if_failed(status, start.elapsed());
    }

    // Do this before writing the exit record, after which the agent may forget the task and garbage-collect its
    // sandbox. The working directory is the sandbox.
    reset_age(Path::new("."));
    if !kill_requested
        && exceeded.is_none()
        && let Some(message) = setup::describe_failure(dir, &spec, &task_setup, status)
    {
        return Ok((ExitRecord::NotStarted { message, abandoned: false }, false));
    }

    let reusable = spec.reuse_shim && is_clean && start.elapsed() < MAX_RUNTIME_FOR_REUSE;
    Ok((ExitRecord::Ended { status, kill_requested, exceeded }, reusable))
}

/// Blocks the signals for this process and its threads, and returns a signalfd for them. SIGUSR1 and SIGUSR2 are unused
/// but must not kill the shim.
fn block_signals() -> io::Result<SignalFd> {
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGUSR1, Signal::SIGUSR2] {
        signals.add(signal);
    }
    sigprocmask(SigmaskHow::SIG_BLOCK, Some(&signals), None)?;
    Ok(SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

/// Starts a thread that makes this shim kill its command, without a grace period, when the parent container terminates.
/// Signals must already be blocked.
fn exit_with_parent(shim_pid: i32, dir: &Path, parent_dir: &str) -> io::Result<()> {
    let dir = dir.to_owned();
    let parent_dir = PathBuf::from(parent_dir);
    let watch = move || {
        // An error means that the lock file, and so the parent, is gone.
        let _exited = retry_io(|| records::wait_for_unlock(&parent_dir));
        let _without_grace = records::write_kill(&dir, KillRecord { grace_ms: 0, exceeded: None });
        processes::signal(shim_pid, Signal::SIGTERM);
    };
    thread::Builder::new().stack_size(PARENT_WATCH_STACK_BYTES).spawn(watch).map(drop)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KillState {
    NotRequested,
    /// The stop signal has been sent.
    GracePeriod {
        sigkill_at: Instant,
    },
    /// The grace period has expired, or an OOM kill has ended it.
    Forced,
}

struct CommandWaiter<'a> {
    dir: &'a Path,
    spec: &'a ContainerSpec,
    pid: Pid,
    kill: KillState,
    /// A stop signal that only the command has received. Other processes get it when the command exits.
    deferred_signal: Option<Signal>,
    oom: Option<OomWatcher<'a>>,
    cache: Option<CacheSampler<'a>>,
    resolver: Option<&'a mut ResolverNamespace>,
}

impl CommandWaiter<'_> {
    /// Waits for the command to exit, and kills it on request or after an OOM kill. Returns its raw wait status and
    /// whether it left no processes. Everything runs on one thread, because ending a thread is not cheap.
    ///
    /// During a grace period it waits for all processes, because a shell exits on SIGTERM before its children do.
    /// `exit_notifier` becomes readable when a command below an init process has exited.
    fn wait(&mut self, signals: &SignalFd, mut exit_notifier: Option<BorrowedFd<'_>>) -> (i32, bool) {
        let spec = self.spec;
        let mut status = None;
        let mut childless = false;
        let input = io::stdin();
        let mut watches_stdin = spec.ends_with_agent;

        loop {
            let mut ready = vec![PollFd::new(signals, PollFlags::IN)];
            ready.extend(exit_notifier.map(|notifier| PollFd::from_borrowed_fd(notifier, PollFlags::IN)));
            let notifier = self.oom.as_ref().and_then(OomWatcher::notifier);
            ready.extend(notifier.map(|notifier| PollFd::from_borrowed_fd(notifier, PollFlags::IN)));
            let first_table = ready.len();
            ready.extend(self.resolver.iter().flat_map(|resolver| resolver.list_tables()));
            let mount_tables = first_table..ready.len();
            if watches_stdin {
                // Any data on stdin is meant for another process; only the hangup matters here.
                ready.push(PollFd::new(&input, PollFlags::empty()));
            }

            let due = self
                .oom
                .as_ref()
                .and_then(OomWatcher::next_poll_at)
                .into_iter()
                .chain(self.cache.as_ref().and_then(CacheSampler::next_poll_at))
                .chain(self.sigkill_deadline())
                .chain(self.resolver.as_ref().and_then(|resolver| resolver.retry_at()))
                .min();
            let timeout = due.map(|due| due.saturating_duration_since(Instant::now()));
            let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
            match poll(&mut ready, timeout.as_ref()) {
                Ok(_) | Err(Errno::INTR) => {}
                // `poll` should not fail. If it does, the pause keeps this loop from spinning.
                Err(_) => thread::sleep(Duration::from_millis(10)),
            }

            let is_stdin_closed =
                watches_stdin && ready.last().is_some_and(|input| !input.revents().is_empty());
            let has_table_changed = ready[mount_tables].iter().any(|table| !table.revents().is_empty());
            let exited_below_init = exit_notifier.is_some() && !ready[1].revents().is_empty();
            if exited_below_init {
                exit_notifier = None;
            }
            drop(ready);

            if is_stdin_closed {
                watches_stdin = false;
                self.terminate();
            }
            if let Some(resolver) = &mut self.resolver {
                resolver.maintain(self.dir, has_table_changed);
            }

            // Signals are read lowest number first, so SIGTERM precedes SIGCHLD and such an exit counts as killed.
            let info = signals.read_signal().ok().flatten();
            match info.and_then(|info| Signal::try_from(info.ssi_signo.cast_signed()).ok()) {
                Some(Signal::SIGCHLD) => {
                    let (reaped_status, has_no_children) = reap(self.pid);
                    status = status.or(reaped_status);
                    childless = has_no_children;
                }
                Some(Signal::SIGTERM | Signal::SIGINT) => self.terminate(),
                Some(_) | None => {}
            }
            let has_exited = exited_below_init || status.is_some();
            if has_exited && let Some(signal) = self.deferred_signal.take() {
                self.signal_all(signal);
            }

            let now = Instant::now();
            if let Some(cache) = &mut self.cache {
                cache.poll(now);
            }

            let must_kill = self.sigkill_deadline().is_some_and(|due| due <= now)
                || self.oom.as_mut().is_some_and(|oom| oom.poll(now));
            if must_kill && self.kill != KillState::NotRequested {
                self.kill = KillState::Forced;
            }

            let in_grace_period = self.sigkill_deadline().is_some();
            match status {
                Some(status) if childless || !in_grace_period => return (status, childless),
                None if must_kill => self.signal_all(Signal::SIGKILL),
                // This ends the PID namespace, with everything that the command left in it.
                None if exited_below_init && !in_grace_period => {
                    processes::signal(self.pid.as_raw(), Signal::SIGKILL);
                }
                _ => {}
            }
        }
    }

    /// Sends the stop signal and schedules SIGKILL. An earlier deadline overrides a later one.
    fn terminate(&mut self) {
        let grace_ms = match records::read_kill(self.dir) {
            Ok(Some(kill)) => kill.grace_ms,
            Ok(None) | Err(_) => self.spec.grace_ms,
        };

        let grace = Duration::from_millis(grace_ms);
        // A deadline that overflows the clock would never be reached.
        let Some(sigkill_at) = Instant::now().checked_add(grace) else { return };

        match &mut self.kill {
            KillState::NotRequested => {
                self.kill = KillState::GracePeriod { sigkill_at };
                self.send_stop_signal();
            }
            KillState::GracePeriod { sigkill_at: current } => *current = sigkill_at.min(*current),
            KillState::Forced => {}
        }
    }

    fn send_stop_signal(&mut self) {
        let stop_signal = self.spec.stop_signal.and_then(|number| Signal::try_from(number).ok());
        let signal = stop_signal.unwrap_or(Signal::SIGTERM);

        match self.find_main_process() {
            Some(pid) => {
                processes::signal(pid, signal);
                self.deferred_signal = Some(signal);
            }
            None => self.signal_all(signal),
        }
    }

    /// Returns the command of a Docker container, which expects to stop its own workers. A shell forwards no signals.
    fn find_main_process(&self) -> Option<i32> {
        let spec = self.spec;
        let pid = self.pid.as_raw();
        if !spec.confinement.clean_environment || spec.parent_dir.is_some() || spec.program == "/bin/sh" {
            return None;
        }
        if !spec.namespaces.as_ref()?.pid_namespace {
            return Some(pid);
        }

        // The command is the init process' oldest child.
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
        children.split_whitespace().next()?.parse().ok()
    }

    fn sigkill_deadline(&self) -> Option<Instant> {
        match self.kill {
            KillState::GracePeriod { sigkill_at } => Some(sigkill_at),
            KillState::NotRequested | KillState::Forced => None,
        }
    }

    /// Returns the limit that the command exceeded, as detected by the agent or the kernel.
    fn exceeded_limit(&mut self) -> Option<ExceededLimitRecord> {
        // The agent writes it into the kill record before sending SIGTERM.
        let reported = if self.kill == KillState::NotRequested {
            None
        } else {
            records::read_kill(self.dir).ok().flatten().and_then(|kill| kill.exceeded)
        };
        reported.or_else(|| {
            let mut cgroup = self.spec.confinement.cgroups.memory.clone()?;
            cgroup.request_bytes = cgroup.request_bytes.or_else(|| records::read_memory_request(self.dir));

            let kill = oom::read_kill(&cgroup, self.oom.as_mut())?;
            Some(self.cache.as_ref()?.discount(kill))
        })
    }

    fn signal_all(&self, signal: Signal) {
        if signal == Signal::SIGKILL && kill_cgroup(self.spec) {
            return;
        }

        let _gone = killpg(self.pid, signal);
        // Waiting out a shortage would delay SIGKILL, which may end it. `kill_descendants` finds what is missed here.
        let Ok(tree) = processes::ProcessTree::try_scan() else { return };

        // Processes that left the process group are still descendants of the shim.
        for pid in tree.descendants(std::process::id().cast_signed()) {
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
            Ok(Some((pid, wait_status))) if pid.as_raw_pid() == command.as_raw() => {
                status = Some(wait_status.as_raw())
            }
            Ok(Some(_)) | Err(Errno::INTR) => {}
            Err(Errno::CHILD) => return (status, true),
            Ok(None) | Err(_) => return (status, false),
        }
    }
}

/// Kills all processes of a container at once through `cgroup.kill` (cgroup v2, Linux 5.14 and later). If that is
/// unavailable, kills the processes listed in the `pids` cgroup and returns `false`, because there may be others.
pub(crate) fn kill_cgroup(spec: &ContainerSpec) -> bool {
    let cgroups = &spec.confinement.cgroups;
    let write = |dir: &String, file, text| std::fs::write(Path::new(dir).join(file), text).is_ok();
    if cgroups.unified.as_ref().is_some_and(|dir| write(dir, "cgroup.kill", "1")) {
        return true;
    }

    let pids_dir = cgroups.pids.as_ref().filter(|dir| read_number(Path::new(dir), "pids.current") != Some(0));
    if let Some(dir) = pids_dir {
        // Prevent forks while the processes are being listed.
        write(dir, "pids.max", "0");
        // The second pass catches processes that were being forked during the first.
        for _ in 0..2 {
            let procs = std::fs::read_to_string(Path::new(dir).join("cgroup.procs")).unwrap_or_default();
            for pid in procs.lines().filter_map(|line| line.parse().ok()) {
                processes::signal(pid, Signal::SIGKILL);
            }
        }
    }
    false
}

/// Kills all processes that the command left behind and waits until they are gone. They are all descendants of the
/// shim, because orphans are reparented to the nearest subreaper. The wait has no bound: the exit record releases the
/// container's volumes and ports to a successor.
fn kill_descendants(spec: &ContainerSpec, group: Pid) {
    let shim_pid = std::process::id().cast_signed();
    let start = Instant::now();
    loop {
        kill_cgroup(spec);
        let remaining = processes::descendants(shim_pid);
        // Killing the whole process group stops a process that forks faster than it can be found. The command is
        // already reaped, so its PID identifies the group only while the group has a member.
        if remaining.iter().any(|pid| getpgid(Some(Pid::from_raw(*pid))) == Ok(group)) {
            let _gone = killpg(group, Signal::SIGKILL);
        }
        for pid in &remaining {
            processes::signal(*pid, Signal::SIGKILL);
        }

        let (_, childless) = reap(group);
        if childless {
            return;
        }
        thread::sleep(if start.elapsed() < FAST_REAP_TIME { FAST_REAP_INTERVAL } else { SLOW_REAP_INTERVAL });
    }
}

/// Sends a status line to the agent and returns whether the agent is still reading. Uses a single write below the
/// atomic pipe size, since other shims may write concurrently.
fn send_status(id: Option<u64>, line: &str) -> bool {
    let message = id.map_or_else(|| line.to_owned(), |id| format!("{id} {line}"));
    let message: String = message.chars().take(MAX_LINE_CHARS).chain(['\n']).collect();
    let mut out = io::stdout().lock();
    out.write_all(message.as_bytes()).and_then(|()| out.flush()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_not_started_again_after_its_shim_died() {
        let dir = tempfile::tempdir().unwrap();
        records::write_started(dir.path(), StartRecord { pid: 7, start_time: 1, earlier: None }).unwrap();
        assert_eq!(run(dir.path(), None), ALREADY_LOCKED);
    }
}
