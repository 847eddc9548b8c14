//! Copy reports: what one master lacks after a repair pass.
//!
//! A peer query must not block, so it only starts a pass and returns the result of the last one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tepui_raft_store::NodeId;
use tokio::sync::Notify;

use crate::artifacts::{ArtifactError, find_references};
use crate::http::App;

/// Not eight bytes long, so that earlier releases do not take it for a hash request, and respond with nothing.
pub(crate) const COPIES_QUERY: &[u8] = b"copies";
const MAX_REPORT_AGE: Duration = Duration::from_secs(10);
const PASS_INTERVAL: Duration = Duration::from_millis(250);
/// Keeps a report below the size limit of a peer's response.
const MAX_LISTED_ARTIFACTS: usize = 10_000;

/// The result of a repair pass.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct CopyReport {
    /// Without those that no running master can provide.
    pub(super) missing_checkpoint_files: usize,
    /// Without those that certainly no master has.
    pub(super) missing_artifacts: BTreeSet<String>,
    /// Voters whose checkpoint files this master could not list.
    pub(super) unheard: Vec<NodeId>,
    /// Log index of the membership when the pass began.
    pub(super) membership: Option<u64>,
}

/// A master's response to [`COPIES_QUERY`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum CopyStatus {
    Copying,
    Failed(String),
    Checked(CopyReport),
    /// Stands for the empty response of an earlier release.
    Unsupported,
}

/// Connects the peers' queries with the passes.
#[derive(Default)]
pub(crate) struct CopyReporter {
    requested: Notify,
    latest: ArcSwapOption<(Instant, CopyStatus)>,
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

/// Runs a pass whenever one was requested. Never returns.
pub(super) async fn run_passes(app: Arc<App>) {
    let reporter = &app.applied_state.copy_reporter;
    loop {
        reporter.requested.notified().await;
        let status = run_pass(&app).await;
        reporter.latest.store(Some(Arc::new((Instant::now(), status))));
        tokio::time::sleep(PASS_INTERVAL).await;
    }
}

async fn run_pass(app: &App) -> CopyStatus {
    if let Err(error) = app.replica.wait_caught_up().await {
        return CopyStatus::Failed(error.to_string());
    }
    let membership = app.replica.members().borrow().index;

    let ids = find_references(&app.applied_state.latest().registry);
    let mut failures = app.artifacts.sync(Vec::from_iter(ids)).await;
    failures.retain(|_, error| !matches!(error, ArtifactError::Missing));
    if failures.len() > MAX_LISTED_ARTIFACTS {
        return CopyStatus::Failed(format!("{} artifacts are missing", failures.len()));
    }

    match app.checkpoints.sync().await {
        Ok(report) if !report.has_majority => CopyStatus::Failed(
            report
                .failure
                .unwrap_or_else(|| format!("cannot list the files of masters {:?}", report.unreachable)),
        ),
        Ok(report) => CopyStatus::Checked(CopyReport {
            missing_checkpoint_files: report.missing.saturating_sub(report.lost.len()),
            missing_artifacts: failures.keys().map(ToString::to_string).collect(),
            unheard: report.unreachable,
            membership,
        }),
        Err(error) => CopyStatus::Failed(error.to_string()),
    }
}
