//! What a process takes on just before it becomes the program of a task: its groups, limits, capabilities and user. Owns their order: what
//! needs the rights of the agent comes first, and after the last step there is no way back.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::resource::{Resource, setrlimit};
use nix::unistd::{
    Gid, Uid, getegid, geteuid, getgroups, setegid, seteuid, setgid, setgroups, setuid, write,
};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};
use serde::{Deserialize, Serialize};

use super::records::Groups;
use super::view;

/// As it stands in a specification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Confinement {
    #[serde(default)]
    pub(crate) groups: Groups,
    /// `None`: that of the agent.
    #[serde(default)]
    pub(crate) user: Option<User>,
    #[serde(default)]
    pub(crate) rlimits: Vec<Rlimit>,
    /// Capabilities that no program of the container can ever get, a bit for each number.
    #[serde(default)]
    pub(crate) without: u64,
    /// Folders that it sees like the container around it, by these paths, and may not write to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) read_only: Vec<String>,
}

/// Somebody that a command runs as.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Supplementary ones.
    pub(crate) groups: Vec<u32>,
}

/// Numbers of kinds are those of Mesos' protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rlimit {
    pub(crate) kind: i32,
    pub(crate) soft: u64,
    pub(crate) hard: u64,
}

/// A confinement with everything at hand, so that taking it on needs no memory.
pub(super) struct Ready {
    /// Whoever writes 0 there enters the group.
    groups: Vec<File>,
    rlimits: Vec<(Resource, u64, u64)>,
    without: u64,
    read_only: Vec<CString>,
    user: Option<(Uid, Gid, Vec<Gid>)>,
}

impl Confinement {
    /// Opens and looks up what the steps need.
    ///
    /// # Errors
    /// A group is gone, or a limit has an unknown kind.
    pub(super) fn ready(&self) -> io::Result<Ready> {
        let open = |folder: &String| {
            let open = |file| File::options().write(true).open(Path::new(folder).join(file));
            // Only version 1 has the first. Who moves its only thread that way waits for nobody; by the second, every process of the host that
            // begins or ends waits until it has moved.
            let opened = open("tasks").or_else(|_| open("cgroup.procs"));
            opened.map_err(|error| io::Error::new(error.kind(), format!("enter {folder}: {error}")))
        };
        let rlimit = |limit: &Rlimit| {
            let unknown = || io::Error::other(format!("no limit of a process has the number {}", limit.kind));
            Ok((resource(limit.kind).ok_or_else(unknown)?, limit.soft, limit.hard))
        };
        Ok(Ready {
            groups: self.groups.enter.iter().map(open).collect::<io::Result<_>>()?,
            rlimits: self.rlimits.iter().map(rlimit).collect::<io::Result<_>>()?,
            without: self.without,
            read_only: self
                .read_only
                .iter()
                .map(|path| CString::new(path.as_str()))
                .collect::<Result<_, _>>()?,
            user: self.user.as_ref().map(|user| {
                let groups = user.groups.iter().copied().map(Gid::from_raw).collect();
                (Uid::from_raw(user.uid), Gid::from_raw(user.gid), groups)
            }),
        })
    }

    /// Does something as the user of the command and with no more rights, which is how files in its sandbox are opened: names there are
    /// the task's to choose, and may be links. For processes of one thread.
    ///
    /// # Errors
    /// Those of the work; or this process cannot take on its own user again, and must not go on.
    pub(super) fn as_user<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let Some(user) = &self.user else { return work() };
        let own = (geteuid(), getegid(), getgroups()?);
        let groups: Vec<Gid> = user.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups)?;
        setegid(Gid::from_raw(user.gid))?;
        seteuid(Uid::from_raw(user.uid))?;
        let done = work();
        seteuid(own.0)?;
        setegid(own.1)?;
        setgroups(&own.2)?;
        done
    }

    /// Gives a file that the agent made to whom the command runs as.
    pub(crate) fn give(&self, path: &Path) -> io::Result<()> {
        match &self.user {
            Some(user) => std::os::unix::fs::lchown(path, Some(user.uid), Some(user.gid)),
            None => Ok(()),
        }
    }
}

impl Ready {
    /// Takes it on. Only system calls: this may run between fork and exec. For processes of one thread.
    pub(super) fn take_on(&self) -> io::Result<()> {
        for group in &self.groups {
            write(group.as_fd(), b"0")?;
        }
        view::protect(&self.read_only)?;
        for (resource, soft, hard) in &self.rlimits {
            setrlimit(*resource, *soft, *hard)?;
        }
        for number in 0..u64::BITS {
            if self.without & (1 << number) != 0 {
                remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << number))?;
            }
        }
        if let Some((uid, gid, groups)) = &self.user {
            setgroups(groups)?;
            setgid(*gid)?;
            setuid(*uid)?;
        }
        Ok(())
    }
}

fn resource(kind: i32) -> Option<Resource> {
    use tepui_proto::v1::r_limit_info::r_limit::Type;
    Some(match Type::try_from(kind).ok()? {
        Type::Unknown => return None,
        Type::RlmtAs => Resource::RLIMIT_AS,
        Type::RlmtCore => Resource::RLIMIT_CORE,
        Type::RlmtCpu => Resource::RLIMIT_CPU,
        Type::RlmtData => Resource::RLIMIT_DATA,
        Type::RlmtFsize => Resource::RLIMIT_FSIZE,
        Type::RlmtLocks => Resource::RLIMIT_LOCKS,
        Type::RlmtMemlock => Resource::RLIMIT_MEMLOCK,
        Type::RlmtMsgqueue => Resource::RLIMIT_MSGQUEUE,
        Type::RlmtNice => Resource::RLIMIT_NICE,
        Type::RlmtNofile => Resource::RLIMIT_NOFILE,
        Type::RlmtNproc => Resource::RLIMIT_NPROC,
        Type::RlmtRss => Resource::RLIMIT_RSS,
        Type::RlmtRtprio => Resource::RLIMIT_RTPRIO,
        Type::RlmtRttime => Resource::RLIMIT_RTTIME,
        Type::RlmtSigpending => Resource::RLIMIT_SIGPENDING,
        Type::RlmtStack => Resource::RLIMIT_STACK,
    })
}

/// Returns what an operator may name as a capability, `NET_RAW` or `CAP_NET_RAW`, as its bit.
pub(crate) fn capability(name: &str) -> Option<u64> {
    let upper = name.trim().to_ascii_uppercase();
    let flag = CapabilitySet::from_name(upper.strip_prefix("CAP_").unwrap_or(&upper))?;
    Some(flag.bits())
}

/// Returns all capabilities that this kernel knows.
pub(crate) fn known_capabilities() -> u64 {
    let last = fs::read_to_string("/proc/sys/kernel/cap_last_cap")
        .ok()
        .and_then(|text| text.trim().parse::<u32>().ok());
    let last = last.unwrap_or(40).min(u64::BITS - 1);
    u64::MAX >> (u64::BITS - 1 - last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_have_names_with_and_without_their_prefix() {
        assert_eq!(capability("CAP_CHOWN"), Some(1));
        assert_eq!(capability("net_raw"), Some(1 << 13));
        assert_eq!(capability("FLY"), None);
        assert!(known_capabilities() & (1 << 13) != 0);
    }

    #[test]
    fn every_kind_of_limit_has_its_number() {
        assert!((1..=16).all(|kind| resource(kind).is_some()));
        assert_eq!((resource(0), resource(17)), (None, None));
        assert_eq!(resource(10), Some(Resource::RLIMIT_NOFILE));
    }
}
