//! Split enumerator for receiver WALs. Reads ahead in all WALs, and manages their life cycle: re-replication, closing
//! and deletion.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use tepui_std_ext::clock::unix_time_ms;
use tokio::time::Instant;
use tracing::{debug, warn};

use super::coverage::{describe_absent, describe_unreachable};
use super::dedup::{
    SenderSequences, SequenceGap, WalCursor, ended_updates, lost_updates, removal_update, reopened_updates,
    unread_update, unseen_update,
};
use super::discovery::{WalListing, list_wals};
use super::gaps::{BlockedWals, Diagnosis, GapSurvey, KnownGaps};
use super::grace::GraceTimers;
use super::order;
use super::reader::WalRangeReader;
use super::replication::{WalReplicas, original_disks, run_concurrently};
use super::tail_scan::TailScanner;
use super::watcher::WalWatcher;
use super::{ENDED_PREFIX, LOST_PREFIX, is_log};
use crate::connectors::source::scan::{Chunk, Scan, ScanLimits, Wakeup};
use crate::connectors::source::{RangeReader, SourceConnector, SourceError, SplitEnumerator};
use crate::language::job::{Job, OnGap, Receiver};
use crate::storage::position::Position;
use crate::storage::problems::{ProblemKind, ProblemTracker};
use crate::storage::wal::client::WalClient;
use crate::storage::wal::endpoint::WalEndpoint;
use crate::storage::wal::{MAX_READ_BYTES, MAX_REQUEST_BYTES};

/// How long to keep looking for missing data once every server responds. A server may have only just come back.
const MISSING_DATA_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a restarted process to serve its disk again.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of position entries that are kept for WALs on wiped or retired disks.
const MAX_DEPARTED_WALS: usize = 32;
const RECORDS_LOST: ProblemKind = ProblemKind("received_records_lost");

/// Split enumerator for the WALs of one job.
pub(crate) struct WalEnumerator {
    job: Job,
    on_gap: OnGap,
    /// Number of disks that hold each acknowledged request.
    copies: u64,
    client: WalClient,
    /// Timers for WALs with data on only one disk that has not been re-replicated.
    under_replicated: GraceTimers,
    /// Timers for WALs that are missing although every server responds.
    missing: GraceTimers,
    /// Since when all servers have been reachable and all their data readable.
    healthy_since: Option<Instant>,
    /// The sequence gaps that earlier scans found and that may still be open.
    gaps: KnownGaps,
    /// Whether the last scan found data that it could not read.
    is_stalled: bool,
    warned_at: Option<Instant>,
    watcher: WalWatcher,
    tail: Option<TailScanner>,
    /// A loss that has been skipped, and not reported yet.
    skipped_loss: Option<String>,
}

impl SourceConnector for Receiver {
    fn open_enumerator(&self, job: &Job) -> Box<dyn SplitEnumerator> {
        Box::new(WalEnumerator::new(job, self))
    }

    fn open_reader(&self, job: &Job) -> Box<dyn RangeReader> {
        Box::new(WalRangeReader::new(job, self))
    }
}

