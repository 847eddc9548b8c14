//! Privileges isolator: sets a command's user, rlimits and capabilities, and the owner of its sandbox.

use std::ffi::CString;
use std::io;
use std::path::Path;
use std::sync::LazyLock;

use nix::unistd::{Uid, getgrouplist};
use tepui_agent_core::volume_of;
use tepui_proto::v1;

use super::Isolator;
use crate::containerizer::start::Start;
use crate::layout::Layout;
use crate::supervise::confinement::{Rlimit, User};
use crate::supervise::records::Spec;

pub(super) struct Rights {
    pub(super) switch_user: bool,
    pub(super) forbidden_capabilities: u64,
}

impl Isolator for Rights {
    fn prepare(&self, layout: &Layout, start: &Start, spec: &mut Spec) -> io::Result<()> {
        let confinement = &mut spec.confinement;
        confinement.without = self.forbidden_capabilities;
        confinement.rlimits = rlimits(start.container.as_ref());
        confinement.user = if self.switch_user { user(start.user())? } else { None };
        confinement.give(Path::new(&spec.sandbox))?;
        for volume in start.resources.iter().filter(|one| one.shared.is_none()).filter_map(volume_of) {
            confinement.give(&layout.volume(&volume))?;
        }
        Ok(())
    }
}

/// Returns the rlimits that a container requests.
pub(crate) fn rlimits(container: Option<&v1::ContainerInfo>) -> Vec<Rlimit> {
    let limits = container.and_then(|container| container.rlimit_info.as_ref()).into_iter();
    limits
        .flat_map(|info| &info.rlimits)
        .map(|limit| Rlimit {
            kind: limit.r#type.unwrap_or_default(),
            // The master has validated that both or neither are set.
            soft: limit.soft.unwrap_or(u64::MAX),
            hard: limit.hard.unwrap_or(u64::MAX),
        })
        .collect()
}

/// Name of this process' user, if it has one. Cached because most commands run as this user and user lookups are slow.
static OWN_NAME: LazyLock<Option<String>> = LazyLock::new(|| {
    let own = nix::unistd::User::from_uid(Uid::effective());
    own.ok().flatten().map(|user| user.name)
});

/// Looks up the user to run a command as. Returns `None` if this process already runs as that user or cannot switch
/// users.
///
/// # Errors
/// The user does not exist.
pub(crate) fn user(name: &str) -> io::Result<Option<User>> {
    if name.is_empty() || !Uid::effective().is_root() || OWN_NAME.as_deref() == Some(name) {
        return Ok(None);
    }
    let explain =
        |error: &dyn std::fmt::Display| io::Error::other(format!("failed to look up user '{name}': {error}"));
    let found = nix::unistd::User::from_name(name).map_err(|error| explain(&error))?;
    let found =
        found.ok_or_else(|| io::Error::other(format!("user '{name}' does not exist on this host")))?;
    if found.uid == Uid::effective() {
        return Ok(None);
    }
    let c_name = CString::new(name).map_err(|error| explain(&error))?;
    let groups = getgrouplist(&c_name, found.gid).map_err(|error| explain(&error))?;
    let groups = groups.into_iter().map(nix::unistd::Gid::as_raw).collect();
    Ok(Some(User { uid: found.uid.as_raw(), gid: found.gid.as_raw(), groups }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_looked_up_by_name() {
        assert_eq!(user("").unwrap(), None);
        if Uid::effective().is_root() {
            assert!(user("no such user").unwrap_err().to_string().contains("'no such user'"));
            assert_eq!(user("root").unwrap(), None);
            assert!(
                user("nobody").unwrap().is_some_and(|user| user.uid != 0 && user.groups.contains(&user.gid))
            );
        }
    }
}
