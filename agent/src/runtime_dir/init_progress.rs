//! Progress of a container's init steps: a file of eight bytes, which a process can write between fork and exec.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const FILE_NAME: &str = "init";

/// How far the init steps have come. Steps count from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InitProgress {
    Running {
        step: u8,
    },
    /// `status` is the step's raw wait status.
    Failed {
        step: u8,
        status: i32,
    },
    /// The shell for this step could not be started.
    NoShell {
        step: u8,
        errno: i32,
    },
    /// All steps have succeeded.
    Done,
    /// All steps have succeeded, but the command could not be executed.
    NoCommand {
        errno: i32,
    },
    /// The working directory could not be entered, so nothing has run.
    NoDirectory {
        errno: i32,
    },
}

impl InitProgress {
    /// Creates the file at the first step.
    pub(crate) fn create(dir: &Path) -> io::Result<File> {
        let mut options = File::options();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(dir.join(FILE_NAME))?;
        Self::Running { step: 0 }.write(&file)?;
        Ok(file)
    }

    /// Makes only a system call.
    pub(crate) fn write(self, file: &File) -> io::Result<()> {
        let (tag, step, value) = match self {
            Self::Running { step } => (1, step, 0),
            Self::Failed { step, status } => (2, step, status),
            Self::NoShell { step, errno } => (3, step, errno),
            Self::Done => (4, 0, 0),
            Self::NoCommand { errno } => (5, 0, errno),
            Self::NoDirectory { errno } => (6, 0, errno),
        };

        let mut bytes = [tag, step, 0, 0, 0, 0, 0, 0];
        bytes[4..].copy_from_slice(&value.to_le_bytes());
        file.write_all_at(&bytes, 0)
    }

    /// Returns [`Self::Done`] for a container without init steps.
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        let mut bytes = [0; 8];
        match File::open(dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::Done),
            file => file?.read_exact_at(&mut bytes, 0)?,
        }

        let [tag, step, _, _, value @ ..] = bytes;
        let value = i32::from_le_bytes(value);
        match tag {
            1 => Ok(Self::Running { step }),
            2 => Ok(Self::Failed { step, status: value }),
            3 => Ok(Self::NoShell { step, errno: value }),
            4 => Ok(Self::Done),
            5 => Ok(Self::NoCommand { errno: value }),
            6 => Ok(Self::NoDirectory { errno: value }),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the progress of the init steps is corrupt")),
        }
    }
}
