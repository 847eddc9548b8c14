//! Keeps what tasks write within a bound. Owns how: the beginning of a file that is too long gives its room back to the disk.
//!
//! Its length and all offsets in it stay, so whoever reads along, or writes, notices nothing; where the beginning was, there is a hole.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Dir, FallocateFlags, Mode, OFlags, fallocate, open, openat};

/// Holes begin and end with pages.
const PAGE_BYTES: u64 = 4096;
/// Unit in which the room of a file is counted.
const BLOCK_BYTES: u64 = 512;
/// Where sandboxes inside a sandbox are: those of tasks of a group, and of containers inside a container.
const INNER: [&str; 2] = ["tasks", "containers"];
/// As deep as containers can be inside each other, and more.
const DEPTH_MAX: usize = 16;

/// More sandboxes than that in one belong to nobody.
const INNER_MAX: usize = 4096;

/// Cuts the output of a container, and of all inside it, that takes more than `bytes_max` on disk down to half of that. Blocking.
pub(super) fn bound(sandbox: &Path, bytes_max: u64) {
    match open(sandbox, folder(), Mode::empty()) {
        Ok(opened) => bound_below(&opened, sandbox, bytes_max, DEPTH_MAX, &mut { INNER_MAX }),
        // Its task may have removed it.
        Err(error) => tracing::debug!(sandbox = %sandbox.display(), %error, "no output to be bounded"),
    }
}

/// The same for output that was removed, and is still written to. Blocking.
pub(super) fn bound_removed(file: &File, bytes_max: u64) {
    if let Err(error) = cut_off(file, bytes_max) {
        tracing::debug!(%error, "output that was removed is not bounded");
    }
}

/// The task may have put anything in the place of a folder or a file: a link, a pipe, another name of somebody's file.
fn folder() -> OFlags {
    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC
}

fn bound_below(sandbox: &OwnedFd, path: &Path, bytes_max: u64, depth: usize, left: &mut usize) {
    for name in ["stdout", "stderr"] {
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let cut = openat(sandbox, name, flags, Mode::empty()).map_err(io::Error::from);
        match cut.and_then(|file| cut_off(&File::from(file), bytes_max)) {
            Ok(0) => {}
            Ok(bytes) => {
                let path = path.join(name);
                tracing::debug!(path = %path.display(), bytes, "the beginning of an output is gone");
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // Whatever a task puts there instead is no output, and must not fill the agent's log either.
            Err(error) => {
                let path = path.join(name);
                tracing::debug!(path = %path.display(), %error, "no output to be bounded");
            }
        }
    }
    if depth == 0 {
        return;
    }
    for kind in INNER {
        let Ok(all) = openat(sandbox, kind, folder(), Mode::empty()) else { continue };
        let entries = Dir::read_from(&all).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| !matches!(entry.file_name().to_bytes(), b"." | b"..")) {
            *left = left.saturating_sub(1);
            if *left == 0 {
                return;
            }
            if let Ok(inner) = openat(&all, entry.file_name(), folder(), Mode::empty()) {
                let path = path.join(kind).join(&*entry.file_name().to_string_lossy());
                bound_below(&inner, &path, bytes_max, depth - 1, left);
            }
        }
    }
}

/// Returns how many bytes were given back.
fn cut_off(file: &File, bytes_max: u64) -> io::Result<u64> {
    let metadata = file.metadata()?;
    let room = metadata.blocks() * BLOCK_BYTES;
    if !metadata.is_file() || metadata.nlink() > 1 || room <= bytes_max {
        return Ok(0);
    }
    let end = metadata.len().saturating_sub(bytes_max / 2) / PAGE_BYTES * PAGE_BYTES;
    if end > 0 {
        fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, end)?;
    }
    Ok(room.saturating_sub(file.metadata()?.blocks() * BLOCK_BYTES))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_beginning_goes_and_the_end_stays_where_it_was() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("stdout");
        let text: Vec<u8> = (0..1_000_000_u32).map(|number| b'a' + (number % 26) as u8).collect();
        fs::write(&path, &text).unwrap();
        bound(folder.path(), 2_000_000);
        assert_eq!(fs::read(&path).unwrap(), text, "short enough");
        bound(folder.path(), 100_000);
        let left = fs::read(&path).unwrap();
        assert_eq!(left.len(), text.len());
        assert_eq!(left[950_000..], text[950_000..]);
        assert_eq!(left[0], 0);
        assert!(fs::metadata(&path).unwrap().blocks() * BLOCK_BYTES <= 60_000);
    }

    #[test]
    fn sandboxes_inside_a_sandbox_are_bounded_too_but_not_where_a_link_leads() {
        let folder = tempfile::tempdir().unwrap();
        let (sandbox, other) = (folder.path().join("sandbox"), folder.path().join("other"));
        let inner = sandbox.join("tasks/t/containers/c");
        fs::create_dir_all(&inner).unwrap();
        fs::create_dir_all(other.join("x")).unwrap();
        std::os::unix::fs::symlink(&other, sandbox.join("containers")).unwrap();
        let room = |path: &Path| fs::metadata(path.join("stdout")).unwrap().blocks() * BLOCK_BYTES;
        for path in [&inner, &other.join("x")] {
            fs::write(path.join("stdout"), vec![b'x'; 100_000]).unwrap();
        }
        bound(&sandbox, 20_000);
        assert!(room(&inner) <= 20_000);
        assert!(room(&other.join("x")) >= 100_000);
    }

    #[test]
    fn what_is_not_the_tasks_own_file_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let other = folder.path().join("other");
        fs::write(&other, vec![b'x'; 100_000]).unwrap();
        fs::hard_link(&other, folder.path().join("stdout")).unwrap();
        std::os::unix::fs::symlink(&other, folder.path().join("stderr")).unwrap();
        bound(folder.path(), 1);
        assert_eq!(fs::read(&other).unwrap(), vec![b'x'; 100_000]);
    }
}
