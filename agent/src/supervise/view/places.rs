//! Standard mounts of a container with an image: devices, `/proc`, `/sys`, the sandbox and the name resolution files.
//! Their mount points are created in the overlay's upper directory, so the image is never modified.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};

use nix::mount::MsFlags;

use super::{Mount, Ready, Root, SANDBOX, Step, text};

pub(super) const PROC: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);
const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];
/// Maximum number of symlinks in a path, as in the kernel.
const LINKS_MAX: usize = 40;
/// Host files that let a container resolve names as its host does.
const NAMES: [&str; 2] = ["/etc/resolv.conf", "/etc/hosts"];
const LINKS: [(&str, &str); 5] = [
    ("dev/ptmx", "pts/ptmx"),
    ("dev/fd", "/proc/self/fd"),
    ("dev/stdin", "/proc/self/fd/0"),
    ("dev/stdout", "/proc/self/fd/1"),
    ("dev/stderr", "/proc/self/fd/2"),
];

/// The overlay directories of one container.
struct Places {
    image: PathBuf,
    changes: PathBuf,
    root: PathBuf,
}

/// Adds the steps that mount an image and make it the root.
pub(super) fn with_root<'a>(
    ready: &mut Ready,
    root: &Root,
    mounts: impl Iterator<Item = &'a Mount>,
) -> io::Result<()> {
    let own = Path::new(&root.own);
    let places =
        Places { image: PathBuf::from(&root.image), changes: root.changes(), root: own.join("root") };
    for folder in [&places.changes, &places.root, &own.join("work")] {
        fs::create_dir_all(folder)?;
    }
    fs::set_permissions(&places.changes, fs::metadata(&places.image)?.permissions())?;
    let whole = path(&places.root)?;
    // Commas and colons are separators in these options. The agent has checked that the paths contain none.
    let data =
        format!("lowerdir={},upperdir={},workdir={}/work", root.image, path(&places.changes)?, root.own);
    // A setuid program in the image must not grant root.
    let plain = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    ready.mount("overlay", &whole, plain, Some(&data))?;
    ready.mount("proc", &places.folder("/proc")?, PROC, None)?;
    ready.mount("sysfs", &places.folder("/sys")?, PROC | MsFlags::MS_RDONLY, None)?;
    places.folder("/dev")?;
    for device in DEVICES {
        let from = format!("/dev/{device}");
        if Path::new(&from).exists() {
            ready.bind(&from, &places.file(&from)?, false)?;
        }
    }
    let terminals = "newinstance,ptmxmode=0666,mode=0620";
    ready.mount(
        "devpts",
        &places.folder("/dev/pts")?,
        MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC,
        Some(terminals),
    )?;
    let shared = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    ready.mount("tmpfs", &places.folder("/dev/shm")?, shared, Some("mode=1777,size=64m"))?;
    for (at, to) in LINKS {
        match symlink(to, places.changes.join(at)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    for name in NAMES {
        if Path::new(name).exists() {
            ready.bind(name, &places.file(name)?, true)?;
        }
    }
    if !places.image.join("tmp").exists() {
        places.folder("/tmp")?;
        fs::set_permissions(places.changes.join("tmp"), Permissions::from_mode(0o1777))?;
    }
    // Mount the sandbox through the working directory, since its path may point elsewhere by now.
    ready.bind(".", &places.folder(SANDBOX)?, false)?;
    for one in mounts {
        let at =
            if fs::metadata(&one.from)?.is_dir() { places.folder(&one.at)? } else { places.file(&one.at)? };
        ready.bind(&one.from, &at, one.read_only)?;
    }
    ready.add(format!("change the root to {whole}"), Step::Enter { root: text(&whole)? });
    Ok(())
}

/// Returns the components of a path in reverse order.
fn parts(path: &Path) -> Vec<PathBuf> {
    let names =
        path.components().rev().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
    names.map(|part| PathBuf::from(part.as_os_str())).collect()
}

fn path(path: &Path) -> io::Result<String> {
    let text = path
        .to_str()
        .ok_or_else(|| io::Error::other(format!("path {} is not valid UTF-8", path.display())))?;
    Ok(text.to_owned())
}

impl Places {
    /// Creates a directory as a mount point and returns its path in the merged root.
    fn folder(&self, at: &str) -> io::Result<String> {
        let whole = self.resolve(at)?;
        let mut below = PathBuf::new();
        for part in &whole {
            below.push(part);
            let here = self.changes.join(&below);
            match fs::create_dir(&here) {
                Ok(()) => self.keep_rights(&below)?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && here.is_dir() => {}
                Err(error) => return Err(error),
            }
        }
        path(&self.root.join(below))
    }

    fn file(&self, at: &str) -> io::Result<String> {
        let below = self.resolve(at)?;
        self.folder(&path(below.parent().unwrap_or(Path::new("")))?)?;
        fs::File::create(self.changes.join(&below))?;
        path(&self.root.join(below))
    }

    /// Resolves the symlinks of a path inside the container and returns it relative to the root. Creating a directory
    /// in place of a symlink would hide everything behind the link.
    fn resolve(&self, at: &str) -> io::Result<PathBuf> {
        let mut open: Vec<PathBuf> = parts(Path::new(at));
        let (mut found, mut links) = (PathBuf::new(), 0);
        while let Some(part) = open.pop() {
            if part == Path::new("..") {
                found.pop();
                continue;
            }
            let here = found.join(&part);
            let changed = self.changes.join(&here);
            let shown = if fs::symlink_metadata(&changed).is_ok() { changed } else { self.image.join(&here) };
            let Ok(target) = fs::read_link(shown) else {
                found = here;
                continue;
            };
            links += 1;
            if links > LINKS_MAX {
                return Err(io::Error::other(format!("too many levels of symlinks in the image at '{at}'")));
            }
            if target.is_absolute() {
                found = PathBuf::new();
            }
            open.extend(parts(&target));
        }
        Ok(found)
    }

    /// Copies a directory's owner and mode from the image, because the upper directory's would override them.
    fn keep_rights(&self, below: &Path) -> io::Result<()> {
        let Ok(meant) = fs::symlink_metadata(self.image.join(below)) else { return Ok(()) };
        if meant.is_dir() {
            chown(self.changes.join(below), Some(meant.uid()), Some(meant.gid()))?;
            fs::set_permissions(self.changes.join(below), meant.permissions())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_follow_symlinks_inside_the_image() {
        let folder = tempfile::tempdir().unwrap();
        let [image, changes, root] = ["image", "changes", "root"].map(|name| folder.path().join(name));
        fs::create_dir_all(image.join("usr/lib")).unwrap();
        fs::create_dir_all(&changes).unwrap();
        symlink("usr/lib", image.join("lib")).unwrap();
        symlink("/lib/../lib", image.join("again")).unwrap();
        symlink("loop", image.join("loop")).unwrap();
        let places = Places { image, changes: changes.clone(), root: root.clone() };
        assert_eq!(
            places.folder("/lib/modules").unwrap(),
            root.join("usr/lib/modules").display().to_string()
        );
        assert_eq!(places.file("/again/x").unwrap(), root.join("usr/lib/x").display().to_string());
        assert!(changes.join("usr/lib/x").is_file() && !changes.join("lib").exists());
        assert!(places.folder("/loop/x").is_err());
        assert_eq!(places.folder("/../../up").unwrap(), root.join("up").display().to_string());
    }
}
