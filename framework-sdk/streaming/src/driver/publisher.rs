//! Publisher: delivers the staged output of a committed batch to the job's sink, retrying transient errors without a
//! limit.

use tokio::task::JoinSet;

use super::engine::blocking;
use super::error::EngineError;
use super::probe::{Point, Probe};
use crate::files::Disk;
use crate::job::{Job, SinkTarget};
use crate::register::{OutputFile, Register, RegisterStore};
use crate::sink::Patience;
use crate::sink::files::FileSink;
use crate::sink::kafka::KafkaPublisher;
use crate::sink::postgres::PostgresPublisher;
use crate::sink::stdout::StdoutPublisher;
use crate::sink::table::TablePublisher;
use crate::sink::webhook::WebhookPublisher;
use crate::waits::Waits;

/// Number of files published concurrently. Each waits for an fsync.
const FILES_AT_ONCE: usize = 8;

/// The publisher for a job's sink. With every variant it is safe to publish a batch again.
pub(super) enum Publisher {
    Files(FileSink),
    Postgres(Box<PostgresPublisher>),
    Webhook(WebhookPublisher),
    Kafka(Box<KafkaPublisher>),
    Table(TablePublisher),
    Stdout(StdoutPublisher),
}

impl Publisher {
    pub(super) fn new(job: &Job, sink: &FileSink, disk: Disk) -> Self {
        let staging = sink.staging().to_owned();
        match &job.sink.target {
            SinkTarget::Files => Self::Files(sink.clone()),
            SinkTarget::Postgres(table) => {
                Self::Postgres(Box::new(PostgresPublisher::new(job, table, staging, !disk.replaces())))
            }
            SinkTarget::Webhook(webhook) => Self::Webhook(WebhookPublisher::new(webhook, staging)),
            SinkTarget::Table(key) => Self::Table(TablePublisher::new(key, staging)),
            SinkTarget::Stdout => Self::Stdout(StdoutPublisher::new(staging)),
            SinkTarget::Kafka(target) => {
                Self::Kafka(Box::new(KafkaPublisher::new(job, target, staging, !disk.replaces())))
            }
        }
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
        waits: &Waits,
    ) -> Result<(), EngineError> {
        let batch = register.committed.batch;
        let mut patience = Patience::new(waits);
        match self {
            Self::Files(sink) => {
                if batch == 0 {
                    // Check that publishing works before anything is committed.
                    let (sink, generation) = (sink.clone(), register.generation);
                    blocking(move || sink.try_out(generation)).await??;
                }
                let files = &register.committed.outputs;
                let (first, others) = files.split_at(files.len().min(1));
                publish_files(sink, first).await?;
                if !others.is_empty() {
                    probe.reach(Point::MidPublish, batch).await?;
                }
                for some in others.chunks(FILES_AT_ONCE) {
                    publish_files(sink, some).await?;
                }
            }
            Self::Postgres(sink) => loop {
                let filled = match sink.fill(register).await {
                    Ok(Some(filled)) => filled,
                    Ok(None) => break,
                    Err(trouble) => {
                        patience.after(trouble).await?;
                        continue;
                    }
                };
                probe.reach(Point::MidPublish, batch).await?;
                match filled.apply().await {
                    Ok(()) => break,
                    Err(trouble) => patience.after(trouble).await?,
                }
            },
            Self::Kafka(sink) => loop {
                match sink.send(register).await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(trouble) => {
                        patience.after(trouble).await?;
                        continue;
                    }
                }
                probe.reach(Point::MidPublish, batch).await?;
                match sink.commit(register).await {
                    Ok(()) => break,
                    Err(trouble) => patience.after(trouble).await?,
                }
            },
            Self::Table(sink) => {
                while let Err(trouble) = sink.write(register, store).await {
                    patience.after(trouble).await?;
                }
            }
            Self::Stdout(sink) => {
                while let Err(trouble) = sink.print(register).await {
                    patience.after(trouble).await?;
                }
            }
            Self::Webhook(sink) => {
                for part in 0..register.committed.outputs.len() {
                    if part == 1 {
                        probe.reach(Point::MidPublish, batch).await?;
                    }
                    while let Err(trouble) = sink.send(register, part).await {
                        patience.after(trouble).await?;
                    }
                }
            }
        }
        patience.ends();
        Ok(())
    }
}

async fn publish_files(sink: &FileSink, files: &[OutputFile]) -> Result<(), EngineError> {
    let mut publishing = JoinSet::new();
    for file in files {
        let (sink, file) = (sink.clone(), file.clone());
        publishing.spawn_blocking(move || sink.publish(&file));
    }
    while let Some(published) = publishing.join_next().await {
        published.map_err(|error| EngineError::Thread(error.to_string()))??;
    }
    Ok(())
}
