//! Kafka split enumerator: finds how far each partition can be read, and divides a batch among the partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use krafka::admin::{AdminClient, OffsetSpec};
use tokio::time::Instant;
use tracing::warn;

use super::partition_name;
use crate::connectors::kafka::{KafkaFault, connect, describe_topic, list_offsets};
use crate::connectors::source::SourceError;
use crate::connectors::source::scan::{Chunk, Scan, ScanLimits};
use crate::language::job::{Begin, KafkaTopic, OnGap};
use crate::storage::position::{FilePosition, Position};

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The start and end offsets of a partition.
#[derive(Clone, Copy, Debug)]
struct PartitionOffsets {
    first: u64,
    /// Last stable offset: messages after an open transaction cannot be read yet.
    stable: u64,
    /// High watermark: the offset after the last message.
    high: u64,
}

/// Assumed message size in bytes, until one has been measured.
const DEFAULT_MESSAGE_BYTES: u64 = 32 << 10;

/// Split enumerator for one topic.
pub(crate) struct KafkaEnumerator {
    job: String,
    topic: KafkaTopic,
    client: Option<AdminClient>,
    warned_at: Option<Instant>,
    /// Average size of recent messages in bytes.
    message_bytes: u64,
}

impl KafkaEnumerator {
    pub(crate) fn new(job: &str, topic: &KafkaTopic) -> Self {
        Self {
            job: job.to_owned(),
            topic: topic.clone(),
            client: None,
            warned_at: None,
            message_bytes: DEFAULT_MESSAGE_BYTES,
        }
    }

    /// Updates the average message size, which cannot be derived from offsets.
    pub(crate) fn update_message_size(&mut self, messages: u64, bytes: u64) {
        if let Some(average) = bytes.checked_div(messages) {
            self.message_bytes = average.max(1);
        }
    }

    /// Returns the input after `position`. While the cluster is unreachable, warns and returns an empty scan, so the
    /// stream waits.
    ///
    /// # Errors
    /// If the topic cannot be read, or no longer contains the next offsets.
    pub(crate) async fn scan(
        &mut self,
        position: &Position,
        limits: ScanLimits,
    ) -> Result<Scan, SourceError> {
        let (source, offsets) = match self.fetch_offsets().await {
            Ok(offsets) => offsets,
            Err(error) if error.transient => {
                self.client = None;
                if self.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL) {
                    warn!(
                        topic = self.topic.topic,
                        reason = error.message,
                        "Kafka is unavailable; the stream waits for its source"
                    );
                    self.warned_at = Some(Instant::now());
                }
                return Ok(Scan { stall_reason: Some(error.to_string()), ..Scan::default() });
            }
            Err(error) => return Err(error.into()),
        };

        self.warned_at = None;
        let records = limits.records.min(limits.bytes / self.message_bytes).max(1);
        Ok(Scan { source: Some(source), ..plan(&self.topic, position, &offsets, records)? })
    }

    /// Returns the error if the cluster is unreachable.
    pub(crate) async fn check_availability(&mut self) -> Option<String> {
        let error = self.fetch_offsets().await.err()?;
        self.client = None;
        Some(error.to_string())
    }

    /// Returns the topic ID and the offsets of its partitions.
    async fn fetch_offsets(&mut self) -> Result<(String, BTreeMap<i32, PartitionOffsets>), KafkaFault> {
        let client = match self.client.take() {
            Some(client) => client,
            None => connect(&self.topic.cluster, &self.job).await?.admin(),
        };
        let client = &*self.client.insert(client);

        let topic = &self.topic.topic;
        let described = describe_topic(client, topic).await?;
        let partitions: Vec<i32> = described.partitions.iter().map(|found| found.partition).collect();

        let fetch = |spec, committed| list_offsets(client, topic, &partitions, spec, committed);
        // Fetch the last stable offset first, so that timing cannot put it past the high watermark.
        let (first, stable) =
            tokio::try_join!(fetch(OffsetSpec::Earliest, false), fetch(OffsetSpec::Latest, true))?;
        let high = fetch(OffsetSpec::Latest, false).await?;

        let offsets = partitions.iter().filter_map(|partition| {
            let first = *first.get(partition)?;
            let stable = *stable.get(partition)?;
            Some((*partition, PartitionOffsets { first, stable, high: (*high.get(partition)?).max(stable) }))
        });
        Ok((uuid::Uuid::from_bytes(described.topic_id).to_string(), offsets.collect()))
    }
}

