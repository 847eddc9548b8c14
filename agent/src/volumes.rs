//! Directories of persistent volumes: creates, destroys and deletes them, and symlinks them into sandboxes. The core
//! decides which volumes should exist.
//!
//! Destroying renames a volume into the trash, which is atomic and instant whatever it contains.
//!
//! A task can create arbitrary symlinks in its sandbox, so no path inside a sandbox is resolved through one.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat, readlinkat, renameat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::symlinkat;
use tepui_agent_core::{VolumeName, volume_of};
use tepui_proto::v1::Resource;

use crate::layout::Layout;

/// Creates a volume's directory if it does not exist.
///
/// # Errors
/// Any I/O error.
pub(crate) fn create(layout: &Layout, name: &VolumeName) -> io::Result<()> {
    fs::create_dir_all(layout.volume(name))
}

/// Moves a volume to the trash, if it exists.
///
/// # Errors
/// Any I/O error.
pub(crate) fn destroy(layout: &Layout, name: &VolumeName) -> io::Result<()> {
    let trash = layout.trash();
    fs::create_dir_all(&trash)?;
    match fs::rename(layout.volume(name), trash.join(uuid::Uuid::new_v4().to_string())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// Removes empty volume directories that are not in `known`. An agent that stops between creating and checkpointing a
/// volume leaves one, which is orphaned if the cluster forgets it meanwhile. Directories with content and anything that
/// is not a directory are always kept. Blocking.
pub(crate) fn remove_unrecorded(layout: &Layout, known: &BTreeSet<VolumeName>) {
    let known: BTreeSet<PathBuf> = known.iter().map(|name| layout.volume(name)).collect();
    let volumes = folders(&layout.volumes().join("roles")).flat_map(|role| folders(&role));
    for path in volumes.filter(|path| !known.contains(path)) {
        match fs::remove_dir(&path) {
            Ok(()) => tracing::info!(path = %path.display(), "removed an empty orphan volume"),
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "failed to remove an unknown volume");
            }
        }
    }
}

/// Returns the subdirectories of a directory, excluding symlinks.
fn folders(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().filter_map(Result::ok);
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

/// Deletes the contents of the trash. Blocking, possibly for a long time.
pub(crate) fn empty_trash(layout: &Layout) {
    let Ok(entries) = fs::read_dir(layout.trash()) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        match fs::remove_dir_all(&path) {
            // `NotFound` is expected, since two threads may empty the trash at once.
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "failed to remove a destroyed volume");
            }
            Ok(()) | Err(_) => {}
        }
    }
}

/// Returns the volume that a symlink in a sandbox points to, no matter who created the link. Blocking.
pub(crate) fn linked(layout: &Layout, link: &Path) -> Option<PathBuf> {
    let volume = fs::read_link(link).ok()?;
    let name: Vec<_> = volume.strip_prefix(layout.volumes().join("roles")).ok()?.components().collect();
    let is_volume = name.len() == 2 && name.iter().all(|part| matches!(part, Component::Normal(_)));
    is_volume.then_some(volume)
}

/// A volume and its path in a sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) name: VolumeName,
    /// A relative path inside the sandbox.
    pub(crate) place: PathBuf,
}

/// Returns the volume and container path of a resource, or `None` if it is not a persistent volume.
///
/// # Errors
/// Its role or ID is invalid, or its container path is not inside the sandbox.
pub(crate) fn mount(resource: &Resource) -> io::Result<Option<Mount>> {
    if resource.disk.as_ref().is_none_or(|disk| disk.persistence.is_none()) {
        return Ok(None);
    }
    let name = volume_of(resource).ok_or_else(|| refused("a volume's role or id is not valid".to_owned()))?;
    let volume = resource.disk.as_ref().and_then(|disk| disk.volume.as_ref());
    let wanted = volume.map(|volume| volume.container_path()).unwrap_or_default();
    let mut place = PathBuf::new();
    for part in Path::new(wanted).components() {
        match part {
            Component::Normal(part) => place.push(part),
            Component::CurDir => {}
            Component::Prefix(_) | Component::RootDir | Component::ParentDir => {
                place = PathBuf::new();
                break;
            }
        }
    }
    if place.as_os_str().is_empty() {
        let reason = format!("container_path '{wanted}' of volume '{}' is not inside the sandbox", name.id);
        return Err(refused(reason));
    }
    Ok(Some(Mount { name, place }))
}

