//! Job changes: moves a position from the job file that built it to the one that this driver runs.
//!
//! ```text
//! claim, as the old job ─▶ publish the old job's last batch ─▶ one write: new signature, rules and file index ─▶ run
//! ```
//!
//! Until that write the register is the old job's, so a successor repeats these steps, or runs the old file. The
//! planned batch names only input, and runs as the new job.

use std::mem;
use std::time::SystemTime;

use tracing::{info, warn};

use super::observers::cut_digits::ROUNDED_TO_ZERO;
use super::{Engine, SlotExecutor, blocking};
use crate::connectors::sink::files::FileSink;
use crate::connectors::sink::open_publisher;
use crate::connectors::source::{files, open_enumerator};
use crate::language::job::signature::SOURCE_COLUMNS;
use crate::language::job::{Conflict, FileFormat, Job, Rules, SinkCapability};
use crate::runtime::commit::Proposal;
use crate::runtime::driver::EngineError;
use crate::storage::dead_letters::DeadLetterDirectory;
use crate::storage::names;
use crate::storage::probe::Probe;
use crate::storage::register::{Register, RegisterStore, Resumption, StoredJob};

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Decides how the job continues a register that is about to be claimed. Unless the job has changed, the register
    /// gets its signature at once.
    ///
    /// # Errors
    /// If it cannot continue.
    pub(super) fn check_job(&self, claim: &mut Proposal) -> Result<Resumption, EngineError> {
        let mut stored = StoredJob::new(claim);
        stored.complete(self.setup.options.previous_signature.clone());
        if stored.signature.is_none() {
            let job = self.setup.job.with_rules(stored.rules);
            stored.complete(stored.recognize(&job).map(|signature| signature.with_released_output(&job)));
        }

        let mut resumption = stored.resume(&self.setup.job);
        if !resumption.conflicts.is_empty() {
            return Err(refuse(&resumption.conflicts));
        }

        let definition = &mut claim.sections_mut().definition;

        // A job creates its table before it has a position, so that table needs the new columns too.
        resumption.is_changed |= definition.run.is_some()
            && resumption.job.sink.postgres().is_some_and(|table| table.create)
            && stored.signature.as_ref().is_some_and(|old| old.output != resumption.signature.output);
        if resumption.is_changed {
            definition.signature = stored.signature;
            return Ok(resumption);
        }
        if !stored.has_position() {
            // The sink may be another one, or have a marker with the old run ID already.
            let run = Register::initial(&resumption.job).run;
            definition.run = run.map(|new| definition.run.take().unwrap_or(new));
        }
        definition.topology_hash.clone_from(&resumption.signature.hash);
        definition.signature = Some(resumption.signature.clone());
        definition.rules = resumption.job.rules.version;
        Ok(resumption)
    }

    /// Continues with the job under the rules that the claimed register calls for.
    pub(super) fn set_job(&mut self, resumption: Resumption) {
        let Resumption { job, signature, is_changed, .. } = resumption;
        let job = job.with_rules(Rules::new(job.rules.version, self.protocol.sections.definition.legacy));
        if job.rules != self.setup.job.rules {
            self.sink = FileSink::new(&job, self.setup.disk);
            self.publisher = open_publisher(&job, &self.sink, self.setup.disk);
            self.enumerator = open_enumerator(&job);
        }

        self.time_warnings = job.time_warnings();
        self.setup.job = Job { revisions: self.protocol.sections.definition.revisions.clone(), ..job };
        self.pending_change = is_changed.then_some(signature);
    }

    /// Makes the register that of the changed job. Call it before the state is loaded and before anything is published.
    pub(super) async fn apply_change(&mut self) -> Result<(), EngineError> {
        let Some(signature) = self.pending_change.take() else { return Ok(()) };
        self.publish_as_before().await?;
        Box::pin(self.add_new_columns()).await?;

        let mut next = self.protocol.propose();
        next.mark_published();

        let rewrites_keys = StoredJob::new(&next).rewrites_keys(&self.setup.job, &signature);
        let sections = next.sections_mut();
        sections.output.rewrites_keys |= rewrites_keys;
        sections.definition.topology_hash.clone_from(&signature.hash);

        let old_rules = mem::replace(&mut sections.definition.rules, self.setup.job.rules.version);
        let old = sections.definition.signature.replace(signature.clone());
        if let Some(old) = &old {
            self.check_output_columns(&old.output);
            self.check_changed_mirror(old, &signature);
        }

        let has_same_columns = old.is_some_and(|old| !old.list_changes(&signature).contains(&SOURCE_COLUMNS));
        if !has_same_columns || old_rules != self.setup.job.rules.version {
            sections.schema.absent_columns = None;
            sections.schema.absences.members = Default::default();
            self.convert_parquet_position(&mut next).await?;
        }

        // The slots of a plan may have written dead letters already, for records that the new job accepts.
        if next.plan.is_some() {
            next.revise_batch();
        }

        // It returns if the changed job still rounds to 0.
        self.conditions.clear(ROUNDED_TO_ZERO);
        self.write(next).await?;
        info!(batch = self.protocol.committed.batch, "the job continues with the changed job file");
        Ok(())
    }

    /// Publishes the last commit with the columns and rules that it was staged with. Sinks that do not parse
    /// rows pass the staged bytes on as they are.
    async fn publish_as_before(&mut self) -> Result<(), EngineError> {
        let job = &self.setup.job;
        let reads_rows = job.sink.has(SinkCapability::ParsesRows);
        if !reads_rows || !StoredJob::new(&self.protocol).has_pending_output() {
            return Ok(());
        }

        let definition = &self.protocol.sections.definition;
        let old_job = job.with_rules(Rules::new(definition.rules, definition.legacy));
        let old_job = match &definition.signature {
            Some(old) => old.restore_output(&old_job),
            None => old_job,
        };
        let old_publisher = open_publisher(&old_job, &self.sink, self.setup.disk);

        let job = mem::replace(&mut self.setup.job, old_job);
        let publisher = mem::replace(&mut self.publisher, old_publisher);
        let published = Box::pin(self.publish()).await;
        self.setup.job = job;
        self.publisher = publisher;

        match published {
            Err(EngineError::Sink(mut refused)) => {
                refused.message.push_str(
                    " (this batch was committed before the job was changed, and needs the old columns)",
                );
                Err(refused.into())
            }
            published => published,
        }
    }

    /// Parquet checksums depend on the declared columns and the rules. So the plan is dropped, and the index converted.
    async fn convert_parquet_position(&self, next: &mut Proposal) -> Result<(), EngineError> {
        let Some(dir) = self.setup.job.source.directory().cloned() else { return Ok(()) };
        let source = &next.sections.source;
        let latest = source.planned_files.as_ref().or(source.files.as_ref());
        let is_parquet = latest.and_then(|index| index.selection.format) == Some(FileFormat::Parquet);
        if !is_parquet || next.finished {
            return Ok(());
        }

        next.drop_plan();
        let Some(index) = next.sections_mut().source.files.take() else { return Ok(()) };

        let job = self.setup.job.clone();
        let disk = self.setup.disk;
        let name = names::unique(next.committed.batch + 1, self.setup.generation, "files");
        let convert = move || files::convert_index(&job, &dir, index, disk, &name, SystemTime::now());
        next.sections_mut().source.files = Some(blocking(convert).await??);
        Ok(())
    }

    /// Deletes the dead letters that earlier job files wrote for `batch`. Readers skip those that remain: in the
    /// masters' store, or from a slot that outlived its driver.
    pub(super) async fn remove_superseded_letters(&self, batch: u64) {
        let job = &self.setup.job;
        if !job.revisions.contains(batch) || job.checkpoint.is_in_cluster() {
            return;
        }

        let job = job.clone();
        let removed = blocking(move || {
            DeadLetterDirectory::of(&job).remove(|name| job.revisions.supersedes(&job.name, name))
        });
        match removed.await {
            Ok(Err(error)) if !error.is_absent() => warn!(%error, "failed to remove superseded dead letters"),
            _ => {}
        }
    }
}

fn refuse(conflicts: &[Conflict]) -> EngineError {
    let list = |value: fn(&Conflict) -> &str| {
        let each = conflicts.iter().map(|conflict| format!("`{}`: {}", conflict.key, value(conflict)));
        each.collect::<Vec<_>>().join(", ")
    };
    EngineError::OtherTopology { found: list(|conflict| &conflict.old), mine: list(|conflict| &conflict.new) }
}
