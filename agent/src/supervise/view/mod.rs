//! What a command sees of the files and processes of its host: a name space of its own for mounts, and if wanted for processes.
//!
//! ```text
//!   supervise ──fork──► first process of the view ──fork──► command          without processes of its own: no first process,
//!                        makes the mounts, then reaps                        the command makes the mounts itself
//! ```
//! Owns how a view is made and how somebody joins it. All of it goes with the last process in it: nothing is left on the host.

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

/// Where the sandbox is in a root of its own; as in Mesos.
pub(crate) const SANDBOX: &str = "/mnt/mesos/sandbox";

/// As it stands in a specification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct View {
    /// The root folder, if it is not the host's.
    #[serde(default)]
    pub(crate) root: Option<Root>,
    #[serde(default)]
    pub(crate) mounts: Vec<Mount>,
    /// It sees its own processes only, and nothing of it outlives the command.
    #[serde(default)]
    pub(crate) own_processes: bool,
    #[serde(default)]
    pub(crate) hostname: Option<String>,
    /// The sandbox of the container for which it is made, on the host.
    pub(crate) sandbox: String,
    /// Where the command begins, as it sees it.
    pub(crate) folder: String,
    /// The sandbox of the outermost container, if this view is made for one inside that, which else joins that of the one around it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) around: Option<String>,
}

/// An image with what the container changes in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Root {
    /// Never written to.
    pub(crate) image: String,
    /// For changes, and for the root that comes of both.
    pub(crate) own: String,
}

impl Root {
    /// Where everything is that the container wrote outside its sandbox.
    pub(crate) fn changes(&self) -> PathBuf {
        Path::new(&self.own).join("changes")
    }
}

/// Something of the host at another place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mount {
    pub(crate) from: String,
    /// The way from there, if containers choose its names: it leads through no link. Only with a root of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) below: Option<String>,
    /// As the command sees it, or relative to its sandbox.
    pub(crate) at: String,
    #[serde(default)]
    pub(crate) read_only: bool,
}

/// One system call or two, with everything at hand, so that carrying it out needs no memory.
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
    /// At a place in the current folder that must not be a link.
    BindBelow {
        from: CString,
        at: CString,
        read_only: bool,
    },
    /// What is below a folder, by a way without links.
    BindFrom {
        from: CString,
        below: CString,
        at: CString,
    },
    /// This folder is the root from now on.
    Enter {
        root: CString,
    },
    Begin {
        folder: CString,
    },
}

/// A view that can be made.
pub(super) struct Ready {
    steps: Vec<Step>,
    /// Each in words, for whoever has to find out why one fails.
    words: Vec<String>,
    hostname: Option<String>,
    own_processes: bool,
    said: OwnedFd,
    says: OwnedFd,
}

/// What comes back from a view: how its command ended, or which step failed.
pub(super) struct Voice {
    said: File,
    words: Vec<String>,
    own_processes: bool,
}

impl View {
    /// Returns a path of the host as the command sees it: what is in the sandbox has another name in a root of its own.
    pub(crate) fn seen(&self, path: &str) -> String {
        match path.strip_prefix(&self.sandbox) {
            Some(rest) if self.root.is_some() => format!("{SANDBOX}{rest}"),
            _ => path.to_owned(),
        }
    }

    /// Looks up and makes what the steps need.
    ///
    /// # Errors
    /// The image is gone, or a place cannot be made in it.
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
        // Into the sandbox first: it is shown with all that is mounted in it.
        for one in mounts.iter().filter(|one| !one.at.starts_with('/')) {
            let (from, at) = (text(&one.from)?, text(&one.at)?);
            ready.add(
                format!("show {} at {} of the sandbox", one.from, one.at),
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
        ready.add(format!("begin in {}", self.folder), Step::Begin { folder: text(&self.folder)? });
        Ok(ready)
    }
}

fn text(path: &str) -> io::Result<CString> {
    CString::new(path).map_err(|_| io::Error::other(format!("{path:?} cannot be a path")))
}

impl Ready {
    fn add(&mut self, words: String, step: Step) {
        self.words.push(words);
        self.steps.push(step);
    }

    fn bind(&mut self, from: &str, at: &str, read_only: bool) -> io::Result<()> {
        let step = Step::Bind { from: text(from)?, at: text(at)?, read_only };
        self.add(format!("show {from} at {at}"), step);
        Ok(())
    }

    fn mount(&mut self, kind: &str, at: &str, flags: MsFlags, data: Option<&str>) -> io::Result<()> {
        let (from, data) = (text(kind)?, data.map(text).transpose()?);
        let step = Step::Mount { kind: Some(from.clone()), from, at: text(at)?, flags, data };
        self.add(format!("mount {kind} at {at}"), step);
        Ok(())
    }

    /// Lets the next child be the first process of the view, and returns what undoes that for those after it.
    ///
    /// # Errors
    /// This process lacks the rights.
    pub(super) fn unshare_processes(&self) -> io::Result<Option<File>> {
        if !self.own_processes {
            return Ok(None);
        }
        let own = File::open("/proc/self/ns/pid")?;
        unshare(CloneFlags::CLONE_NEWPID)?;
        Ok(Some(own))
    }

    /// Returns the other end, for after the start of the command.
    pub(super) fn voice(&self) -> io::Result<Voice> {
        let said = File::from(self.said.try_clone()?);
        Ok(Voice { said, words: self.words.clone(), own_processes: self.own_processes })
    }

    /// Makes the view and continues in it as the process that becomes the command. Only system calls: this runs between fork and exec.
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
                // Negative numbers are no wait statuses.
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
                    // The mount is on top of this folder, which one has to enter again to see.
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

/// What is mounted from now on does not appear on the host.
fn keep_mounts_here() -> nix::Result<()> {
    mount(None::<&str>, c"/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
}

fn bind(from: &std::ffi::CStr, at: &std::ffi::CStr, read_only: bool) -> nix::Result<()> {
    mount(Some(from), at, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
    if read_only { remount_read_only(at) } else { Ok(()) }
}

impl Voice {
    /// Returns what went wrong on the way into the view, if that is why there is no command.
    pub(super) fn failure(&mut self) -> Option<&str> {
        let place = usize::try_from(-1 - self.word()?).ok()?;
        self.words.get(place).map(String::as_str)
    }

    /// Returns the raw wait status of the command, if somebody else than this process has waited for it.
    pub(super) fn status(&mut self) -> Option<i32> {
        if self.own_processes { self.word().filter(|status| *status >= 0) } else { None }
    }

    fn word(&mut self) -> Option<i32> {
        let mut word = [0; 4];
        self.said.read_exact(&mut word).ok()?;
        Some(i32::from_ne_bytes(word))
    }
}

/// Goes back to a name space of processes that was left for a child.
pub(super) fn back(own: Option<File>) -> io::Result<()> {
    own.map_or(Ok(()), |own| Ok(setns(own, CloneFlags::CLONE_NEWPID)?))
}

/// Whether this process may make views.
pub(crate) fn is_possible() -> bool {
    let tried = std::thread::spawn(|| unshare(CloneFlags::CLONE_NEWNS));
    Path::new("/proc/self/ns/pid").exists() && matches!(tried.join(), Ok(Ok(())))
}
