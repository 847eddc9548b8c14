//! Publisher: delivers the staged output of a committed batch to the job's sink, retrying transient errors without a
//! limit.

use tokio::task::JoinSet;

use super::engine::blocking;
use super::error::EngineError;
use crate::connectors::sink::files::FileSink;
use crate::connectors::sink::files::superseded::{SUPERSEDED, realign_files};
use crate::connectors::sink::kafka::KafkaPublisher;
use crate::connectors::sink::postgres::PostgresPublisher;
use crate::connectors::sink::register::TablePublisher;
use crate::connectors::sink::stdout::StdoutPublisher;
use crate::connectors::sink::webhook::WebhookPublisher;
use crate::connectors::sink::{PublishRetry, Refused};
use crate::language::job::{Job, SinkTarget};
use crate::runtime::batch::screen::screen_for_topic;
use crate::storage::names::GENERATIONS_PER_RESTORE;
use crate::storage::probe::{Point, Probe};
use crate::storage::register::{OutputFile, Register, RegisterStore};
use crate::storage::stall::{StallReason, StallTracker};
use crate::storage::{Disk, names};

/// Number of files published concurrently. Each waits for an fsync.
const MAX_CONCURRENT_FILES: usize = 8;

/// The publisher for a job's sink. With every variant it is safe to publish a batch again.
pub(crate) enum Publisher {
    Files(FileSink),
    Postgres(Box<PostgresPublisher>),
    Webhook(WebhookPublisher),
    Kafka(Box<KafkaPublisher>),
    Table(TablePublisher),
    Stdout(StdoutPublisher),
}

impl Publisher {
    /// Requests what [`Self::screen`] needs from the target, so that this can overlap the slots.
    pub(super) async fn prepare_screening(&mut self, stalls: &StallTracker) {
        if let Self::Kafka(sink) = self {
            stalls.begin(StallReason::Sink);
            Box::pin(sink.prefetch_limits()).await;
            stalls.set(StallReason::Sink, None);
        }
    }

    /// Treats the staged rows that the target can never take as bad records, before `register` is committed.
    pub(super) async fn screen(
        &mut self,
        job: &Job,
        disk: Disk,
        register: &mut Register,
        stalls: &StallTracker,
    ) -> Result<(), EngineError> {
        match self {
            Self::Kafka(sink) => Ok(Box::pin(screen_for_topic(sink, job, disk, register, stalls)).await?),
            _ => Ok(()),
        }
    }

    pub(super) fn new(job: &Job, sink: &FileSink, disk: Disk) -> Self {
        let staging = sink.staging().to_owned();
        match &job.sink.target {
            SinkTarget::Files => Self::Files(sink.clone()),
            SinkTarget::Postgres(table) => Self::Postgres(Box::new(PostgresPublisher::new(
                job,
                table,
                staging,
                disk.publishes_idempotently(),
            ))),
            SinkTarget::Webhook(webhook) => Self::Webhook(WebhookPublisher::new(webhook, staging)),
            SinkTarget::Table(key) => Self::Table(TablePublisher::new(key, staging)),
            SinkTarget::Stdout => Self::Stdout(StdoutPublisher::new(staging)),
            SinkTarget::Kafka(target) => Self::Kafka(Box::new(KafkaPublisher::new(
                job,
                target,
                staging,
                disk.publishes_idempotently(),
            ))),
        }
    }

    /// Checks, after a driver's first publication, that the sink's marker is not ahead of the register. The job would
    /// skip the batches up to the marker, although it may divide the input differently this time.
    ///
    /// # Errors
    /// If it is ahead. A driver that has merely been replaced finds that out when it records the error.
    pub(super) async fn check_marker(
        &mut self,
        register: &Register,
        stalls: &StallTracker,
    ) -> Result<(), EngineError> {
        let marked = match self {
            Self::Postgres(sink) => sink.marked_batch,
            Self::Kafka(sink) => {
                let mut retry = PublishRetry::new(stalls);
                let marked = loop {
                    match Box::pin(sink.find_marked_batch(register)).await {
                        Ok(marked) => break marked,
                        Err(error) => retry.back_off(error).await?,
                    }
                };
                retry.finish();
                sink.report_marker_risk(stalls.problems());
                marked
            }
            // Listing a large sink would delay every failover.
            Self::Files(sink) if register.generation >= GENERATIONS_PER_RESTORE && sink.has_batch_dirs() => {
                return check_newest_batch(sink.clone(), register).await;
            }
            _ => return Ok(()),
        };

        let batch = register.committed.batch;
        if marked > batch {
            let message = format!(
                "it already has batch {marked}, but the job is at batch {batch}, so the job was restored from older \
                 state; run `tepui stream realign {}`, which keeps the later rows, and repeats those whose input the \
                 job gets again",
                register.job
            );
            return Err(Refused { key: "sink", message }.into());
        }
        Ok(())
    }

