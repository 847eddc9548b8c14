//! Packed rows, in which a slot keeps its input while the driver decides, and the set of the duplicates among them.
//!
//! A packed row is the postcard encoding of its time and its values.

use bytes::Bytes;

use crate::language::value::Value;
use crate::operators::groups::encoding::{Reader, write_signed, write_unsigned, write_value};

#[inline]
pub(crate) fn pack_row(time: i64, row: &[Value], out: &mut Vec<u8>) {
    write_signed(time.into(), out);
    write_unsigned(row.len() as u64, out);
    for value in row {
        write_value(value, out);
    }
}

/// Reads packed rows in order. Each method returns `None` at their end.
pub(crate) struct RowReader<'a> {
    reader: Reader<'a>,
    /// Reused, with the allocations of its texts.
    row: Vec<Value>,
}

impl<'a> RowReader<'a> {
    /// `packed` must come from [`pack_row`], or have passed [`Self::count_rows`].
    pub(crate) fn new(packed: &'a [u8]) -> Self {
        Self { reader: Reader(packed), row: Vec::new() }
    }

    /// Returns the number of rows, or `None` if one is invalid.
    pub(crate) fn count_rows(packed: &[u8]) -> Option<usize> {
        let mut rows = RowReader::new(packed);
        let mut count = 0;
        while !rows.reader.0.is_empty() {
            rows.skip_row()?;
            count += 1;
        }
        Some(count)
    }

    #[inline]
    pub(crate) fn read_row(&mut self) -> Option<(i64, &[Value])> {
        let time = self.reader.read_i64()?;
        let width = usize::try_from(self.reader.read_unsigned()?).ok()?;
        self.row.resize(width, Value::Null);
        for value in &mut self.row {
            self.reader.read_value()?.assign_to(value);
        }
        Some((time, &self.row))
    }

    #[inline]
    pub(crate) fn skip_row(&mut self) -> Option<()> {
        self.reader.read_i64()?;
        (0..self.reader.read_unsigned()?).try_for_each(|_| self.reader.skip_value())
    }
}

/// A bit for each row of a slot, which is set if the row is a duplicate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Duplicates(pub(crate) Bytes);

impl Duplicates {
    /// `positions` are those of the duplicates among `rows` rows.
    pub(crate) fn new(rows: usize, positions: impl IntoIterator<Item = usize>) -> Self {
        let mut bits = vec![0; rows.div_ceil(8)];
        for position in positions {
            bits[position / 8] |= 1 << (position % 8);
        }
        Self(bits.into())
    }

    /// Returns whether this has the size for so many rows.
    pub(crate) fn covers(&self, rows: usize) -> bool {
        self.0.len() == rows.div_ceil(8)
    }

    #[inline]
    pub(crate) fn contains(&self, position: usize) -> bool {
        self.0[position / 8] & (1 << (position % 8)) != 0
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.iter().map(|byte| u64::from(byte.count_ones())).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_packed_as_releases_read_and_write_them() {
        let rows = [
            (i64::MIN, vec![Value::Text("é".into()), Value::Null, Value::Decimal(i128::MIN)]),
            (7, vec![Value::Null, Value::Json("[1]".into()), Value::Bool(true)]),
        ];
        let mut packed = Vec::new();
        for (time, row) in &rows {
            pack_row(*time, row, &mut packed);
        }
        assert_eq!(packed, postcard::to_vec(&rows).unwrap());
        assert_eq!(RowReader::count_rows(&packed), Some(2));
        assert_eq!(RowReader::count_rows(&packed[..packed.len() - 1]), None);

        let mut reader = RowReader::new(&packed);
        for (time, row) in &rows {
            assert_eq!(reader.read_row(), Some((*time, row.as_slice())));
        }
        assert_eq!(reader.read_row(), None);
    }
}
