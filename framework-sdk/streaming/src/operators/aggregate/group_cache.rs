//! Group cache: finds the group of a row by a numeric *key code*, without packing, hashing and comparing its key.
//!
//! A columnar source has such codes at hand, in the indexes of its dictionaries. Rows with equal codes must have equal
//! keys, but one key may have many codes. A cache serves one table, from which no group is removed meanwhile.

use super::{Aggregator, Observed, Windows};
use crate::language::value::Value;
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
}

/// A direct-mapped cache of the groups that rows were recently added to.
pub(crate) struct GroupCache<'a> {
    aggregator: &'a Aggregator,
    entries: Vec<Option<CachedGroup>>,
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
        Some(Self { aggregator, entries: vec![None; count] })
    }

    /// Returns the indexes of the columns that a key code stands for.
    pub(crate) fn keys(&self) -> &[usize] {
        &self.aggregator.keys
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
        let start_ms = match &aggregator.windows {
            Windows::Fixed(windows) => {
                let is_open = |start: &i64| watermark_ms.is_none_or(|at| windows.end(*start) > at);
                Some(windows.find_latest_near(time_ms, &mut groups.recent_start)).filter(is_open)
            }
            Windows::Sliding(windows) => {
                windows.find_open_pane(time_ms, watermark_ms, &mut groups.recent_start)
            }
            _ => Some(0),
        };
        let Some(start_ms) = start_ms else { return Ok(Observed::Late) };

        // Only the upper bits are hashed, so that the indexes of one dictionary do not collide.
        let upper = (key_code >> 32) as u64 ^ start_ms.cast_unsigned();
        let position = (key_code as usize).wrapping_add((upper.wrapping_mul(MULTIPLIER) >> 40) as usize);
        let mask = self.entries.len() - 1;
        let entry = &mut self.entries[position & mask];

        let id = match *entry {
            Some(cached) if cached.key_code == key_code && cached.start_ms == start_ms => cached.id,
            _ => {
                let id = groups.open_group(start_ms, &aggregator.keys, row)?;
                *entry = Some(CachedGroup { key_code, start_ms, id });
                id
            }
        };
        groups.add_to(id, &aggregator.inputs, row, time_ms).map(|()| Observed::Added)
    }
}
