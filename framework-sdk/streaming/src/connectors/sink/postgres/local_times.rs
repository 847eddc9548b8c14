//! Local times: the zone in which times go into a `timestamp` column, which has none of its own.
//!
//! Release 0.4.0 and earlier ones wrote UTC there. Local times beside those would repeat or replace rows by key, so the
//! zone belongs to the column: a new job that finds the table empty records its zone in the database, where every later
//! job finds it. A column without a record gets UTC.

use std::collections::BTreeMap;
use std::ops::Range;

use super::conversion::ScalarType;
use super::dates::{Origin, find_applied_zone, trace_origin};
use super::session::Session;
use super::sql::{Statements, literal};
use crate::connectors::sink::PublishError;
use crate::language::job::{Correction, Job};
use crate::language::time::Zone;
use crate::language::value::{Column, Type};

const ZONE_TABLE: &str = "tepui_stream_zone";
/// The years 2000 to 2036, in which a zone is searched for clocks that go back.
const SEARCHED_MS: Range<i64> = 946_684_800_000..2_114_380_800_000;
const SEARCH_STEP_MS: usize = 20 * 86_400_000;

/// An output column that may hold instants.
struct Candidate {
    column: Column,
    /// `None` for UTC.
    zone: Option<Zone>,
    /// It is in the key, and has other times than the starts of days.
    is_hourly_key: bool,
}

/// Finds the zones of the target's `timestamp` columns.
#[derive(Default)]
pub(super) struct LocalTimes {
    candidates: Vec<Candidate>,
    /// The output columns that have the local times of a zone other than UTC.
    shifted: Vec<String>,
    /// Under older rules, a time may be a wall clock that the job has computed itself.
    may_convert: bool,
    /// By column.
    pub(super) zones: BTreeMap<String, Zone>,
    pub(super) note: Option<String>,
}

impl LocalTimes {
    pub(super) fn new(job: &Job) -> Self {
        let times = job.output_columns().into_iter().filter(|column| column.kind.is_time());
        let shifted = times.map(|column| column.name).filter(|name| job.has_shifted_times(name)).collect();

        // Debezium's timestamps are wall clocks already.
        if job.source.is_change_stream() {
            return Self { shifted, ..Self::default() };
        }

        let may_hold_instants = |column: &Column| {
            (column.kind.is_time() || column.kind == Type::Json) && !job.is_read_in_utc(&column.name)
        };
        let columns = job.output_columns().into_iter().filter(may_hold_instants);
        Self {
            candidates: columns.map(|column| Candidate::new(job, column)).collect(),
            shifted,
            may_convert: job.rules.applies(Correction::JobZone),
            ..Self::default()
        }
    }

    /// Finds the zones for a batch: while the table is empty, another job may record its own. A job `is_new` until its
    /// first commit.
    ///
    /// # Errors
    /// If the keys of a new job would collide in a recorded zone.
    pub(super) async fn check(
        &mut self,
        session: &Session,
        statements: &Statements,
        is_new: bool,
    ) -> Result<(), PublishError> {
        self.candidates.retain(|Candidate { column, .. }| {
            let target = statements.target_columns.types.get(&column.name);
            target.is_some_and(|target| target.drops_zone(column.kind))
        });

        if self.may_convert && !self.candidates.is_empty() {
            if is_new {
                self.record_zones(session, &statements.table).await?;
            }
            self.zones = read_zones(session, &statements.table).await?;
            self.zones.retain(|name, _| self.candidates.iter().any(|own| own.column.name == *name));
        }

        let recorded = |own: &Candidate| self.zones.get(&own.column.name);
        let describe = |own: &Candidate| own.describe(recorded(own));
        let colliding = self.candidates.iter().find(|own| own.may_collide(recorded(own)));
        match colliding.and_then(describe) {
            Some(problem) if is_new => return Err(PublishError::permanent("sink.key", problem)),
            note => self.note = note.or_else(|| self.candidates.iter().find_map(describe)),
        }
        Ok(())
    }

    /// Returns the note for a local time that goes into a `timestamptz` column.
    pub(super) fn describe_shifted(&self, statements: &Statements) -> Option<String> {
        let types = &statements.target_columns.types;
        let holds_instants =
            |name: &&String| types.get(*name).is_some_and(|target| target.scalar == ScalarType::Instant);
        Some(format!(
            "column `{}` is a `timestamptz` in the table, and takes the local time from `AT TIME ZONE` for UTC, so \
             it gets another instant; select the time without `AT TIME ZONE`, or convert it back with a second one \
             or with `to_utc`",
            self.shifted.iter().find(holds_instants)?.escape_debug()
        ))
    }

