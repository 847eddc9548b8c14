//! Durable, immutable files shared between processes: written once, fsynced, referenced by length and SHA-256, and
//! verified on read.
//!
//! Names are unique and nothing is overwritten, so a stale writer can only leave an orphan.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::storage::{StorageLocation, StoredFile};

/// A reference to a file in a known directory, with its expected length and checksum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRef {
    /// Path relative to that directory.
    pub name: String,
    pub bytes: u64,
    /// Lowercase hexadecimal.
    pub sha256: String,
}

/// A failed file operation, with its path.
#[derive(Debug, thiserror::Error)]
pub enum FileFault {
    #[error("failed to {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is corrupt: {detail}", path.display())]
    Corrupt { path: PathBuf, detail: String },
    #[error(
        "committed output file {} is missing: it is neither published nor staged in {}; restore it, or \
         start from scratch with another `name` and an empty `sink.path` and `checkpoint.path`",
        path.display(), root.display()
    )]
    Lost { path: PathBuf, root: PathBuf },
}

impl FileFault {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }

    pub(crate) fn corrupt(path: &Path, detail: impl Into<String>) -> Self {
        Self::Corrupt { path: path.to_owned(), detail: detail.into() }
    }

    /// Returns whether the file or directory does not exist.
    pub(crate) fn is_absent(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Returns whether a retry would fail in the same way.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::Unsupported,
            Self::Corrupt { .. } | Self::Lost { .. } => true,
        }
    }
}

/// Durability mode of file operations. Simulated runs skip fsync, since their crashes never lose the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disk {
    sync: bool,
    /// Allow replacing published files. Only for negative-control tests.
    overwrites: bool,
    /// Hard links are available. Tests disable this to mimic file systems without them.
    hard_links: bool,
    /// `RENAME_NOREPLACE` is available. Tests disable this too.
    rename_noreplace: bool,
    /// The size at which a driver starts another output file. Tests lower it.
    pub(crate) min_part_bytes: usize,
}

impl Disk {
    /// Every file and directory change is fsynced.
    pub const DURABLE: Self = Self {
        sync: true,
        overwrites: false,
        hard_links: true,
        rename_noreplace: true,
        min_part_bytes: 8 << 20,
    };
    /// Nothing is fsynced: for tests.
    pub const VOLATILE: Self = Self { sync: false, ..Self::DURABLE };
    #[cfg(test)]
    pub(crate) const WITH_SMALL_PARTS: Self = Self { min_part_bytes: 100, ..Self::VOLATILE };
    #[cfg(test)]
    pub(crate) const OVERWRITING: Self = Self { overwrites: true, ..Self::VOLATILE };
    #[cfg(test)]
    pub(crate) const WITHOUT_LINKS: Self = Self { hard_links: false, ..Self::VOLATILE };
    #[cfg(test)]
    pub(crate) const WITHOUT_EITHER: Self = Self { rename_noreplace: false, ..Self::WITHOUT_LINKS };

    /// Writes a new file `name` in `dir` and returns its reference. Its directory entry is fsynced too.
    pub(crate) fn write_new(
        self,
        dir: &StorageLocation,
        name: &str,
        content: &[u8],
    ) -> Result<FileRef, FileFault> {
        let path = dir.path.join(name);
        if let Some(bucket) = &dir.bucket {
            bucket.put(&path, content).map_err(FileFault::io("write", &path))?;
        } else {
            let mut file = File::create_new(&path).map_err(FileFault::io("create", &path))?;
            file.write_all(content).map_err(FileFault::io("write", &path))?;
            if self.sync {
                file.sync_all().map_err(FileFault::io("fsync", &path))?;
            }
            self.sync_dir(&dir.path)?;
        }
        Ok(FileRef { name: name.to_owned(), bytes: content.len() as u64, sha256: hex_sha256(content) })
    }