#[async_trait]
impl SplitEnumerator for WalEnumerator {
    /// Returns the input after `position` that reachable agents can provide.
    ///
    /// # Errors
    /// If acknowledged data is lost, or a WAL is corrupt.
    async fn find_input(
        &mut self,
        position: &Position,
        limits: ScanLimits,
        problems: &ProblemTracker,
    ) -> Result<Scan, SourceError> {
        if let Some(mut tail) = self.tail.take() {
            let scan = tail.scan(&self.job, &mut self.watcher, position, limits, problems).await;
            if let Some(scan) = scan {
                self.tail = Some(tail);
                return Ok(scan);
            }
        }

        let wal_error = |error: String| SourceError::io("the receiver WALs")(std::io::Error::other(error));
        let client = self.client.clone();
        let _scanning = client.custody().scanning.lock().await;
        let mut listing = list_wals(&client).await.map_err(|error| wal_error(error.to_string()))?;
        self.watcher.record_listing(&listing);
        self.watcher.poll_ahead(&client);
        let mut updates = expire_entries(position, &listing);

        let reopened = delete_ended(&client, position, &mut listing).await;
        let mut hidden = !reopened.is_empty();
        updates.extend(reopened);

        hidden |= self.check_missing(position, &mut listing, &mut updates)?;
        let writable = listing.list_writable();
        let is_conclusive = listing.is_conclusive();
        let WalListing { wals, unreachable, .. } = listing;
        hidden |= self.may_hide_wal(&unreachable);

        let mut senders = SenderSequences::new(position, unix_time_ms().cast_signed());
        let mut logs = Vec::new();
        for (name, replicas) in wals {
            let known = position.get(&name).or_else(|| position.get(&format!("{LOST_PREFIX}{name}")));
            let (offset, records) = known.map_or((0, 0), |known| (known.offset, known.records));
            let end = replicas.replicated_size();
            logs.push((WalCursor { name, offset, records, end }, replicas));
        }
        Box::pin(self.repair_wals(&mut logs, &writable, &unreachable)).await;
        let corruption = self.check_holes(&mut logs, is_conclusive)?;
        hidden |= corruption.is_some();

        order::align(&self.job, position, &mut logs);

        let mut left = limits;
        let mut chunks = Vec::new();
        let before: Vec<u64> = logs.iter().map(|(log, _)| log.offset).collect();
        let all_listed = unreachable.is_empty() && !hidden;
        let gap = self.read(&client, &mut logs, &mut senders, &mut left, &mut chunks, all_listed).await?;
        hidden |= !logs.iter().all(is_fully_readable);
        let awaits_dirs = self.awaits_missing_dirs(&unreachable);

        // An unreachable server holds nothing up while the others have all of its data.
        let unreadable = self.report_unreadable(&unreachable, gap.as_ref());
        self.is_stalled = hidden || gap.is_some();
        let stall_reason = if awaits_dirs {
            describe_absent(&client.roster().borrow(), self.copies).or(unreadable)
        } else if self.is_stalled {
            unreadable.or_else(|| client.custody().describe_faults().pop()).or(corruption)
        } else {
            None
        };
        updates.extend(unseen_update(position, awaits_dirs || (hidden && self.job.uses_watermark())));

        let first_times = Box::pin(order::peek(&self.job, &client, position, &logs, &before)).await;
        let mut closings = Vec::new();
        for ((log, replicas), before) in logs.iter().zip(&before) {
            if log.offset < log.end {
                // The watermark must wait for the unread data.
                chunks.push(unread_update(log, first_times.get(&log.name).copied()));
            } else if log.offset == *before && log.offset >= replicas.max_size() {
                // Only if this scan read nothing from it: records just read must be processed first.
                closings.push(end_wal(&client, log, replicas));
            }
        }
        updates.extend(run_concurrently(closings).await.into_iter().flatten());

        if is_conclusive && !self.is_stalled && updates.is_empty() {
            self.tail = TailScanner::follow(&self.job, &logs, Instant::now());
        }

        // Commit even without records. Otherwise processed WALs would stay on disk until the next record arrives.
        let moved = logs.iter().zip(&before).any(|((log, _), before)| log.offset > *before);
        let must_commit = moved || !updates.is_empty();
        let unread = logs.iter().zip(&before).map(|((log, _), before)| log.end.saturating_sub(*before)).sum();
        chunks.extend(updates);
        senders.report(&self.job.name, problems);
        self.report_loss(problems);
        chunks.extend(senders.into_updates());
        let has_backlog = left.records == 0 || left.bytes == 0;
        Ok(Scan {
            chunks,
            has_backlog,
            must_commit,
            unread_bytes: Some(unread),
            stall_reason,
            ..Scan::default()
        })
    }

