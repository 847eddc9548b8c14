//! HTTP protocol of the checkpoint store. Each master serves only its own copies.
//!
//! ```text
//! POST PATH/<file>          stores the body, which must match CHECKSUM_HEADER
//! GET  PATH/<file>          the content, with CHECKSUM_HEADER
//! GET  PATH/<file>?length   its length
//! GET  PATH/<directory>     a DirectoryListing
//! GET  PATH                 nothing; an older release responds with 404
//! POST PATH                 between masters: Digests in, Inventory out
//! ```
//!
//! A 200 has the [`MasterView`] in a header. A refusal has a [`RefusalBody`].

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub const PATH: &str = "/tepui/v1/checkpoints";
/// Header with the CRC-32C of the content, in decimal.
pub const CHECKSUM_HEADER: &str = "tepui-crc32c";
/// Response header with the [`MasterView`].
pub const MASTER_HEADER: &str = "tepui-checkpoint-master";
/// Response header that is present if the rate bound has delayed the write.
pub const THROTTLED_HEADER: &str = "tepui-throttled";

/// Why a master did not do what was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    #[error("this master has no copy")]
    Absent,
    #[error("this master's copy is corrupt")]
    Corrupt,
    #[error("{0}")]
    Garbage(String),
    /// The current registry has no such store.
    #[error("{0}")]
    NoStore(String),
    #[error("{0}")]
    Full(String),
    #[error("the job writes faster than --checkpoint-write-rate; raise it, or move the checkpoint to S3")]
    Throttled { wait_ms: u64 },
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unavailable(String),
}

impl Refusal {
    /// Returns the HTTP status. It is never 404, by which clients recognize an older release.
    pub fn status(&self) -> u16 {
        match self {
            Self::Absent | Self::Corrupt | Self::Garbage(_) | Self::NoStore(_) => 410,
            Self::Full(_) => 507,
            Self::Throttled { .. } => 429,
            Self::Invalid(_) => 400,
            Self::Unavailable(_) => 503,
        }
    }
}

impl From<std::io::Error> for Refusal {
    fn from(error: std::io::Error) -> Self {
        Self::Unavailable(format!("failed to access the checkpoint directory: {error}"))
    }
}

#[derive(Serialize, Deserialize)]
pub struct RefusalBody {
    pub master: MasterView,
    pub refusal: Refusal,
    pub message: String,
}

/// Which master responds, and the committed membership that it knew after it had done the work.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MasterView {
    pub node: u64,
    /// Log index of the membership.
    pub index: u64,
    /// API addresses by node ID.
    pub voters: BTreeMap<u64, String>,
    pub learners: BTreeMap<u64, String>,
}

/// One master's live files in a directory.
#[derive(Default, Serialize, Deserialize)]
pub struct DirectoryListing {
    /// Lengths by name.
    pub files: BTreeMap<String, u64>,
    /// Names below this one are purged, even if another master still lists them.
    pub purged_below: String,
    /// The lowest bound on the size of the store. Releases up to 0.3.0 do not send it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

/// A digest of the names of a master's intact copies, by directory.
pub type Digests = BTreeMap<String, u64>;

/// A master's intact copies, in the directories whose digests differ from those of the master that asks.
#[derive(Default, Serialize, Deserialize)]
pub struct Inventory {
    pub directories: BTreeMap<String, Vec<String>>,
    /// Number of copies in further directories that did not fit.
    pub omitted: usize,
    /// By store, the latest revision of its record under which a file has been deleted.
    pub collected: BTreeMap<String, u64>,
    /// Number of live files that this master knows it lacks.
    pub missing: usize,
}

pub fn encode(message: &impl Serialize) -> String {
    serde_json::to_string(message).expect("plain data always serializes to JSON")
}

pub fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(json).map_err(|error| Refusal::Invalid(format!("malformed message: {error}")))
}
