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

const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// Opaque whiteout: removes everything that lower layers have in this directory.
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";

/// A reader that hashes the bytes that pass through it.
struct HashingReader<R> {
    inner: R,
    hash: Sha256,
}

impl<R: Read> Read for HashingReader<R> {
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
    let mut compressed = BufReader::new(layer);
    let reader: Box<dyn Read> = match compressed.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(compressed)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            Box::new(ruzstd::decoding::StreamingDecoder::new(compressed).map_err(io::Error::other)?)
        }
        _ => Box::new(compressed),
    };
    let mut reader = HashingReader { inner: reader, hash: Sha256::new() };
    unpack(&mut reader, root)?;
    // Hash the padding after the end of the tar archive too.
    io::copy(&mut reader, &mut io::sink())?;
    let actual = hex::encode(reader.hash.finalize());
    if digest == format!("sha256:{actual}") {
        Ok(())
    } else {
        Err(io::Error::other(format!("corrupt layer: its digest is sha256:{actual}, expected {digest}")))
    }
}

fn unpack(reader: &mut impl Read, root: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(reader);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    archive.set_unpack_xattrs(true);
    let mut unpacked: BTreeSet<PathBuf> = BTreeSet::new();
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
        let Some(parent) = resolve_parent(root, &path)? else {
            // The parent does not exist: a whiteout has nothing to remove, and `unpack_in` creates the directories for
            // any other entry.
            if !name.starts_with(WHITEOUT_PREFIX) {
                entry.unpack_in(root)?;
                unpacked.insert(path);
            }
            continue;
        };
        if name == OPAQUE_WHITEOUT {
            let dir = path.parent().unwrap_or(Path::new(""));
            for existing in fs::read_dir(&parent)? {
                let existing = existing?;
                if !unpacked.iter().any(|unpacked| unpacked.starts_with(dir.join(existing.file_name()))) {
                    remove(&existing.path())?;
                }
            }
        } else if let Some(name) = name.strip_prefix(WHITEOUT_PREFIX) {
            if matches!(name, b"" | b"." | b"..") {
                return Err(io::Error::other(format!("'{}' is an invalid whiteout", path.display())));
            }
            remove(&parent.join(OsStr::from_bytes(name)))?;
        } else {
            let target = parent.join(OsStr::from_bytes(name));
            let is_dir = fs::symlink_metadata(&target).is_ok_and(|existing| existing.is_dir());
            // A hard link cannot be created over an existing file.
            if !is_dir || entry.header().entry_type() != EntryType::Directory {
                remove(&target)?;
            }
            entry.unpack_in(root)?;
            unpacked.insert(path);
        }
    }
    Ok(())
}

/// Returns the resolved parent directory of a path, if it exists. Fails if it is outside the root.
fn resolve_parent(root: &Path, path: &Path) -> io::Result<Option<PathBuf>> {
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
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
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
        let mut paths = Vec::new();
        let mut pending = vec![root.to_owned()];
        while let Some(dir) = pending.pop() {
            for entry in fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                paths.push(path.strip_prefix(root).unwrap().display().to_string());
                if fs::symlink_metadata(&path).unwrap().is_dir() {
                    pending.push(path);
                }
            }
        }
        paths.sort();
        paths
    }

    #[test]
    fn a_layer_removes_replaces_and_adds() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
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
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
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
