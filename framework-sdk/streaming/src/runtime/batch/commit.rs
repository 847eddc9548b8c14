//! Commit logic: builds the next register from the slot results. One compare-and-set of that document commits a batch
//! and plans the next.

use std::collections::BTreeSet;

use crate::storage::register::{OutputFile, Plan, Register, StateRefs};

use super::task::SlotResult;
use crate::connectors::sink::SampledRow;
use crate::storage::position::Position;

/// Slot results that do not match the plan. This indicates a bug or a faulty executor, never bad data.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("batch {batch}: {detail}")]
pub struct Inconsistent {
    pub batch: u64,
    pub detail: String,
}

/// The outcome of a batch, after the slot results have been merged.
pub(crate) struct BatchOutcome {
    pub(crate) results: Vec<SlotResult>,
    pub(crate) state: StateRefs,
    /// Output of closed windows, in addition to that of the slots.
    pub(crate) closed_output: Vec<OutputFile>,
    /// The first rows of each of those files.
    pub(crate) closed_sample: Vec<SampledRow>,
    pub(crate) windows_closed: u64,
    pub(crate) bad_groups: u64,
    pub(crate) watermark_ms: Option<i64>,
}

impl BatchOutcome {
    /// Takes the sampled rows, in the order of the output.
    pub(crate) fn take_sample(&mut self) -> Vec<SampledRow> {
        let mut results: Vec<_> = self.results.iter_mut().collect();
        results.sort_by_key(|result| result.slot);

        let of_slots = results.into_iter().flat_map(|result| std::mem::take(&mut result.output_sample));
        of_slots.chain(std::mem::take(&mut self.closed_sample)).collect()
    }
}

/// Checks that the results match `plan`: every slot exactly once, and every planned record accounted for.
pub(crate) fn validate_results(plan: &Plan, results: &[SlotResult]) -> Result<(), Inconsistent> {
    let inconsistent = |detail: String| Err(Inconsistent { batch: plan.batch, detail });
    let hash = plan.hash();
    let mut seen = BTreeSet::new();

    for result in results {
        if result.batch != plan.batch || result.plan_hash != hash {
            return inconsistent(format!("slot {} returned a result for a different plan", result.slot));
        }

        let ranges = usize::try_from(result.slot).ok().and_then(|slot| plan.slots.get(slot));
        let is_first_result = seen.insert(result.slot);
        let ranges = match ranges {
            Some(ranges) if is_first_result => ranges,
            _ => return inconsistent(format!("slot {} is unknown or has two results", result.slot)),
        };

        let planned: u64 = ranges.iter().map(|range| range.records).sum();
        if result.records + result.absent != planned + result.surplus {
            return inconsistent(format!(
                "slot {} read {} records, {planned} were planned",
                result.slot, result.records
            ));
        }
    }

    if seen.len() != plan.slots.len() {
        return inconsistent(format!("{} of {} slots returned a result", seen.len(), plan.slots.len()));
    }
    Ok(())
}

/// Returns the position after `register.plan` is committed, including the event times that its slots saw.
pub(crate) fn position_after(register: &Register, results: &[SlotResult]) -> Position {
    let mut position = register.planned_position();
    for (partition, newest_ms) in results.iter().flat_map(|result| &result.newest_ms) {
        if let Some(progress) = position.get_mut(partition) {
            progress.event_ms = progress.event_ms.max(Some(*newest_ms));
        }
    }
    position
}

