//! The step from a supervising process to the program of a task. Owns what happens to a child before it is that program.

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

/// How the command comes to see what it is to see.
enum Way {
    /// As this process does.
    None,
    New(view::Ready),
    /// As the container around it.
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
                let gone = || io::Error::other("the container around it does not run");
                view.join(started.ok_or_else(gone)?.pid).map(Self::Joined)
            }
        }
    }

    /// Prepares what happens to the next child; what is returned undoes that.
    fn set_out(&self) -> io::Result<Option<File>> {
        match self {
            Self::None => Ok(None),
            Self::New(view) => view.unshare_processes(),
            Self::Joined(joined) => joined.join_processes(),
        }
    }

    /// Between fork and exec.
    fn go(&self, folder: &CStr) -> io::Result<()> {
        match self {
            Self::None => Ok(()),
            Self::New(view) => view.enter(),
            Self::Joined(joined) => joined.enter().and_then(|()| Ok(chdir(folder)?)),
        }
    }
}

/// Starts the command of a container. If it has processes of its own, another one will tell how it ended.
///
/// # Errors
/// There is no command.
pub(super) fn start(spec: &Spec, ends: Ends) -> io::Result<(Pid, Option<Voice>)> {
    let at_start = |error: &io::Error| format!("start {} in {}: {error}", spec.program, spec.sandbox);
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
    // Nobody but the child has the other end of the voice from here on.
    drop(command);
    let child = started.map_err(|error| {
        let reason = match voice.as_mut().and_then(Voice::failure) {
            Some(step) => format!("{step}: {error}"),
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
        // The leader of a session has a group of its own anyway.
        command.process_group(0);
    }
    let folder = CString::new(spec.view.as_ref().map_or("", |view| &view.folder))?;
    confine(&mut command, spec.confinement.ready()?, ends.terminal, way, folder);
    Ok(command)
}

/// For a child, which inherits which signals are blocked or ignored: without this a SIGTERM would wait for ever. Only system calls.
#[expect(unsafe_code, reason = "what signals do belongs to the whole process")]
pub(super) fn reset_signals() -> io::Result<()> {
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
    // SAFETY: no handler is set that could run.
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
    // SAFETY: between fork and exec the child makes system calls with what was prepared before, and turns error numbers into values; it
    // allocates nothing and takes no lock of its own. The C library's calls that change the user synchronise with other threads, of
    // which the child has none.
    unsafe { command.pre_exec(take_on) };
}

/// Lets signals do to this process what they usually do, and so to the commands that it and its children start: an agent that was started by
/// `nohup` would have tasks that nobody can hang up.
///
/// # Errors
/// Whatever the operating system refuses.
#[expect(unsafe_code, reason = "what signals do belongs to the whole process")]
pub(super) fn heed_signals() -> io::Result<()> {
    for number in Signal::iterator() {
        // These two cannot be ignored, and not be set either. The third would end this process as soon as it speaks and its agent is gone.
        if !matches!(number, Signal::SIGKILL | Signal::SIGSTOP | Signal::SIGPIPE) {
            // SAFETY: no handler is set that could run.
            unsafe { signal(number, SigHandler::SigDfl) }?;
        }
    }
    Ok(())
}
