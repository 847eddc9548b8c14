//! The layout of a job's groups: their accumulators in memory, and the whole group in a state file.
//!
//! Counts and exact sums are *inline*: fixed-width integers in the group's record. The other accumulators are
//! *external*: [`Accumulator`] values in an array beside the records.
//!
//! In a file, a group is the postcard encoding of `(window start, Vec<Value>, Vec<Accumulator>)`. A session has the
//! window start 0, its start as an extra key, and the time of its last record as an extra `Max`.

use std::sync::Arc;

use super::encoding::{Reader, write_signed, write_unsigned, write_value};
use super::records::{Cells, Group, load, store};
use crate::language::value::Value;
use crate::operators::sort::RecordRanker;
use crate::operators::{Accumulator, Overflow};

const COUNT_BYTES: usize = size_of::<u64>();
const SUM_BYTES: usize = size_of::<i128>();
const MAX_TAG: u8 = 3;
const DISTINCT_TAG: u8 = 6;

/// Where an accumulator is: an offset in the inline bytes, or an index in the external ones.
#[derive(Clone, Copy)]
enum Cell {
    Count(usize),
    Sum(usize),
    /// A sum, then a count.
    Avg(usize),
    /// See [`load_nullable_sum`]. A file has it as an average whose count only says whether there was a value.
    NullableSum(usize),
    External(usize),
}

/// The columns of a row that an accumulator reads.
#[derive(Clone, Copy, Default)]
pub(crate) struct InputColumns {
    /// `None` for a count of records, and for the top records.
    pub(crate) value: Option<usize>,
    /// The column that orders the records, for the functions that have one.
    pub(crate) by: Option<usize>,
    /// An array keeps nulls.
    pub(crate) is_array: bool,
    /// The column that selects the records of an array.
    pub(crate) filter: Option<usize>,
}

/// The shape that all groups of a job share.
#[derive(Clone, Default)]
pub(crate) struct GroupLayout {
    pub(crate) keys: usize,
    pub(crate) has_sessions: bool,
    /// Whether the groups are panes of hopping windows.
    pub(crate) has_panes: bool,
    /// A bit for each accumulator whose decimals have 18 places.
    pub(crate) precise_values: u64,
    /// Set if a group keeps its top records, in its last accumulator.
    pub(crate) ranker: Option<Arc<RecordRanker>>,
    /// Each accumulator's tag in a file, and its place in memory.
    cells: Vec<(u8, Cell)>,
    pub(super) inline_bytes: usize,
    pub(super) external: Vec<Accumulator>,
}

/// A group in a state file, checked against the layout.
#[derive(Clone, Copy)]
pub(crate) struct StoredGroup<'a> {
    pub(crate) start_ms: i64,
    pub(super) last_ms: i64,
    /// The encoded key values, without their number.
    pub(crate) key: &'a [u8],
    pub(super) accumulators: &'a [u8],
}

impl GroupLayout {
    /// `accumulators` must be empty ones.
    pub(crate) fn new(keys: usize, accumulators: Vec<Accumulator>, has_sessions: bool) -> Self {
        let mut layout = Self { keys, has_sessions, ..Self::default() };
        for accumulator in accumulators {
            let mut encoded = Vec::new();
            let at = layout.inline_bytes;
            write_external(&accumulator, &mut encoded);
            let (cell, bytes) = match accumulator {
                Accumulator::Count(_) => (Cell::Count(at), COUNT_BYTES),
                Accumulator::Sum(_) => (Cell::Sum(at), SUM_BYTES),
                Accumulator::Avg { .. } => (Cell::Avg(at), SUM_BYTES + COUNT_BYTES),
                other => {
                    layout.external.push(other);
                    (Cell::External(layout.external.len() - 1), 0)
                }
            };

            layout.cells.push((encoded[0], cell));
            layout.inline_bytes += bytes;
        }
        layout
    }

    /// Makes the accumulator at `position` forget its count, if it is an exact average of which only the sum is read.
    /// Call it before the layout has any group.
    pub(crate) fn drop_count(&mut self, position: usize) {
        let Cell::Avg(at) = self.cells[position].1 else { return };
        self.cells[position].1 = Cell::NullableSum(at);
        self.inline_bytes -= COUNT_BYTES;

        for (_, cell) in &mut self.cells[position + 1..] {
            if let Cell::Count(at) | Cell::Sum(at) | Cell::Avg(at) | Cell::NullableSum(at) = cell {
                *at -= COUNT_BYTES;
            }
        }
    }

    /// Returns whether release 0.2.0 would read these groups correctly.
    pub(crate) fn is_released(&self) -> bool {
        self.precise_values == 0 && !self.has_panes && self.external.iter().all(Accumulator::is_released)
    }

