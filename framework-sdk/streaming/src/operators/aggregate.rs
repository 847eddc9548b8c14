//! Aggregation: keyed state per event-time window, and the watermark that closes windows.
//!
//! The watermark is constant within a batch and advances when the batch is committed. A record is late if all its
//! windows had ended at its batch's watermark; with session windows, if it is older than the watermark. Late records
//! are counted and not aggregated.
//!
//! A running aggregate is a single window without an end. With expiry it is stored as sessions, of which a key's latest
//! is its current value. A record behind the watermark is then not late, but keeps its key alive from the watermark on.

use std::iter;

use super::accumulate::{Accumulator, Overflow};
use super::calendar_windows::{CALENDAR_RANGE_MS, CalendarWindows};
use super::fixed_windows::FixedWindows;
use super::groups::{Group, GroupLayout, GroupTable};
use crate::language::job::{Aggregate, Job, Selection, Window};
use crate::language::time::Zone;
use crate::language::value::{Column, Value};

/// Whether a record was aggregated or dropped as late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Observed {
    Added,
    Late,
}

#[derive(Clone)]
enum Windows {
    Fixed(FixedWindows),
    Sessions {
        gap_ms: i64,
    },
    Calendar(CalendarWindows),
    /// One window that lasts until the end of the input.
    Global,
}

impl Windows {
    fn new(spec: &Aggregate) -> Self {
        match spec.window {
            Window::Tumbling { size_ms, offset_ms } => {
                Self::Fixed(FixedWindows { size_ms, every_ms: size_ms, offset_ms })
            }
            Window::Hopping { size_ms, every_ms, offset_ms } => {
                Self::Fixed(FixedWindows { size_ms, every_ms, offset_ms })
            }
            Window::Session { session_gap_ms: gap_ms }
            | Window::Running { expire_after_ms: Some(gap_ms) } => Self::Sessions { gap_ms },
            Window::Calendar { unit, size, every, offset_ms } => {
                let zone = spec.zone.clone().unwrap_or_else(Zone::utc);
                Self::Calendar(CalendarWindows { unit, size, every, offset_ms, zone })
            }
            Window::Running { expire_after_ms: None } => Self::Global,
        }
    }
}

/// The compiled aggregation of a job.
#[derive(Clone)]
pub(crate) struct Aggregator {
    spec: Aggregate,
    windows: Windows,
    keys: Vec<usize>,
    inputs: Vec<Option<usize>>,
}

impl Aggregator {
    /// Returns `None` for a job without aggregation.
    pub(crate) fn new(job: &Job) -> Option<Self> {
        let spec = job.aggregate.clone()?;
        let columns = job.pipeline_columns();
        let index_of = |name: &str| {
            columns.iter().position(|c: &Column| c.name == name).expect("validated with the job")
        };

        let keys = spec.keys.iter().map(|key| index_of(key)).collect();
        let inputs = spec.values.iter().map(|v| v.column.as_ref().map(|c| index_of(&c.name))).collect();
        Some(Self { windows: Windows::new(&spec), spec, keys, inputs })
    }

