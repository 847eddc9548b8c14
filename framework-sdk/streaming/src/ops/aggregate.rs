//! Aggregation: keyed state per event-time window, and the watermark that closes windows.
//!
//! The watermark is constant within a batch and advances when the batch is committed. A record is late if all its
//! windows had ended at its batch's watermark; with session windows, if it is older than the watermark. Late records
//! are counted and not aggregated.
//!
//! A running aggregate is a single window without an end. With expiry it is stored as sessions, of which a key's latest
//! is its current value. A record behind the watermark is then not late, but keeps its key alive from the watermark on.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::accumulate::{Accumulator, Overflow};
use super::calendar_windows::{CALENDAR_RANGE_MS, CalendarWindows};
use super::fixed_windows::FixedWindows;
use super::sessions::SessionWindows;
use crate::job::{Aggregate, Input, Job, Selection, Window};
use crate::source::Position;
use crate::time::Zone;
use crate::value::{Column, Value};

/// Identifies a group: a window and the key values. `sessions.rs` describes how sessions are encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct GroupKey {
    /// Milliseconds since the Unix epoch.
    pub(crate) window_start: i64,
    pub(crate) keys: Vec<Value>,
}

/// Keyed state: the accumulators of all open groups.
pub(crate) type KeyedState = BTreeMap<GroupKey, Vec<Accumulator>>;

/// The partial aggregates that a slot adds its records to.
#[derive(Default)]
pub(crate) struct PartialAggregates {
    /// A hash map, because every record looks up its groups.
    windows: HashMap<GroupKey, Vec<Accumulator>>,
    /// Ordered, because sessions are found through their neighbors.
    sessions: KeyedState,
    /// Reusable lookup key, which avoids an allocation per record.
    lookup_key: GroupKey,
}

impl PartialAggregates {
    /// Returns all groups, sorted.
    pub(crate) fn into_groups(self) -> KeyedState {
        self.windows.into_iter().chain(self.sessions).collect()
    }
}

/// Whether a record was aggregated or dropped as late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Observed {
    Added,
    Late,
}

