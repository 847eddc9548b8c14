//! Scheduled backups: the leader writes one at an interval, verifies it, and only then removes the oldest.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tepui_std_ext::clock::unix_time_ms;
use tepui_std_ext::sync::lock;
use tokio::sync::oneshot;

use super::capture::{CaptureError, capture};
use super::series::{BackupId, BackupSeries, SeriesError, VerifiedBackup};
use crate::config::backup::BackupSchedule;
use crate::node::Node;
use crate::replication::role::Role;

const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_mins(1);
/// An attempt is reported once it has run for an interval, within these bounds.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_hours(1);

/// What the leader knows of its scheduled backups. It is empty on other masters.
#[derive(Clone, Default)]
pub(crate) struct ScheduleStatus {
    pub(crate) newest: Option<VerifiedBackup>,
    /// Why the last attempt failed.
    error: Option<String>,
    /// When the running attempt will have taken too long.
    overdue_at: Option<Instant>,
}

#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Capture(#[from] CaptureError),
    #[error(transparent)]
    Series(#[from] SeriesError),
    #[error("the previous backup has vanished, so its file system may not be mounted: {0}")]
    Vanished(String),
    #[error("the backup's thread has failed: {0}")]
    Thread(#[from] io::Error),
}

impl ScheduleStatus {
    /// Returns why there is no current backup.
    pub(crate) fn find_failure(&self, now: Instant) -> Option<&str> {
        if self.overdue_at.is_some_and(|overdue_at| now >= overdue_at) {
            return Some("the backup in progress does not finish; --backup-path may hang or be too slow");
        }
        self.error.as_deref()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.overdue_at.is_some()
    }

    pub(crate) fn write_metric(&self, text: &mut String, now_ms: u64) {
        const NAME: &str = "tepui_master_backup_age_seconds";
        text.push_str(&format!(
            "# HELP {NAME} age of the newest verified scheduled backup.\n# TYPE {NAME} gauge\n"
        ));
        if let Some(newest) = &self.newest {
            text.push_str(&format!("{NAME} {}\n", (now_ms / 1000).saturating_sub(newest.id.unix_seconds)));
        }
    }
}

/// Takes backups whenever this master leads.
pub(crate) async fn follow_schedule(
    node: Arc<Node>,
    schedule: BackupSchedule,
    status: Arc<Mutex<ScheduleStatus>>,
) {
    let is_serving = |role: &Role| matches!(role, Role::Serving { .. });
    let mut role = node.role.clone();
    while role.wait_for(is_serving).await.is_ok() {
        let cluster_id = node.applied_state.latest().registry.cluster_id.to_string();
        let series = BackupSeries { target: schedule.target.clone(), cluster_id };

        // An attempt outlasts the leadership, so a target that hangs holds at most one thread.
        let mut delay = resume_series(&status, &schedule, &series).await;
        loop {
            let deposed = async { role.wait_for(|role| !is_serving(role)).await.is_ok() };
            tokio::select! {
                biased;
                _ = deposed => break,
                () = tokio::time::sleep(delay) => {}
                () = wait_for_new_keys(&node, &status) => {}
            }
            delay = run_attempt(&node, &status, &schedule, &series).await;
        }

        *lock(&status) = ScheduleStatus::default();
        if role.has_changed().is_err() {
            return;
        }
    }
}

/// Returns once the newest backup has outdated keys. A failed attempt has its own delay.
async fn wait_for_new_keys(node: &Node, status: &Mutex<ScheduleStatus>) {
    loop {
        tokio::time::sleep(KEY_CHECK_INTERVAL).await;

        let status = lock(status).clone();
        let registry = &node.applied_state.latest().registry;
        if status.error.is_none() && status.newest.is_some_and(|newest| newest.has_outdated_keys(registry)) {
            return;
        }
    }
}

/// Finds the newest backup of earlier leaders, and returns the time until the next is due.
async fn resume_series(
    status: &Mutex<ScheduleStatus>,
    schedule: &BackupSchedule,
    series: &BackupSeries,
) -> Duration {
    begin_attempt(status, schedule);
    let newest = run_detached(series, BackupSeries::verify_newest).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "found no intact backup to continue from; taking one now");
        None
    });

    let delay = find_delay(newest.as_ref().map(|newest| newest.id), schedule.interval, unix_time_ms());
    *lock(status) = ScheduleStatus { newest, ..ScheduleStatus::default() };
    delay
}

