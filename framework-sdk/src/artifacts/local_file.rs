//! Local files to upload, and the rules for their names in a sandbox.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tepui_proto::artifact::{ArtifactHasher, ArtifactId, DIRECTORY_SUFFIX};

use super::{ArtifactError, directory};
use crate::v1::command_info::Uri;

pub(super) const CHUNK_BYTES: usize = 256 << 10;
const MAX_NAME_BYTES: usize = 255;

/// A readable regular file on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LocalFile {
    pub path: PathBuf,
    /// Its path relative to the sandbox.
    pub name: String,
    pub executable: bool,
    archive: Option<TemporaryArchive>,
}

/// Keeps the archive of a directory open. It has no name, so even a process that is killed leaves nothing behind.
#[derive(Clone, Debug)]
struct TemporaryArchive(Arc<File>);

impl PartialEq for TemporaryArchive {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for TemporaryArchive {}

impl LocalFile {
    /// Returns a file that keeps its name in the sandbox.
    ///
    /// # Errors
    /// As [`Self::named`].
    pub fn new(path: impl Into<PathBuf>) -> Result<Self, ArtifactError> {
        let path = path.into();
        Self::named(&path, &path.file_name().unwrap_or_default().to_string_lossy())
    }

    /// Returns a file that is `name` in the sandbox. The name may include directories.
    ///
    /// # Errors
    /// If `path` is not a readable regular file, or the name is invalid.
    pub fn named(path: impl Into<PathBuf>, name: &str) -> Result<Self, ArtifactError> {
        let path = path.into();
        let unreadable = |cause| ArtifactError::Read { path: path.clone(), cause };
        let metadata = fs::metadata(&path).map_err(unreadable)?;
        if metadata.is_dir() {
            return Err(ArtifactError::Directory(path));
        }
        if !metadata.is_file() {
            return Err(ArtifactError::NotRegularFile(path));
        }

        File::open(&path).map_err(unreadable)?;
        check_names([name])?;
        let executable = metadata.permissions().mode() & 0o111 != 0;
        Ok(Self { path, name: name.to_owned(), executable, archive: None })
    }

    /// Parses `PATH` or `PATH#NAME`. A path that exists is taken as it is, even if it contains `#`.
    ///
    /// # Errors
    /// As [`Self::named`].
    pub fn parse(text: &str) -> Result<Self, ArtifactError> {
        match split_name(text) {
            (path, Some(name)) => Self::named(path, name),
            (path, None) => Self::new(path),
        }
    }

    /// Like [`Self::parse`], but [packs](Self::pack) a directory.
    ///
    /// # Errors
    /// As those two.
    pub fn parse_or_pack(text: &str) -> Result<Self, ArtifactError> {
        let (path, name) = split_name(text);
        if path.is_dir() { Self::pack(path, name) } else { Self::parse(text) }
    }

    /// Like [`Self::parse`], but returns each file of a directory.
    ///
    /// # Errors
    /// As [`Self::parse_or_pack`].
    pub fn parse_or_list(text: &str) -> Result<Vec<Self>, ArtifactError> {
        let (path, name) = split_name(text);
        if !path.is_dir() {
            return Ok(vec![Self::parse(text)?]);
        }

        let name = name_directory(path, name)?;
        let files = directory::list_entries(path)?.into_iter().filter(|entry| !entry.is_directory());
        files
            .map(|file| Self::named(path.join(&file.path), &format!("{name}/{}", file.path.display())))
            .collect()
    }

