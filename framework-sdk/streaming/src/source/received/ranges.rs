//! WAL range reader: reads exactly one planned range from any agent that has a replica.

use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::job::{Job, OnGap, Receiver};
use crate::receiver::{Depot, DepotError, Depots, Item, items};
use crate::source::SourceError;
use crate::source::kafka::Message;
use crate::source::position::Range;

/// How long to wait for unreachable agents before the slot fails.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long to keep looking for a range when all agents respond and none has it.
const LOOKED_FOR: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(200);

/// Reads ranges of a job's WALs.
pub(crate) struct LogRanges {
    job: Job,
    on_gap: OnGap,
    depots: Option<Depots>,
}

impl LogRanges {
    pub(crate) fn new(job: &Job, receiver: &Receiver) -> Self {
        Self { job: job.clone(), on_gap: receiver.on_gap, depots: None }
    }

    /// Returns the records of `range`. Blocking: call it from a runtime's blocking thread.
    ///
    /// # Errors
    /// If no agent has the records, or they differ from the plan.
    pub(crate) fn read(&mut self, range: &Range) -> Result<Vec<Message>, SourceError> {
        Handle::current().block_on(async {
            let (began, mut all_there_since) = (Instant::now(), None);
            loop {
                let missing = match self.look(range).await {
                    Ok(bytes) => return records(range, &bytes),
                    Err(missing) => missing,
                };
                let all_there = missing.all_there.then(|| *all_there_since.get_or_insert_with(Instant::now));
                all_there_since = all_there;
                if all_there.is_some_and(|since| since.elapsed() >= LOOKED_FOR) {
                    let (log, from, to) = (range.file.clone(), range.start, range.end);
                    if self.on_gap == OnGap::Fail {
                        return Err(SourceError::LostLog { log, from, to });
                    }
                    warn!(log, from, to, missing.reason, "received records are lost; skipping them");
                    return Ok(Vec::new());
                }
                if began.elapsed() >= PATIENCE {
                    let source = std::io::Error::new(std::io::ErrorKind::TimedOut, missing.reason);
                    return Err(SourceError::Io { file: range.file.clone(), source });
                }
                tokio::time::sleep(RETRY).await;
            }
        })
    }

    async fn look(&mut self, range: &Range) -> Result<Bytes, Missing> {
        let unknown = |reason: String| Missing { reason, all_there: false };
        let depots = match self.depots.take() {
            Some(depots) => depots,
            None => Depots::new(&self.job).map_err(|error| unknown(error.to_string()))?,
        };
        let depots = self.depots.insert(depots);
        let mut missing = Missing { reason: "no agent has this WAL".to_owned(), all_there: true };
        // Try the original replicas first, whose disk IDs are in the WAL's name. Others may have copies too.
        let mut known = depots.known().map_err(|error| unknown(error.to_string()))?;
        known.sort_by_key(|depot| !range.file.contains(&depot.id));
        for depot in &known {
            match whole(depots, depot, range).await {
                Ok(bytes) => return Ok(bytes),
                Err((reason, is_there)) => {
                    debug!(reason, log = range.file, "failed to read range; trying another replica");
                    missing.all_there &= is_there;
                    missing.reason = reason;
                }
            }
        }
        Err(missing)
    }
}

/// Why a range could not be read.
struct Missing {
    reason: String,
    /// Every agent that might have it responded.
    all_there: bool,
}

/// Reads a range from one WAL server. The error's flag is whether the server responded.
async fn whole(depots: &Depots, depot: &Depot, range: &Range) -> Result<Bytes, (String, bool)> {
    let mut bytes = Vec::new();
    let mut at = range.start;
    while at < range.end {
        let piece = depots
            .read(depot, &range.file, at, range.end)
            .await
            .map_err(|error| (error.to_string(), matches!(error, DepotError::Refused { status: 404, .. })))?;
        if piece.is_empty() {
            return Err((format!("the replica at {} ends at byte {at}", depot.address), true));
        }
        at += piece.len() as u64;
        bytes.extend_from_slice(&piece);
    }
    let mut crc = flate2::Crc::new();
    crc.update(&bytes);
    if crc.sum() != range.crc {
        return Err((format!("the replica at {} does not match the planned checksum", depot.address), true));
    }
    Ok(bytes.into())
}

fn records(range: &Range, bytes: &Bytes) -> Result<Vec<Message>, SourceError> {
    let mut messages = Vec::new();
    for item in items(bytes) {
        let item = item.map_err(|detail| SourceError::Changed { file: range.file.clone(), detail })?;
        if let Item::Record(record) = item {
            let offset = record.as_ptr().addr() - bytes.as_ptr().addr();
            messages.push(Message::line(range.start + offset as u64, bytes.slice_ref(record)));
        }
    }
    Ok(messages)
}