/// A backup from the future delays nothing, since one of the two clocks is wrong.
pub(super) fn find_delay(newest: Option<BackupId>, interval: Duration, now_ms: u64) -> Duration {
    let age = newest.and_then(|newest| (now_ms / 1000).checked_sub(newest.unix_seconds));
    age.map_or(Duration::ZERO, |seconds| interval.saturating_sub(Duration::from_secs(seconds)))
}

fn begin_attempt(status: &Mutex<ScheduleStatus>, schedule: &BackupSchedule) {
    let timeout = schedule.interval.clamp(MIN_ATTEMPT_TIMEOUT, MAX_ATTEMPT_TIMEOUT);
    lock(status).overdue_at = Some(Instant::now() + timeout);
}

/// Takes a backup, and returns the time until the next attempt.
async fn run_attempt(
    node: &Node,
    status: &Mutex<ScheduleStatus>,
    schedule: &BackupSchedule,
    series: &BackupSeries,
) -> Duration {
    let started_at = Instant::now();
    begin_attempt(status, schedule);

    let (result, delay) = match Box::pin(take_backup(node, series)).await {
        Ok(newest) => {
            tracing::info!(location = newest.location, warnings = ?newest.warnings, "took a backup");
            let previous = lock(status).newest.replace(newest.clone());
            let pruned = prune_series(series, previous, newest, schedule.keep).await;
            // This master deletes no checkpoint file during a backup, so slow ones must leave a gap.
            (pruned, schedule.interval.saturating_sub(started_at.elapsed()).max(schedule.interval / 2))
        }
        Err(error) => (Err(error), schedule.interval.min(MAX_RETRY_DELAY)),
    };

    let mut status = lock(status);
    status.overdue_at = None;
    status.error = result.err().map(|error| error.to_string());
    if let Some(error) = &status.error {
        tracing::warn!(error, "a scheduled backup has failed; will retry");
    }
    delay
}

async fn prune_series(
    series: &BackupSeries,
    previous: Option<VerifiedBackup>,
    newest: VerifiedBackup,
    keep: usize,
) -> Result<(), AttemptError> {
    if let Some(VerifiedBackup { id, location, .. }) = previous
        && !run_detached(series, move |series| series.contains(id)).await?
    {
        return Err(AttemptError::Vanished(location));
    }
    run_detached(series, move |series| series.prune(&newest, keep)).await
}

async fn take_backup(node: &Node, series: &BackupSeries) -> Result<VerifiedBackup, AttemptError> {
    let backup = capture(node).await?;
    let index = backup.snapshot.info().last.map_or(0, |last| last.index);
    let id = BackupId { index, unix_seconds: unix_time_ms() / 1000, omits_files: backup.omits_files() };
    let content = Box::new(move |out: &mut dyn Write| backup.write_archive(out));
    run_detached(series, move |series| series.add(id, content)).await
}

/// Runs `work` on a thread that the runtime does not wait for, so that a target that hangs cannot block a shutdown.
async fn run_detached<T: Send + 'static>(
    series: &BackupSeries,
    work: impl FnOnce(&BackupSeries) -> Result<T, SeriesError> + Send + 'static,
) -> Result<T, AttemptError> {
    let series = series.clone();
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name("backup".to_owned()).spawn(move || drop(sender.send(work(&series))))?;
    Ok(receiver.await.map_err(io::Error::other)??)
}