/// Links the volumes among `wanted` into a sandbox. Replaces a link to a volume that is no longer in `held`.
///
/// # Errors
/// A volume cannot be linked at its container path. Others may have been linked already.
pub(crate) fn show(
    layout: &Layout,
    wanted: &[Resource],
    held: &[Resource],
    sandbox: &Path,
) -> io::Result<()> {
    let held: BTreeSet<PathBuf> =
        held.iter().filter_map(|one| mount(one).ok().flatten()).map(|mount| mount.place).collect();
    for resource in wanted {
        if let Some(mount) = mount(resource)? {
            create(layout, &mount.name)?;
            link(layout, &mount, held.contains(&mount.place), sandbox)?;
        }
    }
    Ok(())
}

fn link(layout: &Layout, mount: &Mount, held: bool, sandbox: &Path) -> io::Result<()> {
    let folder = folder_of(mount, sandbox)?;
    let name = mount.place.file_name().unwrap_or_default();
    let volume = layout.volume(&mount.name);
    match symlinkat(&volume, &folder, name) {
        Err(Errno::EEXIST) => {}
        made => return Ok(made?),
    }
    match readlinkat(&folder, name) {
        Ok(found) if Path::new(&found) == volume => Ok(()),
        Ok(found) if !held && Path::new(&found).starts_with(layout.volumes()) => {
            let mut draft = OsStr::new(".").to_owned();
            draft.push(uuid::Uuid::new_v4().to_string());
            symlinkat(&volume, &folder, draft.as_os_str())?;
            Ok(renameat(&folder, draft.as_os_str(), &folder, name)?)
        }
        Ok(_) | Err(_) => {
            let place = mount.place.display();
            Err(refused(format!("container_path '{place}' of volume '{}' is taken", mount.name.id)))
        }
    }
}

/// Opens the directory that will contain the link, creating missing directories.
fn folder_of(mount: &Mount, sandbox: &Path) -> io::Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let mut folder = open(sandbox, flags, Mode::empty())?;
    let parts = mount.place.parent().into_iter().flat_map(Path::components);
    for part in parts {
        let part = part.as_os_str();
        match mkdirat(&folder, part, Mode::from_bits_truncate(0o777)) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        folder = openat(&folder, part, flags, Mode::empty()).map_err(|_| {
            let place = mount.place.display();
            refused(format!("container_path '{place}' of volume '{}' is taken", mount.name.id))
        })?;
    }
    Ok(folder)
}

