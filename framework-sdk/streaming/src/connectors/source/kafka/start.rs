//! Start offsets: resolves the `source.from` of a job without a position to one offset in each partition.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use krafka::Kafka;
use krafka::admin::{DescribeConsumerGroupsOptions, ListConsumerGroupOffsetsOptions, TopicPartition};
use krafka::error::KrafkaError;

use super::MAX_CONCURRENT_PARTITIONS;
use super::offsets::{PartitionOffsets, TopicOffsets};
use crate::connectors::kafka::KafkaFault;
use crate::connectors::kafka::internal::{
    ApiKey, ListOffsetsRequest, ListOffsetsRequestPartition, ListOffsetsRequestTopic, ListOffsetsResponse,
    kafka_metadata,
};
use crate::language::job::{Begin, KafkaTopic, OnGap, StartPoint};
use crate::language::time::format_rfc3339_ms;

/// How far the clock of a user who means "now" may be ahead.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

/// Offsets by partition.
pub(super) type Offsets = BTreeMap<i32, u64>;

/// Returns the offsets that `point` selects. It may lack some partitions, and is not checked against the topic.
pub(super) async fn look_up(
    kafka: &Kafka,
    topic: &str,
    point: &StartPoint,
    offsets: &TopicOffsets,
    now_ms: i64,
) -> Result<Offsets, KafkaFault> {
    match point {
        StartPoint::Offsets(given) => Ok(given.clone()),
        StartPoint::Group(group) => fetch_group_offsets(kafka, topic, group, offsets).await,
        StartPoint::Time(time_ms) => find_time(kafka, topic, *time_ms, offsets, now_ms).await,
    }
}

/// Returns the start of every partition, given the offsets that were `found` for the topic's start point, if it has
/// one.
///
/// # Errors
/// If `found` has an unknown partition or an offset out of range, or lacks a partition that needs an offset.
pub(super) fn choose(
    topic: &KafkaTopic,
    found: &Offsets,
    offsets: &TopicOffsets,
) -> Result<Offsets, KafkaFault> {
    let name = &topic.topic;
    if let Some(unknown) = found.keys().find(|partition| !offsets.contains_key(*partition)) {
        let last = offsets.keys().last().copied().unwrap_or_default();
        return Err(invalid(&format!(
            "topic `{name}` has no partition {unknown}; its partitions are 0 to {last}"
        )));
    }

    let (otherwise, origin) = match &topic.start {
        Some(start) => (start.otherwise, Some(&start.point)),
        None => (Some(topic.from), None),
    };
    if let Some(StartPoint::Group(group)) = origin
        && found.is_empty()
        && otherwise.is_none()
    {
        return Err(invalid(&format!(
            "consumer group `{group}` has no offsets in topic `{name}`; they may have expired; correct the name, or {ADD_OTHERWISE}"
        )));
    }

    let is_time = matches!(origin, Some(StartPoint::Time(_)));
    let mut starts = Offsets::new();
    for (partition, &PartitionOffsets { first, stable, high }) in offsets {
        let start = match (found.get(partition).copied(), otherwise) {
            // Since the lookup, messages may have been deleted and partitions added.
            (start, _) if is_time => start.unwrap_or(first).max(first),
            // Planning skips the gap, with a warning.
            (Some(start), _) if start < first && topic.on_gap == OnGap::Skip => start,
            (Some(start), _) if (first..=high).contains(&start) => start,
            (Some(start), _) => {
                let remedy =
                    if start < first { "; `source.on_gap = \"skip\"` starts at the first one" } else { "" };
                return Err(invalid(&format!(
                    "offset {start} is out of range: partition {partition} of topic `{name}` can be read from offsets {first} to {high}{remedy}"
                )));
            }
            (None, Some(Begin::Latest)) => stable,
            (None, Some(Begin::Earliest)) => first,
            (None, None) if first == high => first,
            (None, None) => {
                let message = format!(
                    "there is no offset for partition {partition} of topic `{name}`; {ADD_OTHERWISE}"
                );
                return Err(invalid(&message));
            }
        };
        starts.insert(*partition, start);
    }
    Ok(starts)
}

