//! Scalars: the common Parquet values in typed form, so that a slot need not render and parse them.
//!
//! A scalar means exactly what the rendering of its value means. Values for which that is not evident have none.

use std::ops::Range;

use parquet::data_type::{ByteArray, FixedLenByteArray, Int96};

use super::render::{count_int96_nanos, read_big_endian};
use super::schema::Annotation;

/// The years 1900 to 9999, in days since 1970. They have four digits, and Spark's calendars agree on them.
pub(super) const ORDINARY_DAYS: Range<i64> = -25_567..2_932_897;
const ORDINARY_SECONDS: Range<i64> = ORDINARY_DAYS.start * 86_400..ORDINARY_DAYS.end * 86_400;

/// One value of a declared column.
#[derive(Clone, Copy)]
pub(crate) enum Scalar<'a> {
    Null,
    Bool(bool),
    Int(i64),
    /// A double, which may not be finite.
    Float(f64),
    Decimal {
        unscaled: i128,
        scale: usize,
    },
    /// Days since 1970, in the years 1900 to 9999.
    Date(i32),
    Time(OrdinaryTime),
    /// A string, which may not be UTF-8.
    Text(&'a [u8]),
    /// A string of a dictionary.
    Entry(&'a DictionaryEntry),
    /// The rendering of any other value, or of one that was refused in typed form.
    Rendered(&'a [u8]),
}

/// A string that is known to be UTF-8, with the hash that it adds to a digest.
pub(crate) struct DictionaryEntry {
    pub(crate) text: Box<str>,
    pub(super) hash: u64,
}

/// Consecutive values of one of the most common types, none of which is null.
#[derive(Clone, Copy)]
pub(crate) enum DenseValues<'a> {
    Ints(&'a [i64]),
    /// Each of them is an [`OrdinaryTime`].
    Times {
        ticks: &'a [i64],
        digits: u32,
        is_utc: bool,
    },
    Entries {
        dictionary: &'a [DictionaryEntry],
        indexes: &'a [i32],
    },
}

impl DenseValues<'_> {
    /// Passes each value and its number to `accept`, until that returns `false`. Returns whether it has accepted all.
    /// `accept` should be inlined, so that each type gets a loop that knows it.
    #[inline(always)]
    pub(crate) fn read(self, mut accept: impl FnMut(usize, Scalar<'_>) -> bool) -> bool {
        match self {
            Self::Ints(numbers) => {
                for (row, number) in numbers.iter().enumerate() {
                    if !accept(row, Scalar::Int(*number)) {
                        return false;
                    }
                }
            }
            Self::Times { ticks, digits, is_utc } => {
                for (row, ticks) in ticks.iter().enumerate() {
                    let Some(time) = OrdinaryTime::new((*ticks).into(), digits, is_utc) else { return false };
                    if !accept(row, Scalar::Time(time)) {
                        return false;
                    }
                }
            }
            Self::Entries { dictionary, indexes } => {
                for (row, index) in indexes.iter().enumerate() {
                    if !accept(row, Scalar::Entry(&dictionary[*index as usize])) {
                        return false;
                    }
                }
            }
        }
        true
    }
}

/// A timestamp in the years 1900 to 9999.
#[derive(Clone, Copy)]
pub(crate) struct OrdinaryTime {
    /// Since 1970.
    pub(crate) seconds: i64,
    pub(crate) nanos: u32,
    pub(crate) is_utc: bool,
}

impl OrdinaryTime {
    /// Converts a value of [`DenseValues::Times`]. Counted from 1900, it needs only one unsigned division.
    #[inline(always)]
    pub(super) fn from_dense<const PER_SECOND: u64>(ticks: i64, is_utc: bool) -> Self {
        let elapsed = ticks.wrapping_sub(ORDINARY_SECONDS.start * PER_SECOND.cast_signed()).cast_unsigned();
        let seconds = ORDINARY_SECONDS.start + (elapsed / PER_SECOND).cast_signed();
        let nanos = (elapsed % PER_SECOND) * (1_000_000_000 / PER_SECOND);
        Self { seconds, nanos: nanos as u32, is_utc }
    }

    /// Converts the `ticks` of a second with 3, 6 or 9 `digits`.
    #[inline(always)]
    pub(super) fn new(ticks: i128, digits: u32, is_utc: bool) -> Option<Self> {
        let ticks = i64::try_from(ticks).ok()?;
        // Only a division by a constant is fast.
        let (seconds, nanos) = match digits {
            3 => (ticks.div_euclid(1000), ticks.rem_euclid(1000) * 1_000_000),
            6 => (ticks.div_euclid(1_000_000), ticks.rem_euclid(1_000_000) * 1000),
            _ => (ticks.div_euclid(1_000_000_000), ticks.rem_euclid(1_000_000_000)),
        };
        ORDINARY_SECONDS.contains(&seconds).then_some(Self { seconds, nanos: nanos as u32, is_utc })
    }
}

/// A value of one of Parquet's physical types.
pub(super) trait ToScalar {
    /// Returns `None` if the value must be rendered.
    fn to_scalar(&self, annotation: Annotation) -> Option<Scalar<'_>>;

    /// Returns the form that enters the digest of its row, or `None` if that is its rendering.
    #[inline(always)]
    fn to_digested(&self, annotation: Annotation) -> Option<Scalar<'_>> {
        self.to_scalar(annotation)
    }

    /// Returns values as a whole, if each has a scalar of one common type.
    fn to_dense(_: &[Self], _: Annotation) -> Option<DenseValues<'_>>
    where
        Self: Sized,
    {
        None
    }
}

impl ToScalar for bool {
    fn to_scalar(&self, _: Annotation) -> Option<Scalar<'_>> {
        Some(Scalar::Bool(*self))
    }
}

