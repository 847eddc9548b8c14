//! Reads ahead in all logs that there are, and sees to what has become of them.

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

/// What is missing is looked for this long once every depot answers: one may have come back a moment ago.
const LOOKED_FOR: Duration = Duration::from_secs(10);
/// A process that was started again has its disk within this.
const BACK_SOON: Duration = Duration::from_secs(1);
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// Looks ahead in the logs of one job.
pub(crate) struct LogScout {
    job: Job,
    on_gap: OnGap,
    /// Disks that have whatever was acknowledged.
    copies: u64,
    depots: Option<Depots>,
    inquiry: Inquiry,
    /// Logs on one disk only, of which nobody takes another copy.
    single: Patience,
    /// Logs that should be there and are not, although every depot answers.
    missing: Patience,
    /// Since when everything is there that anybody may have.
    whole_since: Option<Instant>,
    /// What was missing at the last look all the same.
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

    /// Returns what follows `position`, as far as the agents that have it can be asked.
    ///
    /// # Errors
    /// If something that was acknowledged is gone, or what is there is no log.
    pub(crate) async fn scan(
        &mut self,
        position: &Position,
        limits: ScanLimits,
    ) -> Result<Scan, SourceError> {
        let strange = |error: String| SourceError::io("the receivers' logs")(std::io::Error::other(error));
        let depots = match self.depots.take() {
            Some(depots) => depots,
            None => Depots::new(&self.job).map_err(|error| strange(error.to_string()))?,
        };
        let depots = self.depots.insert(depots).clone();
        let Found { mut held, there, away } =
            self.inquiry.ask(&depots).await.map_err(|error| strange(error.to_string()))?;
        if !away.is_empty() {
            // They may have whatever is missing.
            self.missing.reset();
        }
        let mut notes = Vec::new();
        for log in position.keys().filter_map(|name| name.strip_prefix(ENDED)) {
            match held.remove(log) {
                Some(copies) => throw_away(&depots, log, &copies).await,
                // Nobody has it any more who could come back with it.
                None if away.is_empty() => notes.push(forgotten(log)),
                None => {}
            }
        }
        self.missing.next_round();
        // So many may have whole logs that nobody else knows of.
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
                // The watermark has to wait for it.
                chunks.push(unread(log));
            } else if log.at == *before && log.at >= copies.most() && copies.close(&depots, log.at).await {
                // What this very scan has read is still to be processed, so that comes first.
                notes.extend(ended(&log.name, log.at));
            }
        }
        // Without that disks would fill up with what was processed, until the next record comes.
        let moved = logs.iter().zip(&before).any(|((log, _), before)| log.at > *before);
        let remember = moved || !notes.is_empty();
        let unread = logs.iter().zip(&before).map(|((log, _), before)| log.end.saturating_sub(*before)).sum();
        chunks.extend(notes);
        chunks.extend(senders.remember());
        Ok(Scan { chunks, remember, unread_bytes: Some(unread), amiss, ..Scan::default() })
    }

    /// Returns which agents cannot be asked, if there are any. Changes nothing on their disks.
    pub(crate) async fn amiss(&mut self) -> Option<String> {
        let found = self.inquiry.ask(self.depots.as_ref()?).await.ok()?;
        self.complain(&found.away, None)
    }

    /// Returns how far a log may be read, and sees to it that it may.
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
        // The other disk is often back in a moment, and has most of it.
        if (copies.are_several() || single >= BACK_SOON) && copies.mend(depots, there).await {
            return copies.safe();
        }
        // With nobody left who could take a copy, waiting makes nothing safer.
        if single >= LOOKED_FOR { copies.most() } else { copies.safe() }
    }

    /// Reads log after log, and again as long as one lets another go on. Returns something that keeps one from that, if there is any.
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
                    // At least one line has to be whole.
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
            // One that was not there at the last look may be on its way.
            let old = gaps.iter().position(|gap| over && known.contains(&(gap.sender.clone(), gap.missing)));
            let Some(index) = old else { return Ok(gaps.pop()) };
            let gap = gaps.swap_remove(index);
            if gap.missing > 1 && self.on_gap == OnGap::Fail {
                let Gap { sender, missing: from, found: to } = gap;
                return Err(SourceError::LostRequests { sender, from, to });
            }
            // Nobody has said that a new sender begins at 1.
            warn!(
                sender = gap.sender,
                from = gap.missing,
                to = gap.found,
                "requests are missing, and left out"
            );
            senders.skip(&gap);
        }
    }

    /// Both disks of a log are gone.
    fn lost(&self, log: &str, from: u64, to: u64) -> Result<(), SourceError> {
        if from >= to {
            return Ok(());
        }
        if self.on_gap == OnGap::Fail {
            return Err(SourceError::LostLog { log: log.to_owned(), from, to });
        }
        warn!(log, from, to, "what was received is lost, and left out");
        Ok(())
    }

    /// Returns why not everything can be read, and logs it now and then.
    fn complain(&mut self, away: &[Depot], gap: Option<&Gap>) -> Option<String> {
        let agents: Vec<&str> = away.iter().map(|depot| depot.agent.as_str()).collect();
        let holds = self.job.aggregate.is_some() && away.len() as u64 >= self.copies;
        let amiss = if agents.is_empty() {
            gap.map(|gap| format!("request {} of sender {} is looked for", gap.missing, gap.sender))
        } else {
            let more = if holds { "; no window closes until they are back, or forgotten" } else { "" };
            Some(format!("the receivers' logs on these agents cannot be read: {}{more}", agents.join(", ")))
        };
        if amiss.is_none() {
            self.told = None;
        } else if self.told.is_none_or(|told| told.elapsed() >= TOLD_EVERY) {
            self.told = Some(Instant::now());
            warn!(agents = agents.join(", "), ?gap, "not all receivers' logs can be read");
        }
        amiss
    }
}

/// Whether all of a log may be read. What is being written is not acknowledged yet, and on both disks in a moment.
fn is_whole((log, copies): &(Log, Copies)) -> bool {
    log.at.max(log.end) >= copies.most() || copies.are_written()
}

async fn throw_away(depots: &Depots, log: &str, copies: &Copies) {
    for depot in copies.depots() {
        if let Err(error) = depots.forget(depot, log).await {
            debug!(%error, log, "it is thrown away later");
        }
    }
}

fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the senders that a position knows.
#[cfg(test)]
pub(crate) fn numbers(position: &Position) -> std::collections::BTreeMap<&str, u64> {
    position.iter().filter_map(|(name, at)| Some((name.strip_prefix(super::SENDER)?, at.offset))).collect()
}
