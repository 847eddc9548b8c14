//! Kafka split enumerator: finds how far each partition can be read, and divides a batch among the partitions.

use std::time::Duration;

use tepui_std_ext::clock::unix_time_ms;
use tokio::time::Instant;
use tracing::{debug, warn};

use super::backlog::{self, PartitionBacklog};
use super::mirror::GroupMirror;
use super::offsets::{TopicOffsets, fetch_offsets};
use super::start::{self, Offsets};
use super::survey::survey_backlogs;
use super::watcher::TopicWatcher;
use crate::connectors::kafka::{Connection, KafkaFault};
use crate::connectors::source::SourceError;
use crate::connectors::source::alignment::{Horizon, PartitionAligner};
use crate::connectors::source::scan::{Scan, ScanLimits, Wakeup};
use crate::language::job::{Begin, Job, KafkaTopic};
use crate::storage::position::Position;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Assumed message size in bytes, until one has been measured.
const DEFAULT_MESSAGE_BYTES: u64 = 32 << 10;
/// With more offsets than this for each message, a survey is worth its second fetch.
const MAX_DENSE_OFFSETS: u64 = 3;
/// How long a survey runs before its batch is planned with what it has found.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

/// Where the input ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InputEnd {
    Never,
    /// At the high watermarks that the next scan sees.
    Pending,
    /// At the `size` of each partition in the position.
    Fixed,
}

/// Split enumerator for one topic.
pub(crate) struct KafkaEnumerator {
    job: String,
    topic: KafkaTopic,
    connection: Option<Connection>,
    warned_at: Option<Instant>,
    /// Average size of recent messages in bytes.
    message_bytes: Option<u64>,
    /// Most of the recent offsets held no message.
    is_sparse: bool,
    end: InputEnd,
    aligner: Option<PartitionAligner>,
    /// Started by the first commit, if the job has a `mirror_group`.
    mirror: Option<GroupMirror>,
    watcher: TopicWatcher,
}

impl KafkaEnumerator {
    pub(crate) fn new(job: &Job, topic: &KafkaTopic) -> Self {
        Self {
            job: job.name.clone(),
            topic: topic.clone(),
            connection: None,
            warned_at: None,
            message_bytes: None,
            is_sparse: false,
            end: if job.source.finite { InputEnd::Pending } else { InputEnd::Never },
            aligner: PartitionAligner::new(job),
            mirror: None,
            watcher: TopicWatcher::default(),
        }
    }

    /// Takes the end of the input from the position, where an earlier driver has put it.
    pub(crate) fn keep_end(&mut self) {
        self.end = InputEnd::Fixed;
    }

    /// Learns from a batch what offsets do not tell: how many of them are `absent`, and how large messages are.
    pub(crate) fn update_estimates(&mut self, messages: u64, absent: u64, bytes: u64) {
        if let Some(average) = bytes.checked_div(messages) {
            self.message_bytes = Some(average.max(1));
        }
        // A surveyed batch has no absent offsets, so only a survey can tell that the messages are dense again.
        self.is_sparse |= messages + absent > messages * MAX_DENSE_OFFSETS;
    }

    /// Hands a committed position to the job's mirror, if it has one. It does not wait.
    pub(crate) fn mirror_position(&mut self, position: &Position) {
        match (&self.mirror, &self.topic.mirror_group) {
            (Some(mirror), _) => mirror.update(position),
            (None, Some(group)) if !position.is_empty() => {
                self.mirror = Some(GroupMirror::start(&self.job, &self.topic, group, position));
            }
            (None, _) => {}
        }
    }

    pub(crate) fn mirror(&self) -> Option<&GroupMirror> {
        self.mirror.as_ref()
    }