/// What one partition has to read.
struct PartitionBacklog {
    name: String,
    start: u64,
    /// Number of offsets from `start` to the last stable offset.
    readable: u64,
    high: u64,
    /// The partition's entry in the position.
    at: Option<FilePosition>,
}

/// Divides `records` among the partitions. Those with a small backlog are read in full, and the others get equal
/// shares.
fn plan(
    topic: &KafkaTopic,
    position: &Position,
    offsets: &BTreeMap<i32, PartitionOffsets>,
    records: u64,
) -> Result<Scan, SourceError> {
    let is_first_scan = position.is_empty();
    let mut backlogs = Vec::new();
    for (partition, PartitionOffsets { first, stable, high }) in offsets {
        let name = partition_name(&topic.topic, *partition);
        let at = position.get(&name).cloned();
        let mut start = match &at {
            Some(at) => at.offset,
            None if is_first_scan && topic.from == Begin::Latest => *stable,
            None => *first,
        };

        if start < *first {
            if topic.on_gap == OnGap::Fail {
                return Err(SourceError::Gap { partition: name, from: start, to: *first });
            }
            warn!(partition = name, from = start, to = first, "messages were deleted before they were read");
            start = *first;
        }
        if start > *stable {
            let detail = format!("it ends at offset {stable}, but offsets up to {start} have been read");
            return Err(SourceError::Changed { file: name, detail });
        }

        backlogs.push(PartitionBacklog { name, start, readable: stable - start, high: *high, at });
    }

    // Messages held back by an open transaction may still be committed.
    let is_stable = backlogs.iter().all(|backlog| backlog.readable == backlog.high - backlog.start);
    let exhausted = is_stable && backlogs.iter().map(|backlog| backlog.readable).sum::<u64>() <= records;

    // Smallest first, so that the larger ones share what those leave.
    backlogs.sort_by(|a, b| (a.readable, &a.name).cmp(&(b.readable, &b.name)));
    let count = backlogs.len() as u64;
    let mut left = records;
    let mut chunks = Vec::new();
    for (PartitionBacklog { name, start, readable, high, at }, number) in backlogs.into_iter().zip(0..) {
        let taken = readable.min(left.div_ceil(count - number));
        left -= taken;
        let end = start + taken;

        let is_known = at.as_ref().is_some_and(|at| at.offset == end && at.done == (end == high));
        // Record a partition's start even if it has nothing to read, so that later deletions are detected as gaps.
        if is_known {
            continue;
        }
        chunks.push(Chunk {
            file: name,
            start,
            data: Vec::new(),
            blocks: Vec::new(),
            ends: (1..=usize::try_from(taken).unwrap_or(usize::MAX)).collect(),
            after: FilePosition {
                offset: end,
                records: at.as_ref().map_or(0, |at| at.records) + taken,
                size: high,
                done: end == high,
                event_ms: at.and_then(|at| at.event_ms),
            },
        });
    }

    let must_commit = is_first_scan && topic.from == Begin::Latest && !chunks.is_empty();
    Ok(Scan { chunks, exhausted, has_backlog: left == 0, must_commit, ..Scan::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::{Input, Job};

    fn topic(extra: &str) -> KafkaTopic {
        let text = format!(
            "name = 'a'\n[source]\nkind = 'kafka'\nbrokers = 'h:1'\ntopic = 't'\ncolumns = [{{ name = 'x' }}]\n{extra}\n\
             [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n"
        );
        let Input::Kafka(topic) = Job::from_toml_str(&text).unwrap().source.input else {
            panic!("unexpected input kind")
        };
        *topic
    }

    fn partition_offsets<const N: usize>(all: [(i32, (u64, u64)); N]) -> BTreeMap<i32, PartitionOffsets> {
        all.map(|(partition, (first, stable))| (partition, PartitionOffsets { first, stable, high: stable }))
            .into()
    }

    fn ranges(scan: &Scan) -> Vec<(&str, u64, u64)> {
        scan.chunks.iter().map(|chunk| (&*chunk.file, chunk.start, chunk.after.offset)).collect()
    }

    #[test]
    fn partitions_share_a_batch() {
        let offsets = partition_offsets([(0, (0, 100)), (1, (5, 8)), (2, (0, 0)), (10, (0, 100))]);
        let scan = plan(&topic(""), &Position::new(), &offsets, 43).unwrap();
        assert_eq!(ranges(&scan), [("t-2", 0, 0), ("t-1", 5, 8), ("t-0", 0, 20), ("t-10", 0, 20)]);
        assert!(!scan.exhausted && !scan.must_commit);
        let position: Position = scan.chunks.into_iter().map(|chunk| (chunk.file, chunk.after)).collect();
        let rest = plan(&topic(""), &position, &offsets, 1000).unwrap();
        assert_eq!(ranges(&rest), [("t-0", 20, 100), ("t-10", 20, 100)]);
        assert!(rest.exhausted);
        let small = plan(&topic(""), &position, &offsets, 1).unwrap();
        assert_eq!(ranges(&small), [("t-0", 20, 21)]);
        let mut position = position;
        position.get_mut("t-10").unwrap().done = true;
        let small = plan(&topic(""), &position, &offsets, 1).unwrap();
        assert_eq!(
            ranges(&small),
            [("t-0", 20, 21), ("t-10", 20, 20)],
            "a new backlog is recorded even if nothing is read"
        );
    }

    #[test]
    fn an_open_transaction_delays_the_end_of_input() {
        let at = FilePosition { offset: 5, records: 5, size: 5, done: true, event_ms: None };
        let position = Position::from([("t-0".to_owned(), at)]);
        let open = BTreeMap::from([(0, PartitionOffsets { first: 0, stable: 5, high: 10 })]);
        assert!(!plan(&topic(""), &position, &open, 100).unwrap().exhausted);
        assert!(plan(&topic(""), &position, &partition_offsets([(0, (0, 5))]), 100).unwrap().exhausted);
    }

    #[test]
    fn a_gap_is_detected_in_a_partition_that_was_never_read() {
        let scan =
            plan(&topic(""), &Position::new(), &partition_offsets([(0, (0, 3)), (1, (0, 0))]), 100).unwrap();
        let position: Position = scan.chunks.into_iter().map(|chunk| (chunk.file, chunk.after)).collect();
        let error =
            plan(&topic(""), &position, &partition_offsets([(0, (0, 3)), (1, (20, 30))]), 100).unwrap_err();
        assert!(error.to_string().starts_with("offsets 0 to 20 of t-1 were deleted"), "{error}");
    }

    #[test]
    fn the_start_offset_of_from_latest_is_recorded_immediately() {
        let latest = topic("from = 'latest'");
        let scan = plan(&latest, &Position::new(), &partition_offsets([(0, (0, 7))]), 9).unwrap();
        assert_eq!((ranges(&scan), scan.must_commit), (vec![("t-0", 7, 7)], true));
        let position: Position = scan.chunks.into_iter().map(|chunk| (chunk.file, chunk.after)).collect();
        let offsets = partition_offsets([(0, (0, 9)), (1, (0, 2))]);
        let scan = plan(&latest, &position, &offsets, 9).unwrap();
        assert_eq!(
            ranges(&scan),
            [("t-0", 7, 9), ("t-1", 0, 2)],
            "a partition added later is read from its beginning"
        );
        assert!(!scan.must_commit);
    }

    #[test]
    fn a_gap_is_an_error_unless_on_gap_is_skip() {
        let at = |offset| FilePosition { offset, records: 0, size: 9, done: false, event_ms: None };
        let offsets = partition_offsets([(0, (20, 30))]);
        let position = Position::from([("t-0".to_owned(), at(5))]);
        let error = plan(&topic(""), &position, &offsets, 100).unwrap_err().to_string();
        assert!(error.starts_with("offsets 5 to 20 of t-0 were deleted before they were read"), "{error}");
        let skipping = plan(&topic("on_gap = 'skip'"), &position, &offsets, 100).unwrap();
        assert_eq!(ranges(&skipping), [("t-0", 20, 30)]);
        let gone = BTreeMap::from([(0, PartitionOffsets { first: 30, stable: 30, high: 30 })]);
        let skipped = plan(&topic("on_gap = 'skip'"), &position, &gone, 100).unwrap();
        assert!(skipped.chunks[0].after.done, "nothing is left to wait for");
        let error = plan(&topic(""), &Position::from([("t-0".to_owned(), at(31))]), &offsets, 9).unwrap_err();
        assert!(error.to_string().contains("it ends at offset 30"), "{error}");
    }
}