    async fn wait_for_input(&mut self, deadline: Instant) -> Wakeup {
        // No receiver signals a repair, or the end of a grace period.
        if self.is_stalled {
            return Wakeup::MayHaveInput;
        }

        let deadline = self.tail.as_ref().map_or(deadline, |tail| tail.limit_wait(deadline));
        self.watcher.wait(&self.client, deadline).await
    }

    /// Returns a message that names the unreachable agents, if they may hold up the job. Changes no disk.
    async fn check_availability(&mut self) -> Option<String> {
        match list_wals(&self.client).await {
            Ok(listing) => self.describe_outage(&listing),
            Err(error) => Some(error.to_string()),
        }
    }

    fn report_deleted(&self, count: u64, problems: &ProblemTracker) {
        self.report_skipped(problems, &format!("{count} of a planned batch"));
    }
}

impl WalEnumerator {
    pub(crate) fn new(job: &Job, receiver: &Receiver) -> Self {
        Self {
            job: job.clone(),
            on_gap: receiver.on_gap,
            copies: receiver.copies,
            client: WalClient::of(job),
            under_replicated: GraceTimers::default(),
            missing: GraceTimers::default(),
            healthy_since: None,
            gaps: KnownGaps::default(),
            is_stalled: false,
            warned_at: None,
            watcher: WalWatcher::default(),
            tail: None,
            skipped_loss: None,
        }
    }

    /// Handles the WALs that no server has, or whose replicas end before data that an earlier scan saw. Returns whether
    /// any of them may still turn up.
    fn check_missing(
        &mut self,
        position: &Position,
        listing: &mut WalListing,
        updates: &mut Vec<Chunk>,
    ) -> Result<bool, SourceError> {
        let all_respond = listing.is_conclusive();
        if !all_respond {
            self.missing.reset();
        }
        self.missing.next_round();

        let mut is_waiting = false;
        for (name, known) in position.iter().filter(|(name, _)| is_log(name)) {
            let found = listing.wals.get(name).map(WalReplicas::max_size);
            if found.is_some_and(|size| size >= known.size) {
                continue;
            }

            // A truncated replica must not pass for the whole WAL, which would then be ended and deleted.
            listing.wals.remove(name);
            if all_respond && self.missing.observe(name) >= MISSING_DATA_TIMEOUT {
                self.on_wal_lost(name, known.offset.max(found.unwrap_or(0)), known.size)?;
                updates.extend(lost_updates(name, known.offset));
            } else {
                is_waiting = true;
            }
        }
        Ok(is_waiting)
    }

    /// Handles the WALs whose next block is corrupt in every replica. Describes one that may still turn up intact.
    fn check_holes(
        &mut self,
        logs: &mut [(WalCursor, WalReplicas)],
        all_respond: bool,
    ) -> Result<Option<String>, SourceError> {
        let mut waiting = None;
        for (log, replicas) in logs.iter_mut().filter(|(_, replicas)| replicas.is_corrupt()) {
            let Some(hole) = replicas.find_holes().into_iter().find(|hole| hole.contains(&log.offset)) else {
                continue;
            };

            let problem = format!("WAL {} is corrupt at byte {} on every disk", log.name, log.offset);
            if all_respond && self.missing.observe(&problem) >= MISSING_DATA_TIMEOUT {
                self.on_wal_lost(&log.name, log.offset, hole.end)?;
                log.offset = hole.end;
            } else {
                waiting = Some(problem);
            }
        }
        Ok(waiting)
    }

    /// Returns whether all replicas of an unknown WAL may be on the unreachable servers.
    fn may_hide_wal(&self, unreachable: &[WalEndpoint]) -> bool {
        self.client.roster().borrow().may_hold_all_copies(unreachable, self.copies)
    }

    /// Returns whether windows stay open for records in directories that their agents no longer have.
    fn awaits_missing_dirs(&self, unreachable: &[WalEndpoint]) -> bool {
        let roster = self.client.roster().borrow();
        self.on_gap == OnGap::Fail
            && self.job.uses_watermark()
            && roster.missing_disks().next().is_some()
            && roster.may_hold_all_copies(roster.missing_disks().chain(unreachable), self.copies)
    }

