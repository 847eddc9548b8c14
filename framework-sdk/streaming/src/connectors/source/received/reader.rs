//! WAL range reader: reads exactly one planned range from any agent that has a replica.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use crate::connectors::source::kafka::Message;
use crate::connectors::source::{Chunk, FileHints, RangeReader, RawRecords, SourceError};
use crate::language::job::{Job, OnGap, Receiver};
use crate::storage::position::Range;
use crate::storage::wal::block::{WalLine, parse_lines};
use crate::storage::wal::client::{WalClient, WalClientError};
use crate::storage::wal::endpoint::WalEndpoint;

/// How long to wait for unreachable agents before the slot fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep looking for a range when all agents respond and none has it.
const MISSING_DATA_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a replica may take before a second one is read too.
const HEDGE_DELAY: Duration = Duration::from_millis(200);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads ranges of a job's WALs.
pub(crate) struct WalRangeReader {
    on_gap: OnGap,
    client: WalClient,
    lost_records: u64,
}

impl RangeReader for WalRangeReader {
    fn read_next(&mut self, range: &Range, at: &mut u64, _: FileHints) -> Result<RawRecords, SourceError> {
        *at = range.end;
        self.read(range).map(RawRecords::Messages)
    }

    fn take_deleted(&mut self) -> u64 {
        std::mem::take(&mut self.lost_records)
    }
}

impl WalRangeReader {
    pub(crate) fn new(job: &Job, receiver: &Receiver) -> Self {
        Self { on_gap: receiver.on_gap, client: WalClient::of(job), lost_records: 0 }
    }

