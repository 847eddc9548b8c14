//! Standard mounts of a container with an image: devices, `/proc`, `/sys`, the sandbox and the name resolution files.
//! Their mount points are created in the overlay's upper directory, so the image is never modified.

use std::ffi::CStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::mount::MsFlags;
use nix::sys::stat::Mode;

use super::read_only::{mount_clone, remount_read_only};
use super::{NamespaceSetup, SANDBOX_MOUNT_POINT, SetupStep, bind, c_path};
use crate::runtime_dir::spec::{Mount, OverlayRoot};

pub(super) const PROC_FLAGS: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);
const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];
/// Maximum number of symlinks in a path, as in the kernel.
const MAX_SYMLINKS: usize = 40;
/// Host files that let a container resolve names as its host does.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/etc/hosts"];
const DEV_SYMLINKS: [(&str, &str); 5] = [
    ("dev/ptmx", "pts/ptmx"),
    ("dev/fd", "/proc/self/fd"),
    ("dev/stdin", "/proc/self/fd/0"),
    ("dev/stdout", "/proc/self/fd/1"),
    ("dev/stderr", "/proc/self/fd/2"),
];

/// The overlay directories of one container.
struct OverlayDirs {
    lower: PathBuf,
    upper: PathBuf,
    merged: PathBuf,
}