    /// Returns the input after `position`. While the cluster is unreachable, warns and returns an empty scan, so the
    /// stream waits. The caller must plan a scan that it must commit, and give the resulting position to the next.
    ///
    /// # Errors
    /// If the topic cannot be read, or no longer contains the next offsets.
    pub(crate) async fn scan(
        &mut self,
        position: &Position,
        limits: ScanLimits,
    ) -> Result<Scan, SourceError> {
        match Box::pin(self.try_scan(position, limits)).await {
            Err(SourceError::Kafka(fault)) if fault.transient => {
                self.connection = None;
                self.watcher.reset();
                if self.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL) {
                    warn!(
                        topic = self.topic.topic,
                        reason = fault.message,
                        "Kafka is unavailable; the stream waits for its source"
                    );
                    self.warned_at = Some(Instant::now());
                }
                Ok(Scan { stall_reason: Some(fault.to_string()), ..Scan::default() })
            }
            result => {
                self.warned_at = None;
                result
            }
        }
    }

    pub(crate) async fn wait_for_input(&mut self, deadline: Instant) -> Wakeup {
        self.watcher.wait(&self.job, &self.topic, deadline).await
    }

    /// Returns the error if the cluster is unreachable.
    pub(crate) async fn check_availability(&mut self) -> Option<String> {
        let error = self.fetch_offsets().await.err()?;
        self.connection = None;
        Some(error.to_string())
    }

    async fn try_scan(&mut self, position: &Position, limits: ScanLimits) -> Result<Scan, SourceError> {
        let is_first_scan = position.is_empty();
        let found = if is_first_scan { self.look_up_start().await? } else { Offsets::new() };

        // These follow the lookup, so that a consumer that still runs cannot have committed beyond them.
        let (source, mut offsets) = self.fetch_offsets().await?;
        self.watcher.record_offsets(&offsets);
        let starts =
            if is_first_scan { start::choose(&self.topic, &found, &offsets)? } else { Offsets::new() };
        if self.end == InputEnd::Fixed {
            offsets = backlog::limit_to_end(&self.topic, position, &offsets)?;
        }

        let mut backlogs = backlog::list_backlogs(&self.topic, position, &starts, &offsets)?;
        let stall_reason = match self.end {
            InputEnd::Never => None,
            InputEnd::Pending | InputEnd::Fixed => backlog::describe_open_transaction(&backlogs),
        };
        self.divide(&mut backlogs, limits).await;
        let mut scan = Scan { source: Some(source), stall_reason, ..backlog::into_scan(backlogs) };

        // A later driver would find another start or end, so they are stored even if there is nothing to read.
        scan.must_commit |= is_first_scan && (self.topic.from == Begin::Latest || self.topic.start.is_some());
        if self.end == InputEnd::Pending {
            self.end = InputEnd::Fixed;
            scan.fixes_end = true;
            scan.must_commit = true;
        }
        Ok(scan)
    }

    async fn look_up_start(&mut self) -> Result<Offsets, KafkaFault> {
        let Some(start) = &self.topic.start else { return Ok(Offsets::new()) };
        let kafka = Connection::ensure(&mut self.connection, &self.topic.cluster, &self.job).await?;
        Box::pin(start::ensure_group_is_stopped(kafka, &self.topic)).await?;

        let (_, offsets) = fetch_offsets(kafka, &self.topic.topic).await?;
        start::look_up(kafka, &self.topic.topic, &start.point, &offsets, unix_time_ms().cast_signed()).await
    }

    /// Returns the topic ID and the offsets of its partitions.
    async fn fetch_offsets(&mut self) -> Result<(String, TopicOffsets), KafkaFault> {
        let kafka = Connection::ensure(&mut self.connection, &self.topic.cluster, &self.job).await?;
        fetch_offsets(kafka, &self.topic.topic).await
    }

    /// Gives each backlog its share of a batch, with a survey if the offsets say too little.
    async fn divide(&mut self, backlogs: &mut [PartitionBacklog], limits: ScanLimits) {
        let estimate = limits.bytes / self.message_bytes.unwrap_or(DEFAULT_MESSAGE_BYTES);
        let records = limits.records.min(estimate).max(1);
        let readable: u64 = backlogs.iter().map(|backlog| backlog.readable).sum();

        let reached =
            backlogs.iter().filter(|backlog| backlog.readable > 0).map(PartitionBacklog::reached_ms);
        let horizon = self.aligner.as_mut().map_or(Horizon::UNLIMITED, |aligner| aligner.advance(reached));

        if readable > records && (self.is_sparse || self.message_bytes.is_none()) {
            // The survey measures the messages, so it needs no assumption about their size.
            backlog::divide(
                backlogs,
                if self.message_bytes.is_some() { records } else { limits.records },
                horizon,
            );
            match self.survey(backlogs, limits.bytes).await {
                Ok(()) => return,
                // The slots retry, and report what is wrong with the topic.
                Err(fault) => {
                    debug!(reason = fault.message, "survey failed; planning by offsets");
                    self.connection = None;
                }
            }
        }
        backlog::divide(backlogs, records, horizon);
    }

    async fn survey(&mut self, backlogs: &mut [PartitionBacklog], max_bytes: u64) -> Result<(), KafkaFault> {
        let kafka = Connection::ensure(&mut self.connection, &self.topic.cluster, &self.job).await?;
        survey_backlogs(kafka, &self.topic.topic, backlogs, max_bytes, Instant::now() + SURVEY_TIMEOUT)
            .await?;

        let mut offsets = 0;
        let mut messages = 0;
        let mut bytes = 0;
        for backlog in backlogs {
            if let Some(survey) = &backlog.survey {
                offsets += survey.end - backlog.start;
                messages += survey.offsets.len() as u64;
                bytes += survey.bytes;
            }
        }

        self.is_sparse = false;
        self.update_estimates(messages, offsets.saturating_sub(messages), bytes);
        Ok(())
    }
}