const ADD_OTHERWISE: &str = "add `otherwise = \"earliest\"` or `\"latest\"` to `from`";

fn invalid(reason: &str) -> KafkaFault {
    KafkaFault::permanent(format!("source.from: {reason}"))
}

/// Fails transiently while the group that a job takes over still has consumers, because its offsets are not final.
pub(super) async fn ensure_group_is_stopped(kafka: &Kafka, topic: &KafkaTopic) -> Result<(), KafkaFault> {
    let Some(StartPoint::Group(group)) = topic.start.as_ref().map(|start| &start.point) else {
        return Ok(());
    };
    if topic.mirror_group.as_ref() != Some(group) {
        return Ok(());
    }

    let options = DescribeConsumerGroupsOptions::default();
    let mut groups = kafka.admin().describe_consumer_groups([group.clone()], options).await?;
    match groups.remove(group).transpose().map_err(KafkaFault::from) {
        Ok(Some(found)) if !found.members.is_empty() => Err(KafkaFault::transient(format!(
            "consumer group `{group}` still has members, so messages would be processed twice; stop them, or give the \
             job another `source.mirror_group` to run beside them"
        ))),
        Err(fault) if fault.is_outage() => Err(fault),
        // Fetching its offsets reports a group that is unknown or forbidden.
        _ => Ok(()),
    }
}

async fn fetch_group_offsets(
    kafka: &Kafka,
    topic: &str,
    group: &str,
    offsets: &TopicOffsets,
) -> Result<Offsets, KafkaFault> {
    // A consumer that commits in transactions may have a commit in progress, which is waited for.
    let partitions: Vec<_> = offsets.keys().map(|partition| TopicPartition::new(topic, *partition)).collect();
    let options = ListConsumerGroupOffsetsOptions::default().require_stable(true).partitions(partitions);

    let mut found = Offsets::new();
    for (partition, committed) in kafka.admin().list_consumer_group_offsets(group, options).await? {
        if let Some(offset) = committed?.offset {
            found.insert(partition.partition, offset.unsigned_abs());
        }
    }
    Ok(found)
}

/// `offsets` precedes the search, so a partition without a match loses nothing if it starts at that end.
async fn find_time(
    kafka: &Kafka,
    topic: &str,
    time_ms: i64,
    offsets: &TopicOffsets,
    now_ms: i64,
) -> Result<Offsets, KafkaFault> {
    let partitions: Vec<i32> = offsets.keys().copied().collect();
    let mut matches = Vec::new();
    for partitions in partitions.chunks(MAX_CONCURRENT_PARTITIONS) {
        let mut searches = Vec::new();
        for partition in partitions {
            searches.push(search_partition(kafka, topic, *partition, time_ms));
        }
        matches.extend(try_join_all(searches).await?);
    }

    // The job would read the messages that arrive until then.
    if matches.contains(&None) && time_ms > now_ms + MAX_CLOCK_SKEW_MS {
        let time = format_rfc3339_ms(time_ms);
        return Err(invalid(&format!(
            "{time} is in the future; correct it, or start the job after that time"
        )));
    }

    let starts = offsets.iter().zip(matches);
    Ok(starts.map(|((partition, offsets), found)| (*partition, found.unwrap_or(offsets.high))).collect())
}