fn refused(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tepui_proto::v1::resource::disk_info::Persistence;
    use tepui_proto::v1::resource::{DiskInfo, ReservationInfo};
    use tepui_proto::v1::{Volume, volume};

    use super::*;

    fn name(role: &str, id: &str) -> VolumeName {
        VolumeName { role: role.to_owned(), id: id.to_owned() }
    }

    #[test]
    fn a_volume_is_kept_until_it_is_destroyed() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        let (one, two) = (name("a/b", "c"), name("a", "b"));
        create(&layout, &one).unwrap();
        create(&layout, &two).unwrap();
        let file = layout.volume(&one).join("file");
        fs::write(&file, "kept").unwrap();
        create(&layout, &one).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "kept");
        destroy(&layout, &one).unwrap();
        destroy(&layout, &one).unwrap();
        assert!(!layout.volume(&one).exists() && layout.volume(&two).exists());
        assert_eq!(fs::read_dir(layout.trash()).unwrap().count(), 1);
        empty_trash(&layout);
        assert_eq!(fs::read_dir(layout.trash()).unwrap().count(), 0);
    }

    #[test]
    fn only_empty_unrecorded_directories_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        remove_unrecorded(&layout, &BTreeSet::new());
        let (known, full, empty) = (name("a/b", "known"), name("a/b", "full"), name("a/b", "empty"));
        for volume in [&known, &full, &empty] {
            create(&layout, volume).unwrap();
        }
        fs::write(layout.volume(&full).join("file"), "kept").unwrap();
        let outside = folder.path().join("outside");
        fs::create_dir_all(outside.join("inner")).unwrap();
        let (role, volume) = (layout.volumes().join("roles/linked"), layout.volume(&name("a/b", "linked")));
        symlink(&outside, &role).unwrap();
        symlink(outside.join("inner"), &volume).unwrap();
        remove_unrecorded(&layout, &BTreeSet::from([known.clone()]));
        assert!(!layout.volume(&empty).exists());
        assert!(layout.volume(&known).exists() && layout.volume(&full).join("file").exists());
        assert!(role.join("inner").exists() && volume.exists(), "no link is followed or removed");
    }

    fn resource(id: &str, place: &str) -> Resource {
        let role = Some("web/api".to_owned());
        Resource {
            name: Some("disk".to_owned()),
            reservations: vec![ReservationInfo { role, ..Default::default() }],
            disk: Some(Box::new(DiskInfo {
                persistence: Some(Persistence { id: Some(id.to_owned()), principal: None }),
                volume: Some(Volume {
                    container_path: Some(place.to_owned()),
                    mode: Some(volume::Mode::Rw as i32),
                    ..Default::default()
                }),
                source: None,
            })),
            ..Default::default()
        }
    }

    fn shown(layout: &Layout, id: &str, place: &str, held: &[Resource], sandbox: &Path) -> io::Result<()> {
        show(layout, &[resource(id, place)], held, sandbox)
    }

    #[test]
    fn volume_data_survives_the_removal_of_a_sandbox() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        for sandbox in ["first", "second"] {
            let sandbox = folder.path().join(sandbox);
            fs::create_dir(&sandbox).unwrap();
            shown(&layout, "v", "deep/data", &[], &sandbox).unwrap();
            shown(&layout, "v", "./deep/data/", &[], &sandbox).unwrap();
            let file = sandbox.join("deep/data/file");
            if file.exists() {
                assert_eq!(fs::read_to_string(&file).unwrap(), "written by first");
            } else {
                fs::write(&file, "written by first").unwrap();
            }
            let held = [resource("v", "deep/data")];
            assert!(shown(&layout, "other", "deep/data", &held, &sandbox).is_err(), "the path is taken");
            fs::write(sandbox.join("own"), "").unwrap();
            assert!(shown(&layout, "other", "own", &[], &sandbox).is_err(), "by the task itself");
            fs::remove_dir_all(&sandbox).unwrap();
        }
    }

    #[test]
    fn the_link_to_a_volume_that_is_no_longer_held_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        let sandbox = folder.path().join("sandbox");
        fs::create_dir(&sandbox).unwrap();
        shown(&layout, "old", "data", &[], &sandbox).unwrap();
        shown(&layout, "new", "data", &[], &sandbox).unwrap();
        assert_eq!(fs::read_link(sandbox.join("data")).unwrap(), layout.volume(&name("web/api", "new")));
        assert_eq!(fs::read_dir(&sandbox).unwrap().count(), 1, "no temporary link is left");
    }

    #[test]
    fn no_volume_is_linked_outside_the_sandbox() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        let (sandbox, outside) = (folder.path().join("sandbox"), folder.path().join("outside"));
        fs::create_dir(&sandbox).unwrap();
        fs::create_dir(&outside).unwrap();
        for place in ["", ".", "/etc", "../up", "a/../../up"] {
            assert!(shown(&layout, "v", place, &[], &sandbox).is_err(), "{place}");
        }
        for id in ["", "..", "a/b"] {
            assert!(shown(&layout, id, "data", &[], &sandbox).is_err(), "{id}");
        }
        // A task plants a symlink where a later volume will be linked.
        symlink(&outside, sandbox.join("deep")).unwrap();
        assert!(shown(&layout, "v", "deep/data", &[], &sandbox).is_err());
        let replaced = folder.path().join("replaced");
        symlink(&outside, &replaced).unwrap();
        assert!(shown(&layout, "v", "data", &[], &replaced).is_err());
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }
}