    /// Returns the records of `range`. Blocking: call it from a runtime's blocking thread.
    ///
    /// # Errors
    /// If no agent has the records, or they differ from the plan.
    pub(crate) fn read(&mut self, range: &Range) -> Result<Vec<Message>, SourceError> {
        Handle::current().block_on(async {
            let start = Instant::now();
            let mut all_responded_since: Option<Instant> = None;
            loop {
                let missing = match self.read_any_replica(range).await {
                    Ok(bytes) => return parse_records(range, &bytes),
                    Err(missing) => missing,
                };

                // An outdated list may lack the disk that has the range.
                let is_current = timeout(REFRESH_TIMEOUT, self.client.refresh()).await.is_ok();
                if missing.all_responded && is_current {
                    all_responded_since.get_or_insert_with(Instant::now);
                } else {
                    all_responded_since = None;
                }

                if all_responded_since.is_some_and(|since| since.elapsed() >= MISSING_DATA_TIMEOUT) {
                    let log = range.file.clone();
                    let from = range.start;
                    let to = range.end;
                    if self.on_gap == OnGap::Fail {
                        return Err(SourceError::LostLog { log, from, to });
                    }
                    warn!(log, from, to, missing.reason, "received records are lost; skipping them");
                    self.lost_records += range.records;
                    return Ok(Vec::new());
                }

                if start.elapsed() >= RETRY_TIMEOUT {
                    let source = std::io::Error::new(std::io::ErrorKind::TimedOut, missing.reason);
                    return Err(SourceError::Io { file: range.file.clone(), source });
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        })
    }

    async fn read_any_replica(&mut self, range: &Range) -> Result<Bytes, RangeNotFound> {
        let unknown = |reason: String| RangeNotFound { reason, all_responded: false };
        let client = &self.client;
        let mut missing = RangeNotFound { reason: "no agent has this WAL".to_owned(), all_responded: true };
        // Try the original replicas first, whose disk IDs are in the WAL's name. Others may have copies too.
        let mut endpoints = client.endpoints().map_err(|error| unknown(error.to_string()))?;
        endpoints.sort_by_cached_key(|endpoint| {
            (client.is_read_last(endpoint), !range.file.contains(&endpoint.id))
        });

        let mut untried = endpoints.iter();
        let mut reads = FuturesUnordered::new();
        loop {
            if reads.len() < 2
                && let Some(endpoint) = untried.next()
            {
                reads.push(read_replica(client, endpoint, range));
            }

            let Ok(result) = timeout(HEDGE_DELAY, reads.next()).await else { continue };
            match result {
                None => return Box::pin(read_in_pieces(client, &endpoints, range)).await.ok_or(missing),
                Some(Ok(bytes)) => return Ok(bytes),
                Some(Err((reason, responded))) => {
                    debug!(reason, log = range.file, "failed to read range; trying another replica");
                    missing.all_responded &= responded;
                    missing.reason = reason;
                }
            }
        }
    }
}

/// Reads ranges from the chunks of the scan that they were planned from.
pub(crate) struct ChunkReader(pub(crate) Vec<Chunk>);

impl RangeReader for ChunkReader {
    fn read_next(&mut self, range: &Range, at: &mut u64, _: FileHints) -> Result<RawRecords, SourceError> {
        let found = self.0.iter().filter(|chunk| chunk.file == range.file).find_map(|chunk| {
            let start = range.start.checked_sub(chunk.start)? as usize;
            chunk.data.get(start..start + (range.end - range.start) as usize)
        });
        let Some(bytes) = found.filter(|bytes| crc32fast::hash(bytes) == range.crc) else {
            let detail = "the scan does not have the planned range".to_owned();
            return Err(SourceError::Changed { file: range.file.clone(), detail });
        };

        *at = range.end;
        parse_records(range, &Bytes::copy_from_slice(bytes)).map(RawRecords::Messages)
    }
}

/// Why a range could not be read.
struct RangeNotFound {
    reason: String,
    /// Every agent that might have it responded.
    all_responded: bool,
}

/// Reads a range from one WAL server. The error's flag is whether the server responded.
async fn read_replica(
    client: &WalClient,
    endpoint: &WalEndpoint,
    range: &Range,
) -> Result<Bytes, (String, bool)> {
    let mut bytes = Vec::new();
    let mut at = range.start;
    while at < range.end {
        let chunk = client.read(endpoint, &range.file, at, range.end).await.map_err(|error| {
            (error.to_string(), matches!(error, WalClientError::Rejected { status: 404, .. }))
        })?;
        if chunk.is_empty() {
            return Err((format!("the replica at {} ends at byte {at}", endpoint.address), true));
        }
        at += chunk.len() as u64;
        bytes.extend_from_slice(&chunk);
    }

    let mut crc = flate2::Crc::new();
    crc.update(&bytes);
    if crc.sum() != range.crc {
        return Err((
            format!("the replica at {} does not match the planned checksum", endpoint.address),
            true,
        ));
    }
    Ok(bytes.into())
}

/// Reads a range whose replicas are corrupt in different blocks.
async fn read_in_pieces(client: &WalClient, endpoints: &[WalEndpoint], range: &Range) -> Option<Bytes> {
    let mut bytes = Vec::new();
    loop {
        let before = bytes.len();
        for endpoint in endpoints {
            let at = range.start + bytes.len() as u64;
            if at >= range.end {
                return (crc32fast::hash(&bytes) == range.crc).then(|| bytes.into());
            }
            bytes.extend_from_slice(
                &client.read(endpoint, &range.file, at, range.end).await.unwrap_or_default(),
            );
        }

        if bytes.len() == before {
            return None;
        }
    }
}

fn parse_records(range: &Range, bytes: &Bytes) -> Result<Vec<Message>, SourceError> {
    let mut messages = Vec::new();
    let mut sender = None;
    for item in parse_lines(bytes) {
        let item = item
            .map_err(|error| SourceError::Changed { file: range.file.clone(), detail: error.to_string() })?;
        match item {
            WalLine::Block(header, _) => sender = Some(header.sender.unwrap_or_default().0.into_boxed_str()),
            WalLine::Record(record) => {
                let offset = record.as_ptr().addr() - bytes.as_ptr().addr();
                let mut message = Message::from_line(range.start + offset as u64, bytes.slice_ref(record));
                message.begins_request_of = sender.take();
                messages.push(message);
            }
        }
    }
    Ok(messages)
}