    /// Returns the indices of the columns that the aggregation reads.
    pub(crate) fn input_columns(&self) -> impl Iterator<Item = usize> {
        self.keys.iter().copied().chain(self.inputs.iter().flatten().copied())
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.spec.window, Window::Running { .. })
    }

    pub(crate) fn has_sessions(&self) -> bool {
        matches!(self.windows, Windows::Sessions { .. })
    }

    pub(crate) fn selection(&self) -> &Selection {
        &self.spec.selection
    }

    /// Returns whether windows are defined at `event_ms`.
    pub(crate) fn is_in_range(&self, event_ms: i64) -> bool {
        !matches!(self.windows, Windows::Calendar(_)) || CALENDAR_RANGE_MS.contains(&event_ms)
    }

    /// Returns whether [`Aggregator::observe`] would find a record late.
    pub(super) fn is_late(&self, event_ms: i64, watermark_ms: i64) -> bool {
        match &self.windows {
            Windows::Fixed(windows) => {
                windows.covering(event_ms).all(|start| windows.end(start) <= watermark_ms)
            }
            Windows::Calendar(windows) => windows.covering(event_ms, Some(watermark_ms)).next().is_none(),
            Windows::Sessions { .. } | Windows::Global => !self.is_running() && event_ms < watermark_ms,
        }
    }

    pub(crate) fn new_table(&self) -> GroupTable {
        let accumulators = self.spec.values.iter().map(Accumulator::empty).collect();
        let gap_ms = if let Windows::Sessions { gap_ms } = self.windows { gap_ms } else { 0 };
        GroupTable::new(GroupLayout::new(self.keys.len(), accumulators, self.has_sessions()), gap_ms)
    }

    /// Adds one row to `groups`, unless it is late at `watermark_ms`.
    pub(crate) fn observe(
        &self,
        groups: &mut GroupTable,
        row: &[Value],
        event_ms: i64,
        watermark_ms: Option<i64>,
    ) -> Result<Observed, Overflow> {
        let keys = &self.keys;
        let inputs = &self.inputs;
        let is_added = match &self.windows {
            Windows::Fixed(windows) => {
                let is_open = |start: &i64| watermark_ms.is_none_or(|at| windows.end(*start) > at);
                groups.add(windows.covering(event_ms).take_while(is_open), keys, inputs, row, event_ms)?
            }
            Windows::Calendar(windows) => {
                groups.add(windows.covering(event_ms, watermark_ms), keys, inputs, row, event_ms)?
            }
            _ if watermark_ms.is_some_and(|at| self.is_late(event_ms, at)) => false,
            Windows::Global | Windows::Sessions { .. } => {
                let active_ms = watermark_ms.map_or(event_ms, |at| at.max(event_ms));
                let start_ms = if self.has_sessions() { active_ms } else { 0 };
                groups.add(iter::once(start_ms), keys, inputs, row, event_ms)?
            }
        };
        Ok(if is_added { Observed::Added } else { Observed::Late })
    }

    /// Returns the end of a group with this [`Group::last_ms`]. It is monotonic.
    pub(crate) fn end_of(&self, last_ms: i64) -> i64 {
        match &self.windows {
            Windows::Fixed(windows) => windows.end(last_ms),
            Windows::Calendar(windows) => windows.end(last_ms),
            Windows::Sessions { gap_ms } => last_ms.saturating_add(*gap_ms),
            Windows::Global => i64::MAX,
        }
    }

    /// Returns the greatest [`Group::last_ms`] of a group that has ended at `watermark_ms`, if any can have.
    pub(crate) fn find_cutoff(&self, watermark_ms: i64) -> Option<i64> {
        let has_ended = |last_ms: &i64| self.end_of(*last_ms) <= watermark_ms;
        let mut cutoff_ms = Some(i64::MIN).filter(has_ended)?;
        for bit in (0..i64::BITS).rev() {
            cutoff_ms = cutoff_ms.checked_add_unsigned(1 << bit).filter(has_ended).unwrap_or(cutoff_ms);
        }
        Some(cutoff_ms)
    }

    /// Overwrites `row`, which is empty or an earlier output row, with that of a group.
    pub(crate) fn fill_row(
        &self,
        layout: &GroupLayout,
        group: &Group<'_>,
        row: &mut Vec<Value>,
    ) -> Result<(), Overflow> {
        let bounds = if self.is_running() { 0 } else { 2 };
        row.resize(bounds + self.keys.len() + self.inputs.len(), Value::Null);

        // The end of a calendar window is costly, so it is computed once per window.
        if bounds > 0 && (self.has_sessions() || row[0] != Value::Time(group.start_ms)) {
            row[0] = Value::Time(group.start_ms);
            row[1] = Value::Time(self.end_of(group.last_ms));
        }

        let (keys, values) = row[bounds..].split_at_mut(self.keys.len());
        group.unpack_key(keys);
        for (position, (value, spec)) in values.iter_mut().zip(&self.spec.values).enumerate() {
            *value = layout.with_accumulator(group, position, |accumulator| accumulator.result(spec))?;
        }
        Ok(())
    }
}

