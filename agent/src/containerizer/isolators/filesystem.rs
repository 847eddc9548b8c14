//! Filesystem isolator: configures a container's root file system (from an image), volume mounts, private `/tmp` and
//! PID namespace. If neither the container nor the agent's settings require any of these, the container runs in the
//! host's namespaces.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::{Component, Path};
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, mkdirat};
use tepui_agent_core::{VolumeName, volume_of};
use tepui_proto::v1;
use v1::volume::source::{Type as SourceType, sandbox_path::Type as PathType};

use super::Isolator;
use crate::containerizer::launch::request::{ContainerOwner, LaunchRequest};
use crate::images::Image;
use crate::layout::Layout;
use crate::runtime_dir::spec::{ContainerSpec, Mount, NamespaceSpec, OverlayRoot};
use crate::security::Security;
use crate::shim::namespaces::SANDBOX_MOUNT_POINT;
use crate::volumes;

/// Subdirectory of a container's runtime directory that holds its changes to its image. Not needed after the container
/// has terminated.
pub(in crate::containerizer) const ROOTFS_DIR: &str = "root";

pub(super) struct FilesystemIsolator {
    /// Each container gets a private `/tmp`, stored in its sandbox.
    pub(super) private_tmp: bool,
    pub(super) pid_namespace: bool,
    /// Whether this agent is allowed to mount.
    pub(super) can_mount: bool,
    pub(super) security: Arc<Security>,
}

impl Isolator for FilesystemIsolator {
    fn prepare(&self, layout: &Layout, request: &LaunchRequest, spec: &mut ContainerSpec) -> io::Result<()> {
        let container = request.container.as_ref();
        let mut namespaces = NamespaceSpec {
            pid_namespace: self.pid_namespace || request.image.is_some(),
            hostname: container.and_then(|container| container.hostname.clone()),
            sandbox: spec.sandbox.clone(),
            working_dir: spec.sandbox.clone(),
            ..NamespaceSpec::default()
        };
        let dirs = SandboxDirs { layout, request, spec, follows_symlinks: !self.security.is_protected() };
        if !dirs.follows_symlinks {
            let staging_dir = layout.container(&request.container_id).join(ROOTFS_DIR);
            namespaces.staging_dir = Some(staging_dir.display().to_string());
        }
        for volume in container.iter().flat_map(|container| &container.volumes) {
            namespaces.mounts.push(prepare_mount(volume, &dirs, request.image.is_some())?);
        }
        if let Some(image) = &request.image {
            let (root, dir) = rootfs_for(image, &layout.container(&request.container_id))?;
            (namespaces.root, namespaces.working_dir) = (Some(root), dir);
        } else if self.private_tmp {
            let (from, subpath, tmp) = dirs.create("tmp")?;
            tmp.set_permissions(Permissions::from_mode(0o1777))?;
            namespaces.mounts.push(Mount { from, subpath, at: "/tmp".to_owned(), read_only: false });
        }
        // The sandbox has symlinks to the persistent volumes. Read-only mode is not enforced for executors, because a
        // later task of the executor may be allowed to write.
        for (volume, read_only) in persistent_volumes(&request.resources) {
            let read_only = read_only && self.can_mount && matches!(request.owner, ContainerOwner::Task(_));
            if read_only || request.image.is_some() {
                let path = layout.volume(&volume).display().to_string();
                namespaces.mounts.push(Mount { from: path.clone(), subpath: None, at: path, read_only });
            }
        }
        let needs_namespaces =
            namespaces.root.is_some() || !namespaces.mounts.is_empty() || namespaces.hostname.is_some();
        spec.namespaces = (needs_namespaces || namespaces.pid_namespace).then_some(namespaces);
        Ok(())
    }
}

/// Returns the persistent volumes among `resources`, each with whether it is read-only.
fn persistent_volumes(resources: &[v1::Resource]) -> BTreeMap<VolumeName, bool> {
    let mut volumes = BTreeMap::new();
    for (name, resource) in resources.iter().filter_map(|item| Some((volume_of(item)?, item))) {
        let volume = resource.disk.as_ref().and_then(|disk| disk.volume.as_ref());
        *volumes.entry(name).or_insert(true) &=
            volume.is_some_and(|volume| volume.mode() == v1::volume::Mode::Ro);
    }
    volumes
}

/// Returns a container's root file system for an image, and the working directory of its command.
///
/// # Errors
/// The path of the runtime directory cannot be used in overlayfs mount options.
pub(in crate::containerizer) fn rootfs_for(
    image: &Image,
    container: &Path,
) -> io::Result<(OverlayRoot, String)> {
    let overlay_dir = container.join(ROOTFS_DIR).display().to_string();
    if overlay_dir.contains([':', ',']) {
        let reason =
            format!("images require a work directory without ':' and ',', but the path is {overlay_dir}");
        return Err(io::Error::other(reason));
    }
    let working_dir = image.runtime.working_dir.clone().filter(|dir| !dir.is_empty());
    let root = OverlayRoot { image: image.root.display().to_string(), overlay_dir };
    Ok((root, working_dir.unwrap_or_else(|| SANDBOX_MOUNT_POINT.to_owned())))
}

/// Source of a volume.
pub(in crate::containerizer) enum VolumeSource {
    Host(String),
    /// A path in the container's own sandbox.
    Sandbox(String),
    /// A path in the parent container's sandbox.
    ParentSandbox(String),
}

pub(in crate::containerizer) fn reject_volume<T>(volume: &v1::Volume, reason: &str) -> io::Result<T> {
    Err(io::Error::other(format!("volume at '{}': {reason}", volume.container_path())))
}

