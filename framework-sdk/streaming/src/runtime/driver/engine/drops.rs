//! The engine's handling of dropped input: the room for late records, and the problems about late and bad ones.

use std::time::Duration;

use async_trait::async_trait;
use tepui_std_ext::text::format_count;
use tokio::time::Instant;
use tracing::debug;

use super::participants::{BatchResults, Participant};
use super::{Engine, blocking};
use crate::language::job::{Job, OnBadRecord};
use crate::operators::watermark::WatermarkPolicy;
use crate::runtime::batch::local_times;
use crate::runtime::commit::Proposal;
use crate::runtime::driver::EngineError;
use crate::storage::FileFault;
use crate::storage::backends::cluster::PURGE_MARKERS;
use crate::storage::conditions::ProblemKind;
use crate::storage::dead_letters::{DeadLetterIndex, INDEX_KEY, batch_prefix, find_purge_bound, parse_batch};
use crate::storage::register::{
    DropCounts, DropWindow, LateAccount, Plan, RegisterStore, TimeSection, Totals,
};

pub(super) const LATE_RECORDS: ProblemKind = ProblemKind("late_records");
const LATE_RECORDS_LOST: ProblemKind = ProblemKind("late_records_lost");
const BAD_RECORDS: ProblemKind = ProblemKind("bad_records");
pub(super) const SLOW_PRODUCER: ProblemKind = ProblemKind("slow_producer");

/// Dropped records are a large share from one in this many on, and from this number on.
const LARGE_SHARE_DIVISOR: u64 = 10;
const MIN_DROPPED_RECORDS: u64 = 5;
/// The time between two looks for purged dead letters, unless this multiple of the last look is longer.
const PURGE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const PURGE_CHECK_FACTOR: u32 = 100;

/// What is left of a job's dead letters.
struct LetterSurvey {
    /// Those of batches with an earlier prefix are gone.
    first_prefix: String,
    store_bytes: u64,
}

#[async_trait]
impl Participant for TimeSection {
    async fn accept(&mut self, batch: &BatchResults<'_>) -> Result<(), EngineError> {
        count_kept_records(batch, &mut self.kept_late);
        local_times::accept(batch.job, batch.results, &mut self.local_marks, batch.conditions);
        Ok(())
    }
}

impl<S: RegisterStore, X, P> Engine<S, X, P> {
    /// Frees the room of purged and expired late records, from time to time. A failure only postpones that.
    pub(super) async fn refresh_late_account(&mut self, account: &mut LateAccount) {
        let job = &self.setup.job;
        if job.find_late_bound().is_some_and(|bound| account.take_growth(bound)) {
            self.conditions.clear(LATE_RECORDS_LOST);
        }

        let lacks_bound =
            job.checkpoint.is_in_cluster() && (account.store_bytes.is_none() || account.lost > 0);
        let started = Instant::now();
        if job.find_late_bound().is_none()
            || started < self.dead_letters.purge_check_at
            || !(lacks_bound || account.has_records())
        {
            return;
        }

        match Box::pin(survey_letters(job, &self.setup.store)).await {
            Ok(survey) => {
                account.store_bytes = job.checkpoint.is_in_cluster().then_some(survey.store_bytes);
                if account.release(|batch| batch_prefix(&job.name, batch) < survey.first_prefix) {
                    self.conditions.clear(LATE_RECORDS_LOST);
                }
            }
            Err(error) => debug!(%error, "failed to look for purged dead letters"),
        }
        self.dead_letters.purge_check_at =
            started + PURGE_CHECK_INTERVAL.max(started.elapsed() * PURGE_CHECK_FACTOR);
    }
}

impl<S, X, P> Engine<S, X, P> {
    /// Returns the bytes of late records that each slot of `plan` may keep.
    pub(super) fn find_late_room(&self, plan: &Plan, account: &LateAccount) -> u64 {
        let job = &self.setup.job;
        let room = job.find_late_bound().map_or(0, |bound| account.find_room(bound));

        // An executor holds them in memory, of which they get an eighth.
        (room / plan.slots.len().max(1) as u64).min(job.executors.mem_mib << 17)
    }

    /// Raises or clears the problems about dropped input, for the commit of `next`.
    pub(super) fn report_drops(&self, next: &mut Proposal) {
        let before = self.protocol.totals;
        let after = next.totals;
        let batch = DropCounts::between(&before, &after);
        self.report_slow_producer(batch.late);
        if batch.records == 0 && !next.finished {
            return;
        }

        let is_finite = self.setup.job.source.finite;
        let recent = if is_finite {
            DropCounts::between(&Totals::default(), &after)
        } else {
            let running_ms = self.protocol.sections.time.stamp.unwrap_or_default().running_ms;
            let window = next
                .sections_mut()
                .time
                .drop_window
                .get_or_insert_with(|| DropWindow::new(before, running_ms));
            window.advance(before, &after, running_ms)
        };

        // The result of a finite job is expected to be complete.
        let unfiltered = recent.records.saturating_sub(recent.filtered);
        let has_late = is_large_share(recent.late, unfiltered) || (is_finite && recent.late > 0);
        let conditions = &self.conditions;
        if !has_late {
            conditions.clear(LATE_RECORDS);
        } else if batch.late > 0 || next.finished {
            let message =
                format!("{} of the last {unfiltered} records came too late for the result", recent.late);
            conditions.raise(LATE_RECORDS, &message, &self.advise_on_late_records());
        }

        // PostgreSQL rejects rows after their commit, so these may be counted between batches.
        if is_large_share(recent.bad, recent.records) {
            let message = format!(
                "{} of the last {} records were bad, and are not in the result",
                recent.bad, recent.records
            );
            conditions.raise(BAD_RECORDS, &message, &self.advise_on_bad_records());
        } else {
            conditions.clear(BAD_RECORDS);
        }
    }

