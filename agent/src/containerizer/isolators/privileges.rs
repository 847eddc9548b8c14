//! Privileges isolator: sets a command's user, rlimits and capabilities, and the owner of its sandbox.

use std::ffi::CString;
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use nix::unistd::{Uid, getgrouplist};
use tepui_agent_core::volume_of;
use tepui_proto::v1;
use tepui_tls::Mode;

use super::Isolator;
use crate::containerizer::launch::environment::allocation_role;
use crate::containerizer::launch::request::LaunchRequest;
use crate::layout::Layout;
use crate::runtime_dir::spec::{ContainerSpec, Rlimit, User};
use crate::security::{Security, sandboxes};

pub(super) struct PrivilegesIsolator {
    pub(super) security: Arc<Security>,
    pub(super) switch_user: bool,
    pub(super) forbidden_capabilities: u64,
}

impl Isolator for PrivilegesIsolator {
    fn prepare(&self, layout: &Layout, request: &LaunchRequest, spec: &mut ContainerSpec) -> io::Result<()> {
        let confinement = &mut spec.confinement;
        confinement.dropped_capabilities = self.forbidden_capabilities;
        confinement.rlimits = rlimits(request.container.as_ref());
        confinement.user = if self.switch_user { look_up_user(request.user())? } else { None };
        if confinement.user.is_none() {
            self.security.check_unswitched_user(request.user())?;
        }
        confinement.hidden_variables = self.security.hidden_variables().to_vec();
        let assign = |dir: &Path| {
            if self.security.mode() != Mode::Off {
                sandboxes::make_private(dir)?;
            }
            confinement.chown(dir)
        };
        if let Some(role) = allocation_role(&request.resources).filter(|_| self.security.is_protected()) {
            sandboxes::record_role(Path::new(&spec.sandbox), role);
        }
        assign(Path::new(&spec.sandbox))?;
        for volume in
            request.resources.iter().filter(|resource| resource.shared.is_none()).filter_map(volume_of)
        {
            assign(&layout.volume(&volume))?;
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
static CURRENT_USER_NAME: LazyLock<Option<String>> = LazyLock::new(|| {
    let current = nix::unistd::User::from_uid(Uid::effective());
    current.ok().flatten().map(|user| user.name)
});

/// Looks up the user to run a command as. Returns `None` if this process already runs as that user or cannot switch
/// users.
///
/// # Errors
/// The user does not exist.
pub(crate) fn look_up_user(name: &str) -> io::Result<Option<User>> {
    if name.is_empty() || !Uid::effective().is_root() || CURRENT_USER_NAME.as_deref() == Some(name) {
        return Ok(None);
    }
    let with_context =
        |error: &dyn std::fmt::Display| io::Error::other(format!("failed to look up user '{name}': {error}"));
    let entry = nix::unistd::User::from_name(name).map_err(|error| with_context(&error))?;
    let entry =
        entry.ok_or_else(|| io::Error::other(format!("user '{name}' does not exist on this host")))?;
    if entry.uid == Uid::effective() {
        return Ok(None);
    }
    let c_name = CString::new(name).map_err(|error| with_context(&error))?;
    let groups = getgrouplist(&c_name, entry.gid).map_err(|error| with_context(&error))?;
    let groups = groups.into_iter().map(nix::unistd::Gid::as_raw).collect();
    Ok(Some(User { uid: entry.uid.as_raw(), gid: entry.gid.as_raw(), groups }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_looked_up_by_name() {
        assert_eq!(look_up_user("").unwrap(), None);
        if Uid::effective().is_root() {
            assert!(look_up_user("no such user").unwrap_err().to_string().contains("'no such user'"));
            assert_eq!(look_up_user("root").unwrap(), None);
            assert!(
                look_up_user("nobody")
                    .unwrap()
                    .is_some_and(|user| user.uid != 0 && user.groups.contains(&user.gid))
            );
        }
    }
}
