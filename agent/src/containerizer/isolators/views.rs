//! Namespace isolator: configures a container's root file system (from an image), volume mounts, private `/tmp` and PID
//! namespace. If neither the container nor the agent's settings require any of these, the container runs in the host's
//! namespaces.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path};

use tepui_agent_core::{VolumeName, volume_of};
use tepui_proto::v1;
use v1::volume::source::{Type as SourceType, sandbox_path::Type as PathType};

use super::Isolator;
use crate::containerizer::start::{Owner, Start};
use crate::images::Image;
use crate::layout::Layout;
use crate::supervise::records::Spec;
use crate::supervise::view::{Mount, Root, SANDBOX, View};

/// Subdirectory of a container's runtime directory that holds its changes to its image. Not needed after the container
/// has terminated.
pub(in crate::containerizer) const ROOT: &str = "root";

pub(super) struct Views {
    /// Each container gets a private `/tmp`, stored in its sandbox.
    pub(super) own_tmp: bool,
    pub(super) own_processes: bool,
    /// Whether this agent is allowed to mount.
    pub(super) are_possible: bool,
}

impl Isolator for Views {
    fn prepare(&self, layout: &Layout, start: &Start, spec: &mut Spec) -> io::Result<()> {
        let container = start.container.as_ref();
        let mut view = View {
            own_processes: self.own_processes || start.image.is_some(),
            hostname: container.and_then(|container| container.hostname.clone()),
            sandbox: spec.sandbox.clone(),
            folder: spec.sandbox.clone(),
            ..View::default()
        };
        for volume in container.iter().flat_map(|container| &container.volumes) {
            view.mounts.push(mount(volume, spec, start.image.is_some())?);
        }
        if let Some(image) = &start.image {
            let (root, folder) = root_of(image, &layout.container(&start.container_id))?;
            (view.root, view.folder) = (Some(root), folder);
        } else if self.own_tmp {
            let own = format!("{}/tmp", spec.sandbox);
            fs::create_dir_all(&own)?;
            fs::set_permissions(&own, Permissions::from_mode(0o1777))?;
            view.mounts.push(Mount { from: own, below: None, at: "/tmp".to_owned(), read_only: false });
        }
        // The sandbox has symlinks to the persistent volumes. Read-only mode is not enforced for executors, because a
        // later task of the executor may be allowed to write.
        for (volume, read_only) in persistent(&start.resources) {
            let read_only = read_only && self.are_possible && matches!(start.owner, Owner::Task(_));
            if read_only || start.image.is_some() {
                let path = layout.volume(&volume).display().to_string();
                view.mounts.push(Mount { from: path.clone(), below: None, at: path, read_only });
            }
        }
        let wants_any = view.root.is_some() || !view.mounts.is_empty() || view.hostname.is_some();
        spec.view = (wants_any || view.own_processes).then_some(view);
        Ok(())
    }
}

/// Returns the persistent volumes among `resources`, each with whether it is read-only.
fn persistent(resources: &[v1::Resource]) -> BTreeMap<VolumeName, bool> {
    let mut all = BTreeMap::new();
    for (name, resource) in resources.iter().filter_map(|one| Some((volume_of(one)?, one))) {
        let volume = resource.disk.as_ref().and_then(|disk| disk.volume.as_ref());
        *all.entry(name).or_insert(true) &=
            volume.is_some_and(|volume| volume.mode() == v1::volume::Mode::Ro);
    }
    all
}

/// Returns a container's root file system for an image, and the working directory of its command.
///
/// # Errors
/// The path of the runtime directory cannot be used in overlayfs mount options.
pub(in crate::containerizer) fn root_of(image: &Image, container: &Path) -> io::Result<(Root, String)> {
    let own = container.join(ROOT).display().to_string();
    if own.contains([':', ',']) {
        let reason = format!("images require a work directory without ':' and ',', but the path is {own}");
        return Err(io::Error::other(reason));
    }
    let wanted = image.runtime.working_dir.clone().filter(|folder| !folder.is_empty());
    let root = Root { image: image.root.display().to_string(), own };
    Ok((root, wanted.unwrap_or_else(|| SANDBOX.to_owned())))
}