/// Adds the steps that mount an image and make it the root.
pub(super) fn add_root_steps<'a>(
    setup: &mut NamespaceSetup,
    root: &OverlayRoot,
    mounts: impl Iterator<Item = &'a Mount>,
) -> io::Result<()> {
    let overlay_dir = Path::new(&root.overlay_dir);
    let dirs = OverlayDirs {
        lower: PathBuf::from(&root.image),
        upper: root.upper_dir(),
        merged: overlay_dir.join("root"),
    };
    for dir in [&dirs.upper, &dirs.merged, &overlay_dir.join("work")] {
        fs::create_dir_all(dir)?;
    }
    fs::set_permissions(&dirs.upper, fs::metadata(&dirs.lower)?.permissions())?;
    let merged = path_string(&dirs.merged)?;
    // Commas and colons are separators in these options. The agent has checked that the paths contain none.
    let data = format!(
        "lowerdir={},upperdir={},workdir={}/work",
        root.image,
        path_string(&dirs.upper)?,
        root.overlay_dir
    );
    // A setuid program in the image must not grant root.
    let overlay_flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    setup.mount("overlay", &merged, overlay_flags, Some(&data))?;
    setup.mount("proc", &dirs.create_dir("/proc")?, PROC_FLAGS, None)?;
    setup.mount("sysfs", &dirs.create_dir("/sys")?, PROC_FLAGS | MsFlags::MS_RDONLY, None)?;
    dirs.create_dir("/dev")?;
    for device in DEVICES {
        let from = format!("/dev/{device}");
        if Path::new(&from).exists() {
            setup.bind(&from, &dirs.create_file(&from)?, false)?;
        }
    }
    let devpts_options = "newinstance,ptmxmode=0666,mode=0620";
    setup.mount(
        "devpts",
        &dirs.create_dir("/dev/pts")?,
        MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC,
        Some(devpts_options),
    )?;
    let shm_flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    setup.mount("tmpfs", &dirs.create_dir("/dev/shm")?, shm_flags, Some("mode=1777,size=64m"))?;
    for (at, to) in DEV_SYMLINKS {
        match symlink(to, dirs.upper.join(at)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    for name in RESOLVER_FILES {
        if Path::new(name).exists() {
            setup.bind(name, &dirs.create_file(name)?, true)?;
        }
    }
    if !dirs.lower.join("tmp").exists() {
        dirs.create_dir("/tmp")?;
        fs::set_permissions(dirs.upper.join("tmp"), Permissions::from_mode(0o1777))?;
    }
    // Mount the sandbox through the working directory, since its path may point elsewhere by now.
    setup.bind(".", &dirs.create_dir(SANDBOX_MOUNT_POINT)?, false)?;
    for mount in mounts {
        let at = if fs::metadata(&mount.from)?.is_dir() {
            dirs.create_dir(&mount.at)?
        } else {
            dirs.create_file(&mount.at)?
        };
        let description = format!("bind-mount {} at {at}", mount.from);
        let (from, root, at) = (c_path(&mount.from)?, c_path(&merged)?, c_path(&at)?);
        setup.add(description, SetupStep::BindInRoot { from, root, at, read_only: mount.read_only });
    }
    setup.add(format!("change the root to {merged}"), SetupStep::PivotRoot { root: c_path(&merged)? });
    Ok(())
}

/// Mounts a volume. The sandbox and earlier volumes are mounted by now, so a task can have symlinks in `at`. They must
/// not lead to the host, where the mount could cover the source of a later one. Runs between fork and exec.
pub(super) fn bind_in_root(from: &CStr, root: &CStr, at: &CStr, read_only: bool) -> nix::Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let how = OpenHow::new()
        .flags(flags)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let target = match openat2(open(root, flags, Mode::empty())?, &at[root.count_bytes()..], how) {
        // Before Linux 5.6. Nested containers and protected agents then have no sandbox volumes.
        Err(Errno::ENOSYS) => return bind(from, at, read_only),
        target => target?,
    };
    let source = open(from, flags, Mode::empty())?;
    match mount_clone(&source, &target, read_only) {
        // Before Linux 5.12.
        Err(Errno::ENOSYS) if read_only => {
            mount_clone(&source, &target, false).and_then(|()| remount_read_only(at))
        }
        result => result,
    }
}

/// Returns the components of a path in reverse order.
fn reversed_components(path: &Path) -> Vec<PathBuf> {
    let names =
        path.components().rev().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
    names.map(|part| PathBuf::from(part.as_os_str())).collect()
}

fn path_string(path: &Path) -> io::Result<String> {
    let text = path
        .to_str()
        .ok_or_else(|| io::Error::other(format!("path {} is not valid UTF-8", path.display())))?;
    Ok(text.to_owned())
}

impl OverlayDirs {
    /// Creates a directory as a mount point and returns its path in the merged root.
    fn create_dir(&self, at: &str) -> io::Result<String> {
        let resolved = self.resolve(at)?;
        let mut relative = PathBuf::new();
        for part in &resolved {
            relative.push(part);
            let current = self.upper.join(&relative);
            match fs::create_dir(&current) {
                Ok(()) => self.copy_permissions(&relative)?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && current.is_dir() => {}
                Err(error) => return Err(error),
            }
        }
        path_string(&self.merged.join(relative))
    }

    fn create_file(&self, at: &str) -> io::Result<String> {
        let relative = self.resolve(at)?;
        self.create_dir(&path_string(relative.parent().unwrap_or(Path::new("")))?)?;
        fs::File::create(self.upper.join(&relative))?;
        path_string(&self.merged.join(relative))
    }

    /// Resolves the symlinks of a path inside the container and returns it relative to the root. Creating a directory
    /// in place of a symlink would hide everything behind the link.
    fn resolve(&self, at: &str) -> io::Result<PathBuf> {
        let mut pending: Vec<PathBuf> = reversed_components(Path::new(at));
        let (mut resolved, mut links) = (PathBuf::new(), 0);
        while let Some(part) = pending.pop() {
            if part == Path::new("..") {
                resolved.pop();
                continue;
            }
            let current = resolved.join(&part);
            let upper = self.upper.join(&current);
            let visible =
                if fs::symlink_metadata(&upper).is_ok() { upper } else { self.lower.join(&current) };
            let Ok(target) = fs::read_link(visible) else {
                resolved = current;
                continue;
            };
            links += 1;
            if links > MAX_SYMLINKS {
                return Err(io::Error::other(format!("too many levels of symlinks in the image at '{at}'")));
            }
            if target.is_absolute() {
                resolved = PathBuf::new();
            }
            pending.extend(reversed_components(&target));
        }
        Ok(resolved)
    }

    /// Copies a directory's owner and mode from the image, because the upper directory's would override them.
    fn copy_permissions(&self, relative: &Path) -> io::Result<()> {
        let Ok(original) = fs::symlink_metadata(self.lower.join(relative)) else { return Ok(()) };
        if original.is_dir() {
            chown(self.upper.join(relative), Some(original.uid()), Some(original.gid()))?;
            fs::set_permissions(self.upper.join(relative), original.permissions())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_follow_symlinks_inside_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let [lower, changes, root] = ["image", "changes", "root"].map(|name| dir.path().join(name));
        fs::create_dir_all(lower.join("usr/lib")).unwrap();
        fs::create_dir_all(&changes).unwrap();
        symlink("usr/lib", lower.join("lib")).unwrap();
        symlink("/lib/../lib", lower.join("again")).unwrap();
        symlink("loop", lower.join("loop")).unwrap();
        let dirs = OverlayDirs { lower, upper: changes.clone(), merged: root.clone() };
        assert_eq!(
            dirs.create_dir("/lib/modules").unwrap(),
            root.join("usr/lib/modules").display().to_string()
        );
        assert_eq!(dirs.create_file("/again/x").unwrap(), root.join("usr/lib/x").display().to_string());
        assert!(changes.join("usr/lib/x").is_file() && !changes.join("lib").exists());
        assert!(dirs.create_dir("/loop/x").is_err());
        assert_eq!(dirs.create_dir("/../../up").unwrap(), root.join("up").display().to_string());
    }
}
