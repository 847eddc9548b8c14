//! SHA-256 digests in the form that records store.

use bytes::Bytes;
use sha2::{Digest, Sha256};

/// Returns the SHA-256 of these bytes.
pub fn sha256(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(bytes))
}