    /// Makes a sink that is ahead of the register, or behind it, accept the job's next batch. A marker changes only
    /// while it has the value that was read first, so a late retry does not undo a successor's work.
    pub(super) async fn realign(
        &mut self,
        job: &Job,
        disk: Disk,
        register: &Register,
        stalls: &StallTracker,
    ) -> Result<(), EngineError> {
        let mut retry = PublishRetry::new(stalls);
        let mut first_read = None;
        match self {
            Self::Files(_) => {
                let job = job.clone();
                let register = register.clone();
                blocking(move || realign_files(&job, disk, &register)).await??;
            }
            Self::Postgres(sink) => {
                while let Err(error) = Box::pin(sink.realign(register, &mut first_read)).await {
                    retry.back_off(error).await?;
                }
            }
            Self::Kafka(sink) => {
                while let Err(error) = Box::pin(sink.realign(register, &mut first_read)).await {
                    retry.back_off(error).await?;
                }
            }
            Self::Webhook(_) | Self::Table(_) | Self::Stdout(_) => {}
        }

        retry.finish();
        Ok(())
    }

    /// Publishes the last committed batch of `register`, retrying transient errors.
    ///
    /// # Errors
    /// If the sink rejects it permanently, or the probe stops the engine.
    pub(super) async fn publish(
        &mut self,
        register: &Register,
        store: &impl RegisterStore,
        probe: &impl Probe,
        stalls: &StallTracker,
    ) -> Result<(), EngineError> {
        let batch = register.committed.batch;
        let mut retry = PublishRetry::new(stalls);

        match self {
            Self::Files(sink) => {
                if batch == 0 {
                    // Check that publishing works before anything is committed.
                    let sink = sink.clone();
                    let generation = register.generation;
                    blocking(move || sink.check_publishable(generation)).await??;
                }

                let files = register.committed.outputs.iter().filter(|file| !file.is_spool());
                publish_files(sink, &Vec::from_iter(files.cloned()), probe, register).await?;
            }
            Self::Postgres(sink) => loop {
                let loaded = match sink.load(register).await {
                    Ok(Some(loaded)) => loaded,
                    Ok(None) => break,
                    Err(error) => {
                        retry.back_off(error).await?;
                        continue;
                    }
                };

                probe.reach(Point::MidPublish, batch).await?;
                match loaded.apply().await {
                    Ok(()) => break,
                    Err(error) => retry.back_off(error).await?,
                }
            },
            Self::Kafka(sink) => loop {
                match sink.send(register).await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        retry.back_off(error).await?;
                        continue;
                    }
                }

                probe.reach(Point::MidPublish, batch).await?;
                match sink.commit(register).await {
                    Ok(()) => break,
                    Err(error) => retry.back_off(error).await?,
                }
            },
            Self::Table(sink) => {
                while let Err(error) = sink.write(register, store).await {
                    retry.back_off(error).await?;
                }
            }
            Self::Stdout(sink) => {
                while let Err(error) = sink.print(register).await {
                    retry.back_off(error).await?;
                }
            }
            Self::Webhook(sink) => {
                for part in 0..register.committed.outputs.len() {
                    if part == 1 {
                        probe.reach(Point::MidPublish, batch).await?;
                    }
                    while let Err(error) = sink.send(register, part).await {
                        retry.back_off(error).await?;
                    }
                }
            }
        }

        retry.finish();
        Ok(())
    }
}

/// Fails if a file sink has output after the last commit, which the job would publish again under other names.
async fn check_newest_batch(sink: FileSink, register: &Register) -> Result<(), EngineError> {
    let batch = register.committed.batch;
    let newest = blocking(move || sink.find_newest_batch()).await??.unwrap_or(0);
    if newest <= batch {
        return Ok(());
    }

    let message = format!(
        "it already has batch {newest}, but the job is at batch {batch}, {}",
        describe_later_files(&register.job)
    );
    Err(Refused { key: "sink.path", message }.into())
}

/// Returns the cause and the remedy for a file sink that is ahead of its job.
pub(super) fn describe_later_files(job: &str) -> String {
    format!(
        "so the job was restored from older state; run `tepui stream realign {job}`, which moves the later files to \
         {SUPERSEDED} and rewrites the rows whose input the job gets again"
    )
}

/// Publishes files that `register` has committed.
pub(super) async fn publish_files(
    sink: &FileSink,
    files: &[OutputFile],
    probe: &impl Probe,
    register: &Register,
) -> Result<(), EngineError> {
    // A link does not read its file, and those of earlier drivers may have been on the disk for long.
    let is_inherited = |file: &&OutputFile| {
        names::parse_name(&file.staged).is_some_and(|(_, generation)| generation < register.generation)
    };
    for file in files.iter().filter(is_inherited).cloned().collect::<Vec<_>>() {
        let sink = sink.clone();
        blocking(move || sink.verify_staged(&file)).await??;
    }

    let batch = register.committed.batch;
    let (first, others) = files.split_at(files.len().min(1));
    publish_concurrently(sink, first).await?;
    if !others.is_empty() {
        probe.reach(Point::MidPublish, batch).await?;
    }
    for group in others.chunks(MAX_CONCURRENT_FILES) {
        publish_concurrently(sink, group).await?;
    }
    Ok(())
}

async fn publish_concurrently(sink: &FileSink, files: &[OutputFile]) -> Result<(), EngineError> {
    let mut publishing = JoinSet::new();
    for file in files {
        let sink = sink.clone();
        let file = file.clone();
        publishing.spawn_blocking(move || sink.publish(&file));
    }

    while let Some(published) = publishing.join_next().await {
        published.map_err(|error| EngineError::Thread(error.to_string()))??;
    }
    Ok(())
}
