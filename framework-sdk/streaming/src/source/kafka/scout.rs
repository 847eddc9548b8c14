//! Kafka split enumerator: finds how far each partition can be read, and divides a batch among the partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use krafka::admin::{AdminClient, OffsetSpec};
use tokio::time::Instant;
use tracing::warn;

use super::name_of;
use crate::job::{Begin, KafkaTopic, OnGap};
use crate::kafka::{KafkaFault, connect, describe, offsets};
use crate::source::SourceError;
use crate::source::position::{FilePosition, Position};
use crate::source::scout::{Chunk, Scan, ScanLimits};

const TOLD_EVERY: Duration = Duration::from_secs(60);

/// The start and end offsets of a partition.
#[derive(Clone, Copy, Debug)]
struct Ends {
    first: u64,
    /// Last stable offset: messages after an open transaction cannot be read yet.
    next: u64,
    /// High watermark: the offset after the last message.
    high: u64,
}

/// Assumed message size in bytes, until one has been measured.
const UNKNOWN_BYTES: u64 = 32 << 10;

/// Split enumerator for one topic.
pub(crate) struct KafkaScout {
    job: String,
    topic: KafkaTopic,
    client: Option<AdminClient>,
    told: Option<Instant>,
    /// Average size of recent messages in bytes.
    message_bytes: u64,
}

impl KafkaScout {
    pub(crate) fn new(job: &str, topic: &KafkaTopic) -> Self {
        Self {
            job: job.to_owned(),
            topic: topic.clone(),
            client: None,
            told: None,
            message_bytes: UNKNOWN_BYTES,
        }
    }

    /// Updates the average message size, which cannot be derived from offsets.
    pub(crate) fn learn(&mut self, messages: u64, bytes: u64) {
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
        let (source, ends) = match self.ends().await {
            Ok(ends) => ends,
            Err(fault) if fault.transient => {
                self.client = None;
                if self.told.is_none_or(|told| told.elapsed() >= TOLD_EVERY) {
                    warn!(
                        topic = self.topic.topic,
                        reason = fault.message,
                        "Kafka is unavailable; the stream waits for its source"
                    );
                    self.told = Some(Instant::now());
                }
                return Ok(Scan { amiss: Some(fault.to_string()), ..Scan::default() });
            }
            Err(fault) => return Err(fault.into()),
        };
        self.told = None;
        let records = limits.records.min(limits.bytes / self.message_bytes).max(1);
        Ok(Scan { source: Some(source), ..plan(&self.topic, position, &ends, records)? })
    }

    /// Returns the error if the cluster is unreachable.
    pub(crate) async fn amiss(&mut self) -> Option<String> {
        let fault = self.ends().await.err()?;
        self.client = None;
        Some(fault.to_string())
    }

    /// Returns the topic ID and the offsets of its partitions.
    async fn ends(&mut self) -> Result<(String, BTreeMap<i32, Ends>), KafkaFault> {
        let client = match self.client.take() {
            Some(client) => client,
            None => connect(&self.topic.cluster, &self.job).await?.admin(),
        };
        let client = &*self.client.insert(client);
        let topic = &self.topic.topic;
        let described = describe(client, topic).await?;
        let partitions: Vec<i32> = described.partitions.iter().map(|found| found.partition).collect();
        let ask = |spec, committed| offsets(client, topic, &partitions, spec, committed);
        // Fetch the last stable offset first, so that timing cannot put it past the high watermark.
        let (first, next) =
            tokio::try_join!(ask(OffsetSpec::Earliest, false), ask(OffsetSpec::Latest, true))?;
        let high = ask(OffsetSpec::Latest, false).await?;
        let ends = partitions.iter().filter_map(|partition| {
            let (first, next) = (*first.get(partition)?, *next.get(partition)?);
            Some((*partition, Ends { first, next, high: (*high.get(partition)?).max(next) }))
        });
        Ok((uuid::Uuid::from_bytes(described.topic_id).to_string(), ends.collect()))
    }
}

