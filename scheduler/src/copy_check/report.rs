//! Copy reports: what one master lacks after a repair pass.
//!
//! A peer query must not block, so it only starts a pass and returns the result of the last one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::artifacts::{ArtifactError, find_references};
use crate::node::Node;
use crate::replication::peer_reports::{CopyReport, CopyStatus};

const PASS_INTERVAL: Duration = Duration::from_millis(250);
/// Keeps a report below the size limit of a peer's response.
const MAX_LISTED_ARTIFACTS: usize = 10_000;

/// Runs a pass whenever one was requested. Never returns.
pub(super) async fn run_passes(node: Arc<Node>) {
    let reporter = &node.applied_state.reports.copies;
    loop {
        reporter.requested.notified().await;
        let status = run_pass(&node).await;
        reporter.latest.store(Some(Arc::new((Instant::now(), status))));
        tokio::time::sleep(PASS_INTERVAL).await;
    }
}

async fn run_pass(node: &Node) -> CopyStatus {
    if let Err(error) = node.replica.wait_caught_up().await {
        return CopyStatus::Failed(error.to_string());
    }
    let membership = node.replica.members().borrow().index;

    let ids = find_references(&node.applied_state.latest().registry);
    let mut failures = node.artifacts.sync(Vec::from_iter(ids)).await;
    failures.retain(|_, error| !matches!(error, ArtifactError::Missing));
    if failures.len() > MAX_LISTED_ARTIFACTS {
        return CopyStatus::Failed(format!("{} artifacts are missing", failures.len()));
    }

    match node.checkpoints.sync().await {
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