/// Source of a volume.
pub(in crate::containerizer) enum Source {
    Host(String),
    /// A path in the container's own sandbox.
    Own(String),
    /// A path in the parent container's sandbox.
    Around(String),
}

pub(in crate::containerizer) fn refuse<T>(volume: &v1::Volume, reason: &str) -> io::Result<T> {
    Err(io::Error::other(format!("volume at '{}': {reason}", volume.container_path())))
}

/// Validates a volume and returns its source.
///
/// # Errors
/// The source or the container path is invalid; the message says why.
pub(in crate::containerizer) fn source(volume: &v1::Volume) -> io::Result<Source> {
    let at = volume.container_path();
    if at.is_empty() || Path::new(at).components().any(|part| part == Component::ParentDir) {
        return refuse(volume, "container_path must be a path without '..'");
    }
    let source = volume.source.as_ref();
    let found = match (&volume.host_path, source.map(v1::volume::Source::r#type)) {
        (Some(path), None) if path.starts_with('/') => Source::Host(path.clone()),
        (Some(path), None) => Source::Own(path.clone()),
        (None, Some(SourceType::HostPath)) => {
            let path = source.and_then(|source| source.host_path.as_ref());
            Source::Host(path.map_or("", |path| path.path()).to_owned())
        }
        (None, Some(SourceType::SandboxPath)) => {
            let path = source.and_then(|source| source.sandbox_path.as_ref());
            let text = path.map_or("", |path| path.path()).to_owned();
            match path.map(|path| path.r#type()) {
                Some(PathType::Self_) => Source::Own(text),
                Some(PathType::Parent) => Source::Around(text),
                _ => return refuse(volume, "a source of type SANDBOX_PATH needs SELF or PARENT"),
            }
        }
        _ => return refuse(volume, "needs a host_path, or a source of type HOST_PATH or SANDBOX_PATH"),
    };
    let is_inside = |path: &str| {
        !path.is_empty() && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
    };
    let wrong = match &found {
        Source::Host(path) if !path.starts_with('/') || !Path::new(path).exists() => {
            Some(format!("'{path}' does not exist on this host"))
        }
        Source::Host(path) if !at.starts_with('/') && !Path::new(path).is_dir() => {
            Some("only directories can be mounted inside the sandbox".to_owned())
        }
        Source::Own(path) | Source::Around(path) if !is_inside(path) => {
            Some(format!("'{path}' is not inside the sandbox"))
        }
        _ => None,
    };
    match wrong {
        Some(reason) => refuse(volume, &reason),
        None => Ok(found),
    }
}

/// Returns the mount for a volume. Creates its mount point if that is in the sandbox.
fn mount(volume: &v1::Volume, spec: &Spec, has_root: bool) -> io::Result<Mount> {
    let at = volume.container_path();
    let from = match source(volume)? {
        Source::Host(path) => path,
        Source::Own(path) => {
            let own = format!("{}/{path}", spec.sandbox);
            make(spec, &own)?;
            own
        }
        Source::Around(_) => {
            return refuse(volume, "only a nested container has a parent sandbox");
        }
    };
    if !at.starts_with('/') {
        make(spec, &format!("{}/{at}", spec.sandbox))?;
    } else if !has_root && !Path::new(at).exists() {
        return refuse(
            volume,
            "the mount point does not exist on this host and cannot be created without an image",
        );
    }
    let read_only = volume.mode() == v1::volume::Mode::Ro;
    Ok(Mount { from, below: None, at: at.to_owned(), read_only })
}

/// Creates a directory in a sandbox that only the agent has written to so far.
fn make(spec: &Spec, folder: &str) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    spec.confinement.give(Path::new(folder))
}
