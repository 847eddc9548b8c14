//! Where a command reads and writes: nothing and files of its sandbox, a terminal, or, in a session, somebody. Owns how the ends are opened.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, fcntl_setfl};
use serde::{Deserialize, Serialize};
use tepui_proto::v1;

use super::records::{self, Spec};
use super::terminal::{Held, Size, command_end};

/// Names of the pipes in the folder of a container.
pub(crate) const PIPES: [&str; 3] = ["in", "out", "err"];

/// Where a command reads and writes that does not read nothing and write files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Streams {
    /// In a session: named pipes in the folder of the container, made by the agent.
    Pipes,
    /// In a session: a terminal of the agent's, by its path.
    Terminal(String),
    /// A terminal that the supervising process holds: that of a task.
    Held(Size),
}

impl Streams {
    /// Returns those of a container that is no session: a terminal, if it wants one.
    pub(crate) fn wanted(container: Option<&v1::ContainerInfo>) -> Option<Self> {
        Some(Self::Held(Size::of(container?.tty_info.as_ref()?)))
    }

    /// Whether the command ends with whoever talks to it.
    pub(crate) fn is_session(&self) -> bool {
        !matches!(self, Self::Held(_))
    }
}

/// What a command gets.
pub(super) struct Ends {
    pub(super) input: File,
    pub(super) output: File,
    pub(super) errors: File,
    /// The terminal that is to be its own.
    pub(super) terminal: Option<File>,
    /// The other end of that, if this process has it.
    pub(super) held: Option<Held>,
}

/// Opens the ends of a command.
///
/// # Errors
/// The agent that wanted the session is gone, or the user of the container may not write into its sandbox.
pub(super) fn open(folder: &Path, spec: &Spec) -> io::Result<Ends> {
    // The command inherits it, and what a task does to names above it changes nothing any more.
    std::env::set_current_dir(&spec.sandbox)?;
    // Whoever is in an image may lay links in sandboxes there, and this process sees what he does not: none of them leads it out.
    let in_image = spec.view.as_ref().is_some_and(|view| view.root.is_some());
    if in_image && spec.outer.is_some() && !std::env::current_dir()?.starts_with(outermost(spec)?) {
        return Err(io::Error::other("its sandbox is not inside that of the container around it"));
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
            // A terminal has one output; the second file is there for whoever looks for it.
            let [output, _errors] = files()?;
            let (held, path) = Held::new(folder, *size, output)?;
            Ok(Ends { held: Some(held), ..at_terminal(spec, &path)? })
        }
    }
}

/// Returns the sandbox of the outermost container around one.
fn outermost(spec: &Spec) -> io::Result<PathBuf> {
    match &spec.outer {
        Some(outer) => outermost(&records::read_spec(Path::new(outer))?),
        None => Ok(PathBuf::from(&spec.sandbox)),
    }
}

fn at_terminal(spec: &Spec, path: &str) -> io::Result<Ends> {
    // Programs open it again by its name.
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

/// Opens a named pipe without waiting for the other end: an agent that is gone would never come.
fn pipe(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or_default();
    let file = options.custom_flags(flags).open(path)?;
    // Programs expect to wait.
    fcntl_setfl(&file, OFlags::empty())?;
    Ok(file)
}
