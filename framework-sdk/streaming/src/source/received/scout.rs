//! Split enumerator for receiver WALs. Reads ahead in all WALs, and manages their life cycle: re-replication, closing
//! and deletion.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use tracing::{debug, warn};

use super::copies::Copies;
use super::inquiry::{Found, Inquiry};
use super::patience::Patience;
use super::reading::{Gap, Log, Senders, ended, forgotten, unread, unseen};
use super::{ENDED, is_log};
use crate::job::{Job, OnGap, Receiver};
use crate::receiver::{Depot, Depots, MAX_READ_BYTES, MAX_REQUEST_BYTES};
use crate::source::SourceError;
use crate::source::position::Position;
use crate::source::scout::{Chunk, Scan, ScanLimits};

/// How long to keep looking for missing data once every server responds. A server may have only just come back.
const LOOKED_FOR: Duration = Duration::from_secs(10);
/// Time for a restarted process to serve its disk again.
const BACK_SOON: Duration = Duration::from_secs(1);
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// Split enumerator for the WALs of one job.
pub(crate) struct LogScout {
    job: Job,
    on_gap: OnGap,
    /// Number of disks that hold each acknowledged request.
    copies: u64,
    depots: Option<Depots>,
    inquiry: Inquiry,
    /// Timers for WALs with data on only one disk that has not been re-replicated.
    single: Patience,
    /// Timers for WALs that are missing although every server responds.
    missing: Patience,
    /// Since when all servers have been reachable and all their data readable.
    whole_since: Option<Instant>,
    /// The sequence gaps found in the last scan.
    gaps: BTreeSet<(String, u64)>,
    told: Option<Instant>,
}

impl LogScout {
    pub(crate) fn new(job: &Job, receiver: &Receiver) -> Self {
        Self {
            job: job.clone(),
            on_gap: receiver.on_gap,
            copies: receiver.copies,
            depots: None,
            inquiry: Inquiry::default(),
            single: Patience::default(),
            missing: Patience::default(),
            whole_since: None,
            gaps: BTreeSet::new(),
            told: None,
        }
    }

    /// Returns the input after `position` that reachable agents can provide.
    ///
    /// # Errors
    /// If acknowledged data is lost, or a WAL is corrupt.
    pub(crate) async fn scan(
        &mut self,
        position: &Position,
        limits: ScanLimits,
    ) -> Result<Scan, SourceError> {
        let strange = |error: String| SourceError::io("the receiver WALs")(std::io::Error::other(error));
        let depots = match self.depots.take() {
            Some(depots) => depots,
            None => Depots::new(&self.job).map_err(|error| strange(error.to_string()))?,
        };
        let depots = self.depots.insert(depots).clone();
        let Found { mut held, there, away } =
            self.inquiry.ask(&depots).await.map_err(|error| strange(error.to_string()))?;
        if !away.is_empty() {
            // The unreachable servers may have the missing WALs.
            self.missing.reset();
        }
        let mut notes = Vec::new();
        for log in position.keys().filter_map(|name| name.strip_prefix(ENDED)) {
            match held.remove(log) {
                Some(copies) => throw_away(&depots, log, &copies).await,
                // No replica is left, and no unreachable server can bring one back.
                None if away.is_empty() => notes.push(forgotten(log)),
                None => {}
            }
        }
        self.missing.next_round();
        // With this many servers unreachable, all replicas of an unknown WAL may be on them.
        let mut hidden = away.len() as u64 >= self.copies;
        for (name, at) in position.iter().filter(|(name, _)| is_log(name) && !held.contains_key(*name)) {
            if away.is_empty() && self.missing.waited(name) >= LOOKED_FOR {
                self.lost(name, at.offset, at.size)?;
                notes.extend(ended(name, at.offset));
            } else {
                hidden = true;
            }
        }
        let (mut senders, mut left, mut chunks) = (Senders::new(position, now_ms()), limits, Vec::new());
        let mut logs = Vec::new();
        for (name, mut copies) in held {
            let (at, records) = position.get(&name).map_or((0, 0), |at| (at.offset, at.records));
            let end = self.end(&depots, &name, &mut copies, at, &there).await;
            logs.push((Log { name, at, records, end }, copies));
        }
        self.single.next_round();
        let before: Vec<u64> = logs.iter().map(|(log, _)| log.at).collect();
        let gap = self.read(&depots, &mut logs, &mut senders, &mut left, &mut chunks, &away).await?;
        let amiss = self.complain(&away, gap.as_ref());
        hidden |= !logs.iter().all(is_whole);
        notes.extend(unseen(position, hidden && self.job.aggregate.is_some()));
        for ((log, copies), before) in logs.iter().zip(&before) {
            if log.at < log.end {
                // The watermark must wait for the unread data.
                chunks.push(unread(log));
            } else if log.at == *before && log.at >= copies.most() && copies.close(&depots, log.at).await {
                // Only if this scan read nothing from it: records just read must be processed first.
                notes.extend(ended(&log.name, log.at));
            }
        }
        // Commit even without records. Otherwise processed WALs would stay on disk until the next record arrives.
        let moved = logs.iter().zip(&before).any(|((log, _), before)| log.at > *before);
        let remember = moved || !notes.is_empty();
        let unread = logs.iter().zip(&before).map(|((log, _), before)| log.end.saturating_sub(*before)).sum();
        chunks.extend(notes);
        chunks.extend(senders.remember());
        Ok(Scan { chunks, remember, unread_bytes: Some(unread), amiss, ..Scan::default() })
    }

