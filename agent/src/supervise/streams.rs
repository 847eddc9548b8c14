//! Opens the standard streams of a command: `/dev/null` and files in the sandbox, a terminal, or the pipes of an
//! interactive session.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, fcntl_setfl};
use serde::{Deserialize, Serialize};
use tepui_proto::v1;

use super::records::{self, Spec};
use super::terminal::{Held, Size, command_end};

/// Names of the stdin, stdout and stderr FIFOs in a container's runtime directory.
pub(crate) const PIPES: [&str; 3] = ["in", "out", "err"];

/// Standard streams other than the default of `/dev/null` and output files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Streams {
    /// Session: FIFOs that the agent created in the runtime directory.
    Pipes,
    /// Session: the path of a terminal that the agent holds.
    Terminal(String),
    /// Task: a terminal that the shim holds.
    Held(Size),
}

impl Streams {
    /// Returns the streams of a container that is not a session: a terminal, if it requests one.
    pub(crate) fn wanted(container: Option<&v1::ContainerInfo>) -> Option<Self> {
        Some(Self::Held(Size::of(container?.tty_info.as_ref()?)))
    }

    /// Returns whether this is a session, which terminates when its client disconnects.
    pub(crate) fn is_session(&self) -> bool {
        !matches!(self, Self::Held(_))
    }
}

/// The open standard streams of a command.
pub(super) struct Ends {
    pub(super) input: File,
    pub(super) output: File,
    pub(super) errors: File,
    /// The command's controlling terminal.
    pub(super) terminal: Option<File>,
    /// The master end of that terminal, if the shim holds it.
    pub(super) held: Option<Held>,
}

/// Changes into the sandbox and opens the command's standard streams.
///
/// # Errors
/// The agent that requested the session is gone, or the container's user cannot write to its sandbox.
pub(super) fn open(folder: &Path, spec: &Spec) -> io::Result<Ends> {
    // The command inherits the working directory, so later changes to the path by a task have no effect.
    std::env::set_current_dir(&spec.sandbox)?;
    // A container with an image can create symlinks in its sandboxes, and the shim would resolve them on the host. None
    // of them may lead outside.
    let in_image = spec.view.as_ref().is_some_and(|view| view.root.is_some());
    if in_image && spec.outer.is_some() && !std::env::current_dir()?.starts_with(outermost(spec)?) {
        return Err(io::Error::other("the sandbox is not inside the top-level container's sandbox"));
    }
    let flags = if in_image { OFlags::NOFOLLOW } else { OFlags::empty() };
    let flags = i32::try_from(flags.bits()).unwrap_or_default();
    let files = || {
        spec.confinement.as_user(|| {
            let open =
                |name: &str| OpenOptions::new().create(true).append(true).custom_flags(flags).open(name);
            Ok([open("stdout")?, open("stderr")?])
        })
    };
    match &spec.streams {
        None => {
            let [output, errors] = files()?;
            Ok(Ends { input: File::open("/dev/null")?, output, errors, terminal: None, held: None })
        }
        Some(Streams::Pipes) => {
            let [input, output, errors] = PIPES.map(|name| folder.join(name));
            Ok(Ends {
                input: pipe(OpenOptions::new().read(true), &input)?,
                output: pipe(OpenOptions::new().write(true), &output)?,
                errors: pipe(OpenOptions::new().write(true), &errors)?,
                terminal: None,
                held: None,
            })
        }
        Some(Streams::Terminal(path)) => at_terminal(spec, path),
        Some(Streams::Held(size)) => {
            // A terminal has a single output. `stderr` is still created for clients that expect it.
            let [output, _errors] = files()?;
            let (held, path) = Held::new(folder, *size, output)?;
            Ok(Ends { held: Some(held), ..at_terminal(spec, &path)? })
        }
    }
}

/// Returns the sandbox of the top-level container.
fn outermost(spec: &Spec) -> io::Result<PathBuf> {
    match &spec.outer {
        Some(outer) => outermost(&records::read_spec(Path::new(outer))?),
        None => Ok(PathBuf::from(&spec.sandbox)),
    }
}

fn at_terminal(spec: &Spec, path: &str) -> io::Result<Ends> {
    // Programs reopen the terminal by its path.
    spec.confinement.give(Path::new(path))?;
    let terminal = command_end(path)?;
    Ok(Ends {
        input: terminal.try_clone()?,
        output: terminal.try_clone()?,
        errors: terminal.try_clone()?,
        terminal: Some(terminal),
        held: None,
    })
}

/// Opens a FIFO without waiting for the other end, which a dead agent would never open.
fn pipe(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or_default();
    let file = options.custom_flags(flags).open(path)?;
    // Programs expect blocking I/O.
    fcntl_setfl(&file, OFlags::empty())?;
    Ok(file)
}
