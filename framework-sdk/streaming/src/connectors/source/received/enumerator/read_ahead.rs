//! Reads ahead in all WALs, in the order of each sender's sequence numbers.

use tokio::time::Instant;
use tracing::warn;

use super::{MISSING_DATA_TIMEOUT, WalEnumerator, is_fully_readable};
use crate::connectors::source::SourceError;
use crate::connectors::source::received::dedup::{SenderSequences, SequenceGap, WalCursor};
use crate::connectors::source::received::gaps::{BlockedWals, Diagnosis, GapSurvey};
use crate::connectors::source::received::replication::WalReplicas;
use crate::connectors::source::scan::{Chunk, ScanLimits};
use crate::storage::wal::client::WalClient;
use crate::storage::wal::{MAX_READ_BYTES, MAX_REQUEST_BYTES};

impl WalEnumerator {
    /// Reads the WALs in turn, repeating while progress in one unblocks another. Returns a remaining sequence gap, if
    /// any.
    pub(super) async fn read(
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
