//! Reports that other masters query. A query must not block, so it gets what a background task has last published.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tepui_raft_store::NodeId;
use tokio::sync::Notify;

pub(crate) const DISK_QUERY: &[u8] = b"disk";
pub(crate) const CERTIFICATE_QUERY: &[u8] = b"certificate";
pub(crate) const SETUP_QUERY: &[u8] = b"setup";
pub(crate) const STALLS_QUERY: &[u8] = b"stalls";
/// Not eight bytes long, so that earlier releases do not take it for a hash request, and respond with nothing.
pub(crate) const COPIES_QUERY: &[u8] = b"copies";
const MAX_REPORT_AGE: Duration = Duration::from_secs(10);

/// The latest response to each query. A master that does not know a query sends an empty response.
#[derive(Default)]
pub(crate) struct PeerReports {
    pub(crate) disk: ArcSwap<Vec<u8>>,
    /// The validity of `--tls-cert`.
    pub(crate) certificate: ArcSwap<Vec<u8>>,
    pub(crate) setup: ArcSwap<Vec<u8>>,
    pub(crate) stalls: ArcSwap<Vec<u8>>,
    pub(crate) copies: CopyReporter,
}

impl PeerReports {
    /// Returns `None` if the query is not for a report.
    pub(crate) fn respond(&self, query: &[u8]) -> Option<Bytes> {
        let report = match query {
            DISK_QUERY => &self.disk,
            CERTIFICATE_QUERY => &self.certificate,
            SETUP_QUERY => &self.setup,
            STALLS_QUERY => &self.stalls,
            COPIES_QUERY => return Some(self.copies.respond()),
            _ => return None,
        };
        Some(Bytes::copy_from_slice(&report.load()))
    }
}

/// The result of a repair pass.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CopyReport {
    /// Without those that no running master can provide.
    pub(crate) missing_checkpoint_files: usize,
    /// Without those that certainly no master has.
    pub(crate) missing_artifacts: BTreeSet<String>,
    /// Voters whose checkpoint files this master could not list.
    pub(crate) unheard: Vec<NodeId>,
    /// Log index of the membership when the pass began.
    pub(crate) membership: Option<u64>,
}

/// A master's response to [`COPIES_QUERY`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CopyStatus {
    Copying,
    Failed(String),
    Checked(CopyReport),
    /// Stands for the empty response of an earlier release.
    Unsupported,
}

/// Connects the peers' queries with the passes.
#[derive(Default)]
pub(crate) struct CopyReporter {
    pub(crate) requested: Notify,
    pub(crate) latest: ArcSwapOption<(Instant, CopyStatus)>,
}

impl CopyReporter {
    pub(crate) fn respond(&self) -> Bytes {
        self.requested.notify_one();
        let latest = self.latest.load_full();
        let status = match latest.as_deref() {
            Some((finished_at, status)) if finished_at.elapsed() < MAX_REPORT_AGE => status,
            _ => &CopyStatus::Copying,
        };
        serde_json::to_vec(status).unwrap_or_default().into()
    }
}
