//! Namespaces of a container (a `View`): a mount namespace and, optionally, a PID namespace.
//!
//! ```text
//!   shim ──fork──► init process ──fork──► command      without a PID namespace there is no init process,
//!                  mounts, then reaps                  and the command does the mounts itself
//! ```
//! This module creates and joins the namespaces. They disappear with their last process, so nothing is left on the
//! host.

mod around;
mod first;
mod join;
mod places;
mod read_only;

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::Mode;
use nix::unistd::{chdir, fchdir, pipe2, pivot_root, sethostname, write};
use serde::{Deserialize, Serialize};

pub(crate) use join::Joined;
pub(super) use read_only::protect;
use read_only::remount_read_only;

/// Mount point of the sandbox in a container with an image, as in Mesos.
pub(crate) const SANDBOX: &str = "/mnt/mesos/sandbox";

/// Namespace and mount settings, as stored in a container's spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct View {
    /// The root file system; `None` uses the host's.
    #[serde(default)]
    pub(crate) root: Option<Root>,
    #[serde(default)]
    pub(crate) mounts: Vec<Mount>,
    /// Whether it has a PID namespace: it sees only its own processes, and none of them outlives the command.
    #[serde(default)]
    pub(crate) own_processes: bool,
    #[serde(default)]
    pub(crate) hostname: Option<String>,
    /// Host path of the sandbox of the container that the namespaces are created for.
    pub(crate) sandbox: String,
    /// Working directory of the command, as the command sees it.
    pub(crate) folder: String,
    /// The top-level container's sandbox, if these are new namespaces for a nested container. Without it, a nested
    /// container joins its parent's namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) around: Option<String>,
}

/// An overlay root file system: an image and the container's changes to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Root {
    /// The read-only lower directory.
    pub(crate) image: String,
    /// Directory that holds the changes and the merged root.
    pub(crate) own: String,
}

impl Root {
    /// Returns the upper directory, with everything that the container wrote outside its sandbox.
    pub(crate) fn changes(&self) -> PathBuf {
        Path::new(&self.own).join("changes")
    }
}

/// A bind mount of a host path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mount {
    pub(crate) from: String,
    /// A path under `from` that containers control; it is resolved without following symlinks. Only used with an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) below: Option<String>,
    /// Mount point, either absolute as the command sees it or relative to the sandbox.
    pub(crate) at: String,
    #[serde(default)]
    pub(crate) read_only: bool,
}

/// One setup step of a few system calls, fully prepared so that executing it does not allocate.
enum Step {
    Mount {
        from: CString,
        at: CString,
        kind: Option<CString>,
        flags: MsFlags,
        data: Option<CString>,
    },
    Bind {
        from: CString,
        at: CString,
        read_only: bool,
    },
    /// Bind mount at a path under the working directory, which must not contain symlinks.
    BindBelow {
        from: CString,
        at: CString,
        read_only: bool,
    },
    /// Bind mount of a path under a directory, resolved without following symlinks.
    BindFrom {
        from: CString,
        below: CString,
        at: CString,
    },
    /// Makes this directory the root (`pivot_root`).
    Enter {
        root: CString,
    },
    Begin {
        folder: CString,
    },
}

/// A prepared namespace setup.
pub(super) struct Ready {
    steps: Vec<Step>,
    /// A description of each step, for error messages.
    words: Vec<String>,
    hostname: Option<String>,
    own_processes: bool,
    said: OwnedFd,
    says: OwnedFd,
}

/// Status pipe from the new namespaces. It carries the command's wait status or the index of the step that failed.
pub(super) struct Voice {
    said: File,
    words: Vec<String>,
    own_processes: bool,
}

impl View {
    /// Translates a host path to the path that the command sees. With an image, the sandbox is mounted elsewhere.
    pub(crate) fn seen(&self, path: &str) -> String {
        match path.strip_prefix(&self.sandbox) {
            Some(rest) if self.root.is_some() => format!("{SANDBOX}{rest}"),
            _ => path.to_owned(),
        }
    }

    /// Prepares the steps and creates the mount points that they need.
    ///
    /// # Errors
    /// The image is gone, or a mount point cannot be created in it.
    pub(super) fn ready(&self) -> io::Result<Ready> {
        let (said, says) = pipe2(OFlag::O_CLOEXEC)?;
        let mut ready = Ready {
            steps: Vec::new(),
            words: Vec::new(),
            hostname: self.hostname.clone(),
            own_processes: self.own_processes,
            said,
            says,
        };
        let mounts = self.look_up(&mut ready)?;
        // Mounts inside the sandbox come first, because the sandbox is then bind-mounted recursively.
        for one in mounts.iter().filter(|one| !one.at.starts_with('/')) {
            let (from, at) = (text(&one.from)?, text(&one.at)?);
            ready.add(
                format!("bind-mount {} at {} in the sandbox", one.from, one.at),
                Step::BindBelow { from, at, read_only: one.read_only },
            );
        }
        let outside = mounts.iter().filter(|one| one.at.starts_with('/'));
        match &self.root {
            Some(root) => places::with_root(&mut ready, root, outside)?,
            None => {
                for one in outside {
                    ready.bind(&one.from, &one.at, one.read_only)?;
                }
                if self.own_processes {
                    ready.mount("proc", "/proc", places::PROC, None)?;
                }
            }
        }
        ready
            .add(format!("change directory to {}", self.folder), Step::Begin { folder: text(&self.folder)? });
        Ok(ready)
    }
}

fn text(path: &str) -> io::Result<CString> {
    CString::new(path).map_err(|_| io::Error::other(format!("path {path:?} contains a NUL byte")))
}

