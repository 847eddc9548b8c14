//! Group cache: finds the group of a row by a numeric *key code*, without packing, hashing and comparing its key.
//!
//! A columnar source has such codes at hand, in the indexes of its dictionaries. Rows with equal codes must have equal
//! keys, but one key may have many codes. A cache serves one table, from which no group is removed meanwhile.
//!
//! Counts and sums of integers can be added from whole columns. They collect in the cache, and reach their group when
//! its entry is replaced or the cache is flushed. They commute with the rows that reach the group directly.

use super::{Aggregator, Observed, Windows};
use crate::language::value::Value;
use crate::operators::fixed_windows::RecentStart;
use crate::operators::sliding_windows::SlidingWindows;
use crate::operators::{GroupId, GroupTable, Overflow};

/// A power of two, at which the entries still fit in a CPU's second-level cache.
const MAX_ENTRIES: u64 = 4096;
/// The fractional digits of the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Clone, Copy)]
struct CachedGroup {
    key_code: u128,
    start_ms: i64,
    id: GroupId,
    /// Rows that the group does not have yet.
    pending_rows: u64,
}

/// Consecutive rows without nulls, by column. All slices have one element for each row.
pub(crate) struct CodedColumns<'a> {
    pub(crate) key_codes: &'a [u128],
    /// See [`GroupCache::list_starts`].
    pub(crate) starts_ms: &'a [i64],
    /// The values of [`GroupCache::summed_columns`].
    pub(crate) addends: &'a [&'a [i64]],
}

/// A direct-mapped cache of the groups that rows were recently added to.
pub(crate) struct GroupCache<'a> {
    aggregator: &'a Aggregator,
    entries: Vec<Option<CachedGroup>>,
    summed_columns: Option<Vec<usize>>,
    /// For each entry, the sum of each of those columns over its pending rows.
    pending_sums: Vec<i128>,
}

impl<'a> GroupCache<'a> {
    /// Creates a cache for about `rows` rows. Returns `None` unless each row updates one group, which its key and its
    /// time in milliseconds determine without a calendar.
    pub(crate) fn new(aggregator: &'a Aggregator, rows: u64) -> Option<Self> {
        let has_one_group = match &aggregator.windows {
            Windows::Fixed(windows) => windows.size_ms == windows.every_ms,
            Windows::Sliding(windows) => matches!(windows, SlidingWindows::Fixed(_)),
            Windows::Global => aggregator.sorter.is_none(),
            Windows::Sessions { .. } | Windows::Calendar(_) => false,
        };
        if !has_one_group || aggregator.precise_time.is_some() {
            return None;
        }

        let count = rows.min(MAX_ENTRIES).next_power_of_two() as usize;
        let inputs = aggregator.inputs.iter().filter_map(|input| input.value);
        let summed_columns = aggregator.new_table().layout().is_inline().then(|| Vec::from_iter(inputs));
        let pending_sums = vec![0; count * summed_columns.as_ref().map_or(0, Vec::len)];
        Some(Self { aggregator, entries: vec![None; count], summed_columns, pending_sums })
    }

    /// Returns the indexes of the columns that a key code stands for.
    pub(crate) fn keys(&self) -> &[usize] {
        &self.aggregator.keys
    }

    /// Returns the indexes of the columns that are aggregated, unless there are other aggregates than counts and sums.
    pub(crate) fn summed_columns(&self) -> Option<&[usize]> {
        self.summed_columns.as_deref()
    }

    /// Does what [`Aggregator::observe`] does. A table is created for the first row.
    #[inline]
    pub(crate) fn observe(
        &mut self,
        groups: &mut Option<GroupTable>,
        row: &[Value],
        key_code: u128,
        time_ms: i64,
        watermark_ms: Option<i64>,
    ) -> Result<Observed, Overflow> {
        let aggregator = self.aggregator;
        let groups = groups.get_or_insert_with(|| aggregator.new_table());
        let Some(start_ms) = self.find_start(time_ms, watermark_ms, &mut groups.recent_start) else {
            return Ok(Observed::Late);
        };

        let position = self.locate(key_code, start_ms);
        let id = match self.entries[position] {
            Some(cached) if cached.key_code == key_code && cached.start_ms == start_ms => cached.id,
            _ => {
                let id = groups.open_group(start_ms, &aggregator.keys, row)?;
                self.evict(groups, position)?;
                self.entries[position] = Some(CachedGroup { key_code, start_ms, id, pending_rows: 0 });
                id
            }
        };
        groups.add_to(id, &aggregator.inputs, row, time_ms).map(|()| Observed::Added)
    }