#[derive(Clone)]
enum Windows {
    Fixed(FixedWindows),
    Sessions(SessionWindows),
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
            | Window::Running { expire_after_ms: Some(gap_ms) } => Self::Sessions(SessionWindows { gap_ms }),
            Window::Calendar { unit, size, every, offset_ms } => {
                let zone = spec.zone.clone().unwrap_or_else(Zone::utc);
                Self::Calendar(CalendarWindows { unit, size, every, offset_ms, zone })
            }
            Window::Running { expire_after_ms: None } => Self::Global,
        }
    }

    /// Returns the start and end of a group's window.
    fn span(&self, key: &GroupKey, accumulators: &[Accumulator]) -> (i64, i64) {
        match self {
            Self::Fixed(windows) => (key.window_start, windows.end(key.window_start)),
            Self::Calendar(windows) => (key.window_start, windows.end(key.window_start)),
            Self::Sessions(sessions) => sessions.span(key, accumulators),
            Self::Global => (i64::MIN, i64::MAX),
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
        matches!(self.windows, Windows::Sessions(_))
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
            Windows::Sessions(_) | Windows::Global => !self.is_running() && event_ms < watermark_ms,
        }
    }

    /// Adds one row to `partials`, unless it is late at `watermark_ms`.
    pub(crate) fn observe(
        &self,
        partials: &mut PartialAggregates,
        row: &[Value],
        event_ms: i64,
        watermark_ms: Option<i64>,
    ) -> Result<Observed, Overflow> {
        match &self.windows {
            Windows::Fixed(windows) => {
                let is_open = |start: &i64| watermark_ms.is_none_or(|at| windows.end(*start) > at);
                self.add_to_windows(partials, row, event_ms, windows.covering(event_ms).take_while(is_open))
            }
            Windows::Calendar(windows) => {
                self.add_to_windows(partials, row, event_ms, windows.covering(event_ms, watermark_ms))
            }
            _ if watermark_ms.is_some_and(|at| self.is_late(event_ms, at)) => Ok(Observed::Late),
            Windows::Global => self.add_to_windows(partials, row, event_ms, [0]),
            Windows::Sessions(sessions) => {
                let mut accumulators = self.new_accumulators();
                self.add(&mut accumulators, row, event_ms)?;
                let keys = self.keys.iter().map(|index| row[*index].clone()).collect();
                let active_ms = watermark_ms.map_or(event_ms, |at| at.max(event_ms));
                sessions.add(&mut partials.sessions, keys, active_ms, accumulators)?;
                Ok(Observed::Added)
            }
        }
    }

    fn add_to_windows(
        &self,
        partials: &mut PartialAggregates,
        row: &[Value],
        event_ms: i64,
        starts: impl IntoIterator<Item = i64>,
    ) -> Result<Observed, Overflow> {
        let mut observed = Observed::Late;
        let PartialAggregates { windows: groups, lookup_key, .. } = partials;
        lookup_key.keys.resize(self.keys.len(), Value::Null);
        for (key, index) in lookup_key.keys.iter_mut().zip(&self.keys) {
            key.assign(&row[*index]);
        }
        for window_start in starts {
            lookup_key.window_start = window_start;
            match groups.get_mut(lookup_key) {
                Some(accumulators) => self.add(accumulators, row, event_ms)?,
                None => {
                    let mut accumulators = self.new_accumulators();
                    self.add(&mut accumulators, row, event_ms)?;
                    groups.insert(lookup_key.clone(), accumulators);
                }
            }
            observed = Observed::Added;
        }
        Ok(observed)
    }

    /// Returns a group's key values, without the window or session start.
    pub(crate) fn keys_of<'a>(&self, group: &'a GroupKey) -> &'a [Value] {
        group.keys.get(..self.keys.len()).unwrap_or(&group.keys)
    }

    /// Merges `delta` into `groups`. Deltas must be merged in input order.
    pub(crate) fn merge(
        &self,
        groups: &mut KeyedState,
        delta: impl IntoIterator<Item = (GroupKey, Vec<Accumulator>)>,
    ) -> Result<(), Overflow> {
        for (key, accumulators) in delta {
            match self.windows {
                Windows::Sessions(sessions) => sessions.merge(groups, key, accumulators)?,
                _ => match groups.entry(key) {
                    Entry::Occupied(existing) => merge_accumulators(existing.into_mut(), &accumulators)?,
                    Entry::Vacant(entry) => {
                        entry.insert(accumulators);
                    }
                },
            }
        }
        Ok(())
    }

    /// Removes and returns the groups whose window has ended at `watermark_ms`, sorted.
    pub(crate) fn close(&self, groups: &mut KeyedState, watermark_ms: i64) -> KeyedState {
        if let Windows::Sessions(sessions) = self.windows {
            return sessions.close(groups, watermark_ms);
        }
        let first_open = groups.iter().find(|(key, values)| self.windows.span(key, values).1 > watermark_ms);
        match first_open.map(|(key, _)| key.clone()) {
            None => std::mem::take(groups),
            Some(key) => {
                let open = groups.split_off(&key);
                std::mem::replace(groups, open)
            }
        }
    }

    /// Returns the latest end, up to `at_most_ms`, of a window in `groups`.
    pub(crate) fn latest_window_end(&self, groups: &KeyedState, at_most_ms: i64) -> Option<i64> {
        let ends = groups.iter().map(|(key, accumulators)| self.windows.span(key, accumulators).1);
        match self.spec.window {
            Window::Running { .. } => None,
            Window::Session { .. } => ends.filter(|end| *end <= at_most_ms).max(),
            _ => ends.take_while(|end| *end <= at_most_ms).last(),
        }
    }

    /// Returns the group with the current value of a running aggregate, for `keys` that are in `groups`.
    pub(crate) fn find_current(
        groups: &KeyedState,
        mut keys: Vec<Value>,
    ) -> Option<(&GroupKey, &Vec<Accumulator>)> {
        keys.push(Value::Time(i64::MAX));
        groups.range(..=GroupKey { window_start: 0, keys }).next_back()
    }

    /// Returns the output row of a group.
    pub(crate) fn row(&self, key: &GroupKey, accumulators: &[Accumulator]) -> Result<Vec<Value>, Overflow> {
        let mut row = Vec::with_capacity(2 + self.keys.len() + self.inputs.len());
        if !self.is_running() {
            let (start, end) = self.windows.span(key, accumulators);
            row.extend([Value::Time(start), Value::Time(end)]);
        }
        row.extend_from_slice(self.keys_of(key));
        for (accumulator, spec) in accumulators.iter().zip(&self.spec.values) {
            row.push(accumulator.result(spec)?);
        }
        Ok(row)
    }

    fn new_accumulators(&self) -> Vec<Accumulator> {
        self.spec.values.iter().map(Accumulator::empty).collect()
    }

    fn add(&self, accumulators: &mut [Accumulator], row: &[Value], time_ms: i64) -> Result<(), Overflow> {
        for (accumulator, input) in accumulators.iter_mut().zip(&self.inputs) {
            accumulator.add(input.map(|index| &row[index]), time_ms)?;
        }
        Ok(())
    }
}