    /// Adds a row. `inputs` has the columns of each accumulator, and `time` is as in [`Accumulator::add`].
    #[inline]
    pub(super) fn add(
        &self,
        Cells { inline, external }: Cells<'_>,
        inputs: &[InputColumns],
        row: &[Value],
        time: i64,
    ) -> Result<(), Overflow> {
        for ((_, cell), input) in self.cells.iter().zip(inputs) {
            let value = input.value.map(|index| &row[index]);
            let addend = match value {
                Some(Value::Null) if !input.is_array => continue,
                Some(Value::Int(v)) => i128::from(*v),
                Some(Value::Decimal(v) | Value::ScaledDecimal { units: v, .. }) => *v,
                _ => 0,
            };
            match *cell {
                Cell::Count(at) => add_count(inline, at, 1)?,
                Cell::Sum(at) => add_sum(inline, at, addend)?,
                Cell::Avg(at) => {
                    add_sum(inline, at, addend)?;
                    add_count(inline, at + SUM_BYTES, 1)?;
                }
                Cell::NullableSum(at) => add_nullable_sum(inline, at, addend)?,
                Cell::External(index) => match (value, input.by) {
                    (Some(value), by) if input.is_array => {
                        if input.filter.is_none_or(|filter| row[filter] == Value::Bool(true)) {
                            external[index]
                                .add_element(value, by.map_or(Value::Int(time), |by| row[by].clone()));
                        }
                    }
                    (Some(value), Some(by)) => external[index].add_ordered(value, &row[by]),
                    (None, _) => self.add_record(&mut external[index], row, time)?,
                    _ => external[index].add(value, time)?,
                },
            }
        }
        Ok(())
    }

    /// Returns whether all accumulators are counts and exact sums.
    pub(crate) fn is_inline(&self) -> bool {
        self.external.is_empty()
    }

    /// Adds `count` rows without nulls to the inline accumulators. `sums` has one for each input that has a column.
    pub(super) fn add_totals(
        &self,
        inline: &mut [u8],
        inputs: &[InputColumns],
        count: u64,
        sums: &[i128],
    ) -> Result<(), Overflow> {
        let mut sums = sums.iter().copied();
        for ((_, cell), input) in self.cells.iter().zip(inputs) {
            let sum = input.value.and_then(|_| sums.next()).unwrap_or(0);
            match *cell {
                Cell::Count(at) => add_count(inline, at, count)?,
                Cell::Sum(at) => add_sum(inline, at, sum)?,
                Cell::Avg(at) => {
                    add_sum(inline, at, sum)?;
                    add_count(inline, at + SUM_BYTES, count)?;
                }
                Cell::NullableSum(at) => add_nullable_sum(inline, at, sum)?,
                Cell::External(_) => unreachable!("only an inline layout has totals"),
            }
        }
        Ok(())
    }

    #[inline(never)]
    fn add_record(&self, accumulator: &mut Accumulator, row: &[Value], time: i64) -> Result<(), Overflow> {
        match (&self.ranker, accumulator) {
            (Some(ranker), Accumulator::TopRows(top)) => ranker.add(top, row, time),
            (_, other) => other.add(None, time)?,
        }
        Ok(())
    }

    /// Merges encoded accumulators of this layout, whose records come later in the input. Returns `false` if the group
    /// keeps its top records, and these have not changed.
    #[inline(always)]
    pub(super) fn merge(
        &self,
        Cells { inline, external }: Cells<'_>,
        encoded: &[u8],
    ) -> Result<bool, Overflow> {
        let mut reader = Reader(encoded);
        for (_, cell) in &self.cells {
            let tagged = reader.0;
            reader.read_byte();
            match *cell {
                Cell::Count(at) => add_count(inline, at, reader.read_unsigned().ok_or(Overflow)?)?,
                Cell::Sum(at) => add_sum(inline, at, reader.read_signed().ok_or(Overflow)?)?,
                Cell::Avg(at) => {
                    add_sum(inline, at, reader.read_signed().ok_or(Overflow)?)?;
                    add_count(inline, at + SUM_BYTES, reader.read_unsigned().ok_or(Overflow)?)?;
                }
                Cell::NullableSum(at) => {
                    let sum = reader.read_signed().ok_or(Overflow)?;
                    if reader.read_unsigned().ok_or(Overflow)? > 0 {
                        add_nullable_sum(inline, at, sum)?;
                    }
                }
                Cell::External(index) => match &mut external[index] {
                    Accumulator::Distinct(values) => values.merge_stored(&mut reader).ok_or(Overflow)?,
                    // No accumulator follows it.
                    Accumulator::TopRows(top) => {
                        return Ok(top.merge(postcard::from_bytes(reader.0).map_err(|_| Overflow)?));
                    }
                    accumulator => {
                        let (other, rest) = postcard::take_from_bytes(tagged).map_err(|_| Overflow)?;
                        reader.0 = rest;
                        accumulator.merge(other)?;
                    }
                },
            }
        }
        Ok(true)
    }

