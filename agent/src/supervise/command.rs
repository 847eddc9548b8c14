//! Spawns a task's command from the shim, including the setup between fork and exec.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{SigHandler, SigSet, SigmaskHow, Signal, signal, sigprocmask};
use nix::unistd::{Pid, chdir, setsid};
use rustix::process::ioctl_tiocsctty;

use super::confinement::Ready;
use super::records::{self, Spec};
use super::streams::Ends;
use super::vfork;
use super::view::{self, Joined, Voice};

/// Which namespaces the command runs in.
enum Way {
    /// Those of the shim.
    None,
    New(view::Ready),
    /// Those of the parent container.
    Joined(Joined),
}

impl Way {
    fn of(spec: &Spec) -> io::Result<Self> {
        match (&spec.view, &spec.outer) {
            (None, _) => Ok(Self::None),
            (Some(view), None) => view.ready().map(Self::New),
            (Some(view), Some(_)) if view.around.is_some() => view.ready().map(Self::New),
            (Some(view), Some(outer)) => {
                let started = records::read_started(Path::new(outer))?;
                let gone = || io::Error::other("the parent container is not running");
                view.join(started.ok_or_else(gone)?.pid).map(Self::Joined)
            }
        }
    }

    /// Selects the PID namespace of the next child. Returns the previous namespace, for restoring it.
    fn set_out(&self) -> io::Result<Option<File>> {
        match self {
            Self::None => Ok(None),
            Self::New(view) => view.unshare_processes(),
            Self::Joined(joined) => joined.join_processes(),
        }
    }

    /// Enters the namespaces. Runs between fork and exec.
    fn go(&self, folder: &CStr) -> io::Result<()> {
        match self {
            Self::None => Ok(()),
            Self::New(view) => view.enter(),
            Self::Joined(joined) => joined.enter().and_then(|()| Ok(chdir(folder)?)),
        }
    }
}

/// Starts the command of a container. If it gets new namespaces, also returns the status pipe, on which the init
/// process of its PID namespace (if it has one) reports the wait status.
///
/// # Errors
/// The command was not started.
pub(super) fn start(spec: &Spec, ends: Ends) -> io::Result<(Pid, Option<Voice>)> {
    let at_start =
        |error: &io::Error| format!("failed to start {} in {}: {error}", spec.program, spec.sandbox);
    if vfork::suits(spec) {
        let pid =
            vfork::start(spec, &ends).map_err(|error| io::Error::new(error.kind(), at_start(&error)))?;
        return Ok((pid, None));
    }
    let way = Way::of(spec)?;
    let mut voice = if let Way::New(view) = &way { Some(view.voice()?) } else { None };
    let aside = way.set_out()?;
    let mut command = command(spec, ends, way)?;
    let started = command.spawn();
    view::back(aside)?;
    // From here on, only the child holds the write end of the status pipe.
    drop(command);
    let child = started.map_err(|error| {
        let reason = match voice.as_mut().and_then(Voice::failure) {
            Some(step) => format!("failed to {step}: {error}"),
            None => at_start(&error),
        };
        io::Error::new(error.kind(), reason)
    })?;
    Ok((Pid::from_raw(child.id().cast_signed()), voice))
}

fn command(spec: &Spec, ends: Ends, way: Way) -> io::Result<Command> {
    let mut command = Command::new(&spec.program);
    if let Some(name) = &spec.name {
        command.arg0(name);
    }
    command
        .args(&spec.arguments)
        .envs(spec.environment.iter().map(|(name, value)| (name, value)))
        .stdin(ends.input)
        .stdout(ends.output)
        .stderr(ends.errors);
    if ends.terminal.is_none() {
        // Not with a terminal: a session leader gets its own process group anyway.
        command.process_group(0);
    }
    let folder = CString::new(spec.view.as_ref().map_or("", |view| &view.folder))?;
    confine(&mut command, spec.confinement.ready()?, ends.terminal, way, folder);
    Ok(command)
}

/// Resets the signal mask and SIGPIPE in a child. It inherits blocked and ignored signals, so SIGTERM would otherwise
/// stay pending forever. Makes only system calls.
#[expect(unsafe_code, reason = "signal dispositions are process-wide")]
pub(super) fn reset_signals() -> io::Result<()> {
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
    // SAFETY: no handler function is installed.
    unsafe { signal(Signal::SIGPIPE, SigHandler::SigDfl) }?;
    Ok(())
}

#[expect(unsafe_code, reason = "only the child, between fork and exec, can confine itself")]
fn confine(command: &mut Command, confinement: Ready, terminal: Option<File>, way: Way, folder: CString) {
    let take_on = move || {
        reset_signals()?;
        if let Some(terminal) = &terminal {
            setsid()?;
            ioctl_tiocsctty(terminal)?;
        }
        way.go(&folder)?;
        confinement.take_on()
    };
    // SAFETY: between fork and exec the child only makes system calls with prepared data and converts error numbers. It
    // does not allocate or take locks. The libc calls that change the user synchronize with other threads, but the
    // child has none.
    unsafe { command.pre_exec(take_on) };
}

/// Restores the default signal dispositions of this process, and so of the commands that it and its children start.
/// Otherwise the tasks of an agent started with `nohup` would ignore SIGHUP.
///
/// # Errors
/// A system call fails.
#[expect(unsafe_code, reason = "signal dispositions are process-wide")]
pub(super) fn heed_signals() -> io::Result<()> {
    for number in Signal::iterator() {
        // SIGKILL and SIGSTOP cannot be changed. SIGPIPE would kill this process on its first write after the agent has
        // exited.
        if !matches!(number, Signal::SIGKILL | Signal::SIGSTOP | Signal::SIGPIPE) {
            // SAFETY: no handler function is installed.
            unsafe { signal(number, SigHandler::SigDfl) }?;
        }
    }
    Ok(())
}