impl ToScalar for i32 {
    #[inline(always)]
    fn to_scalar(&self, annotation: Annotation) -> Option<Scalar<'_>> {
        match annotation {
            Annotation::Unsigned => Some(Scalar::Int(self.cast_unsigned().into())),
            _ => interpret_integer((*self).into(), annotation),
        }
    }
}

impl ToScalar for i64 {
    #[inline(always)]
    fn to_scalar(&self, annotation: Annotation) -> Option<Scalar<'_>> {
        interpret_integer(*self, annotation)
    }

    fn to_dense(values: &[Self], annotation: Annotation) -> Option<DenseValues<'_>> {
        let (digits, is_utc) = match annotation {
            Annotation::Plain => return Some(DenseValues::Ints(values)),
            Annotation::Timestamp { digits, is_utc } => (digits, is_utc),
            Annotation::SparkTimestamp { digits, .. } => (digits, true),
            _ => return None,
        };

        let per_second = 10_i64.pow(digits);
        let ordinary = ORDINARY_SECONDS.start * per_second..ORDINARY_SECONDS.end.saturating_mul(per_second);
        let is_ordinary = values.iter().all(|ticks| ordinary.contains(ticks));
        is_ordinary.then_some(DenseValues::Times { ticks: values, digits, is_utc })
    }
}

#[inline(always)]
fn interpret_integer(value: i64, annotation: Annotation) -> Option<Scalar<'static>> {
    match annotation {
        Annotation::Plain => Some(Scalar::Int(value)),
        Annotation::Unsigned if value >= 0 => Some(Scalar::Int(value)),
        Annotation::Decimal { scale } => Some(Scalar::Decimal { unscaled: value.into(), scale }),
        Annotation::Date | Annotation::HybridDate if ORDINARY_DAYS.contains(&value) => {
            Some(Scalar::Date(value as i32))
        }
        Annotation::Timestamp { digits, is_utc } => {
            OrdinaryTime::new(value.into(), digits, is_utc).map(Scalar::Time)
        }
        Annotation::SparkTimestamp { digits, .. } => {
            OrdinaryTime::new(value.into(), digits, true).map(Scalar::Time)
        }
        _ => None,
    }
}

impl ToScalar for Int96 {
    fn to_scalar(&self, _: Annotation) -> Option<Scalar<'_>> {
        OrdinaryTime::new(count_int96_nanos(self), 9, true).map(Scalar::Time)
    }
}

/// A single stands for its shortest digits, which are another number than the single itself.
impl ToScalar for f32 {
    fn to_scalar(&self, _: Annotation) -> Option<Scalar<'_>> {
        None
    }

    fn to_digested(&self, _: Annotation) -> Option<Scalar<'_>> {
        Some(Scalar::Float((*self).into()))
    }
}

impl ToScalar for f64 {
    fn to_scalar(&self, _: Annotation) -> Option<Scalar<'_>> {
        Some(Scalar::Float(*self))
    }
}

impl ToScalar for ByteArray {
    #[inline]
    fn to_scalar(&self, annotation: Annotation) -> Option<Scalar<'_>> {
        match annotation {
            Annotation::Plain => Some(Scalar::Text(self.data())),
            Annotation::Decimal { scale } => {
                Some(Scalar::Decimal { unscaled: read_big_endian(self.data()).ok()?, scale })
            }
            _ => None,
        }
    }
}

impl ToScalar for FixedLenByteArray {
    fn to_scalar(&self, annotation: Annotation) -> Option<Scalar<'_>> {
        ByteArray::to_scalar(self, annotation)
    }
}