impl Ready {
    fn add(&mut self, words: String, step: Step) {
        self.words.push(words);
        self.steps.push(step);
    }

    fn bind(&mut self, from: &str, at: &str, read_only: bool) -> io::Result<()> {
        let step = Step::Bind { from: text(from)?, at: text(at)?, read_only };
        self.add(format!("bind-mount {from} at {at}"), step);
        Ok(())
    }

    fn mount(&mut self, kind: &str, at: &str, flags: MsFlags, data: Option<&str>) -> io::Result<()> {
        let (from, data) = (text(kind)?, data.map(text).transpose()?);
        let step = Step::Mount { kind: Some(from.clone()), from, at: text(at)?, flags, data };
        self.add(format!("mount {kind} at {at}"), step);
        Ok(())
    }

    /// Makes the next child PID 1 of a new PID namespace, if one is requested. Returns the previous namespace, for
    /// restoring it.
    ///
    /// # Errors
    /// This process lacks the privileges.
    pub(super) fn unshare_processes(&self) -> io::Result<Option<File>> {
        if !self.own_processes {
            return Ok(None);
        }
        let own = File::open("/proc/self/ns/pid")?;
        unshare(CloneFlags::CLONE_NEWPID)?;
        Ok(Some(own))
    }

    /// Returns the read end of the status pipe, for use after the command is spawned.
    pub(super) fn voice(&self) -> io::Result<Voice> {
        let said = File::from(self.said.try_clone()?);
        Ok(Voice { said, words: self.words.clone(), own_processes: self.own_processes })
    }

    /// Creates the namespaces and returns in the process that will exec the command. Runs between fork and exec, so it
    /// makes only system calls.
    pub(super) fn enter(&self) -> io::Result<()> {
        let names = if self.hostname.is_some() { CloneFlags::CLONE_NEWUTS } else { CloneFlags::empty() };
        unshare(CloneFlags::CLONE_NEWNS | names)?;
        if let Some(hostname) = &self.hostname {
            sethostname(hostname)?;
        }
        keep_mounts_here()?;
        for (place, step) in self.steps.iter().enumerate() {
            if let Err(error) = step.carry_out() {
                let place = i32::try_from(place).unwrap_or(i32::MAX - 1);
                // Step indexes are sent as negative numbers, which are never wait statuses.
                let _best = write(&self.says, &(-1 - place).to_ne_bytes());
                return Err(error.into());
            }
        }
        if self.own_processes {
            first::fork(self.says.as_raw_fd())?;
        }
        Ok(())
    }
}

impl Step {
    fn carry_out(&self) -> nix::Result<()> {
        match self {
            Self::Mount { from, at, kind, flags, data } => {
                mount(Some(from.as_c_str()), at.as_c_str(), kind.as_deref(), *flags, data.as_deref())
            }
            Self::Bind { from, at, read_only } => bind(from, at, *read_only),
            Self::BindBelow { from, at, read_only } => {
                let how = OpenHow::new()
                    .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
                    .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
                let here = open(c".", OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
                let place = openat2(AT_FDCWD, at.as_c_str(), how)?;
                fchdir(&place)?;
                let bound = bind(from, c".", false).and_then(|()| {
                    // The mount covers the open directory, so the path must be resolved again to reach it.
                    fchdir(&here)?;
                    let place = openat2(AT_FDCWD, at.as_c_str(), how)?;
                    fchdir(&place)?;
                    if *read_only { remount_read_only(c".") } else { Ok(()) }
                });
                fchdir(&here)?;
                bound
            }
            Self::BindFrom { from, below, at } => around::bind_from(from, below, at),
            Self::Enter { root } => {
                chdir(root.as_c_str())?;
                pivot_root(c".", c".")?;
                umount2(c".", MntFlags::MNT_DETACH)?;
                chdir(c"/")
            }
            Self::Begin { folder } => chdir(folder.as_c_str()),
        }
    }
}

/// Stops later mounts from propagating to the host.
fn keep_mounts_here() -> nix::Result<()> {
    mount(None::<&str>, c"/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
}

fn bind(from: &std::ffi::CStr, at: &std::ffi::CStr, read_only: bool) -> nix::Result<()> {
    mount(Some(from), at, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
    if read_only { remount_read_only(at) } else { Ok(()) }
}

impl Voice {
    /// Returns the description of the setup step that failed, if that is why the command did not start.
    pub(super) fn failure(&mut self) -> Option<&str> {
        let place = usize::try_from(-1 - self.word()?).ok()?;
        self.words.get(place).map(String::as_str)
    }

    /// Returns the command's raw wait status, if the init process reaped it.
    pub(super) fn status(&mut self) -> Option<i32> {
        if self.own_processes { self.word().filter(|status| *status >= 0) } else { None }
    }

    fn word(&mut self) -> Option<i32> {
        let mut word = [0; 4];
        self.said.read_exact(&mut word).ok()?;
        Some(i32::from_ne_bytes(word))
    }
}

/// Restores the PID namespace for children after it was switched for one child.
pub(super) fn back(own: Option<File>) -> io::Result<()> {
    own.map_or(Ok(()), |own| Ok(setns(own, CloneFlags::CLONE_NEWPID)?))
}

/// Returns whether this process is allowed to create namespaces.
pub(crate) fn is_possible() -> bool {
    let tried = std::thread::spawn(|| unshare(CloneFlags::CLONE_NEWNS));
    Path::new("/proc/self/ns/pid").exists() && matches!(tried.join(), Ok(Ok(())))
}