    /// Returns a message that names the unreachable agents, if any. Changes nothing on their disks.
    pub(crate) async fn amiss(&mut self) -> Option<String> {
        let found = self.inquiry.ask(self.depots.as_ref()?).await.ok()?;
        self.complain(&found.away, None)
    }

    /// Returns how far a WAL may be read, re-replicating it first if necessary.
    async fn end(
        &mut self,
        depots: &Depots,
        name: &str,
        copies: &mut Copies,
        at: u64,
        there: &[Depot],
    ) -> u64 {
        if copies.most() <= at.max(copies.safe()) || copies.are_written() {
            return copies.safe();
        }
        let single = self.single.waited(name);
        // Wait briefly before copying in full: the other disk often returns quickly and has most of the data.
        if (copies.are_several() || single >= BACK_SOON) && copies.mend(depots, there).await {
            return copies.safe();
        }
        // If no agent can take a replica, waiting longer does not make the data safer.
        if single >= LOOKED_FOR { copies.most() } else { copies.safe() }
    }

    /// Reads the WALs in turn, repeating while progress in one unblocks another. Returns a remaining sequence gap, if
    /// any.
    async fn read(
        &mut self,
        depots: &Depots,
        logs: &mut [(Log, Copies)],
        senders: &mut Senders,
        left: &mut ScanLimits,
        chunks: &mut Vec<Chunk>,
        away: &[Depot],
    ) -> Result<Option<Gap>, SourceError> {
        let mut all_there = away.is_empty() && logs.iter().all(is_whole);
        let known = std::mem::take(&mut self.gaps);
        loop {
            let (mut progress, mut gaps) = (false, Vec::new());
            for (log, copies) in &mut *logs {
                while log.at < log.end && left.records > 0 && left.bytes > 0 {
                    let before = log.at;
                    // Read enough for at least one complete line.
                    let piece = left.bytes.clamp(2 * MAX_REQUEST_BYTES as u64, MAX_READ_BYTES);
                    let Some(bytes) = copies.read(depots, log, piece).await else {
                        all_there = false;
                        break;
                    };
                    let found = log.take(&bytes, senders, left, chunks)?;
                    progress |= log.at > before;
                    if found.is_some() || log.at == before {
                        gaps.extend(found);
                        break;
                    }
                }
            }
            if progress {
                continue;
            }
            self.whole_since = self.whole_since.filter(|_| all_there).or(all_there.then(Instant::now));
            self.gaps.extend(gaps.iter().map(|gap| (gap.sender.clone(), gap.missing)));
            let over = self.whole_since.is_some_and(|since| since.elapsed() >= LOOKED_FOR);
            // A gap that is new since the last scan may be a request in flight.
            let old = gaps.iter().position(|gap| over && known.contains(&(gap.sender.clone(), gap.missing)));
            let Some(index) = old else { return Ok(gaps.pop()) };
            let gap = gaps.swap_remove(index);
            if gap.missing > 1 && self.on_gap == OnGap::Fail {
                let Gap { sender, missing: from, found: to } = gap;
                return Err(SourceError::LostRequests { sender, from, to });
            }
            // A new sender need not start at 1, so that gap is skipped even with `on_gap = "fail"`.
            warn!(
                sender = gap.sender,
                from = gap.missing,
                to = gap.found,
                "requests are missing; skipping them"
            );
            senders.skip(&gap);
        }
    }

    /// Handles a WAL whose replicas are all lost.
    fn lost(&self, log: &str, from: u64, to: u64) -> Result<(), SourceError> {
        if from >= to {
            return Ok(());
        }
        if self.on_gap == OnGap::Fail {
            return Err(SourceError::LostLog { log: log.to_owned(), from, to });
        }
        warn!(log, from, to, "received records are lost; skipping them");
        Ok(())
    }

    /// Returns why some input is unreadable, if any is, and logs it periodically.
    fn complain(&mut self, away: &[Depot], gap: Option<&Gap>) -> Option<String> {
        let agents: Vec<&str> = away.iter().map(|depot| depot.agent.as_str()).collect();
        let holds = self.job.aggregate.is_some() && away.len() as u64 >= self.copies;
        let amiss = if agents.is_empty() {
            gap.map(|gap| format!("request {} of sender {} has not been found yet", gap.missing, gap.sender))
        } else {
            let more = if holds {
                "; no window closes until they return or their endpoint files in \
                 `<checkpoint>/receivers/` are removed"
            } else {
                ""
            };
            Some(format!("the WALs on these agents are unreachable: {}{more}", agents.join(", ")))
        };
        if amiss.is_none() {
            self.told = None;
        } else if self.told.is_none_or(|told| told.elapsed() >= TOLD_EVERY) {
            self.told = Some(Instant::now());
            warn!(agents = agents.join(", "), ?gap, "some receiver WALs cannot be read");
        }
        amiss
    }
}

/// Returns whether a whole WAL is readable. Data being written is not acknowledged yet and will be on both disks
/// shortly.
fn is_whole((log, copies): &(Log, Copies)) -> bool {
    log.at.max(log.end) >= copies.most() || copies.are_written()
}

async fn throw_away(depots: &Depots, log: &str, copies: &Copies) {
    for depot in copies.depots() {
        if let Err(error) = depots.forget(depot, log).await {
            debug!(%error, log, "failed to delete WAL; will retry");
        }
    }
}

fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the last sequence number of each sender in a position.
#[cfg(test)]
pub(crate) fn numbers(position: &Position) -> std::collections::BTreeMap<&str, u64> {
    position.iter().filter_map(|(name, at)| Some((name.strip_prefix(super::SENDER)?, at.offset))).collect()
}