    /// Replaces the records of the job's columns, if the table is empty and the user may.
    async fn record_zones(&self, session: &Session, table: &str) -> Result<(), PublishError> {
        let name = literal(table);
        let may_record = format!(
            "SELECT 1 WHERE NOT EXISTS (SELECT FROM {table}) AND NOT row_security_active({name}::regclass) \
             AND coalesce(has_table_privilege(to_regclass('{ZONE_TABLE}'), 'INSERT') \
             AND has_table_privilege(to_regclass('{ZONE_TABLE}'), 'DELETE'), \
             has_schema_privilege(current_schema(), 'CREATE'))"
        );
        if session.run_transaction(&may_record).await?.is_none() {
            return Ok(());
        }

        // The columns of one row stay comparable, so all are local or none.
        let may_collide = self.candidates.iter().any(|own| own.may_collide(own.zone.as_ref()));
        let mut script = Vec::new();
        for Candidate { column, zone, .. } in &self.candidates {
            let field = literal(&column.name);
            script.push(format!("DELETE FROM {ZONE_TABLE} WHERE {} AND field = {field}", match_table(table)));
            if !may_collide && let Some(zone) = zone {
                session.create_if_missing(ZONE_TABLE, &create_table()).await?;
                script.push(format!(
                    "INSERT INTO {ZONE_TABLE} VALUES ({name}::regclass, {name}, {field}, {}) ON CONFLICT DO NOTHING",
                    literal(zone.name())
                ));
            }
        }

        if session.has_table(ZONE_TABLE).await? {
            session.run_transaction(&script.join("; ")).await?;
        }
        Ok(())
    }
}

impl Candidate {
    fn new(job: &Job, column: Column) -> Self {
        let origin = trace_origin(job, &column.name);
        let zone = job.find_output_zone(&column.name).or_else(|| match origin {
            Origin::Source(name) => find_applied_zone(job, name),
            Origin::WindowBound => job.source.notation.window_zone.clone(),
            Origin::Computed(_) => None,
        });
        let zone = zone.filter(|zone| !zone.is_utc());

        let starts_day = match origin {
            Origin::Source(_) | Origin::Computed(None) => false,
            Origin::WindowBound => job.aggregate.as_ref().is_some_and(|all| all.window.has_whole_days()),
            Origin::Computed(Some(term)) => term.starts_day(),
        };
        let is_key = job.sink.spec().key().contains(&column.name);
        Self { column, zone, is_hourly_key: is_key && !starts_day }
    }

    /// Returns whether two keys can have the same local time in `zone`.
    fn may_collide(&self, zone: Option<&Zone>) -> bool {
        let Some(zone) = zone else { return false };
        self.is_hourly_key
            && !SEARCHED_MS.step_by(SEARCH_STEP_MS).map(|time_ms| zone.offset_ms(time_ms)).is_sorted()
    }

    /// Returns the note for a column that gets its times in the `recorded` zone, if that is not what the job means.
    fn describe(&self, recorded: Option<&Zone>) -> Option<String> {
        let written = recorded.map_or("UTC", Zone::name);
        let meant = self.zone.as_ref().map_or("UTC", Zone::name);
        let effect = if self.may_collide(recorded) {
            format!("its times in {written} repeat keys when the clocks go back")
        } else if written != meant {
            format!("gets its times in {written}, not in {meant}")
        } else {
            return None;
        };

        // As a zone's name, an offset would have the opposite sign.
        let keyword = if written.starts_with(['+', '-']) { "INTERVAL " } else { "" };
        Some(format!(
            "column `{}` is a `timestamp` in the table, and {effect}; run `SET TIME ZONE {keyword}'{written}'` in \
             the database, and in that session change its type to `timestamptz`",
            self.column.name.escape_debug()
        ))
    }
}

async fn read_zones(session: &Session, table: &str) -> Result<BTreeMap<String, Zone>, PublishError> {
    if !session.has_table(ZONE_TABLE).await? {
        return Ok(BTreeMap::new());
    }

    // The last row of a column counts.
    let select = format!(
        "SELECT field, zone FROM {ZONE_TABLE} WHERE {} ORDER BY target = {}::regclass",
        match_table(table),
        literal(table)
    );
    let rows = session.query(&select).await?;
    let zones = rows.iter().map(|row| Some((row.get(0)?.to_owned(), Zone::from_name(row.get(1)?)?)));
    zones.collect::<Option<_>>().ok_or_else(|| {
        PublishError::permanent("sink.url", format!("table {ZONE_TABLE} names an unknown zone; correct it"))
    })
}

/// Every user may read it, because one who could not would write UTC between local times.
fn create_table() -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS {ZONE_TABLE} (target regclass, name text, field text, zone text NOT NULL, \
         PRIMARY KEY (name, field)); GRANT SELECT ON {ZONE_TABLE} TO PUBLIC"
    )
}

/// A record follows a table that is renamed, and passes to one that replaces it.
fn match_table(table: &str) -> String {
    format!("(target = {0}::regclass OR name = {0})", literal(table))
}
