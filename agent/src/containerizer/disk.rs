//! Disk usage of a sandbox, like `du`. Persistent volumes do not count, because the sandbox only has symlinks to them.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, open, openat, statat};

/// Maximum directory depth to traverse. Each level holds a file descriptor open.
const DEPTH_MAX: usize = 256;
const BLOCK_BYTES: u64 = 512;
const FOLDER: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Returns the disk usage of a directory tree in bytes. Files deleted during the walk do not count. A tree that is too
/// deep to measure yields `u64::MAX`, which exceeds every quota. Blocking.
pub(super) fn used(folder: &Path) -> u64 {
    open(folder, FOLDER, Mode::empty()).map_or(0, |folder| below(folder, DEPTH_MAX, &mut BTreeSet::new()))
}

/// Walks by file descriptor, because full paths can exceed the kernel's length limit.
fn below(folder: OwnedFd, depth: usize, seen: &mut BTreeSet<(u64, u64)>) -> u64 {
    let Some(depth) = depth.checked_sub(1) else { return u64::MAX };
    let Ok(mut entries) = Dir::new(folder) else { return 0 };
    let mut bytes = 0_u64;
    while let (Some(Ok(entry)), Ok(folder)) = (entries.read(), entries.fd()) {
        let name = entry.file_name();
        // Measure a symlink itself, not its target.
        let found = statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).ok();
        let Some(found) = found.filter(|_| !matches!(name.to_bytes(), b"." | b"..")) else { continue };
        let is_folder = FileType::from_raw_mode(found.st_mode) == FileType::Directory;
        // Count a file with several hard links once.
        if found.st_nlink > 1 && !is_folder && !seen.insert((found.st_dev, found.st_ino)) {
            continue;
        }
        bytes = bytes.saturating_add(u64::try_from(found.st_blocks).unwrap_or(0).saturating_mul(BLOCK_BYTES));
        if is_folder && let Ok(inner) = openat(folder, name, FOLDER, Mode::empty()) {
            bytes = bytes.saturating_add(below(inner, depth, seen));
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use super::*;

    #[test]
    fn files_under_long_paths_are_counted() {
        for (name, depth, expected) in
            [("x".repeat(250), 30, 1 << 20..=1_500_000), ("x".to_owned(), DEPTH_MAX, u64::MAX..=u64::MAX)]
        {
            let folder = tempfile::tempdir().unwrap();
            let mut here = open(folder.path(), FOLDER, Mode::empty()).unwrap();
            for _ in 0..depth {
                rustix::fs::mkdirat(&here, &name, Mode::RWXU).unwrap();
                here = openat(&here, &name, FOLDER, Mode::empty()).unwrap();
            }
            let file = openat(&here, "file", OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RWXU);
            fs::File::from(file.unwrap()).write_all(&vec![1; 1 << 20]).unwrap();
            assert!(expected.contains(&used(folder.path())), "{depth} deep");
        }
    }

    #[test]
    fn hard_links_count_once_and_symlinks_are_not_followed() {
        let folder = tempfile::tempdir().unwrap();
        let (inside, outside) = (folder.path().join("inside"), folder.path().join("outside"));
        fs::create_dir_all(inside.join("deep")).unwrap();
        fs::write(&outside, vec![1; 1 << 20]).unwrap();
        std::os::unix::fs::symlink(&outside, inside.join("link")).unwrap();
        std::os::unix::fs::symlink(folder.path(), inside.join("up")).unwrap();
        fs::write(inside.join("deep/file"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(inside.join("deep/file"), inside.join("again")).unwrap();
        let bytes = used(&inside);
        assert!((1 << 20..1_200_000).contains(&bytes), "{bytes}");
    }
}
