//! Layer unpacker: applies the layers of an image to a root file system, within limits, and verifies their digests.
//!
//! Source: "Applying Changesets" and "Whiteouts" in the layer part of the OCI image specification 1.1.

mod archive;
mod tree;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::config::pull::DEFAULT_MAX_IMAGE_BYTES;
use tree::TreeWriter;

/// Average unused part of a file's last block.
const SLACK_BYTES: u64 = 2048;
/// Maximum length of an image's own text in an error message.
const MAX_QUOTED_CHARS: usize = 200;

/// Limits for all layers of an image together.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct UnpackLimits {
    /// Uncompressed size, including the holes of sparse files.
    pub(super) max_bytes: u64,
    pub(super) max_entries: u64,
}

impl Default for UnpackLimits {
    fn default() -> Self {
        Self { max_bytes: DEFAULT_MAX_IMAGE_BYTES, max_entries: 2_000_000 }
    }
}

/// Builds the root file system of one image.
pub(super) struct Unpacker {
    root: PathBuf,
    limits: UnpackLimits,
    bytes: u64,
    entries: u64,
}

impl Unpacker {
    /// `root` is an empty directory that no other process modifies.
    pub(super) fn new(root: &Path, limits: UnpackLimits) -> io::Result<Self> {
        fs::set_permissions(root, Permissions::from_mode(tree::DIRECTORY_MODE))?;
        Ok(Self { root: root.to_owned(), limits, bytes: 0, entries: 0 })
    }

    /// Applies the next layer, which may be compressed. `diff_id` is its uncompressed digest. Blocking.
    ///
    /// # Errors
    /// The layer is corrupt, escapes the root or exceeds a limit; the kind is `QuotaExceeded` for `max_bytes`. The
    /// caller must discard the root.
    pub(super) fn apply(&mut self, layer: File, diff_id: &str) -> io::Result<()> {
        let mut tree = TreeWriter::new(&self.root, &mut self.entries, self.limits.max_entries);
        archive::read(layer, diff_id, &mut self.bytes, self.limits.max_bytes, &mut |entry, content| {
            tree.apply(entry, content)
                .map_err(|error| add_context("entry", &entry.path.to_string_lossy(), &error))
        })
        .map_err(|error| add_context("layer", diff_id, &error))
    }

    /// Returns an estimate of the root's disk usage.
    pub(super) fn size_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.entries * SLACK_BYTES)
    }
}

fn add_context(what: &str, name: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what} '{}': {error}", escape(name)))
}

fn escape(text: &str) -> String {
    text.escape_debug().take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests;
