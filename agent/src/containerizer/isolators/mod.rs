//! Isolators, which confine a container. Each one prepares before the command starts and cleans up after it has
//! terminated. This module defines the order of preparation.

mod cgroup;
mod devices;
mod filesystem;
mod image_user;
mod local_volumes;
mod posix;
mod privileges;
mod role_account;
mod volumes;

use std::io;
use std::sync::Arc;

use tepui_agent_core::ResourceLimits;

use super::cgroups::Cgroups;
use crate::containerizer::launch::request::LaunchRequest;
use crate::error::Error;
use crate::isolation::Isolation;
use crate::layout::Layout;
use crate::runtime_dir::spec::ContainerSpec;
use crate::security::Security;
use crate::shim::namespaces;
pub(super) use filesystem::{ROOTFS_DIR, VolumeSource, reject_volume, rootfs_for, volume_source};
pub(super) use image_user::ImageAccounts;
pub(super) use privileges::{image_user, limit_capabilities};
pub(crate) use privileges::{look_up_user, rlimits};

/// One kind of confinement.
pub(crate) trait Isolator: Send + Sync {
    /// Prepares the isolation of a command. May modify its spec.
    ///
    /// # Errors
    /// The command cannot be confined and must not start.
    fn prepare(&self, layout: &Layout, request: &LaunchRequest, spec: &mut ContainerSpec) -> io::Result<()>;

    /// Changes the limits of a running container.
    ///
    /// # Errors
    /// The change failed; the container keeps its previous limits.
    fn resize(&self, _container_id: &str, _limits: &ResourceLimits) -> io::Result<()> {
        Ok(())
    }

    /// Transfers what was prepared for a terminated container to another one of the same framework and size, or cleans
    /// it up. Returns whether the next `prepare` can rely on the state that it would inherit.
    fn transfer(&self, layout: &Layout, from: &str, _to: &str) -> bool {
        self.clean_up(layout, from);
        true
    }

    /// Undoes the preparation. No process of the command is running any more.
    fn clean_up(&self, _layout: &Layout, _container_id: &str) {}
}

/// Returns all isolators in order of preparation.
///
/// # Errors
/// The settings name an unknown capability, or need privileges that the agent lacks.
pub(crate) fn create_all(
    isolation: &Isolation,
    cgroups: Option<Cgroups>,
    security: &Arc<Security>,
) -> Result<Vec<Box<dyn Isolator>>, Error> {
    let can_mount = namespaces::can_unshare();
    let confine_tasks = isolation.confine_tasks;
    if confine_tasks && !can_mount {
        return Err(Error::Config(
            "--confine-tasks needs an agent that runs as root and can mount".to_owned(),
        ));
    }

    let privileges = privileges::PrivilegesIsolator {
        security: security.clone(),
        switch_user: isolation.switch_user,
        confine_tasks,
        forbidden_capabilities: isolation.forbidden_capabilities()?,
    };
    let namespaces = filesystem::FilesystemIsolator {
        private_tmp: isolation.private_tmp,
        pid_namespace: isolation.pid_namespace,
        can_mount,
        confine_tasks,
        security: security.clone(),
    };

    let mut isolators: Vec<Box<dyn Isolator>> = vec![
        Box::new(posix::PosixIsolator),
        Box::new(volumes::VolumesIsolator),
        Box::new(privileges),
        Box::new(namespaces),
    ];
    isolators.extend(cgroups.map(|cgroups| Box::new(cgroup::CgroupsIsolator(cgroups)) as Box<dyn Isolator>));
    Ok(isolators)
}
