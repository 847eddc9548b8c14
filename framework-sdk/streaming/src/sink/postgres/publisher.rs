//! Publisher of the PostgreSQL sink: writes a job's committed batches to its table. Any driver may retry any step.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::SinkExt as _;
use tokio::time::timeout;
use tokio_postgres::Client;

use super::session::Session;
use super::sql::{self, Statements};
use crate::job::{Job, PostgresTable};
use crate::place::Place;
use crate::register::{OutputFile, Register};
use crate::sink::Trouble;
use crate::sink::staged::Staged;

/// Timeout for connecting and preparing a session.
const OPENING: Duration = Duration::from_secs(60);

/// Publishes committed batches to one table.
pub(crate) struct PostgresPublisher {
    target: PostgresTable,
    staging: Place,
    statements: Statements,
    session: Option<Session>,
    /// False only in negative-control tests.
    heeds_marker: bool,
}

/// A batch that is loaded into a connection's temporary table but not yet applied. Only that connection can apply it.
pub(crate) struct Filled<'a> {
    client: &'a Client,
    statements: &'a Statements,
    register: &'a Register,
    heeds_marker: bool,
}

impl PostgresPublisher {
    pub(crate) fn new(job: &Job, target: &PostgresTable, staging: Place, heeds_marker: bool) -> Self {
        let statements = Statements::new(target, &job.output_columns(), heeds_marker);
        Self { target: target.clone(), staging, statements, session: None, heeds_marker }
    }

    /// Copies the last committed batch into the temporary table. Returns `None` if the batch is already published.
    ///
    /// # Errors
    /// On a database error, or if the marker is inconsistent with the register.
    pub(crate) async fn fill<'a>(
        &'a mut self,
        register: &'a Register,
    ) -> Result<Option<Filled<'a>>, Trouble> {
        let session = match self.session.take().filter(|session| !session.client.is_closed()) {
            Some(session) => session,
            // Some proxies accept a connection and then never respond.
            None => timeout(OPENING, Session::open(&self.target, &self.statements))
                .await
                .map_err(|_| Trouble::Passing(format!("the server did not respond within {OPENING:?}")))??,
        };
        let client = &self.session.insert(session).client;
        let is_published =
            async || Ok::<_, Trouble>(self.heeds_marker && is_published(client, register).await?);
        if is_published().await? {
            return Ok(None);
        }
        let copied = copy(client, &self.statements.copy, &self.staging, &register.committed.outputs).await;
        if let Err(trouble) = copied {
            // Another driver may have published the batch and removed the staged files in the meantime.
            return if is_published().await? { Ok(None) } else { Err(trouble) };
        }
        let heeds_marker = self.heeds_marker;
        Ok(Some(Filled { client, statements: &self.statements, register, heeds_marker }))
    }
}

impl Filled<'_> {
    /// Applies the batch, unless another driver has done so in the meantime.
    pub(crate) async fn apply(self) -> Result<(), Trouble> {
        let register = self.register;
        let batch = number(register.committed.batch);
        self.client.execute(&self.statements.apply, &[&register.job, &register.run(), &batch]).await?;
        if !self.heeds_marker || is_published(self.client, register).await? {
            return Ok(());
        }
        Err(Trouble::Passing("the commit marker did not advance".to_owned()))
    }
}

/// Reads the marker and returns whether the last committed batch has been applied.
async fn is_published(client: &Client, register: &Register) -> Result<bool, Trouble> {
    let (job, run, batch) = (&register.job, register.run(), number(register.committed.batch));
    if batch <= 1 {
        client.execute(sql::BEGIN_RUN, &[job, &run]).await?;
    }
    let wrong = |what: String| {
        let advice = "to start from scratch, submit the job with a new `name` and a new `checkpoint.path`";
        Err(Trouble::refused("sink.url", format!("marker table {} {what}; {advice}", sql::MARKERS)))
    };
    let Some(row) = client.query_opt(sql::MARKER, &[job]).await? else {
        return wrong(format!("has no row for job `{job}`, which is about to publish batch {batch}"));
    };
    let (found, marked): (String, i64) = (row.get(0), row.get(1));
    if found != run {
        return wrong(format!("has a row of a different job named `{job}`"));
    }
    if marked < batch - 1 {
        return wrong(format!(
            "is at batch {marked} of job `{job}`, but the next batch to publish is {batch}"
        ));
    }
    Ok(marked >= batch)
}

async fn copy(
    client: &Client,
    statement: &str,
    staging: &Place,
    files: &[OutputFile],
) -> Result<(), Trouble> {
    client.batch_execute(sql::EMPTY).await?;
    if files.is_empty() {
        return Ok(());
    }
    // Dropping the COPY before it finishes rolls it back.
    let mut copy = pin!(client.copy_in::<_, Bytes>(statement).await?);
    for file in files {
        let mut staged = Staged::open(staging, file).await?;
        while let Some(piece) = staged.next().await? {
            copy.send(piece).await?;
        }
    }
    copy.finish().await?;
    Ok(())
}

fn number(batch: u64) -> i64 {
    i64::try_from(batch).unwrap_or(i64::MAX)
}