/// Divides `records` among the partitions. Those with a small backlog are read in full, and the others get equal
/// shares.
fn plan(
    topic: &KafkaTopic,
    position: &Position,
    ends: &BTreeMap<i32, Ends>,
    records: u64,
) -> Result<Scan, SourceError> {
    let begins = position.is_empty();
    let mut waiting = Vec::new();
    for (partition, Ends { first, next, high }) in ends {
        let name = name_of(&topic.topic, *partition);
        let at = position.get(&name).cloned();
        let mut start = match &at {
            Some(at) => at.offset,
            None if begins && topic.from == Begin::Latest => *next,
            None => *first,
        };
        if start < *first {
            if topic.on_gap == OnGap::Fail {
                return Err(SourceError::Gap { partition: name, from: start, to: *first });
            }
            warn!(partition = name, from = start, to = first, "messages were deleted before they were read");
            start = *first;
        }
        if start > *next {
            let detail = format!("it ends at offset {next}, but offsets up to {start} have been read");
            return Err(SourceError::Changed { file: name, detail });
        }
        waiting.push((next - start, name, start, *high, at));
    }
    waiting.sort_by(|(ahead, name, ..), (other, other_name, ..)| (ahead, name).cmp(&(other, other_name)));
    let (mut left, mut chunks) = (records, Vec::new());
    // Messages held back by an open transaction may still be committed.
    let exhausted = waiting.iter().all(|(ahead, _, start, high, _)| *ahead == high - start)
        && waiting.iter().map(|(ahead, ..)| ahead).sum::<u64>() <= records;
    let count = waiting.len() as u64;
    for ((ahead, name, start, high, at), number) in waiting.into_iter().zip(0..) {
        let taken = ahead.min(left.div_ceil(count - number));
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
    let remember = begins && topic.from == Begin::Latest && !chunks.is_empty();
    Ok(Scan { chunks, exhausted, remember, ..Scan::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::{Input, Job};

    fn topic(more: &str) -> KafkaTopic {
        let text = format!(
            "name = 'a'\n[source]\nkind = 'kafka'\nbrokers = 'h:1'\ntopic = 't'\ncolumns = [{{ name = 'x' }}]\n{more}\n\
             [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n"
        );
        let Input::Kafka(topic) = Job::from_toml_str(&text).unwrap().source.input else {
            panic!("unexpected input kind")
        };
        *topic
    }

    fn ends<const N: usize>(all: [(i32, (u64, u64)); N]) -> BTreeMap<i32, Ends> {
        all.map(|(partition, (first, next))| (partition, Ends { first, next, high: next })).into()
    }

    fn ranges(scan: &Scan) -> Vec<(&str, u64, u64)> {
        scan.chunks.iter().map(|chunk| (&*chunk.file, chunk.start, chunk.after.offset)).collect()
    }

    #[test]
    fn partitions_share_a_batch() {
        let ends = ends([(0, (0, 100)), (1, (5, 8)), (2, (0, 0)), (10, (0, 100))]);
        let scan = plan(&topic(""), &Position::new(), &ends, 43).unwrap();
        assert_eq!(ranges(&scan), [("t-2", 0, 0), ("t-1", 5, 8), ("t-0", 0, 20), ("t-10", 0, 20)]);
        assert!(!scan.exhausted && !scan.remember);
        let position: Position = scan.chunks.into_iter().map(|chunk| (chunk.file, chunk.after)).collect();
        let rest = plan(&topic(""), &position, &ends, 1000).unwrap();
        assert_eq!(ranges(&rest), [("t-0", 20, 100), ("t-10", 20, 100)]);
        assert!(rest.exhausted);
        let little = plan(&topic(""), &position, &ends, 1).unwrap();
        assert_eq!(ranges(&little), [("t-0", 20, 21)]);
        let mut position = position;
        position.get_mut("t-10").unwrap().done = true;
        let little = plan(&topic(""), &position, &ends, 1).unwrap();
        assert_eq!(
            ranges(&little),
            [("t-0", 20, 21), ("t-10", 20, 20)],
            "a new backlog is recorded even if nothing is read"
        );
    }

    #[test]
    fn an_open_transaction_delays_the_end_of_input() {
        let at = FilePosition { offset: 5, records: 5, size: 5, done: true, event_ms: None };
        let position = Position::from([("t-0".to_owned(), at)]);
        let open = BTreeMap::from([(0, Ends { first: 0, next: 5, high: 10 })]);
        assert!(!plan(&topic(""), &position, &open, 100).unwrap().exhausted);
        assert!(plan(&topic(""), &position, &ends([(0, (0, 5))]), 100).unwrap().exhausted);
    }

    #[test]
    fn a_gap_is_detected_in_a_partition_that_was_never_read() {
        let scan = plan(&topic(""), &Position::new(), &ends([(0, (0, 3)), (1, (0, 0))]), 100).unwrap();
        let position: Position = scan.chunks.into_iter().map(|chunk| (chunk.file, chunk.after)).collect();
        let error = plan(&topic(""), &position, &ends([(0, (0, 3)), (1, (20, 30))]), 100).unwrap_err();
        assert!(error.to_string().starts_with("offsets 0 to 20 of t-1 were deleted"), "{error}");
    }

    #[test]
    fn the_start_offset_of_from_latest_is_recorded_immediately() {
        let latest = topic("from = 'latest'");
        let scan = plan(&latest, &Position::new(), &ends([(0, (0, 7))]), 9).unwrap();
        assert_eq!((ranges(&scan), scan.remember), (vec![("t-0", 7, 7)], true));
        let position: Position = scan.chunks.into_iter().map(|chunk| (chunk.file, chunk.after)).collect();
        let ends = ends([(0, (0, 9)), (1, (0, 2))]);
        let scan = plan(&latest, &position, &ends, 9).unwrap();
        assert_eq!(
            ranges(&scan),
            [("t-0", 7, 9), ("t-1", 0, 2)],
            "a partition added later is read from its beginning"
        );
        assert!(!scan.remember);
    }

    #[test]
    fn a_gap_is_an_error_unless_on_gap_is_skip() {
        let at = |offset| FilePosition { offset, records: 0, size: 9, done: false, event_ms: None };
        let ends = ends([(0, (20, 30))]);
        let position = Position::from([("t-0".to_owned(), at(5))]);
        let error = plan(&topic(""), &position, &ends, 100).unwrap_err().to_string();
        assert!(error.starts_with("offsets 5 to 20 of t-0 were deleted before they were read"), "{error}");
        let skipping = plan(&topic("on_gap = 'skip'"), &position, &ends, 100).unwrap();
        assert_eq!(ranges(&skipping), [("t-0", 20, 30)]);
        let gone = BTreeMap::from([(0, Ends { first: 30, next: 30, high: 30 })]);
        let skipped = plan(&topic("on_gap = 'skip'"), &position, &gone, 100).unwrap();
        assert!(skipped.chunks[0].after.done, "nothing is left to wait for");
        let error = plan(&topic(""), &Position::from([("t-0".to_owned(), at(31))]), &ends, 9).unwrap_err();
        assert!(error.to_string().contains("it ends at offset 30"), "{error}");
    }
}