/// Merges accumulators of the same functions.
pub(super) fn merge_accumulators(
    accumulators: &mut [Accumulator],
    others: &[Accumulator],
) -> Result<(), Overflow> {
    if accumulators.len() != others.len() {
        return Err(Overflow);
    }
    accumulators.iter_mut().zip(others).try_for_each(|(a, b)| a.merge(b))
}

/// Returns the event time that drives the watermark, normally the latest one seen.
///
/// Partitions are read in parallel, and one with a large backlog may lag far behind. While any partition has unread
/// input, this is the minimum of the latest event times of those partitions.
pub(crate) fn watermark_event_ms(job: &Job, position: &Position, newest_ms: Option<i64>) -> Option<i64> {
    if !matches!(job.source.input, Input::Kafka(_) | Input::Received(_)) {
        return newest_ms;
    }
    let lagging = position.values().filter(|progress| !progress.done).map(|progress| progress.event_ms);
    lagging.min().unwrap_or(newest_ms)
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
        let mut groups = KeyedState::new();
        let add = |groups: &mut KeyedState, value, at, watermark| {
            let mut partials = PartialAggregates::default();
            let observed = aggregator.observe(&mut partials, &row(1, value), at, watermark).unwrap();
            aggregator.merge(groups, partials.into_groups()).unwrap();
            observed
        };
        assert_eq!(add(&mut groups, Some(1), 106, None), Observed::Added);
        assert_eq!(add(&mut groups, Some(2), 107, Some(106)), Observed::Added);
        assert_eq!(add(&mut groups, None, 206, Some(206)), Observed::Added);
        assert_eq!(add(&mut groups, Some(9), 206, Some(207)), Observed::Late);
        assert_eq!(add(&mut groups, Some(4), -1, Some(6)), Observed::Added);
        let starts = |groups: &KeyedState| groups.keys().map(|k| k.window_start).collect::<Vec<_>>();
        assert_eq!(starts(&groups), [-93, 7, 107]);
        assert!(aggregator.close(&mut groups, 6).is_empty());
        assert_eq!(starts(&aggregator.close(&mut groups, 107)), [-93, 7]);
        let closed = aggregator.close(&mut groups, i64::MAX);
        assert!(groups.is_empty());
        let (key, accumulators) = closed.iter().next().unwrap();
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
        assert_eq!(aggregator.row(key, accumulators).unwrap(), expected);
        assert_eq!(watermark_ms(&job, Some(50), false), Some(40));
        assert_eq!(watermark_ms(&job, None, false), None);
        assert_eq!(watermark_ms(&job, None, true), Some(i64::MAX));
    }

    #[test]
    fn no_values_give_a_zero_sum_and_null_min_and_max() {
        let job = Job::from_toml_str(JOB).unwrap();
        let aggregator = Aggregator::new(&job).unwrap();
        let mut partials = PartialAggregates::default();
        aggregator.observe(&mut partials, &row(1, None), 50, None).unwrap();
        let groups = partials.into_groups();
        let (key, accumulators) = groups.iter().next().unwrap();
        let result = &aggregator.row(key, accumulators).unwrap()[3..];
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
                let mut partials = PartialAggregates::default();
                for (key, value, at) in rows {
                    aggregator.observe(&mut partials, &row(*key, *value), *at, None).unwrap();
                }
                partials.into_groups()
            };
            let whole = add(&rows);
            let mut cuts: Vec<usize> = cuts.into_iter().map(|c| c.min(rows.len())).collect();
            cuts.extend([0, rows.len()]);
            cuts.sort_unstable();
            let mut merged = KeyedState::new();
            for pair in cuts.windows(2).rev() {
                aggregator.merge(&mut merged, add(&rows[pair[0]..pair[1]])).unwrap();
            }
            prop_assert_eq!(whole, merged);
        }
    }
}