/// Returns the watermark for the highest event time seen, `max_event_ms`. The end of input closes all windows.
pub(crate) fn watermark_ms(job: &Job, max_event_ms: Option<i64>, end_of_input: bool) -> Option<i64> {
    if end_of_input {
        return Some(i64::MAX);
    }
    let delay = job.source.event_time.as_ref()?.watermark_delay;
    Some(max_event_ms?.saturating_sub(i64::try_from(delay.as_millis()).unwrap_or(i64::MAX)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::operators::tests::{close, merge};

    const JOB: &str = r#"
        name = "t"
        [source]
        kind = "files"
        path = "/in"
        columns = [{ name = "k" }, { name = "v", type = "int" }, { name = "t", type = "int" }]
        event_time = { column = "t", format = "unix_ms", watermark_delay = "10ms" }
        [window]
        size = "100ms"
        offset = "7ms"
        [aggregate]
        keys = ["k"]
        values = [
            { function = "count", as = "n" }, { function = "count", column = "v", as = "present" },
            { function = "sum", column = "v", as = "sum" }, { function = "min", column = "v", as = "min" },
            { function = "max", column = "v", as = "max" }, { function = "avg", column = "v", as = "avg" },
        ]
        [sink]
        kind = "files"
        path = "/out"
        [checkpoint]
        path = "/state"
    "#;

    fn row(key: u8, value: Option<i64>) -> Vec<Value> {
        vec![Value::Text(key.to_string()), value.map_or(Value::Null, Value::Int), Value::Null]
    }

    #[test]
    fn windows_end_at_the_watermark() {
        let job = Job::from_toml_str(JOB).unwrap();
        let aggregator = Aggregator::new(&job).unwrap();
        let mut groups = aggregator.new_table();
        let add = |groups: &mut GroupTable, value, at, watermark| {
            let mut partials = aggregator.new_table();
            let observed = aggregator.observe(&mut partials, &row(1, value), at, watermark).unwrap();
            merge(groups, &partials);
            observed
        };
        assert_eq!(add(&mut groups, Some(1), 106, None), Observed::Added);
        assert_eq!(add(&mut groups, Some(2), 107, Some(106)), Observed::Added);
        assert_eq!(add(&mut groups, None, 206, Some(206)), Observed::Added);
        assert_eq!(add(&mut groups, Some(9), 206, Some(207)), Observed::Late);
        assert_eq!(add(&mut groups, Some(4), -1, Some(6)), Observed::Added);
        let starts = |rows: Vec<Vec<Value>>| rows.iter().map(|row| row[0].clone()).collect::<Vec<_>>();
        assert_eq!(groups.len(), 3);
        assert!(close(&aggregator, &mut groups, 6).is_empty());
        assert_eq!(starts(close(&aggregator, &mut groups, 107)), [-93, 7].map(Value::Time));
        let closed = close(&aggregator, &mut groups, i64::MAX);
        assert!(groups.is_empty());
        let expected = [
            Value::Time(107),
            Value::Time(207),
            Value::Text("1".into()),
            Value::Int(2),
            Value::Int(1),
            Value::Int(2),
            Value::Int(2),
            Value::Int(2),
            Value::Decimal(2_000_000),
        ];
        assert_eq!(closed, [expected]);
        assert_eq!(watermark_ms(&job, Some(50), false), Some(40));
        assert_eq!(watermark_ms(&job, None, false), None);
        assert_eq!(watermark_ms(&job, None, true), Some(i64::MAX));
    }

    #[test]
    fn no_values_give_a_zero_sum_and_null_min_and_max() {
        let job = Job::from_toml_str(JOB).unwrap();
        let aggregator = Aggregator::new(&job).unwrap();
        let mut partials = aggregator.new_table();
        aggregator.observe(&mut partials, &row(1, None), 50, None).unwrap();
        let result = &close(&aggregator, &mut partials, i64::MAX)[0][3..];
        assert_eq!(
            result,
            [Value::Int(1), Value::Int(0), Value::Int(0), Value::Null, Value::Null, Value::Null]
        );
    }

    proptest! {
        #[test]
        fn the_result_is_independent_of_how_rows_are_partitioned(
            rows in prop::collection::vec((0u8..4, prop::option::of(any::<i64>()), -500i64..500), 0..60),
            cuts in prop::collection::vec(0usize..60, 0..6),
        ) {
            let job = Job::from_toml_str(JOB).unwrap();
            let aggregator = Aggregator::new(&job).unwrap();
            let add = |rows: &[(u8, Option<i64>, i64)]| {
                let mut partials = aggregator.new_table();
                for (key, value, at) in rows {
                    aggregator.observe(&mut partials, &row(*key, *value), *at, None).unwrap();
                }
                partials
            };
            let mut whole = add(&rows);
            let mut cuts: Vec<usize> = cuts.into_iter().map(|c| c.min(rows.len())).collect();
            cuts.extend([0, rows.len()]);
            cuts.sort_unstable();
            let mut merged = aggregator.new_table();
            for pair in cuts.windows(2).rev() {
                merge(&mut merged, &add(&rows[pair[0]..pair[1]]));
            }
            prop_assert_eq!(close(&aggregator, &mut whole, i64::MAX), close(&aggregator, &mut merged, i64::MAX));
        }
    }
}