/// Returns the first offset with a timestamp of at least `timestamp`. The admin client reports the lack of one with the
/// error of a leader that is not ready.
pub(super) async fn search_partition(
    kafka: &Kafka,
    topic: &str,
    partition: i32,
    timestamp: i64,
) -> Result<Option<u64>, KafkaFault> {
    let wanted =
        ListOffsetsRequestPartition { partition_index: partition, current_leader_epoch: -1, timestamp };
    let topics = vec![ListOffsetsRequestTopic { name: topic.to_owned(), partitions: vec![wanted] }];
    let request = ListOffsetsRequest { replica_id: -1, isolation_level: 0, topics, timeout_ms: None };

    // Versions 4 and 5 have the same encoding.
    let leader = kafka_metadata(kafka).get_leader_connection(topic, partition).await?;
    let mut response = leader.send_request(ApiKey::ListOffsets, 5, |body| request.encode_v4(body)).await?;
    let mut response = ListOffsetsResponse::decode_v4(&mut response)?;

    let failure = format!("failed to search {topic}-{partition} by time");
    match response.topics.pop().and_then(|mut topic| topic.partitions.pop()) {
        Some(found) if found.error_code.is_ok() => Ok(u64::try_from(found.offset).ok()),
        Some(found) => Err(KrafkaError::broker(found.error_code, failure).into()),
        None => Err(KafkaFault::transient(failure)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::backlog::tests::topic;
    use super::*;

    fn choose_with(settings: &str, found: &[(i32, u64)]) -> Result<Vec<u64>, String> {
        let offsets = TopicOffsets::from([
            (0, PartitionOffsets { first: 5, stable: 8, high: 9 }),
            (1, PartitionOffsets { first: 2, stable: 4, high: 4 }),
            (2, PartitionOffsets { first: 7, stable: 7, high: 7 }),
        ]);
        let starts = choose(&topic(settings), &found.iter().copied().collect(), &offsets);
        starts.map(|starts| starts.into_values().collect()).map_err(|fault| fault.message)
    }

    #[tokio::test]
    async fn a_job_takes_over_a_group_only_without_its_consumers() {
        let broker = krafka::testing::FakeBroker::start_cluster(1).await.unwrap();
        broker.create_topic("t", 1);
        let kafka = broker.kafka().connect().await.unwrap();
        let takeover = topic("from.group = 'g'\nmirror_group = 'g'");
        ensure_group_is_stopped(&kafka, &takeover).await.unwrap();

        let consumer = kafka.consumer("g").build().await.unwrap();
        consumer.subscribe(["t"]).await.unwrap();
        assert!(broker.wait_for_requests(ApiKey::SyncGroup, 1, std::time::Duration::from_secs(60)).await);
        let fault = ensure_group_is_stopped(&kafka, &takeover).await.unwrap_err();
        assert!(fault.transient && fault.message.contains("still has members"), "{fault}");

        ensure_group_is_stopped(&kafka, &topic("from.group = 'g'")).await.unwrap();
    }

    #[test]
    fn every_partition_gets_a_start() {
        for (settings, found, expected) in [
            ("", &[][..], [5, 2, 7]),
            ("from = 'latest'", &[], [8, 4, 7]),
            ("from.group = 'g'", &[(0, 9), (1, 2)], [9, 2, 7]),
            ("from = { group = 'g', otherwise = 'latest' }", &[(0, 6)], [6, 4, 7]),
            ("from = { group = 'g', otherwise = 'earliest' }", &[], [5, 2, 7]),
            ("from.group = 'g'\non_gap = 'skip'", &[(0, 1), (1, 3)], [1, 3, 7]),
            ("from = '2020-01-01T00:00:00Z'", &[(0, 1), (2, 7)], [5, 2, 7]),
        ] {
            assert_eq!(choose_with(settings, found).unwrap(), expected, "{settings}");
        }
    }

    #[test]
    fn a_start_that_does_not_fit_the_topic_is_an_error() {
        for (found, expected) in [
            (&[][..], "consumer group `g` has no offsets in topic `t`"),
            (&[(0, 5)], "there is no offset for partition 1"),
            (
                &[(0, 4), (1, 2)],
                "offset 4 is out of range: partition 0 of topic `t` can be read from offsets 5 to 9",
            ),
            (&[(0, 10), (1, 2)], "offset 10 is out of range"),
            (&[(3, 0)], "topic `t` has no partition 3; its partitions are 0 to 2"),
        ] {
            let error = choose_with("from.group = 'g'", found).unwrap_err();
            assert!(error.starts_with(&format!("source.from: {expected}")), "{error}");
        }
    }
}
