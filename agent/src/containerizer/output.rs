//! Size limit for task output: frees the oldest part of an oversized `stdout` or `stderr` by punching a hole.
//!
//! The file's length and offsets do not change, so readers that follow it and writers are unaffected.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Dir, FallocateFlags, Mode, OFlags, fallocate, open, openat};

/// Holes are aligned to pages.
const PAGE_BYTES: u64 = 4096;
/// Unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// Subdirectories of a sandbox that hold other sandboxes: those of task group tasks and of nested containers.
const INNER: [&str; 2] = ["tasks", "containers"];
/// Maximum depth of sandboxes to visit; more than containers are nested.
const DEPTH_MAX: usize = 16;

/// Maximum number of inner sandboxes to visit; a real container does not have more.
const INNER_MAX: usize = 4096;

/// Trims each output file of a container and its nested containers that uses more than `bytes_max` on disk to half of
/// that. Blocking.
pub(super) fn bound(sandbox: &Path, bytes_max: u64) {
    match open(sandbox, folder(), Mode::empty()) {
        Ok(opened) => bound_below(&opened, sandbox, bytes_max, DEPTH_MAX, &mut { INNER_MAX }),
        // The task may have deleted its sandbox.
        Err(error) => tracing::debug!(sandbox = %sandbox.display(), %error, "failed to trim task output"),
    }
}

/// Trims an output file that was deleted but is still being written. Blocking.
pub(super) fn bound_removed(file: &File, bytes_max: u64) {
    if let Err(error) = cut_off(file, bytes_max) {
        tracing::debug!(%error, "failed to trim a deleted output file");
    }
}

/// Flags for opening a directory. The task may have replaced any directory or file with a symlink, a FIFO, or a hard
/// link to another user's file.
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
                tracing::debug!(path = %path.display(), bytes, "trimmed the oldest part of task output");
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // Anything else that a task puts there is not output. Log at debug level so that it cannot flood the
            // agent's log.
            Err(error) => {
                let path = path.join(name);
                tracing::debug!(path = %path.display(), %error, "failed to trim task output");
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

/// Punches the hole and returns the number of bytes freed.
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
    fn the_oldest_output_is_freed_and_offsets_do_not_change() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("stdout");
        let text: Vec<u8> = (0..1_000_000_u32).map(|number| b'a' + (number % 26) as u8).collect();
        fs::write(&path, &text).unwrap();
        bound(folder.path(), 2_000_000);
        assert_eq!(fs::read(&path).unwrap(), text, "a file below the limit is unchanged");
        bound(folder.path(), 100_000);
        let left = fs::read(&path).unwrap();
        assert_eq!(left.len(), text.len());
        assert_eq!(left[950_000..], text[950_000..]);
        assert_eq!(left[0], 0);
        assert!(fs::metadata(&path).unwrap().blocks() * BLOCK_BYTES <= 60_000);
    }

    #[test]
    fn nested_sandboxes_are_trimmed_but_symlinks_are_not_followed() {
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
    fn hard_links_and_symlinks_to_other_files_are_not_trimmed() {
        let folder = tempfile::tempdir().unwrap();
        let other = folder.path().join("other");
        fs::write(&other, vec![b'x'; 100_000]).unwrap();
        fs::hard_link(&other, folder.path().join("stdout")).unwrap();
        std::os::unix::fs::symlink(&other, folder.path().join("stderr")).unwrap();
        bound(folder.path(), 1);
        assert_eq!(fs::read(&other).unwrap(), vec![b'x'; 100_000]);
    }
}