/// Returns the register after `register.plan` has been committed, with `next` as the plan.
pub(crate) fn next_register(
    register: &Register,
    outcome: BatchOutcome,
    next: Option<Plan>,
) -> Result<Register, Inconsistent> {
    let expected = register.committed.batch + 1;
    let inconsistent = |detail: &str| Inconsistent { batch: expected, detail: detail.to_owned() };
    let plan = register.plan.as_ref().ok_or_else(|| inconsistent("there is no plan to commit"))?;
    if plan.batch != expected || next.as_ref().is_some_and(|n| n.batch != expected + 1) {
        return Err(inconsistent("the plan's batch number is out of sequence"));
    }
    validate_results(plan, &outcome.results)?;

    let mut updated = register.clone();
    let committed = &mut updated.committed;
    committed.batch = plan.batch;
    committed.position = position_after(register, &outcome.results);
    committed.max_event_ms =
        outcome.results.iter().map(|result| result.max_event_ms).max().flatten().max(committed.max_event_ms);
    // The watermark never moves backward, whatever the slots saw.
    committed.watermark_ms = committed.watermark_ms.max(outcome.watermark_ms);
    committed.state = outcome.state;
    committed.outputs = outcome
        .results
        .iter()
        .filter_map(|result| result.output.clone())
        .chain(outcome.closed_output)
        .collect();

    let totals = &mut updated.totals;
    for result in &outcome.results {
        totals.records += result.records;
        totals.filtered += result.filtered;
        totals.dropped_late += result.late;
        totals.bad_records += result.bad;
    }
    totals.bad_records += outcome.bad_groups;
    totals.windows_closed += outcome.windows_closed;
    totals.output_rows += updated.committed.outputs.iter().map(|file| file.rows).sum::<u64>();
    totals.output_files += updated.committed.outputs.len() as u64;

    updated.published = false;
    updated.finished = plan.end_of_input;
    updated.plan = if plan.end_of_input { None } else { next };
    Ok(updated)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::Job;
    use std::collections::BTreeMap;

    use crate::storage::position::{FilePosition, Range};

    fn register() -> Register {
        let job = Job::from_toml_str(
            "name = 'a'\n[source]\nkind = 'files'\npath = '/in'\ncolumns = [{ name = 'x' }]\n\
             [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n",
        )
        .unwrap();
        Register { plan: Some(plan(1)), ..Register::new(&job) }
    }

    fn plan(batch: u64) -> Plan {
        let range = |start, records| Range { file: "f".into(), start, end: start + records, records, crc: 0 };
        let position = FilePosition { offset: 15, records: 15, size: 20, done: false, event_ms: None };
        Plan {
            batch,
            batch_time_ms: 0,
            records: 15,
            end_of_input: false,
            slots: vec![vec![range(0, 10)], vec![range(10, 5)]],
            after: Position::from([("f".to_owned(), position)]),
        }
    }

    fn done(slot: u32, records: u64) -> SlotResult {
        SlotResult {
            generation: 1,
            batch: 1,
            plan_hash: plan(1).hash(),
            slot,
            attempt: format!("a{slot}"),
            records,
            absent: 0,
            surplus: 0,
            deleted: 0,
            bytes: 0,
            filtered: 1,
            late: 2,
            bad: 0,
            max_event_ms: Some(100 + i64::from(slot)),
            newest_ms: BTreeMap::new(),
            recent_times: None,
            kept_late: Default::default(),
            absent_columns: None,
            absences: Box::default(),
            cut_columns: Default::default(),
            zeroed_columns: Default::default(),
            local_times: None,
            drift: Vec::new(),
            changes: Default::default(),
            memory_bytes: 0,
            samples: Vec::new(),
            is_deduplicated: false,
            delta_crc: None,
            delta: None,
            output: None,
            output_sample: Vec::new(),
            embedded_output: None,
        }
    }

    fn outcome(results: Vec<SlotResult>) -> BatchOutcome {
        let state = StateRefs::default();
        BatchOutcome {
            results,
            state,
            closed_output: Vec::new(),
            closed_sample: Vec::new(),
            windows_closed: 3,
            bad_groups: 0,
            watermark_ms: Some(90),
        }
    }

    #[test]
    fn one_step_commits_and_plans() {
        let before = Register { published: true, ..register() };
        let next = next_register(&before, outcome(vec![done(1, 5), done(0, 10)]), Some(plan(2))).unwrap();
        assert_eq!((next.committed.batch, next.plan.as_ref().map(|p| p.batch)), (1, Some(2)));
        assert_eq!(next.committed.position["f"].offset, 15);
        assert_eq!((next.committed.max_event_ms, next.committed.watermark_ms), (Some(101), Some(90)));
        assert_eq!((next.totals.records, next.totals.filtered, next.totals.dropped_late), (15, 2, 4));
        assert_eq!(next.totals.windows_closed, 3);
        assert!(!next.finished && !next.published);
    }

    #[test]
    fn slot_results_must_match_the_plan() {
        let other_plan = SlotResult { plan_hash: "x".into(), ..done(1, 5) };
        let other_batch = SlotResult { batch: 2, ..done(1, 5) };
        for (results, detail) in [
            (vec![done(0, 10)], "1 of 2 slots returned a result"),
            (vec![done(0, 10), done(0, 10)], "slot 0 is unknown or has two results"),
            (vec![done(0, 10), done(2, 5)], "slot 2 is unknown"),
            (vec![done(0, 10), done(1, 4)], "slot 1 read 4 records, 5 were planned"),
            (vec![done(0, 10), other_plan], "slot 1 returned a result for a different plan"),
            (vec![done(0, 10), other_batch], "slot 1 returned a result for a different plan"),
        ] {
            let error = next_register(&register(), outcome(results), None).unwrap_err();
            assert!(error.detail.contains(detail), "{error}");
        }
    }

    #[test]
    fn plans_must_be_consecutive() {
        let results = || vec![done(0, 10), done(1, 5)];
        assert!(next_register(&register(), outcome(results()), Some(plan(3))).is_err());
        let unplanned = Register { plan: None, ..register() };
        assert!(next_register(&unplanned, outcome(results()), None).is_err());
    }

    #[test]
    fn the_watermark_is_monotonic_and_end_of_input_finishes_the_job() {
        let mut register = register();
        register.committed.watermark_ms = Some(500);
        let end = Plan { end_of_input: true, slots: Vec::new(), records: 0, ..plan(1) };
        register.plan = Some(end);
        let next = next_register(&register, outcome(Vec::new()), Some(plan(2))).unwrap();
        assert!(next.finished && next.plan.is_none());
        assert_eq!(next.committed.watermark_ms, Some(500));
    }
}
