//! Times that go into a `date` column of the table. The server keeps their day in UTC, so a day that was read as its
//! midnight in Berlin arrives as the day before.

use super::session::Session;
use super::sql::literal;
use crate::connectors::sink::PublishError;
use crate::language::job::Job;
use crate::language::time::Zone;

/// 2024-01-01 and 2024-07-01, of which one is in daylight saving time, if a zone has that.
const SEASONS_MS: [i64; 2] = [1_704_067_200_000, 1_719_792_000_000];

/// A time in the job's output.
struct TimeColumn {
    name: String,
    /// The declared zone that it may come from, if that is ahead of UTC.
    zone_ahead: Option<Zone>,
}

/// Finds the job's times that the table declares as dates.
pub(super) struct DateCheck {
    unchecked: Vec<TimeColumn>,
    in_date_columns: Vec<TimeColumn>,
}

impl DateCheck {
    pub(super) fn new(job: &Job) -> Self {
        let times = job.output_columns().into_iter().filter(|column| column.kind.is_time());
        let times = times
            .map(|column| TimeColumn { zone_ahead: find_zone_ahead(job, &column.name), name: column.name });
        Self { unchecked: times.collect(), in_date_columns: Vec::new() }
    }

    /// Asks the server once for the types of the columns of `table`.
    ///
    /// # Errors
    /// If a job that has committed nothing would be a day early. One that has output continues, with a note.
    pub(super) async fn run(
        &mut self,
        session: &Session,
        table: &str,
        is_new: bool,
    ) -> Result<(), PublishError> {
        if !self.unchecked.is_empty() {
            let tests: Vec<_> = self.unchecked.iter().map(|column| is_date(table, &column.name)).collect();
            let row = session.run_transaction(&format!("SELECT {}", tests.join(", "))).await?;
            for (index, column) in self.unchecked.drain(..).enumerate() {
                if row.as_ref().is_some_and(|row| row.get(index) == Some("t")) {
                    self.in_date_columns.push(column);
                }
            }
        }

        match self.in_date_columns.iter().find(|column| column.zone_ahead.is_some()) {
            Some(column) if is_new => Err(PublishError::permanent("sink.table", column.describe())),
            _ => Ok(()),
        }
    }

    /// Returns the note for the job's status.
    pub(super) fn note(&self) -> Option<String> {
        let early = self.in_date_columns.iter().find(|column| column.zone_ahead.is_some());
        early.or(self.in_date_columns.first()).map(TimeColumn::describe)
    }
}

impl TimeColumn {
    fn describe(&self) -> String {
        let early = self
            .zone_ahead
            .as_ref()
            .map(|zone| format!(", which is a day early at midnight in {}", zone.name()));
        format!(
            "column `{}` is a time in the job and a date in the table, so it gets its day in UTC{}; declare it with \
             `type = \"date\"`, or compute the date in the job",
            self.name.escape_debug(),
            early.unwrap_or_default()
        )
    }
}

/// Returns a zone ahead of UTC: that of the source column or window bound `name`, or else any that the job reads in.
fn find_zone_ahead(job: &Job, name: &str) -> Option<Zone> {
    let notation = &job.source.notation;
    let times = || job.source.columns.iter().filter(|column| column.kind.is_time());
    let zones: Vec<_> = if times().any(|column| column.name == name) {
        vec![notation.time_parser(name).zone]
    } else if matches!(name, "window_start" | "window_end") {
        vec![notation.window_zone.clone()]
    } else {
        times()
            .map(|column| notation.time_parser(&column.name).zone)
            .chain([notation.window_zone.clone()])
            .collect()
    };
    zones.into_iter().flatten().find(|zone| SEASONS_MS.iter().any(|ms| zone.to_local_ms(*ms) > *ms))
}

/// Returns the SQL condition that a column of the quoted `table` is a date, or a domain over one.
fn is_date(table: &str, column: &str) -> String {
    format!(
        "EXISTS (SELECT FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid WHERE attrelid = {}::regclass \
         AND attname = {} AND 'date'::regtype::oid IN (atttypid, typbasetype))",
        literal(table),
        literal(column)
    )
}
