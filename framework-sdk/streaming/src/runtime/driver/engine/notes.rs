//! The notes in a job's status: input that was skipped or dropped, and anything else that may surprise an operator.

use super::cut_digits::describe_cut_digits;
use super::output::list_output_notes;
use super::{Engine, MAX_ERROR_CHARS, absences, drift};
use crate::connectors::source::SourceError;
use crate::language::job::{Job, OnLate};
use crate::runtime::driver::EngineError;
use crate::runtime::receiver;
use crate::storage::register::{Register, RegisterExtension};

/// Maximum length of a note in bytes. There are about a dozen at most, so they fit in the register.
const MAX_NOTE_BYTES: usize = 400;

impl<S, X, P> Engine<S, X, P> {
    pub(super) fn update_notes(&self, register: &Register, extension: &mut RegisterExtension) {
        let job = &self.setup.job;
        let files = self.enumerator.files();
        self.check_batch_hazards(extension);

        let mut notes =
            Vec::from_iter(late_note(job, register.totals.dropped_late, extension.kept_late.lost));
        notes.extend(self.describe_fast_producer());
        if !register.finished && !extension.holds_watermark {
            notes.extend(self.describe_holder());
        }
        notes.extend(drift::describe(&extension.drift));
        let absent = extension.absent_columns.iter().flatten().map(String::as_str);
        let required: Vec<_> = absent.filter(|name| !job.source.optional_columns.contains(*name)).collect();
        if !required.is_empty() {
            let names = required.join("`, `");
            notes.push(format!("these declared columns are in no JSON record, and always null: `{names}`"));
        }
        notes.extend(files.iter().flat_map(|files| files.notes()));
        notes.extend(describe_cut_digits(job, &extension.cut_columns));
        notes.extend(absences::describe(job, extension));
        notes.extend(self.publisher.note());
        notes.extend(receiver::describe_stopped_receiver(job));
        notes.extend(receiver::describe_gone_agents(job));
        let last_rows: u64 = register.committed.outputs.iter().map(|file| file.rows).sum();
        let final_rows = if register.finished { last_rows } else { 0 };
        notes.extend(job.describe_final_rows(register.totals.output_rows > final_rows));
        notes.extend(job.sink.warnings());
        notes.extend(job.check_partial_key());
        notes.extend(job.change_stream_warnings().into_iter().take(1));
        notes.extend(list_output_notes(job, &register.totals, extension.waiting_output.as_ref()));
        let format = extension.files.as_ref().and_then(|index| index.selection.format);
        notes.extend(job.with_detected_format(format).describe_outdated_rules());
        notes.extend(
            job.checkpoint.cluster().and_then(|cluster| cluster.find_delay()).map(|delay| delay.describe()),
        );
        notes.extend(self.setup.options.note.clone());
        for note in &mut notes {
            note.truncate(note.floor_char_boundary(MAX_NOTE_BYTES));
        }

        extension.notes = notes;
        extension.source_files = files.as_ref().and_then(|files| files.estimate_files());
        extension.skipped_files = files.map(|files| files.skipped_files());
        extension.wal_disks = receiver::snapshot_disks(job);
    }

    /// Returns the status text of an error that stops the driver. One about acknowledged records stays in that text.
    pub(super) fn record_error(&mut self, error: &EngineError) -> String {
        let text: String = error.to_string().chars().take(MAX_ERROR_CHARS).collect();
        let may_be_loss = match error {
            EngineError::Source(SourceError::LostLog { .. } | SourceError::LostRequests { .. }) => true,
            // A slot does not report the kind of its error.
            EngineError::Slot(_) => self.setup.job.source.has_receivers(),
            _ => false,
        };
        if may_be_loss {
            self.extension.pinned_error.get_or_insert_with(|| text.clone());
        }

        match &self.extension.pinned_error {
            Some(pinned) if *pinned != text => format!("{pinned}; after a restart: {text}"),
            _ => text,
        }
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