/// Validates a volume and returns its source.
///
/// # Errors
/// The source or the container path is invalid; the message says why.
pub(in crate::containerizer) fn volume_source(volume: &v1::Volume) -> io::Result<VolumeSource> {
    let at = volume.container_path();
    if at.is_empty() || Path::new(at).components().any(|part| part == Component::ParentDir) {
        return reject_volume(volume, "container_path must be a path without '..'");
    }
    let source = volume.source.as_ref();
    let parsed = match (&volume.host_path, source.map(v1::volume::Source::r#type)) {
        (Some(path), None) if path.starts_with('/') => VolumeSource::Host(path.clone()),
        (Some(path), None) => VolumeSource::Sandbox(path.clone()),
        (None, Some(SourceType::HostPath)) => {
            let path = source.and_then(|source| source.host_path.as_ref());
            VolumeSource::Host(path.map_or("", |path| path.path()).to_owned())
        }
        (None, Some(SourceType::SandboxPath)) => {
            let path = source.and_then(|source| source.sandbox_path.as_ref());
            let text = path.map_or("", |path| path.path()).to_owned();
            match path.map(|path| path.r#type()) {
                Some(PathType::Self_) => VolumeSource::Sandbox(text),
                Some(PathType::Parent) => VolumeSource::ParentSandbox(text),
                _ => return reject_volume(volume, "a source of type SANDBOX_PATH needs SELF or PARENT"),
            }
        }
        _ => {
            return reject_volume(volume, "needs a host_path, or a source of type HOST_PATH or SANDBOX_PATH");
        }
    };
    let is_inside = |path: &str| {
        !path.is_empty() && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
    };
    let error = match &parsed {
        VolumeSource::Host(path) if !path.starts_with('/') || !Path::new(path).exists() => {
            Some(format!("'{path}' does not exist on this host"))
        }
        VolumeSource::Host(path) if !at.starts_with('/') && !Path::new(path).is_dir() => {
            Some("only directories can be mounted inside the sandbox".to_owned())
        }
        VolumeSource::Sandbox(path) | VolumeSource::ParentSandbox(path) if !is_inside(path) => {
            Some(format!("'{path}' is not inside the sandbox"))
        }
        _ => None,
    };
    match error {
        Some(reason) => reject_volume(volume, &reason),
        None => Ok(parsed),
    }
}

/// Returns the mount for a volume. Creates its mount point if that is in the sandbox.
fn prepare_mount(volume: &v1::Volume, dirs: &SandboxDirs<'_>, has_root: bool) -> io::Result<Mount> {
    let at = volume.container_path();
    let (from, subpath) = match volume_source(volume)? {
        VolumeSource::Host(path) => (path, None),
        VolumeSource::Sandbox(path) => dirs.create_for_user(&path)?,
        VolumeSource::ParentSandbox(_) => {
            return reject_volume(volume, "only a nested container has a parent sandbox");
        }
    };
    if !at.starts_with('/') {
        dirs.create_for_user(at)?;
    } else if !has_root && !Path::new(at).exists() {
        return reject_volume(
            volume,
            "the mount point does not exist on this host and cannot be created without an image",
        );
    }
    let read_only = volume.mode() == v1::volume::Mode::Ro;
    Ok(Mount { from, subpath, at: at.to_owned(), read_only })
}

/// Creates the sources and mount points of volumes in a sandbox.
struct SandboxDirs<'a> {
    layout: &'a Layout,
    request: &'a LaunchRequest,
    spec: &'a ContainerSpec,
    /// Unsafe with untrusted users: persistent volumes and fetched archives can contain symlinks to any host path.
    follows_symlinks: bool,
}

impl SandboxDirs<'_> {
    /// Creates and opens a directory. Also returns it as the `from` and `subpath` of a [`Mount`].
    fn create(&self, path: &str) -> io::Result<(String, Option<String>, File)> {
        if self.follows_symlinks {
            let from = format!("{}/{path}", self.spec.sandbox);
            fs::create_dir_all(&from)?;
            return File::open(&from).map(|dir| (from, None, dir));
        }
        let mut mounts =
            self.request.resources.iter().filter_map(|item| volumes::mount_of(item).ok().flatten());
        let in_volume = mounts.find_map(|mount| {
            Some((self.layout.volume(&mount.name), Path::new(path).strip_prefix(&mount.path).ok()?))
        });
        let (base, rest) = in_volume.unwrap_or_else(|| (self.spec.sandbox.clone().into(), Path::new(path)));
        let mut dir = File::open(&base)?;
        for name in rest {
            let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            let opened = match mkdirat(&dir, name, Mode::from_bits_truncate(0o777)) {
                Ok(()) | Err(Errno::EEXIST) => openat(&dir, name, flags, Mode::empty()),
                Err(error) => Err(error),
            };
            let describe = |error| format!("failed to create '{path}' without following symlinks: {error}");
            dir = opened.map_err(|error| io::Error::other(describe(error)))?.into();
        }
        Ok((base.display().to_string(), Some(format!("./{}", rest.display())), dir))
    }

    fn create_for_user(&self, path: &str) -> io::Result<(String, Option<String>)> {
        let (from, subpath, dir) = self.create(path)?;
        let full_path = Path::new(&self.spec.sandbox).join(path);
        // A persistent volume itself keeps its owner, since it may be shared.
        if let Some(user) = self.spec.confinement.user.as_ref().filter(|_| !full_path.is_symlink()) {
            fchown(dir, Some(user.uid), Some(user.gid))?;
        }
        Ok((from, subpath))
    }
}
