//! Decoder for repetition levels, which are in Parquet's hybrid of run-length encoding and bit packing.

use std::io;

use bytes::Bytes;

use super::corrupt;

/// A sequence of levels in one encoding.
#[derive(Clone, Copy)]
enum Run {
    Repeated(u16),
    /// The position of the next level, in bits.
    Packed(u64),
}

/// The levels of one page, decoded one at a time.
pub(super) struct LevelDecoder {
    data: Bytes,
    max_level: i16,
    /// Bits of each level.
    width: u64,
    left_in_page: u32,
    run: Run,
    left_in_run: u64,
    /// The position of the next run's header, in bits.
    next_run: u64,
}

impl LevelDecoder {
    pub(super) fn new(data: Bytes, max_level: i16, count: u32) -> Self {
        let width = (i16::BITS - max_level.leading_zeros()).into();
        Self {
            data,
            max_level,
            width,
            left_in_page: count,
            run: Run::Repeated(0),
            left_in_run: 0,
            next_run: 0,
        }
    }

    /// Returns `None` after the last level of the page.
    pub(super) fn next_level(&mut self) -> io::Result<Option<i16>> {
        if self.left_in_page == 0 {
            return Ok(None);
        }
        self.left_in_page -= 1;
        self.decode().map(Some).ok_or_else(|| corrupt("a list has invalid repetition levels"))
    }

    fn decode(&mut self) -> Option<i16> {
        while self.left_in_run == 0 {
            self.begin_run()?;
        }
        self.left_in_run -= 1;

        let level = match self.run {
            Run::Repeated(level) => level,
            Run::Packed(at) => {
                self.run = Run::Packed(at + self.width);
                self.read_bits(at, self.width)?
            }
        };
        i16::try_from(level).ok().filter(|level| *level <= self.max_level)
    }

    fn begin_run(&mut self) -> Option<()> {
        let header = self.read_header()?;
        let start = self.next_run;
        if header & 1 == 1 {
            self.left_in_run = (header >> 1) * 8;
            self.run = Run::Packed(start);
            self.next_run += self.left_in_run * self.width;
        } else {
            let bits = self.width.next_multiple_of(8);
            self.left_in_run = header >> 1;
            self.run = Run::Repeated(self.read_bits(start, bits)?);
            self.next_run += bits;
        }
        Some(())
    }

    /// Reads a varint of at most five bytes.
    fn read_header(&mut self) -> Option<u64> {
        let mut header = 0;
        for shift in [0, 7, 14, 21, 28] {
            let byte = *self.data.get(usize::try_from(self.next_run / 8).ok()?)?;
            self.next_run += 8;
            header |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(header);
            }
        }
        None
    }

    /// Reads at most 16 bits, the least significant first.
    fn read_bits(&self, start: u64, count: u64) -> Option<u16> {
        (0..count).try_fold(0, |number, index| {
            let at = start + index;
            let byte = self.data.get(usize::try_from(at / 8).ok()?)?;
            Some(number | (u16::from((byte >> (at % 8)) & 1) << index))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(data: &'static [u8], max_level: i16, count: u32) -> io::Result<Vec<i16>> {
        let mut decoder = LevelDecoder::new(Bytes::from_static(data), max_level, count);
        std::iter::from_fn(|| decoder.next_level().transpose()).collect()
    }

    #[test]
    fn packed_and_repeated_runs_alternate() {
        let data = &[0b11, 0b1000_1000, 0b1100_0110, 0b1111_1010, 0b110, 5];
        assert_eq!(decode(data, 7, 11).unwrap(), [0, 1, 2, 3, 4, 5, 6, 7, 5, 5, 5]);
        assert_eq!(decode(data, 7, 2).unwrap(), [0, 1]);
    }

    #[test]
    fn missing_and_excessive_levels_are_errors() {
        assert!(decode(&[0b100, 1], 1, 3).is_err());
        assert!(decode(&[0b100, 2], 1, 1).is_err());
        assert!(decode(&[0xff; 9], 1, 1).is_err());
    }
}
