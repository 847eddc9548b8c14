//! The engine's part in a stream of change events: stops at a dropped column, retries a mirror's waiting changes, and
//! reports what makes a mirror differ from its source.

use std::collections::BTreeSet;

use async_trait::async_trait;
use tokio::time::Instant;

use super::Engine;
use super::participants::{BatchResults, Participant};
use crate::connectors::registry::{ChangeFindings, DOUBTFUL_NULL_REMEDY, describe_doubtful_nulls};
use crate::connectors::sink::PublishRetry;
use crate::connectors::sink::postgres::WAITING_RETRY_INTERVAL;
use crate::connectors::source::kafka::find_overtaken_message;
use crate::language::job::signature::{OPERATORS, Signature};
use crate::language::job::{Job, TombstoneEffect};
use crate::runtime::batch::SlotFailure;
use crate::runtime::driver::EngineError;
use crate::storage::conditions::{Conditions, ProblemKind};
use crate::storage::register::{ChangeSection, Register};

const CHANGED: ProblemKind = ProblemKind("mirror_changed");
const DOUBTFUL_NULL: ProblemKind = ProblemKind("change_lacks_value");
const KEYLESS: ProblemKind = ProblemKind("mirror_without_key");
const LOST_TOMBSTONE: ProblemKind = ProblemKind("tombstone_not_applied");
const MISSING_COLUMN: ProblemKind = ProblemKind("mirror_missing_column");
const OVERTAKEN_CHANGE: ProblemKind = ProblemKind("mirror_overtaken_change");
const SKIPPED_CHANGE: ProblemKind = ProblemKind("mirror_skipped_change");
const UNORDERED: ProblemKind = ProblemKind("mirror_unordered");
const WAITING: ProblemKind = ProblemKind("mirror_waiting");

#[async_trait]
impl Participant for ChangeSection {
    /// Fails if a column has left the source table.
    async fn accept(&mut self, batch: &BatchResults<'_>) -> Result<(), EngineError> {
        let BatchResults { job, state, results, conditions, .. } = *batch;
        let Some(topic) = job.source.kafka() else { return Ok(()) };

        let mut findings = ChangeFindings::from_stored(&self.change_fields, &job.source.columns);
        for result in results {
            findings.merge(&result.changes);
        }
        if let Some(message) = findings.describe_dropped_column(&topic.topic) {
            return Err(SlotFailure::fatal(message).into());
        }

        if job.is_mirror() && results.iter().any(|result| result.changes.has_sightings()) {
            // A backlog may begin before the column was added.
            let is_caught_up = state.planned_position().values().all(|partition| partition.done);
            let unseen = if is_caught_up { findings.find_unseen_column() } else { None };
            let message =
                unseen.map(|name| format!("no change has had `{name}`, so null or its default is written"));
            conditions.set_problem(
                MISSING_COLUMN,
                message.as_deref(),
                "add its name in the source to `aliases` and have Debezium snapshot the table, or remove the column",
            );
        }

        report_doubtful_nulls(job, conditions, &findings.doubtful_nulls);
        if findings.has_skipped_truncate {
            report_skipped_change(job, conditions, "a truncate");
        }
        if results.iter().any(|result| result.bad > 0) {
            report_skipped_change(job, conditions, "bad records");
        }
        if findings.has_lost_tombstone {
            let remedy = job.advise_on_tombstones();
            conditions.raise_until_dismissed(LOST_TOMBSTONE, &job.name, TombstoneEffect::LOSS, remedy);
        }
        if findings.has_keyless_change && !self.has_keyless_changes {
            self.has_keyless_changes = true;
            conditions.raise_until_dismissed(
                KEYLESS,
                &job.name,
                "the changes have no key, so source rows with the same `sink.key` would replace each other unnoticed",
                "give the source table a primary key on these columns",
            );
        }

        self.change_fields = findings.store_fields();
        Box::pin(self.check_upgraded_mirror(batch)).await;
        Ok(())
    }
}