    fn report_slow_producer(&self, late: u64) {
        let conditions = &self.conditions;
        match WatermarkPolicy::new(&self.setup.job).zip(self.time.progress.slow_producer.as_ref()) {
            Some((policy, name)) if late > 0 => {
                let message = format!("{} is too far behind to hold the watermark", policy.describe(name));
                let remedy = "correct its clock, or raise `source.event_time.max_lag` to wait for it";
                conditions.raise(SLOW_PRODUCER, &message, remedy);
            }
            Some(_) => {}
            None => conditions.clear(SLOW_PRODUCER),
        }
    }

    fn advise_on_late_records(&self) -> String {
        if self.setup.job.source.finite {
            return "to count all records, run a new job without `source.event_time.watermark_delay`"
                .to_owned();
        }

        let updates = if self.setup.job.could_emit_updates() {
            "; with `EMIT CHANGES` or `window.emit = \"updates\"`, a sink with a `key` does not wait for that delay"
        } else {
            ""
        };
        format!(
            "if wrong times have moved the watermark, run {}; otherwise, in `source.event_time`, raise \
             `watermark_delay` for records out of order, or `max_idle` for producers that pause{updates}",
            self.describe_reset_command()
        )
    }

    fn advise_on_bad_records(&self) -> String {
        let job = &self.setup.job;
        let reasons = match (job.source.on_bad_record, &self.setup.address) {
            (OnBadRecord::DeadLetter, Some(_)) => format!("`tepui stream dead-letters {}` has", job.name),
            (OnBadRecord::DeadLetter, None) => "dead-letters/ in the checkpoint directory has".to_owned(),
            _ => "`source.on_bad_record = \"dead_letter\"` keeps".to_owned(),
        };
        format!("correct the input or the job's columns; {reasons} such records with their reasons")
    }
}

/// Adds the late records of a batch to the account.
fn count_kept_records(batch: &BatchResults<'_>, account: &mut LateAccount) {
    let BatchResults { job, results, .. } = batch;
    let conditions = batch.conditions;
    let Some(bound) = job.find_late_bound() else {
        conditions.clear(LATE_RECORDS_LOST);
        return;
    };

    for result in results.iter().filter(|result| result.kept_late.bytes > 0) {
        account.add_file(batch.plan.batch, result.kept_late.bytes, bound);
    }

    let lost: u64 = results.iter().map(|result| result.late.saturating_sub(result.kept_late.records)).sum();
    if lost == 0 {
        return;
    }
    account.add_lost(lost, bound);

    let message = format!("there was no room to keep {}", format_count(account.lost, "late record"));
    let purge = if batch.is_local {
        "move the files of dead-letters/ out of the checkpoint directory".to_owned()
    } else {
        format!("run `tepui stream dead-letters {} --purge >> late.jsonl`", job.name)
    };
    let limit = if account.limit(bound) < bound {
        "the masters' bound on the job's checkpoint"
    } else {
        "`source.event_time.max_late_size`"
    };
    let remedy =
        if account.has_records() { format!("{purge}, or raise {limit}") } else { format!("raise {limit}") };
    conditions.raise(LATE_RECORDS_LOST, &message, &remedy);
}

fn is_large_share(dropped: u64, records: u64) -> bool {
    dropped >= MIN_DROPPED_RECORDS && dropped.saturating_mul(LARGE_SHARE_DIVISOR) >= records
}

async fn survey_letters(job: &Job, store: &impl RegisterStore) -> Result<LetterSurvey, EngineError> {
    let listed = job.clone();
    let mut survey = blocking(move || list_letters(&listed)).await??;

    if job.checkpoint.is_in_cluster() && job.checkpoint.dead_letter_retention.is_some() {
        let index = DeadLetterIndex::decode(&store.read_note(INDEX_KEY).await?).unwrap_or_default();
        survey.first_prefix = survey.first_prefix.max(batch_prefix(&job.name, index.expired_below));
    }
    Ok(survey)
}

fn list_letters(job: &Job) -> Result<LetterSurvey, FileFault> {
    if let Some(cluster) = job.checkpoint.cluster() {
        let (markers, bound) =
            cluster.list_with_bound(&job.checkpoint.location().join(PURGE_MARKERS).path)?;
        return Ok(LetterSurvey {
            first_prefix: find_purge_bound(&markers),
            store_bytes: bound.unwrap_or(u64::MAX),
        });
    }

    let names = match job.checkpoint.dead_letter_dir().list() {
        Err(error) if error.is_absent() => Vec::new(),
        names => names?,
    };
    let first = names.iter().filter_map(|name| parse_batch(&job.name, name)).min();
    let first_prefix = first.map_or_else(|| char::MAX.to_string(), |batch| batch_prefix(&job.name, batch));
    Ok(LetterSurvey { first_prefix, store_bytes: u64::MAX })
}
