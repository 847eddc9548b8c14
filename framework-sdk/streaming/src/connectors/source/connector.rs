//! Common interface of all source kinds. The driver finds input with a [`SplitEnumerator`], and slots read it
//! with a [`RangeReader`].

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::error::SourceError;
use super::files::{FileEnumerator, FileRangeReader};
use super::format::{AccessPoint, RangeData};
use super::generator::{self, GeneratorEnumerator};
use super::kafka::{KafkaEnumerator, KafkaRangeReader, Message};
use super::received::{WalEnumerator, WalRangeReader};
use super::scan::{Scan, ScanLimits, Wakeup};
use crate::language::job::{Generator, Input, Job};
use crate::storage::file_index::Fingerprint;
use crate::storage::position::{Position, Range};
use crate::storage::stall::{StallReason, StallTracker};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Split enumerator: finds the input that follows a position.
pub(crate) enum SplitEnumerator {
    /// `None` while a scan runs on a blocking thread.
    Files(Option<Box<FileEnumerator>>),
    Generator(GeneratorEnumerator),
    Kafka(Box<KafkaEnumerator>),
    Received(Box<WalEnumerator>),
}

impl SplitEnumerator {
    pub(crate) fn new(job: &Job) -> Self {
        match &job.source.input {
            Input::Files(dir) => Self::Files(Some(Box::new(FileEnumerator::new(job, dir)))),
            Input::Generator(generator) => Self::Generator(GeneratorEnumerator::new(*generator)),
            Input::Kafka(topic) => Self::Kafka(Box::new(KafkaEnumerator::new(job, topic))),
            Input::Received(receiver) => Self::Received(Box::new(WalEnumerator::new(job, receiver))),
        }
    }

    /// Returns the input after `position`.
    ///
    /// # Errors
    /// If the source cannot be read, or is inconsistent with the position.
    pub(crate) async fn scan(
        &mut self,
        position: &Position,
        limits: ScanLimits,
        stalls: &StallTracker,
    ) -> Result<Scan, SourceError> {
        stalls.begin(StallReason::Source);
        let scan = match self {
            Self::Files(_) => {
                let position = position.clone();
                let scan = self.with_files(move |files| files.scan(&position, limits, SystemTime::now()));
                scan.await?.transpose().map(Option::unwrap_or_default)
            }
            Self::Generator(generator) => Ok(generator.scan(position, limits)),
            Self::Kafka(kafka) => kafka.scan(position, limits).await,
            Self::Received(logs) => logs.scan(position, limits, stalls.problems()).await,
        }?;

        if let Self::Files(Some(files)) = self {
            files.report_objects(stalls.problems());
        }
        stalls.set(StallReason::Source, scan.stall_reason.as_deref());
        Ok(scan)
    }

    /// Waits until there is input after the last scan. A source that cannot wait returns at once, and is polled.
    pub(crate) async fn wait_for_input(&mut self, deadline: Instant) -> Wakeup {
        match self {
            Self::Files(_) | Self::Generator(_) => Wakeup::MayHaveInput,
            Self::Kafka(kafka) => Box::pin(kafka.wait_for_input(deadline)).await,
            Self::Received(logs) => logs.wait_for_input(deadline).await,
        }
    }

    /// Runs `work` on a blocking thread. Returns `None` if this is not a file source.
    pub(crate) async fn with_files<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut FileEnumerator) -> T + Send + 'static,
    ) -> Result<Option<T>, SourceError> {
        let Self::Files(idle) = self else { return Ok(None) };
        let lost =
            || SourceError::io("the source directory")(std::io::Error::other("the scan task was lost"));
        let mut files = idle.take().ok_or_else(lost)?;

        let handle = tokio::task::spawn_blocking(move || (work(&mut files), files));
        let (result, files) = handle.await.map_err(|_| lost())?;
        *idle = Some(files);
        Ok(Some(result))
    }

    pub(crate) fn files(&self) -> Option<&FileEnumerator> {
        if let Self::Files(files) = self { files.as_deref() } else { None }
    }

    /// Polls the source's availability and reports it to `stalls` until dropped. Slots that lose the source after the
    /// scan would report that only after a minute.
    pub(crate) async fn watch_availability(&mut self, stalls: &StallTracker) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            stalls.begin(StallReason::Source);
            let stall_reason = match self {
                Self::Files(_) | Self::Generator(_) => None,
                Self::Kafka(kafka) => kafka.check_availability().await,
                Self::Received(logs) => logs.check_availability().await,
            };
            stalls.set(StallReason::Source, stall_reason.as_deref());
        }
    }

    /// Updates size estimates from the number of records and of absent offsets in a batch, and from its size.
    pub(crate) fn update_estimates(&mut self, records: u64, absent: u64, bytes: u64) {
        if let Self::Kafka(kafka) = self {
            kafka.update_estimates(records, absent, bytes);
        }
    }
}

/// Raw records of a range, not yet decoded.
pub(crate) enum RawRecords {
    /// The whole range as lines of text.
    Lines(RangeData),
    Messages(Vec<Message>),
}

/// Reads planned ranges. Every read of a range returns the same records.
pub(crate) enum RangeReader {
    Files(Box<FileRangeReader>),
    Generator(Generator),
    Kafka(Box<KafkaRangeReader>),
    Received(Box<WalRangeReader>),
}

impl RangeReader {
    pub(crate) fn new(job: &Job) -> Self {
        match &job.source.input {
            Input::Files(_) => Self::Files(Box::new(FileRangeReader::new(&job.source))),
            Input::Generator(generator) => Self::Generator(*generator),
            Input::Kafka(topic) => Self::Kafka(Box::new(KafkaRangeReader::new(&job.name, topic))),
            Input::Received(receiver) => Self::Received(Box::new(WalRangeReader::new(job, receiver))),
        }
    }

    /// Returns some or all of the records from `at` on, and advances `at` past them. `at` runs from the range's start
    /// to its end. `head` is how a file began when the range was planned, and `point` a faster way to the range.
    /// Blocking.
    ///
    /// # Errors
    /// If the records cannot be read, or have changed since the range was planned.
    pub(crate) fn read(
        &mut self,
        range: &Range,
        head: Option<Fingerprint>,
        point: Option<&AccessPoint>,
        at: &mut u64,
    ) -> Result<RawRecords, SourceError> {
        let data = match self {
            Self::Files(files) => files.read(range, head, point)?,
            Self::Generator(generator) => generator::read(*generator, range),
            Self::Kafka(kafka) => return kafka.read(range, at).map(RawRecords::Messages),
            Self::Received(logs) => {
                *at = range.end;
                return logs.read(range).map(RawRecords::Messages);
            }
        };
        *at = range.end;
        Ok(RawRecords::Lines(data))
    }
}
