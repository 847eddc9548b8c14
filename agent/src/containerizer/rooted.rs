//! Mounts of a nested container that has its own root file system: volumes from the host and from the parent's sandbox.
//!
//! Processes in the parent's sandbox can change any path in it at any time. Directories are therefore created by a
//! process that has joined the parent container, and resolved by the shim without following symlinks.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use tepui_proto::v1;

use super::inner::seen;
use super::isolators::{Source, refuse, root_of, source};
use super::nested::Wanted;
use crate::images::Image;
use crate::layout::Layout;
use crate::supervise::records::{self, Spec};
use crate::supervise::view::{Mount, View};
use crate::volumes;

/// Returns the container's namespace configuration and the directories to create for it, as paths seen by the parent
/// container. Blocking.
///
/// # Errors
/// It requests an invalid volume.
pub(super) fn lay_out(
    layout: &Layout,
    wanted: &Wanted,
    image: &Image,
    around: &Spec,
    sandbox: &str,
) -> io::Result<(View, Vec<String>)> {
    let outermost = records::read_spec(&layout.container(wanted.id.outermost()))?.sandbox;
    let (root, folder) = root_of(image, &wanted.id.folder(layout))?;
    let container = wanted.container.as_ref();
    let (mut mounts, mut places) = (Vec::new(), Vec::new());
    for volume in container.iter().flat_map(|container| &container.volumes) {
        let (from, below) = match source(volume)? {
            Source::Host(path) => (path, None),
            Source::Around(path) => {
                places.push(seen(around, &format!("{}/{path}", around.sandbox)));
                let view = around.view.as_ref();
                let (from, below) = within(layout, &outermost, &around.sandbox, view, Path::new(&path))?;
                (from.display().to_string(), Some(below.display().to_string()))
            }
            Source::Own(_) => {
                return refuse(volume, "a nested container cannot mount paths from its own sandbox");
            }
        };
        let at = volume.container_path().to_owned();
        if !at.starts_with('/') {
            places.push(seen(around, &format!("{sandbox}/{at}")));
        }
        let read_only = volume.mode() == v1::volume::Mode::Ro;
        mounts.push(Mount { from, below, at, read_only });
    }
    let view = View {
        root: Some(root),
        mounts,
        own_processes: true,
        hostname: container.and_then(|container| container.hostname.clone()),
        sandbox: sandbox.to_owned(),
        folder,
        around: Some(outermost),
    };
    Ok((view, places))
}

/// Splits a path in the parent's sandbox into a base directory that only the agent can replace and a path relative to
/// it.
fn within(
    layout: &Layout,
    outermost: &str,
    around: &str,
    view: Option<&View>,
    path: &Path,
) -> io::Result<(PathBuf, PathBuf)> {
    // A persistent volume is reached through a symlink that the agent created.
    for place in path.ancestors() {
        let volume = volumes::linked(layout, &Path::new(around).join(place));
        if let Some(volume) = volume.filter(|volume| sees(view, volume)) {
            return Ok((volume, Path::new(".").join(path.strip_prefix(place).unwrap_or(path))));
        }
    }
    let around = fs::canonicalize(around)?;
    let inner = around.strip_prefix(outermost);
    let inner = inner
        .map_err(|_| io::Error::other("the parent's sandbox is no longer inside the top-level sandbox"))?;
    Ok((PathBuf::from(outermost), inner.join(path)))
}

/// Returns whether a container can already access a volume. The container may have created the symlink itself. That
/// gains it nothing if it sees the host's file system, but would be an escape from its own root file system.
fn sees(view: Option<&View>, volume: &Path) -> bool {
    let Some(view) = view.filter(|view| view.root.is_some()) else { return true };
    let is_whole = |one: &Mount| one.below.as_ref().is_none_or(|below| Path::new(below) == Path::new("."));
    view.mounts.iter().any(|one| Path::new(&one.from) == volume && is_whole(one))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tepui_agent_core::VolumeName;

    use super::*;
    use crate::supervise::view::Root;

    #[test]
    fn paths_are_resolved_from_a_base_that_only_the_agent_can_change() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        let sandbox = layout.sandboxes().join("s");
        fs::create_dir_all(sandbox.join("tasks/t")).unwrap();
        let volume = layout.volume(&VolumeName { role: "a/b".to_owned(), id: "v".to_owned() });
        symlink(&volume, sandbox.join("data")).unwrap();
        symlink(volume.join("inner"), sandbox.join("deeper")).unwrap();
        symlink("/etc", sandbox.join("etc")).unwrap();
        fs::create_dir(sandbox.join("containers")).unwrap();
        symlink("../tasks/t", sandbox.join("containers/c")).unwrap();
        let outermost = sandbox.display().to_string();
        let within = |around: &Path, path: &str| {
            within(&layout, &outermost, &around.display().to_string(), None, Path::new(path)).unwrap()
        };
        assert_eq!(within(&sandbox, "data"), (volume.clone(), PathBuf::from(".")));
        assert_eq!(within(&sandbox, "data/x"), (volume, PathBuf::from("./x")));
        // These are not volumes, and resolving them without following symlinks stays in the sandbox.
        for other in ["shared", "etc", "etc/x", "deeper"] {
            assert_eq!(within(&sandbox, other), (sandbox.clone(), PathBuf::from(other)));
        }
        assert_eq!(within(&sandbox.join("containers/c"), "x"), (sandbox, PathBuf::from("tasks/t/x")));
    }

    #[test]
    fn a_container_with_an_image_cannot_reach_a_foreign_volume_by_symlink() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        let sandbox = layout.sandboxes().join("s");
        fs::create_dir_all(&sandbox).unwrap();
        let [own, strange] = ["own", "strange"].map(|id| {
            let volume = layout.volume(&VolumeName { role: "r".to_owned(), id: id.to_owned() });
            symlink(&volume, sandbox.join(id)).unwrap();
            volume
        });
        let from = own.display().to_string();
        let view = View {
            root: Some(Root { image: "/image".to_owned(), own: "/own".to_owned() }),
            mounts: vec![Mount { from: from.clone(), below: None, at: from, read_only: false }],
            ..View::default()
        };
        let outermost = sandbox.display().to_string();
        let within = |view: &View, path: &str| {
            within(&layout, &outermost, &outermost, Some(view), Path::new(path)).unwrap()
        };
        assert_eq!(within(&view, "own/x"), (own, PathBuf::from("./x")));
        assert_eq!(within(&view, "strange"), (sandbox, PathBuf::from("strange")));
        assert_eq!(within(&View { root: None, ..view }, "strange"), (strange, PathBuf::from(".")));
    }
}