    /// Atomically creates a file readable only by its owner, unless it already exists.
    pub(crate) fn write_if_absent(
        self,
        dir: &StorageLocation,
        name: &str,
        content: &[u8],
    ) -> Result<(), FileFault> {
        match dir.length(name) {
            Err(error) if error.is_absent() => self.prepare(dir)?,
            found => return found.map(drop),
        }
        let path = dir.path.join(name);
        if let Some(bucket) = &dir.bucket {
            return bucket.put_if_absent(&path, content).map_err(FileFault::io("write", &path));
        }
        let temp_path = dir.path.join(format!(".{name}-{}", uuid::Uuid::new_v4().simple()));
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temp_path)?;
            file.write_all(content)?;
            self.sync_file(&file)?;
            self.link_new(&temp_path, &path)
        };
        match (write(), remove_if_present(&temp_path)) {
            (Err(error), _) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(FileFault::io("write", &path)(error))
            }
            (_, removed) => removed,
        }
    }

    /// Links or renames `from` to `to` without replacing an existing file. `from` may still exist afterward.
    ///
    /// # Errors
    /// `AlreadyExists` if `to` exists. `Unsupported` if the file system cannot rule out a replacement.
    pub(crate) fn link_new(self, from: &Path, to: &Path) -> io::Result<()> {
        let linked = if self.hard_links { fs::hard_link(from, to) } else { Err(Errno::EPERM.into()) };
        let link_error = match linked {
            Err(error) if may_lack_links(&error) => error,
            linked => return linked,
        };
        // exFAT, for example, has no hard links but supports this rename.
        let renamed = if self.rename_noreplace {
            renameat2(AT_FDCWD, from, AT_FDCWD, to, RenameFlags::RENAME_NOREPLACE)
        } else {
            Err(Errno::EINVAL)
        };
        renamed.map_err(|error| match error {
            Errno::EINVAL | Errno::ENOSYS | Errno::EOPNOTSUPP => {
                let reason = format!(
                    "the file system supports neither hard links ({link_error}) nor RENAME_NOREPLACE; \
                     use one that supports either"
                );
                io::Error::new(io::ErrorKind::Unsupported, reason)
            }
            error => error.into(),
        })
    }

    /// Returns whether existing files may be replaced.
    pub(crate) fn allows_overwrite(self) -> bool {
        self.overwrites
    }

    /// Fsyncs the content of an open file.
    pub(crate) fn sync_file(self, file: &File) -> io::Result<()> {
        if self.sync { file.sync_data() } else { Ok(()) }
    }

    /// Fsyncs a directory.
    pub(crate) fn sync_dir(self, dir: &Path) -> Result<(), FileFault> {
        if self.sync {
            File::open(dir).and_then(|f| f.sync_all()).map_err(FileFault::io("fsync directory", dir))?;
        }
        Ok(())
    }

    /// Creates the directory of a storage location. Buckets need no preparation.
    pub(crate) fn prepare(self, location: &StorageLocation) -> Result<(), FileFault> {
        if location.bucket.is_some() { Ok(()) } else { self.create_dir(&location.path) }
    }

    /// Durably creates `dir` and its parents.
    pub(crate) fn create_dir(self, dir: &Path) -> Result<(), FileFault> {
        if dir.is_dir() {
            return Ok(());
        }
        fs::create_dir_all(dir).map_err(FileFault::io("create directory", dir))?;
        if let Some(parent) = dir.parent() {
            self.sync_dir(parent)?;
        }
        Ok(())
    }
}

// Missing permissions give the same errors, but then the rename fails too.
fn may_lack_links(error: &io::Error) -> bool {
    let error = error.raw_os_error().map(Errno::from_raw);
    matches!(error, Some(Errno::EPERM | Errno::EACCES | Errno::EMLINK | Errno::ENOSYS | Errno::EOPNOTSUPP))
}

/// Reads a referenced file and verifies length and hash.
pub(crate) fn read_verified(dir: &StorageLocation, reference: &FileRef) -> Result<Vec<u8>, FileFault> {
    read_and_verify(dir.open(&reference.name)?, dir, reference)
}

