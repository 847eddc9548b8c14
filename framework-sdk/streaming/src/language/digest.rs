//! SHA-256 digests, which identify job files, topologies and stored files.

use ring::digest::{SHA256, digest};

/// Returns the SHA-256 of `content` in lowercase hexadecimal.
pub(crate) fn hex_sha256(content: &[u8]) -> String {
    // Everything written is hashed, and `ring` is faster than `sha2` on CPUs without SHA instructions.
    hex::encode(digest(&SHA256, content))
}