    /// Returns the window or pane of each time, given the earliest and the latest. Returns `None` if one has closed.
    pub(crate) fn list_starts(
        &self,
        times_ms: &[i64],
        extremes_ms: [i64; 2],
        watermark_ms: Option<i64>,
    ) -> Option<Vec<i64>> {
        let mut recent = RecentStart::default();
        let mut find_start = |time_ms: i64| self.find_start(time_ms, watermark_ms, &mut recent);

        let first_ms = find_start(extremes_ms[0])?;
        if find_start(extremes_ms[1])? == first_ms {
            return Some(vec![first_ms; times_ms.len()]);
        }
        times_ms.iter().copied().map(find_start).collect()
    }

    /// Adds rows, which `groups` lacks until [`Self::flush`]. `read_keys` writes the keys of one of them to `row`.
    pub(crate) fn add_columns(
        &mut self,
        groups: &mut Option<GroupTable>,
        columns: &CodedColumns<'_>,
        row: &mut [Value],
        read_keys: impl Fn(usize, &[usize], &mut [Value]),
    ) -> Result<(), Overflow> {
        let aggregator = self.aggregator;
        let groups = groups.get_or_insert_with(|| aggregator.new_table());
        let width = columns.addends.len();

        for (index, (&key_code, &start_ms)) in columns.key_codes.iter().zip(columns.starts_ms).enumerate() {
            let position = self.locate(key_code, start_ms);
            match &mut self.entries[position] {
                Some(cached) if cached.key_code == key_code && cached.start_ms == start_ms => {
                    cached.pending_rows += 1;
                }
                _ => {
                    read_keys(index, &aggregator.keys, row);
                    let id = groups.open_group(start_ms, &aggregator.keys, row)?;
                    self.evict(groups, position)?;
                    self.entries[position] = Some(CachedGroup { key_code, start_ms, id, pending_rows: 1 });
                }
            }

            // It would take 2^64 rows to overflow.
            for (sum, addends) in self.pending_sums[position * width..].iter_mut().zip(columns.addends) {
                *sum += i128::from(addends[index]);
            }
        }
        Ok(())
    }

    /// Adds all pending rows to their groups.
    pub(crate) fn flush(mut self, groups: &mut GroupTable) -> Result<(), Overflow> {
        (0..self.entries.len()).try_for_each(|position| self.evict(groups, position))
    }

    fn evict(&mut self, groups: &mut GroupTable, position: usize) -> Result<(), Overflow> {
        let evicted = self.entries[position].take();
        let Some(evicted) = evicted.filter(|cached| cached.pending_rows > 0) else { return Ok(()) };

        let width = self.summed_columns.as_ref().map_or(0, Vec::len);
        let sums = &mut self.pending_sums[position * width..][..width];
        groups.add_totals(evicted.id, &self.aggregator.inputs, evicted.pending_rows, sums)?;
        sums.fill(0);
        Ok(())
    }

    #[inline(always)]
    fn find_start(&self, time_ms: i64, watermark_ms: Option<i64>, recent: &mut RecentStart) -> Option<i64> {
        match &self.aggregator.windows {
            Windows::Fixed(windows) => {
                let is_open = |start: &i64| watermark_ms.is_none_or(|at| windows.end(*start) > at);
                Some(windows.find_latest_near(time_ms, recent)).filter(is_open)
            }
            Windows::Sliding(windows) => windows.find_open_pane(time_ms, watermark_ms, recent),
            _ => Some(0),
        }
    }

    #[inline(always)]
    fn locate(&self, key_code: u128, start_ms: i64) -> usize {
        // Only the upper bits are hashed, so that the indexes of one dictionary do not collide.
        let upper = (key_code >> 32) as u64 ^ start_ms.cast_unsigned();
        let position = (key_code as usize).wrapping_add((upper.wrapping_mul(MULTIPLIER) >> 40) as usize);
        position & (self.entries.len() - 1)
    }
}