/// Reads and verifies a referenced file on a blocking thread.
pub(crate) async fn fetch_verified(dir: &StorageLocation, reference: FileRef) -> Result<Vec<u8>, FileFault> {
    dir.run_blocking(move |dir| read_verified(dir, &reference)).await
}

/// Reads and verifies a file that is already open.
pub(crate) fn read_and_verify(
    file: StoredFile,
    dir: &StorageLocation,
    reference: &FileRef,
) -> Result<Vec<u8>, FileFault> {
    let path = dir.path.join(&reference.name);
    let mut content = Vec::new();
    // Growing would hold two copies. A length too large to reserve is left to the check below.
    let _ = content.try_reserve_exact(usize::try_from(reference.bytes).unwrap_or_default());
    // One byte more than expected is enough to see that a file is too long.
    file.take(reference.bytes.saturating_add(1))
        .read_to_end(&mut content)
        .map_err(FileFault::io("read", &path))?;
    if content.len() as u64 != reference.bytes {
        return Err(FileFault::corrupt(
            &path,
            format!("length mismatch, expected {} bytes", reference.bytes),
        ));
    }
    if hex_sha256(&content) != reference.sha256 {
        return Err(FileFault::corrupt(&path, "SHA-256 mismatch"));
    }
    Ok(content)
}

/// Returns whether `name` can be joined to a directory without escaping it.
pub(crate) fn is_plain_name(name: &str) -> bool {
    !name.is_empty() && name != "." && name != ".." && !name.contains(['/', '\0'])
}

/// Removes a file if it exists.
pub(crate) fn remove_if_present(path: &Path) -> Result<(), FileFault> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileFault::io("remove", path)(error)),
        _ => Ok(()),
    }
}

/// Returns the SHA-256 of `content` in lowercase hexadecimal.
pub(crate) fn hex_sha256(content: &[u8]) -> String {
    // Everything written is hashed, and `ring` is faster than `sha2` on CPUs without SHA instructions.
    hex::encode(digest(&SHA256, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_verify_length_and_checksum() {
        let dir = tempfile::tempdir().unwrap();
        let reference = Disk::DURABLE.write_new(&StorageLocation::local(dir.path()), "a", b"hello").unwrap();
        assert_eq!(read_verified(&StorageLocation::local(dir.path()), &reference).unwrap(), b"hello");
        assert_eq!(reference.sha256, "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824");
        assert!(
            Disk::DURABLE.write_new(&StorageLocation::local(dir.path()), "a", b"other").is_err(),
            "names are never reused"
        );
        for changed in [&b"hellO"[..], b"hell", b"hello!"] {
            fs::write(dir.path().join("a"), changed).unwrap();
            assert!(matches!(
                read_verified(&StorageLocation::local(dir.path()), &reference),
                Err(FileFault::Corrupt { .. })
            ));
        }
    }

    #[test]
    fn an_existing_file_is_never_replaced() {
        for disk in [Disk::VOLATILE, Disk::WITHOUT_LINKS] {
            let dir = tempfile::tempdir().unwrap();
            let [first, second, name] = ["first", "second", "name"].map(|name| dir.path().join(name));
            fs::write(&first, "1").unwrap();
            fs::write(&second, "2").unwrap();
            disk.link_new(&first, &name).unwrap();
            assert_eq!(disk.link_new(&second, &name).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
            assert_eq!(fs::read(&name).unwrap(), b"1");
            let [none, free] = ["none", "free"].map(|name| dir.path().join(name));
            assert_eq!(disk.link_new(&none, &free).unwrap_err().kind(), io::ErrorKind::NotFound);
        }
    }

    #[test]
    fn names_cannot_escape_their_directory() {
        assert!(is_plain_name("2013-01.csv.gz"));
        for name in ["", ".", "..", "a/b", "../x", "a\0"] {
            assert!(!is_plain_name(name), "{name:?}");
        }
    }
}