    fn describe_outage(&mut self, listing: &WalListing) -> Option<String> {
        let may_hide_wal = self.may_hide_wal(&listing.unreachable) || listing.reachable.is_empty();
        let unreadable = self.report_unreadable(&listing.unreachable, None);
        if may_hide_wal || self.is_stalled { unreadable } else { None }
    }

    /// Re-replicates the unread data that only one disk has, and extends the cursors over it.
    async fn repair_wals(
        &mut self,
        logs: &mut [(WalCursor, WalReplicas)],
        writable: &[WalEndpoint],
        unreachable: &[WalEndpoint],
    ) {
        let client = &self.client;
        let mut repairs = Vec::new();
        for wal in logs {
            if is_fully_readable(wal) {
                continue;
            }

            let (log, replicas) = wal;
            let waited = self.under_replicated.observe(&log.name);
            // Wait briefly before copying in full: a process often returns with most of the data. A host does not.
            let has_lost_host =
                unreachable.iter().any(|disk| log.name.contains(&disk.id) && client.is_suspect(disk));
            if replicas.is_replicated() || has_lost_host || waited >= REPLICATION_DELAY {
                repairs.push(repair_wal(client, log, replicas, writable, waited));
            }
        }

        run_concurrently(repairs).await;
        self.under_replicated.next_round();
    }

    /// Reads the WALs in turn, repeating while progress in one unblocks another. Returns a remaining sequence gap, if
    /// any.
    async fn read(
        &mut self,
        client: &WalClient,
        logs: &mut [(WalCursor, WalReplicas)],
        senders: &mut SenderSequences,
        left: &mut ScanLimits,
        chunks: &mut Vec<Chunk>,
        all_listed: bool,
    ) -> Result<Option<SequenceGap>, SourceError> {
        let mut all_readable = all_listed && logs.iter().all(is_fully_readable);
        let known = self.gaps.clone();
        self.gaps.prune(senders);

        loop {
            let mut progress = false;
            let mut blocked = BlockedWals::new();
            for (index, (log, replicas)) in logs.iter_mut().enumerate() {
                while log.offset < log.end && left.records > 0 && left.bytes > 0 {
                    let before = log.offset;
                    // Read enough for at least one complete line.
                    let max_bytes = left.bytes.clamp(2 * MAX_REQUEST_BYTES as u64, MAX_READ_BYTES);
                    let Some(bytes) = replicas.read(client, log, max_bytes).await else {
                        all_readable = false;
                        break;
                    };

                    let new_gap = log.consume(&bytes, senders, left, chunks)?;
                    progress |= log.offset > before;
                    if new_gap.is_some() || log.offset == before {
                        blocked.extend(new_gap.map(|gap| (index, gap)));
                        break;
                    }
                }
            }
            if progress {
                continue;
            }

            if all_readable {
                self.healthy_since.get_or_insert_with(Instant::now);
            } else {
                self.healthy_since = None;
            }
            self.gaps.record(blocked.values());

            let timed_out = self.healthy_since.is_some_and(|since| since.elapsed() >= MISSING_DATA_TIMEOUT);
            // A gap that is new since the last scan may be a request in flight.
            let is_overdue = |gap: &SequenceGap| timed_out && known.covers(gap);
            if !blocked.values().any(is_overdue) {
                return Ok(blocked.into_values().next());
            }

            let skipped = match Box::pin(survey_gaps(client, logs, senders, &blocked)).await? {
                Some(Diagnosis::Missing(mut gaps)) => {
                    self.gaps.record(&gaps);
                    gaps.retain(is_overdue);
                    // A new sender need not start at 1, so that gap is skipped even with `on_gap = "fail"`.
                    self.on_requests_lost(gaps.iter().find(|gap| gap.missing > 1))?;
                    gaps
                }
                Some(Diagnosis::Reordered(gap)) if blocked.values().all(is_overdue) => {
                    self.on_requests_lost(Some(&gap))?;
                    vec![gap]
                }
                Some(Diagnosis::Reordered(_)) => Vec::new(),
                None => {
                    self.healthy_since = None;
                    Vec::new()
                }
            };
            if skipped.is_empty() {
                return Ok(blocked.into_values().next());
            }

            for gap in skipped {
                let last = gap.found - 1;
                warn!(
                    sender = gap.sender,
                    first = gap.missing,
                    last,
                    "skipping missing or reordered requests"
                );
                senders.skip(&gap);
            }
        }
    }