    /// Returns a temporary archive of a directory, which an agent unpacks under `name` or else the directory's own. It
    /// leaves out `.git` and `__pycache__`.
    ///
    /// # Errors
    /// If the directory is unreadable or too large, or has a special file or a relative link that leaves it.
    pub fn pack(dir: &Path, name: Option<&str>) -> Result<Self, ArtifactError> {
        let name = name_directory(dir, name)?;
        let file =
            tempfile::tempfile().map_err(|cause| ArtifactError::Pack { path: dir.to_owned(), cause })?;
        directory::pack(dir, &name, &file)?;

        let packed = Self::named(format!("/proc/self/fd/{}", file.as_raw_fd()), &(name + DIRECTORY_SUFFIX))?;
        Ok(Self { executable: false, archive: Some(TemporaryArchive(Arc::new(file))), ..packed })
    }

    /// Returns whether this is a result of [`Self::pack`].
    pub fn is_packed_directory(&self) -> bool {
        self.archive.is_some()
    }

    pub(super) fn to_uri(&self, id: ArtifactId) -> Uri {
        Uri { extract: Some(self.is_packed_directory()), ..id.to_uri(&self.name, self.executable) }
    }

    /// Reads the file, and returns its ID and size.
    ///
    /// # Errors
    /// If it cannot be read.
    pub async fn hash(&self) -> Result<(ArtifactId, u64), ArtifactError> {
        let path = self.path.clone();
        let hashed = tokio::task::spawn_blocking(move || hash_file(&path)).await;
        hashed.map_err(io::Error::other).flatten().map_err(|cause| self.to_read_error(cause))
    }

    pub(super) fn to_read_error(&self, cause: io::Error) -> ArtifactError {
        ArtifactError::Read { path: self.path.clone(), cause }
    }
}

pub(super) fn split_name(text: &str) -> (&Path, Option<&str>) {
    match text.rsplit_once('#') {
        Some((path, name)) if !Path::new(text).exists() => (Path::new(path), Some(name)),
        _ => (Path::new(text), None),
    }
}

fn name_directory(dir: &Path, name: Option<&str>) -> Result<String, ArtifactError> {
    // A path such as `.` does not end in a name.
    let resolved = dir.canonicalize().unwrap_or_default();
    let own = dir.file_name().or(resolved.file_name()).unwrap_or_default().to_string_lossy();

    let name = name.unwrap_or(&own);
    check_names([name])?;
    Ok(name.to_owned())
}

fn hash_file(path: &Path) -> io::Result<(ArtifactId, u64)> {
    let mut file = File::open(path)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut hasher = ArtifactHasher::default();
    let mut bytes = 0;

    loop {
        let length = file.read(&mut chunk)?;
        if length == 0 {
            return Ok((hasher.finish(), bytes));
        }
        hasher.update(&chunk[..length]);
        bytes += length as u64;
    }
}

/// Checks that files with these names can be in one sandbox.
///
/// # Errors
/// Returns the first name that is invalid or conflicts with another.
pub fn check_names<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<(), ArtifactError> {
    let mut files = BTreeSet::new();
    let mut dirs = BTreeSet::new();
    for name in names {
        let parents = name.match_indices('/').map(|(end, _)| &name[..end]);
        let reason = if name.split('/').any(|part| matches!(part, "" | "." | "..")) {
            "it must be a relative path without `.` or `..`"
        } else if name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
            "it must have at most 255 bytes and no control characters"
        } else if matches!(name.split('/').next(), Some("stdout" | "stderr")) {
            "the task's output is written there"
        } else if !files.insert(name) {
            "another file has the same name"
        } else if dirs.contains(name) || parents.clone().any(|parent| files.contains(parent)) {
            "one name would be both a file and a directory"
        } else {
            dirs.extend(parents);
            continue;
        };
        return Err(ArtifactError::Name { name: name.to_owned(), reason });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_in_the_sandbox_and_do_not_collide() {
        check_names(["a", "a.b", "lib/a", "lib/stdout", "é #1"]).unwrap();
        for names in ["", "/a", "../a", "a/./b", "a/", "a\n", "stdout", "a,a", "a,a/b", "a/b/c,a/b"] {
            assert!(check_names(names.split(',')).is_err(), "{names:?}");
        }
    }
}
