//! Publishes committed batches of one job to its table. Every step may be tried again, by this driver or another.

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

/// For a connection that is ready for batches.
const OPENING: Duration = Duration::from_secs(60);

/// The way to one table.
pub(crate) struct PostgresPublisher {
    target: PostgresTable,
    staging: Place,
    statements: Statements,
    session: Option<Session>,
    /// Off only in tests that have to fail.
    heeds_marker: bool,
}

/// Rows of a batch that are in the temporary table of a connection, and count for nothing yet. The connection that has them is
/// the only one that may apply them.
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

    /// Brings the rows of the last committed batch to the server; `None` if the batch has been published.
    ///
    /// # Errors
    /// Also if the marker says that the database and the register do not belong together.
    pub(crate) async fn fill<'a>(
        &'a mut self,
        register: &'a Register,
    ) -> Result<Option<Filled<'a>>, Trouble> {
        let session = match self.session.take().filter(|session| !session.client.is_closed()) {
            Some(session) => session,
            // Some proxies take a connection and then say nothing.
            None => timeout(OPENING, Session::open(&self.target, &self.statements))
                .await
                .map_err(|_| Trouble::Passing(format!("the server has not answered for {OPENING:?}")))??,
        };
        let client = &self.session.insert(session).client;
        let is_published =
            async || Ok::<_, Trouble>(self.heeds_marker && is_published(client, register).await?);
        if is_published().await? {
            return Ok(None);
        }
        let copied = copy(client, &self.statements.copy, &self.staging, &register.committed.outputs).await;
        if let Err(trouble) = copied {
            // Another driver may have been faster, and have removed the staged files since.
            return if is_published().await? { Ok(None) } else { Err(trouble) };
        }
        let heeds_marker = self.heeds_marker;
        Ok(Some(Filled { client, statements: &self.statements, register, heeds_marker }))
    }
}

impl Filled<'_> {
    /// Lets the batch take effect, unless another driver has seen to it meanwhile.
    pub(crate) async fn apply(self) -> Result<(), Trouble> {
        let register = self.register;
        let batch = number(register.committed.batch);
        self.client.execute(&self.statements.apply, &[&register.job, &register.run(), &batch]).await?;
        if !self.heeds_marker || is_published(self.client, register).await? {
            return Ok(());
        }
        Err(Trouble::Passing("the marker has not moved".to_owned()))
    }
}

/// Reads the marker: whether the last committed batch has had its effect.
async fn is_published(client: &Client, register: &Register) -> Result<bool, Trouble> {
    let (job, run, batch) = (&register.job, register.run(), number(register.committed.batch));
    if batch <= 1 {
        client.execute(sql::BEGIN_RUN, &[job, &run]).await?;
    }
    let wrong = |what: String| {
        let advice =
            "to begin the job afresh, submit it under another `name`, with another `checkpoint.path`";
        Err(Trouble::refused("sink.url", format!("{} of this database {what}; {advice}", sql::MARKERS)))
    };
    let Some(row) = client.query_opt(sql::MARKER, &[job]).await? else {
        return wrong(format!("has no row for job `{job}`, of which batch {batch} is to be published"));
    };
    let (found, marked): (String, i64) = (row.get(0), row.get(1));
    if found != run {
        return wrong(format!("has a row of another job `{job}`"));
    }
    if marked < batch - 1 {
        return wrong(format!(
            "has batch {marked} of job `{job}` as the last one, and batch {batch} is to be published"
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
    // Left before its end, it is taken back.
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
