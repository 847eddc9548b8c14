//! Common interface of all source kinds. The driver finds input with a split enumerator ([`Scout`]), and slots read it
//! with a [`RangeReader`].

use std::time::Duration;

use super::error::SourceError;
use super::generator::{self, GeneratorScout};
use super::kafka::{KafkaRanges, KafkaScout, Message};
use super::position::{Position, Range};
use super::range::{FileRanges, RangeData};
use super::received::{LogRanges, LogScout};
use super::scout::{FileScout, Scan, ScanLimits};
use crate::batch::SlotDone;
use crate::job::{Generator, Input, Job};
use crate::waits::{Awaited, Waits};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Split enumerator: finds the input that follows a position.
pub(crate) enum Scout {
    /// `None` while a scan runs on a blocking thread.
    Files(Option<Box<FileScout>>),
    Generator(GeneratorScout),
    Kafka(Box<KafkaScout>),
    Received(Box<LogScout>),
}

impl Scout {
    pub(crate) fn new(job: &Job) -> Self {
        match &job.source.input {
            Input::Files(folder) => Self::Files(Some(Box::new(FileScout::new(folder, job.source.finite)))),
            Input::Generator(generator) => Self::Generator(GeneratorScout::new(*generator)),
            Input::Kafka(topic) => Self::Kafka(Box::new(KafkaScout::new(&job.name, topic))),
            Input::Received(receiver) => Self::Received(Box::new(LogScout::new(job, receiver))),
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
        waits: &Waits,
    ) -> Result<Scan, SourceError> {
        waits.begin(Awaited::Source);
        let scan = match self {
            Self::Files(idle) => {
                let lost = || {
                    SourceError::io("the source directory")(std::io::Error::other("the scan task was lost"))
                };
                let (mut files, position) = (idle.take().ok_or_else(lost)?, position.clone());
                let look = tokio::task::spawn_blocking(move || {
                    let scan = files.scan(&position, limits);
                    (files, scan)
                });
                let (files, scan) = look.await.map_err(|_| lost())?;
                *idle = Some(files);
                scan
            }
            Self::Generator(generator) => Ok(generator.scan(position, limits)),
            Self::Kafka(kafka) => kafka.scan(position, limits).await,
            Self::Received(logs) => logs.scan(position, limits).await,
        }?;
        waits.set(Awaited::Source, scan.amiss.as_deref());
        Ok(scan)
    }
}

impl Scout {
    /// Polls the source's availability and reports it to `waits` until dropped. Slots that lose the source after the
    /// scan would report that only after a minute.
    pub(crate) async fn watch(&mut self, waits: &Waits) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            waits.begin(Awaited::Source);
            let amiss = match self {
                Self::Files(_) | Self::Generator(_) => None,
                Self::Kafka(kafka) => kafka.amiss().await,
                Self::Received(logs) => logs.amiss().await,
            };
            waits.set(Awaited::Source, amiss.as_deref());
        }
    }

    /// Updates size estimates from the slots' results.
    pub(crate) fn learn(&mut self, done: &[SlotDone]) {
        if let Self::Kafka(kafka) = self {
            let sum = |of: fn(&SlotDone) -> u64| done.iter().map(of).sum();
            kafka.learn(sum(|answer| answer.records), sum(|answer| answer.bytes));
        }
    }
}

/// Raw records of a range, not yet decoded.
pub(crate) enum Piece {
    /// The whole range as CSV lines.
    Lines(RangeData),
    Messages(Vec<Message>),
}

/// Reads planned ranges. Every read of a range returns the same records.
pub(crate) enum RangeReader {
    Files(FileRanges),
    Generator(Generator),
    Kafka(Box<KafkaRanges>),
    Received(Box<LogRanges>),
}

impl RangeReader {
    pub(crate) fn new(job: &Job) -> Self {
        match &job.source.input {
            Input::Files(folder) => Self::Files(FileRanges::new(folder)),
            Input::Generator(generator) => Self::Generator(*generator),
            Input::Kafka(topic) => Self::Kafka(Box::new(KafkaRanges::new(&job.name, topic))),
            Input::Received(receiver) => Self::Received(Box::new(LogRanges::new(job, receiver))),
        }
    }

    /// Returns some or all of the records from `at` on, and advances `at` past them. `at` runs from the range's start
    /// to its end. Blocking.
    ///
    /// # Errors
    /// If the records cannot be read, or have changed since the range was planned.
    pub(crate) fn read(&mut self, range: &Range, at: &mut u64) -> Result<Piece, SourceError> {
        let whole = match self {
            Self::Files(files) => files.read(range)?,
            Self::Generator(generator) => generator::read(*generator, range),
            Self::Kafka(kafka) => return kafka.read(range, at).map(Piece::Messages),
            Self::Received(logs) => {
                *at = range.end;
                return logs.read(range).map(Piece::Messages);
            }
        };
        *at = range.end;
        Ok(Piece::Lines(whole))
    }
}