impl ChangeSection {
    /// Reports an unread change that is older than one which was applied without a log position, so that the sink
    /// cannot drop it. Such a change is already in the topic at the upgrade, so one check is enough.
    async fn check_upgraded_mirror(&mut self, batch: &BatchResults<'_>) {
        let BatchResults { job, state, conditions, .. } = *batch;
        let Some(topic) = job.source.kafka() else { return };
        if self.has_stamped_changes || !job.stamps_changes() {
            return;
        }
        self.has_stamped_changes = true;

        if state.totals.output_rows == 0 {
            return;
        }

        let position = &state.committed.position;
        let cause = match find_overtaken_message(&job.name, topic, position, conditions).await {
            Ok(None) => return,
            Ok(Some(message)) => message,
            Err(fault) => format!("the check failed: {}", fault.message),
        };
        conditions.raise_until_dismissed(
            OVERTAKEN_CHANGE,
            &job.name,
            &format!("an older change may replace one that was applied without its log position ({cause})"),
            "once the mirror has caught up, delete the rows that the source lacks, and have Debezium snapshot the \
             table",
        );
    }
}

impl<S, X, P> Engine<S, X, P> {
    /// Acts on a mirror's condition after its last batch is published.
    pub(super) async fn review_mirror(&mut self, register: &Register) -> Result<(), EngineError> {
        let mut retry = PublishRetry::new(&self.conditions);
        let report = loop {
            match self.publisher.report_mirror(register).await {
                Ok(report) => break report,
                Err(error) => retry.back_off(error).await?,
            }
        };
        retry.finish();
        let Some(report) = report else { return Ok(()) };

        self.enumerator
            .defer(report.waiting.keys().copied().collect(), Instant::now() + WAITING_RETRY_INTERVAL);

        let count: u64 = report.waiting.values().sum();
        let waiting =
            format!("the table refuses changes that wait for older ones from other partitions: {count}");
        self.conditions.set_problem(
            WAITING,
            report.is_overdue.then_some(waiting.as_str()),
            "check that Debezium runs, and drop the table's constraints that the source lacks; otherwise they soon \
             become bad records",
        );

        let is_unordered = report.lacks_store && self.protocol.committed.position.len() > 1;
        self.conditions.set_problem(
            UNORDERED,
            is_unordered.then_some("the sink cannot store log positions, so an older change can replace a newer one"),
            "grant the user in `sink.url` CREATE on its schema until the next batch, or SELECT, INSERT, UPDATE and \
             DELETE on the tables tepui_stream_mirror* if they exist",
        );

        // A successor must not raise what an operator has dismissed.
        if !self.protocol.published {
            report_doubtful_nulls(&self.setup.job, &self.conditions, &report.erased_columns);
            if report.has_skipped_truncate {
                report_skipped_change(&self.setup.job, &self.conditions, "a truncate");
            }
        }
        Ok(())
    }

    /// Reports a mirror that computes its rows differently than before.
    pub(super) fn check_changed_mirror(&self, old: &Signature, new: &Signature) {
        let is_changed = old.list_changes(new).contains(&OPERATORS)
            || new.output.iter().any(|column| !old.output.contains(column));
        if is_changed && self.setup.job.is_mirror() && self.protocol.totals.output_rows > 0 {
            self.conditions.raise_until_dismissed(
                CHANGED,
                &self.setup.job.name,
                "the mirror's query or columns have changed, but its rows stay as they are until they change",
                "have Debezium snapshot the table",
            );
        }
    }
}

/// Reports that a mirror has continued without `what`.
pub(super) fn report_skipped_change(job: &Job, conditions: &Conditions, what: &str) {
    if job.is_mirror() {
        let message = format!("the mirror has skipped {what}, so it may differ from its source");
        let remedy = "delete the rows that the source lacks, and have Debezium snapshot the table";
        conditions.raise_until_dismissed(SKIPPED_CHANGE, &job.name, &message, remedy);
    }
}

fn report_doubtful_nulls(job: &Job, conditions: &Conditions, columns: &BTreeSet<String>) {
    if !columns.is_empty() {
        let message = describe_doubtful_nulls(columns);
        conditions.raise_until_dismissed(DOUBTFUL_NULL, &job.name, &message, DOUBTFUL_NULL_REMEDY);
    }
}