    /// Fails if there is a gap and the job may not skip it.
    fn on_requests_lost(&mut self, gap: Option<&SequenceGap>) -> Result<(), SourceError> {
        match gap {
            Some(gap) if self.on_gap == OnGap::Fail => Err(SourceError::LostRequests {
                sender: gap.sender.clone(),
                from: gap.missing,
                to: gap.found,
            }),
            Some(gap) => {
                self.skipped_loss =
                    Some(format!("requests {} to {} of sender {}", gap.missing, gap.found - 1, gap.sender));
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Handles a WAL whose replicas are all lost.
    fn on_wal_lost(&mut self, log: &str, from: u64, to: u64) -> Result<(), SourceError> {
        if from >= to {
            return Ok(());
        }
        if self.on_gap == OnGap::Fail {
            return Err(SourceError::LostLog { log: log.to_owned(), from, to });
        }
        warn!(log, from, to, "received records are lost; skipping them");
        self.skipped_loss = Some(format!("bytes {from} to {to} of WAL {log}"));
        Ok(())
    }

    fn report_loss(&mut self, problems: &ProblemTracker) {
        if let Some(loss) = self.skipped_loss.take() {
            self.report_skipped(problems, &loss);
        }
    }

    pub(crate) fn report_skipped(&self, problems: &ProblemTracker, loss: &str) {
        let message = format!("the job has skipped missing records, most recently {loss}");
        let remedy = "send them as new requests if you can";
        problems.raise_until_dismissed(RECORDS_LOST, &self.job.name, &message, remedy);
    }

    /// Returns why some input is unreadable, if any is, and logs it periodically.
    fn report_unreadable(
        &mut self,
        unreachable: &[WalEndpoint],
        gap: Option<&SequenceGap>,
    ) -> Option<String> {
        let holds_watermark = self.job.uses_watermark() && self.may_hide_wal(unreachable);
        let stall_reason = if unreachable.is_empty() {
            let remedy = "unless it arrives within seconds, `source.on_gap` applies";
            gap.map(|gap| {
                format!("request {} of sender {} has not been found yet; {remedy}", gap.missing, gap.sender)
            })
        } else {
            Some(describe_unreachable(
                unreachable,
                &self.client.custody().unknown_agents.borrow(),
                holds_watermark,
            ))
        };

        if stall_reason.is_none() {
            self.warned_at = None;
        } else if self.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            warn!(reason = stall_reason.as_deref(), ?gap, "waiting for received records");
        }
        stall_reason
    }
}

/// Reads all unread data to find out why the WALs are blocked. Returns `None` if some of it is unreadable.
async fn survey_gaps(
    client: &WalClient,
    logs: &[(WalCursor, WalReplicas)],
    senders: &SenderSequences,
    blocked: &BlockedWals,
) -> Result<Option<Diagnosis>, SourceError> {
    let mut survey = GapSurvey::new(senders, blocked);
    for (index, (log, replicas)) in logs.iter().enumerate() {
        let mut cursor = log.clone();
        while cursor.offset < cursor.end {
            let bytes = replicas.read(client, &cursor, MAX_READ_BYTES).await.unwrap_or_default();
            let length = survey.observe(index, &bytes).map_err(|error| SourceError::Changed {
                file: log.name.clone(),
                detail: error.to_string(),
            })?;
            if length == 0 {
                warn!(log = log.name, "failed to search WAL for missing requests; will retry");
                return Ok(None);
            }

            cursor.offset += length as u64;
        }
    }

    Ok(Some(survey.diagnose()))
}

/// Returns the updates that remove the entries of deleted and lost WALs.
fn expire_entries(position: &Position, listing: &WalListing) -> Vec<Chunk> {
    // An unreachable server may bring a replica back, and so may a write that a disk has held up.
    if !listing.unreachable.is_empty() || listing.is_adding_wal {
        return Vec::new();
    }

    let mut updates = Vec::new();
    let mut departed = BTreeSet::new();
    for entry in position.keys() {
        let log = entry.strip_prefix(ENDED_PREFIX).or_else(|| entry.strip_prefix(LOST_PREFIX));
        let Some(log) = log.filter(|log| !listing.wals.contains_key(*log)) else { continue };

        if original_disks(log).all(|id| listing.reachable.iter().any(|disk| disk.id == id)) {
            updates.push(removal_update(entry));
        } else {
            departed.insert((log, entry));
        }
    }

    // So may a disk that was only unmounted, or retired by mistake. Names sort by age.
    updates.extend(departed.iter().rev().skip(MAX_DEPARTED_WALS).map(|(_, entry)| removal_update(entry)));
    updates
}

/// Returns whether a whole WAL is readable. Data being written is not acknowledged yet and will be on both disks
/// shortly.
fn is_fully_readable((log, replicas): &(WalCursor, WalReplicas)) -> bool {
    log.offset.max(log.end) >= replicas.max_size() || replicas.is_being_written()
}

/// Re-replicates a WAL that has lacked a replica for `waited`, and sets how far it may be read.
async fn repair_wal(
    client: &WalClient,
    log: &mut WalCursor,
    replicas: &mut WalReplicas,
    writable: &[WalEndpoint],
    waited: Duration,
) {
    if let Some(_claim) = client.custody().claim(&log.name)
        && let Err(error) = Box::pin(replicas.repair(client, writable)).await
    {
        debug!(%error, log = log.name, "failed to re-replicate WAL; will retry");
    }

    log.end = replicas.replicated_size();
    if waited >= MISSING_DATA_TIMEOUT {
        // If no agent can take a replica, waiting longer does not make the data safer.
        log.end = replicas.max_size();
    }
}

/// Closes a processed WAL. Returns the updates that end it, or none if it may have more data.
async fn end_wal(client: &WalClient, log: &WalCursor, replicas: &WalReplicas) -> Vec<Chunk> {
    if replicas.close(client, log.offset).await {
        Vec::from_iter(ended_updates(&log.name, log.offset))
    } else {
        Vec::new()
    }
}

/// Takes the ended WALs out of the listing and deletes them. Returns the updates that reopen those with further blocks:
/// they were ended at a truncated replica while this one was unreachable.
async fn delete_ended(client: &WalClient, position: &Position, listing: &mut WalListing) -> Vec<Chunk> {
    let mut deletions = Vec::new();
    let mut updates = Vec::new();
    for (entry, end) in position {
        let Some(log) = entry.strip_prefix(ENDED_PREFIX) else { continue };
        let Some(replicas) = listing.wals.remove(log) else { continue };

        let size = replicas.max_size();
        let has_torn_tail =
            replicas.find_holes().iter().any(|hole| hole.start <= end.offset && hole.end == size);
        if size > end.offset && !has_torn_tail {
            updates.extend(reopened_updates(log, end.offset));
        } else {
            deletions.push(delete_replicas(client, log, replicas));
        }
    }

    run_concurrently(deletions).await;
    updates
}

async fn delete_replicas(client: &WalClient, log: &str, replicas: WalReplicas) {
    let Some(_claim) = client.custody().claim(log) else { return };
    for endpoint in replicas.endpoints() {
        if let Err(error) = client.delete(endpoint, log).await {
            debug!(%error, log, "failed to delete WAL; will retry");
        }
    }
}

/// Returns the last sequence number of each sender in a position.
#[cfg(test)]
pub(crate) fn sequence_numbers(position: &Position) -> std::collections::BTreeMap<&str, u64> {
    position
        .iter()
        .filter_map(|(name, at)| Some((name.strip_prefix(super::SENDER_PREFIX)?, at.offset)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_enumerator(copies: u64) -> WalEnumerator {
        let text = format!(
            "name = 'a'\nsink.kind = 'stdout'\n[source]\nkind = 'http'\nlisten = '127.0.0.1:0'\nwal = '/wal'\n\
             copies = {copies}\ncolumns = [{{ name = 'n' }}]\n"
        );
        let job = Job::from_toml_str(&text).unwrap();
        let Some(receiver) = job.source.receiver() else { panic!("the job has no receivers") };
        WalEnumerator::new(&job, receiver)
    }

    fn list_servers(reachable: usize, unreachable: usize) -> WalListing {
        let on_agent = |number: usize| WalEndpoint { agent: number.to_string(), ..WalEndpoint::default() };
        WalListing {
            reachable: vec![WalEndpoint::default(); reachable],
            unreachable: (0..unreachable).map(on_agent).collect(),
            ..WalListing::default()
        }
    }

    #[tokio::test]
    async fn a_skipped_loss_is_a_problem_until_it_is_dismissed() {
        let mut enumerator = create_enumerator(2);
        let problems = ProblemTracker::default();
        enumerator.on_gap = OnGap::Skip;

        enumerator.on_wal_lost("x", 3, 9).unwrap();
        enumerator.report_loss(&problems);
        assert!(problems.list()[0].to_string().contains("bytes 3 to 9 of WAL x"));

        problems.clear(RECORDS_LOST);
        enumerator.report_loss(&problems);
        assert!(problems.list().is_empty());
    }

    #[tokio::test]
    async fn only_an_agent_that_the_masters_do_not_know_may_be_given_up() {
        let mut enumerator = create_enumerator(2);
        let mut listing = list_servers(1, 2);
        listing.unreachable[0].address = "192.0.2.7:31000".to_owned();

        let outage = enumerator.describe_outage(&listing).unwrap();
        assert!(outage.contains("192.0.2.7 (agent 0)") && !outage.contains("retired"), "{outage}");

        enumerator.client.custody().unknown_agents.send_replace(BTreeSet::from(["1".to_owned()]));
        let outage = enumerator.describe_outage(&listing).unwrap();
        assert!(outage.contains("only if the disk of agent 1 is lost for good"), "{outage}");
    }

    #[tokio::test]
    async fn the_stall_of_a_scan_lasts_until_the_server_returns() {
        let mut enumerator = create_enumerator(2);
        enumerator.is_stalled = true;

        assert!(enumerator.describe_outage(&list_servers(2, 1)).is_some());
        assert_eq!(enumerator.describe_outage(&list_servers(3, 0)), None);
    }

    #[tokio::test]
    async fn a_batch_is_stalled_only_if_all_replicas_of_a_wal_may_be_unreachable() {
        let cases = [(2, 3, 0, false), (2, 2, 1, false), (2, 1, 2, true), (2, 0, 1, true), (1, 2, 1, true)];
        for (copies, reachable, unreachable, is_stalled) in cases {
            let outage = create_enumerator(copies).describe_outage(&list_servers(reachable, unreachable));
            assert_eq!(outage.is_some(), is_stalled, "{copies} copies, {reachable} up, {unreachable} down");
        }
    }

    #[tokio::test]
    async fn an_unreadable_list_of_receivers_is_an_outage() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("receivers"), "not a directory").unwrap();
        let text = "name = 'a'\ncheckpoint.path = '.'\nsink.kind = 'stdout'\n\
                    source = { kind = 'http', listen = '127.0.0.1:0', columns = [{ name = 'n' }] }";
        let job = Job::from_toml_str(text).unwrap().with_base(dir.path()).unwrap();
        let receiver = job.source.receiver().unwrap();

        let outage = WalEnumerator::new(&job, receiver).check_availability().await;
        assert!(outage.unwrap().contains("receivers"));
    }
}
