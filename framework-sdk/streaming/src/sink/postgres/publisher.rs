//! Publisher of the PostgreSQL sink: writes a job's committed batches to its table. Any driver may retry any step.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::SinkExt as _;
use tokio::time::timeout;
use tokio_postgres::Client;

use super::session::Session;
use super::sql::{self, Statements};
use crate::job::{Job, PostgresTable, SinkTarget};
use crate::register::{OutputFile, Register};
use crate::sink::PublishError;
use crate::sink::staged::StagedReader;
use crate::storage::StorageLocation;

/// Timeout for connecting and preparing a session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Publishes committed batches to one table.
pub(crate) struct PostgresPublisher {
    target: PostgresTable,
    staging: StorageLocation,
    statements: Statements,
    session: Option<Session>,
    /// False only in negative-control tests.
    uses_marker: bool,
}

/// A batch that is loaded into a connection's temporary table but not yet applied. Only that connection can apply it.
pub(crate) struct LoadedBatch<'a> {
    client: &'a Client,
    statements: &'a Statements,
    register: &'a Register,
    uses_marker: bool,
}

impl PostgresPublisher {
    pub(crate) fn new(
        job: &Job,
        target: &PostgresTable,
        staging: StorageLocation,
        uses_marker: bool,
    ) -> Self {
        let statements = Statements::new(target, &job.output_columns(), uses_marker);
        Self { target: target.clone(), staging, statements, session: None, uses_marker }
    }

    /// Copies the last committed batch into the temporary table. Returns `None` if the batch is already published.
    ///
    /// # Errors
    /// On a database error, or if the marker is inconsistent with the register.
    pub(crate) async fn load<'a>(
        &'a mut self,
        register: &'a Register,
    ) -> Result<Option<LoadedBatch<'a>>, PublishError> {
        let session = match self.session.take().filter(|session| !session.client.is_closed()) {
            Some(session) => session,
            // Some proxies accept a connection and then never respond.
            None => timeout(OPEN_TIMEOUT, Session::open(&self.target, &self.statements)).await.map_err(
                |_| PublishError::Transient(format!("the server did not respond within {OPEN_TIMEOUT:?}")),
            )??,
        };
        let client = &self.session.insert(session).client;
        let is_published =
            async || Ok::<_, PublishError>(self.uses_marker && is_published(client, register).await?);
        if is_published().await? {
            return Ok(None);
        }
        let copied =
            copy_files(client, &self.statements.copy, &self.staging, &register.committed.outputs).await;
        if let Err(error) = copied {
            // Another driver may have published the batch and removed the staged files in the meantime.
            return if is_published().await? { Ok(None) } else { Err(error) };
        }
        let uses_marker = self.uses_marker;
        Ok(Some(LoadedBatch { client, statements: &self.statements, register, uses_marker }))
    }
}

impl LoadedBatch<'_> {
    /// Applies the batch, unless another driver has done so in the meantime.
    pub(crate) async fn apply(self) -> Result<(), PublishError> {
        let register = self.register;
        let batch = to_bigint(register.committed.batch);
        self.client.execute(&self.statements.apply, &[&register.job, &register.run(), &batch]).await?;
        if !self.uses_marker || is_published(self.client, register).await? {
            return Ok(());
        }
        Err(PublishError::Transient("the commit marker did not advance".to_owned()))
    }
}

/// Returns the indexes of the pipeline's columns that become the upsert key, and therefore must not be null.
pub(crate) fn find_key_inputs(job: &Job) -> Vec<usize> {
    let SinkTarget::Postgres(table) = &job.sink.target else { return Vec::new() };
    let reaches_sink = |name: &&String| {
        job.aggregate.as_ref().is_none_or(|aggregate| {
            // A selection may drop the group whose key is null.
            aggregate.keys.contains(name)
                && aggregate.selection.having.is_none()
                && aggregate.selection.top.is_none()
        })
    };
    let columns = job.pipeline_columns();
    let index_of = |name: &String| columns.iter().position(|column| column.name == *name);
    table.key.iter().filter(reaches_sink).filter_map(index_of).collect()
}

/// Reads the marker and returns whether the last committed batch has been applied.
async fn is_published(client: &Client, register: &Register) -> Result<bool, PublishError> {
    let (job, run, batch) = (&register.job, register.run(), to_bigint(register.committed.batch));
    if batch <= 1 {
        client.execute(sql::INSERT_MARKER, &[job, &run]).await?;
    }
    let inconsistent = |detail: String| {
        let advice = "to start from scratch, submit the job with a new `name` and a new `checkpoint.path`";
        Err(PublishError::permanent(
            "sink.url",
            format!("marker table {} {detail}; {advice}", sql::MARKER_TABLE),
        ))
    };
    let Some(row) = client.query_opt(sql::SELECT_MARKER, &[job]).await? else {
        return inconsistent(format!("has no row for job `{job}`, which is about to publish batch {batch}"));
    };
    let (found, marked): (String, i64) = (row.get(0), row.get(1));
    if found != run {
        return inconsistent(format!("has a row of a different job named `{job}`"));
    }
    if marked < batch - 1 {
        return inconsistent(format!(
            "is at batch {marked} of job `{job}`, but the next batch to publish is {batch}"
        ));
    }
    Ok(marked >= batch)
}

async fn copy_files(
    client: &Client,
    statement: &str,
    staging: &StorageLocation,
    files: &[OutputFile],
) -> Result<(), PublishError> {
    client.batch_execute(sql::TRUNCATE_TEMP_TABLE).await?;
    if files.is_empty() {
        return Ok(());
    }
    // Dropping the COPY before it finishes rolls it back.
    let mut copy = pin!(client.copy_in::<_, Bytes>(statement).await?);
    for file in files {
        let mut staged = StagedReader::open(staging, file).await?;
        while let Some(chunk) = staged.next().await? {
            copy.send(chunk).await?;
        }
    }
    copy.finish().await?;
    Ok(())
}

fn to_bigint(batch: u64) -> i64 {
    i64::try_from(batch).unwrap_or(i64::MAX)
}
