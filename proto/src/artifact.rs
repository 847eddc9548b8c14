//! Artifact names: the SHA-256 that identifies an uploaded file, its URI, and the token that permits its download.
//!
//! The URI, `tepui://artifacts/<sha256>/<name>`, has no master's address, so it outlives any master.

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest, Sha256};

use crate::v1;

/// Start of every artifact URI.
pub const URI_PREFIX: &str = "tepui://artifacts/";
/// Request header with the result of [`ArtifactId::sign`].
pub const TOKEN_HEADER: &str = "tepui-artifact-token";
/// Key of a framework label whose value is an artifact URI. The masters keep that artifact while the framework exists.
pub const FRAMEWORK_LABEL: &str = "tepui.artifact";
/// Ends the name of the archive that a client has made of a directory. The rest is the directory's name in the sandbox.
pub const DIRECTORY_SUFFIX: &str = ".tepui-dir.tar";

/// The SHA-256 of an artifact's content. It is displayed in lowercase hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ArtifactId([u8; 32]);

impl ArtifactId {
    /// Returns the ID of `content`.
    pub fn from_content(content: &[u8]) -> Self {
        Self(Sha256::digest(content).into())
    }

    /// Parses exactly 64 lowercase hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() != 64 || !text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
            return None;
        }

        let mut bytes = [0; 32];
        for (index, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * index..2 * index + 2], 16).ok()?;
        }
        Some(Self(bytes))
    }

    /// Returns the ID in an artifact URI, or `None` for any other text.
    pub fn from_uri(uri: &str) -> Option<Self> {
        Self::parse(uri.trim().strip_prefix(URI_PREFIX)?.split('/').next()?)
    }

    /// Returns the entry of `CommandInfo.uris` that puts this artifact into the sandbox as `name`.
    pub fn to_uri(self, name: &str, executable: bool) -> v1::command_info::Uri {
        const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'/');
        let value = format!("{URI_PREFIX}{self}/{}", utf8_percent_encode(name, ENCODED));
        v1::command_info::Uri {
            value: Some(value),
            executable: Some(executable),
            extract: Some(false),
            cache: Some(true),
            output_file: Some(name.to_owned()),
        }
    }

    /// Returns the HTTP path of this artifact on any master.
    pub fn to_path(self) -> String {
        format!("/tepui/v1/artifacts/{self}")
    }

    /// Returns a token that is valid for this artifact only. Unlike the cluster secret, it may be given to a process
    /// that runs as a task's user.
    pub fn sign(self, cluster_secret: &str) -> String {
        // The input has a fixed length, which rules out length extension.
        let key = Sha256::new().chain_update(TOKEN_HEADER).chain_update(cluster_secret).finalize();
        hex::encode(Sha256::new().chain_update(key).chain_update(self.0).finalize())
    }
}

impl fmt::Display for ArtifactId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Computes an [`ArtifactId`] from a stream.
#[derive(Clone, Debug, Default)]
pub struct ArtifactHasher(Sha256);

impl ArtifactHasher {
    /// Adds the next part of the content.
    pub fn update(&mut self, chunk: &[u8]) {
        self.0.update(chunk);
    }

    /// Returns the ID of the content so far.
    pub fn finish(&self) -> ArtifactId {
        ArtifactId(self.0.clone().finalize().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    #[test]
    fn an_artifact_uri_holds_the_sha256_and_an_escaped_name() {
        let id = ArtifactId::from_content(b"abc");
        let uri = id.to_uri("lib/a b#.jar", true);
        assert_eq!(uri.value(), format!("tepui://artifacts/{ABC}/lib/a%20b%23.jar"));
        assert_eq!((uri.output_file(), ArtifactId::from_uri(uri.value())), ("lib/a b#.jar", Some(id)));
        for text in ["", &ABC[1..], &ABC.to_uppercase(), &"é".repeat(32), &"+1".repeat(32)] {
            assert_eq!(ArtifactId::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_token_depends_on_the_artifact_and_the_secret() {
        let (a, b) = (ArtifactId::from_content(b"a"), ArtifactId::from_content(b"b"));
        assert!(a.sign("x") != a.sign("y") && a.sign("x") != b.sign("x"));
    }
}
