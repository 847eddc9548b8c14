//! Applies an image layer to a root file system: processes whiteouts, verifies the layer's digest, and never touches
//! anything outside the root.
//!
//! Source: "Representing Changes" in the layer part of the OCI image specification 1.1.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use sha2::{Digest, Sha256};
use tar::EntryType;

const REMOVED: &[u8] = b".wh.";
/// Opaque whiteout: removes everything that lower layers have in this directory.
const ALL_REMOVED: &[u8] = b".wh..wh..opq";

/// A reader that hashes the bytes that pass through it.
struct Hashing<R> {
    inner: R,
    hash: Sha256,
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hash.update(&buffer[..count]);
        Ok(count)
    }
}

/// Unpacks a layer, which may be compressed.
///
/// # Errors
/// The layer is corrupt, or an entry escapes the root.
pub(super) fn apply(layer: File, digest: &str, root: &Path) -> io::Result<()> {
    let mut packed = BufReader::new(layer);
    let plain: Box<dyn Read> = match packed.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(packed)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            Box::new(ruzstd::decoding::StreamingDecoder::new(packed).map_err(io::Error::other)?)
        }
        _ => Box::new(packed),
    };
    let mut plain = Hashing { inner: plain, hash: Sha256::new() };
    unpack(&mut plain, root)?;
    // Hash the padding after the end of the tar archive too.
    io::copy(&mut plain, &mut io::sink())?;
    let found: String = plain.hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    if digest == format!("sha256:{found}") {
        Ok(())
    } else {
        Err(io::Error::other(format!("corrupt layer: its digest is sha256:{found}, expected {digest}")))
    }
}

fn unpack(plain: &mut impl Read, root: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(plain);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    archive.set_unpack_xattrs(true);
    let mut own: BTreeSet<PathBuf> = BTreeSet::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path: PathBuf = entry
            .path()?
            .components()
            .filter(|part| !matches!(part, Component::CurDir | Component::RootDir))
            .collect();
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other(format!("'{}' escapes the image", path.display())));
        }
        let Some(name) = path.file_name().map(OsStr::as_bytes) else { continue };
        let Some(parent) = parent_of(root, &path)? else {
            // The parent does not exist: a whiteout has nothing to remove, and `unpack_in` creates the directories for
            // any other entry.
            if !name.starts_with(REMOVED) {
                entry.unpack_in(root)?;
                own.insert(path);
            }
            continue;
        };
        if name == ALL_REMOVED {
            let folder = path.parent().unwrap_or(Path::new(""));
            for found in fs::read_dir(&parent)? {
                let found = found?;
                if !own.iter().any(|own| own.starts_with(folder.join(found.file_name()))) {
                    remove(&found.path())?;
                }
            }
        } else if let Some(name) = name.strip_prefix(REMOVED) {
            if matches!(name, b"" | b"." | b"..") {
                return Err(io::Error::other(format!("'{}' is an invalid whiteout", path.display())));
            }
            remove(&parent.join(OsStr::from_bytes(name)))?;
        } else {
            let there = parent.join(OsStr::from_bytes(name));
            let is_folder = fs::symlink_metadata(&there).is_ok_and(|found| found.is_dir());
            // A hard link cannot be created over an existing file.
            if !is_folder || entry.header().entry_type() != EntryType::Directory {
                remove(&there)?;
            }
            entry.unpack_in(root)?;
            own.insert(path);
        }
    }
    Ok(())
}

/// Returns the resolved parent directory of a path, if it exists. Fails if it is outside the root.
fn parent_of(root: &Path, path: &Path) -> io::Result<Option<PathBuf>> {
    let parent = match fs::canonicalize(root.join(path.parent().unwrap_or(Path::new("")))) {
        Ok(parent) => parent,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if parent.starts_with(fs::canonicalize(root)?) {
        Ok(Some(parent))
    } else {
        Err(io::Error::other(format!("'{}' escapes the image through a symlink", path.display())))
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(entries: &[(&str, &str)]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o755);
            header.set_size(text.len() as u64);
            // Only root may give files to another user.
            header.set_uid(nix::unistd::geteuid().as_raw().into());
            header.set_gid(nix::unistd::getegid().as_raw().into());
            if path.ends_with('/') {
                header.set_entry_type(EntryType::Directory);
            }
            archive.append_data(&mut header, path, text.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    fn tree(root: &Path) -> Vec<String> {
        let mut found = Vec::new();
        let mut open = vec![root.to_owned()];
        while let Some(folder) = open.pop() {
            for entry in fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                found.push(path.strip_prefix(root).unwrap().display().to_string());
                if fs::symlink_metadata(&path).unwrap().is_dir() {
                    open.push(path);
                }
            }
        }
        found.sort();
        found
    }

    #[test]
    fn a_layer_removes_replaces_and_adds() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        unpack(
            &mut &layer(&[
                ("a/", ""),
                ("a/old", "1"),
                ("a/gone", "1"),
                ("b", "file"),
                ("c/", ""),
                ("c/x", ""),
            ])[..],
            root,
        )
        .unwrap();
        unpack(
            &mut &layer(&[
                ("a/.wh.gone", ""),
                ("b/", ""),
                ("b/new", "2"),
                ("c/y", ""),
                ("c/.wh..wh..opq", ""),
            ])[..],
            root,
        )
        .unwrap();
        assert_eq!(tree(root), ["a", "a/old", "b", "b/new", "c", "c/y"]);
    }

    #[test]
    fn nothing_is_removed_outside_the_root() {
        let folder = tempfile::tempdir().unwrap();
        let (root, outside) = (folder.path().join("root"), folder.path().join("outside"));
        fs::create_dir_all(&root).unwrap();
        fs::create_dir_all(&outside).unwrap();
        fs::write(outside.join("kept"), "").unwrap();
        std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();
        let error = unpack(&mut &layer(&[("link/.wh.kept", "")])[..], &root).unwrap_err().to_string();
        assert!(error.contains("through a symlink"), "{error}");
        assert!(unpack(&mut &layer(&[("link/new", "")])[..], &root).is_err());
        let error = unpack(&mut &layer(&[("a", ""), (".wh...", "")])[..], &root).unwrap_err().to_string();
        assert!(error.contains("invalid whiteout"), "{error}");
        assert!(outside.join("kept").exists() && !outside.join("new").exists());
    }
}