    /// Like [`Self::merge`], for accumulators in memory.
    pub(super) fn combine(
        &self,
        Cells { inline, external }: Cells<'_>,
        other_inline: &[u8],
        other_external: &[Accumulator],
    ) -> Result<(), Overflow> {
        for (_, cell) in &self.cells {
            match *cell {
                Cell::Count(at) => add_count(inline, at, load_count(other_inline, at))?,
                Cell::Sum(at) => add_sum(inline, at, load_sum(other_inline, at))?,
                Cell::Avg(at) => {
                    add_sum(inline, at, load_sum(other_inline, at))?;
                    add_count(inline, at + SUM_BYTES, load_count(other_inline, at + SUM_BYTES))?;
                }
                Cell::NullableSum(at) => {
                    if let Some(sum) = load_nullable_sum(other_inline, at) {
                        add_nullable_sum(inline, at, sum)?;
                    }
                }
                Cell::External(index) => external[index].merge_copy(&other_external[index])?,
            }
        }
        Ok(())
    }

    pub(crate) fn with_accumulator<T>(
        &self,
        group: &Group<'_>,
        position: usize,
        visit: impl FnOnce(&Accumulator) -> T,
    ) -> T {
        let inline = group.inline;
        match self.cells[position].1 {
            Cell::Count(at) => visit(&Accumulator::Count(load_count(inline, at))),
            Cell::Sum(at) => visit(&Accumulator::Sum(load_sum(inline, at))),
            Cell::Avg(at) => visit(&Accumulator::Avg {
                sum: load_sum(inline, at),
                count: load_count(inline, at + SUM_BYTES),
            }),
            Cell::NullableSum(at) => {
                let sum = load_nullable_sum(inline, at);
                visit(&Accumulator::Avg { sum: sum.unwrap_or(0), count: sum.is_some().into() })
            }
            Cell::External(index) => visit(&group.external[index]),
        }
    }

    #[inline]
    pub(super) fn write_group(&self, group: &Group<'_>, out: &mut Vec<u8>) {
        // A session stores its start as one more key, and its last time as one more accumulator.
        let extra = if self.has_sessions { 1 } else { 0 };
        write_signed(if self.has_sessions { 0 } else { group.start_ms.into() }, out);
        write_unsigned(self.keys as u64 + extra, out);
        out.extend_from_slice(group.key);
        if self.has_sessions {
            write_value(&Value::Time(group.start_ms), out);
        }

        write_unsigned(self.cells.len() as u64 + extra, out);
        self.write_accumulators(group, out);
        if self.has_sessions {
            out.push(MAX_TAG);
            write_value(&Value::Time(group.last_ms), out);
        }
    }

    #[inline(always)]
    pub(super) fn write_accumulators(&self, group: &Group<'_>, out: &mut Vec<u8>) {
        for (tag, cell) in &self.cells {
            if !matches!(cell, Cell::External(_)) {
                out.push(*tag);
            }
            match *cell {
                Cell::Count(at) => write_unsigned(load_count(group.inline, at), out),
                Cell::Sum(at) => write_signed(load_sum(group.inline, at), out),
                Cell::Avg(at) => {
                    write_signed(load_sum(group.inline, at), out);
                    write_unsigned(load_count(group.inline, at + SUM_BYTES), out);
                }
                Cell::NullableSum(at) => {
                    let sum = load_nullable_sum(group.inline, at);
                    write_signed(sum.unwrap_or(0), out);
                    write_unsigned(sum.is_some().into(), out);
                }
                Cell::External(index) => write_external(&group.external[index], out),
            }
        }
    }

    /// Takes a group from the front of `bytes`. Returns `None` if it is invalid or has another layout.
    #[inline]
    pub(crate) fn read_group<'a>(&self, bytes: &mut &'a [u8]) -> Option<StoredGroup<'a>> {
        let mut reader = Reader(bytes);
        let extra = if self.has_sessions { 1 } else { 0 };

        let window_start = reader.read_i64()?;
        reader.require(self.keys + extra)?;
        let before = reader;
        for _ in 0..self.keys {
            reader.skip_value()?;
        }
        let key = reader.since(before);
        let start_ms = if self.has_sessions { reader.read_time()? } else { window_start };

        reader.require(self.cells.len() + extra)?;
        let before = reader;
        for (tag, cell) in &self.cells {
            let tagged = reader;
            reader.read_byte().filter(|found| found == tag)?;
            match *cell {
                Cell::Count(_) => _ = reader.read_unsigned()?,
                Cell::Sum(_) => _ = reader.read_signed()?,
                Cell::Avg(_) | Cell::NullableSum(_) => _ = (reader.read_signed()?, reader.read_unsigned()?),
                Cell::External(index) => reader = skip_external(&self.external[index], tagged, reader)?,
            }
        }
        let accumulators = reader.since(before);

        let mut last_ms = start_ms;
        if self.has_sessions {
            reader.require(MAX_TAG.into())?;
            last_ms = reader.read_time()?;
        }

        *bytes = reader.0;
        Some(StoredGroup { start_ms, last_ms, key, accumulators })
    }
}

