//! The engine's reporting: finds the job's notes and warnings, and stores its conditions between batches.

use tokio::time::Instant;

use super::observers::cut_digits::describe_cut_digits;
use super::observers::drift;
use super::output::list_output_notes;
use super::{Engine, SlotExecutor, absences};
use crate::connectors::source::SourceError;
use crate::language::job::{Job, OnLate};
use crate::runtime::commit::Proposal;
use crate::runtime::driver::{EngineError, memory};
use crate::runtime::receiver;
use crate::storage::probe::Probe;
use crate::storage::register::{RegisterStore, Sections};

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Finds the notes and the figures of the status for the state `next`.
    pub(super) fn update_notes(&self, next: &mut Proposal) {
        let Sections { source, time, schema, output, status, .. } = &next.sections;
        let job = &self.setup.job;
        let files = self.enumerator.files();
        self.check_batch_hazards(&next.sections);

        let mut notes = Vec::from_iter(late_note(job, next.totals.dropped_late, time.kept_late.lost));
        notes.extend(self.describe_fast_producer());
        if !next.finished && !time.holds_watermark {
            notes.extend(self.describe_holder());
            notes.extend(self.describe_slowest_sender(&next.committed.position));
        }
        notes.extend(drift::describe(&status.drift));
        let absent = schema.absent_columns.iter().flatten().map(String::as_str);
        let required: Vec<_> = absent.filter(|name| !job.source.optional_columns.contains(*name)).collect();
        if !required.is_empty() {
            let names = required.join("`, `");
            notes.push(format!("these declared columns are in no JSON record, and always null: `{names}`"));
        }
        notes.extend(files.iter().flat_map(|files| files.notes()));
        notes.extend(describe_cut_digits(job, &status.cut_columns));
        notes.extend(absences::describe(job, &schema.absences, &status.lookup_tables));
        notes.extend(self.publisher.list_notes());
        notes.extend(receiver::describe_stopped_receiver(job));
        notes.extend(receiver::describe_gone_agents(job));
        let last_rows: u64 = next.committed.outputs.iter().map(|file| file.rows).sum();
        let final_rows = if next.finished { last_rows } else { 0 };
        notes.extend(job.describe_final_rows(next.totals.output_rows > final_rows));
        notes.extend(job.sink.warnings());
        notes.extend(job.check_partial_key());
        notes.extend_from_slice(&self.time_warnings);
        notes.extend(job.change_stream_warnings().into_iter().take(1));
        notes.extend(list_output_notes(job, &next.totals, output.waiting_output.as_ref()));
        let format = source.files.as_ref().and_then(|index| index.selection.format);
        notes.extend(job.with_detected_format(format).describe_outdated_rules());
        notes.extend(
            job.checkpoint.cluster().and_then(|cluster| cluster.find_delay()).map(|delay| delay.describe()),
        );
        notes.extend(self.setup.options.note.clone());
        self.conditions.set_notes(notes);

        let Sections { source, status, .. } = next.sections_mut();
        status.source_files = files.as_ref().and_then(|files| files.estimate_files());
        status.skipped_files = files.map(|files| files.skipped_files());
        source.wal_disks = receiver::snapshot_disks(job);
    }

    pub(super) fn update_warnings(&self) {
        self.set_warnings(self.enumerator.exporter().and_then(|exporter| exporter.warning()));
    }

    fn set_warnings(&self, of_exporter: Option<String>) {
        let warnings = [
            receiver::find_wal_warning(&self.setup.job),
            self.setup.slots.warning(),
            of_exporter,
            self.dead_letters.find_warning(),
        ];
        self.conditions.set_warnings(warnings.into_iter().flatten());
    }

    /// Keeps the stored conditions current while no batch is committed.
    pub(super) async fn refresh_conditions(&mut self) -> Result<(), EngineError> {
        // The other sources of warnings matter only to batches.
        let may_warn = self.enumerator.exporter().is_some() || self.setup.job.source.has_receivers();
        if may_warn || self.protocol.sections.status.warning.is_some() {
            self.update_warnings();
        }
        self.store_conditions().await
    }

    /// Stores the conditions with which a run ends. It waits a short time for the last position to reach the consumer
    /// group, and reports it if it does not.
    pub(super) async fn store_last_conditions(&mut self) -> Result<(), EngineError> {
        if let Some(exporter) = self.enumerator.exporter() {
            let warning = exporter.flush().await;
            self.set_warnings(warning);
        }

        // The state no longer grows, and no driver would be left to clear these.
        memory::clear_problems(&self.conditions);
        self.store_conditions().await
    }

    async fn store_conditions(&mut self) -> Result<(), EngineError> {
        if self.conditions.needs_write(&self.protocol.sections.status, Instant::now()) {
            Box::pin(self.write(self.protocol.propose())).await?;
        }
        Ok(())
    }

    /// Takes back the notes of a write that was abandoned, so that a last write does not store them.
    pub(super) fn restore_notes(&self) {
        self.conditions.set_notes(self.protocol.sections.status.notes.clone());
    }

    pub(super) fn report_error(&self, error: &EngineError) {
        let may_be_loss = match error {
            EngineError::Source(SourceError::LostLog { .. } | SourceError::LostRequests { .. }) => true,
            // A slot does not report the kind of its error.
            EngineError::Slot(_) => self.setup.job.source.has_receivers(),
            _ => false,
        };
        self.conditions.report_error(&error.to_string(), may_be_loss);
    }
}

fn late_note(job: &Job, late: u64, lost: u64) -> Option<String> {
    let records = match late {
        0 => return None,
        1 => "1 late record is".to_owned(),
        _ => format!("{late} late records are"),
    };
    let on_late = if job.keeps_late_records() { OnLate::DeadLetter } else { OnLate::Drop };
    let remedy = match on_late {
        OnLate::Drop if job.source.finite => {
            "to count all records, run a new job without `source.event_time.watermark_delay`"
        }
        OnLate::DeadLetter if job.checkpoint.is_in_cluster() => {
            "until a purge, see `tepui stream dead-letters`"
        }
        OnLate::DeadLetter => "see dead-letters/ in the checkpoint directory",
        OnLate::Drop => {
            "in `source.event_time`, `on_late = \"dead_letter\"` keeps such records, and a longer \
             `watermark_delay` waits for them"
        }
    };
    let verdict = if job.source.finite { "the result is incomplete: " } else { "" };
    let exception = if lost > 0 { format!(" ({lost} had no room to be kept)") } else { String::new() };
    Some(format!("{verdict}{records} not in the result{exception}; {remedy}"))
}