fn write_external(accumulator: &Accumulator, out: &mut Vec<u8>) {
    if let Accumulator::Distinct(values) = accumulator {
        out.push(DISTINCT_TAG);
        return values.write(out);
    }
    postcard::to_extend(accumulator, out).expect("accumulators always serialize");
}

/// Checks what follows the tag of an accumulator like `kind`, and returns the rest.
/// `tagged` starts at that tag.
fn skip_external<'a>(kind: &Accumulator, tagged: Reader<'a>, mut reader: Reader<'a>) -> Option<Reader<'a>> {
    match kind {
        Accumulator::Min(_) | Accumulator::Max(_) => reader.skip_value()?,
        Accumulator::Distinct(_) => (0..reader.read_unsigned()?).try_for_each(|_| reader.skip_value())?,
        Accumulator::Floats(_) => {
            for _ in 0..reader.read_unsigned()? {
                reader.read_byte()?;
                reader.read_signed()?;
            }
            reader.read_unsigned()?;
        }
        Accumulator::First(_) | Accumulator::Last(_) => {
            if reader.read_bool()? {
                reader.read_i64()?;
                reader.skip_value()?;
            }
        }
        Accumulator::Histogram(_) => {
            for _ in 0..reader.read_unsigned()? {
                reader.skip_value()?;
                reader.read_unsigned()?;
            }
        }
        Accumulator::List(_) => {
            (0..reader.read_unsigned()?.checked_mul(2)?).try_for_each(|_| reader.skip_value())?
        }
        Accumulator::Rows(_) | Accumulator::TopRows(_) => {
            reader.read_unsigned()?;
            if matches!(kind, Accumulator::TopRows(_)) {
                reader.read_bool()?;
            }
            for _ in 0..reader.read_unsigned()?.checked_mul(2)? {
                let length = usize::try_from(reader.read_unsigned()?).ok()?;
                reader.0.split_off(..length)?;
            }
        }
        // These have a bounded size, so they are checked by decoding them.
        Accumulator::Moments(_)
        | Accumulator::Intervals(_)
        | Accumulator::DistinctSketch(_)
        | Accumulator::QuantileSketch(_)
        | Accumulator::MinBy(_)
        | Accumulator::MaxBy(_) => {
            reader.0 = postcard::take_from_bytes::<Accumulator>(tagged.0).ok()?.1;
        }
        Accumulator::Count(_) | Accumulator::Sum(_) | Accumulator::Avg { .. } => return None,
    }
    Some(reader)
}

#[inline]
fn load_count(inline: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(load(inline, at))
}

#[inline]
fn load_sum(inline: &[u8], at: usize) -> i128 {
    i128::from_ne_bytes(load(inline, at))
}

/// The sign bit is stored inverted, so that the zeros of a new group are `i128::MIN`, which stands for no values.
#[inline]
fn load_nullable_sum(inline: &[u8], at: usize) -> Option<i128> {
    let stored = load_sum(inline, at);
    (stored != 0).then_some(stored ^ i128::MIN)
}

#[inline]
fn add_nullable_sum(inline: &mut [u8], at: usize, addend: i128) -> Result<(), Overflow> {
    let sum = load_nullable_sum(inline, at).unwrap_or(0).checked_add(addend);
    let sum = sum.filter(|sum| *sum != i128::MIN).ok_or(Overflow)?;
    store(inline, at, (sum ^ i128::MIN).to_ne_bytes());
    Ok(())
}

#[inline]
fn add_count(inline: &mut [u8], at: usize, count: u64) -> Result<(), Overflow> {
    store(inline, at, load_count(inline, at).checked_add(count).ok_or(Overflow)?.to_ne_bytes());
    Ok(())
}

#[inline]
fn add_sum(inline: &mut [u8], at: usize, addend: i128) -> Result<(), Overflow> {
    store(inline, at, load_sum(inline, at).checked_add(addend).ok_or(Overflow)?.to_ne_bytes());
    Ok(())
}
