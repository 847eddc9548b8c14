//! The types of leaf columns: interprets logical types, the converted types that preceded them, and Spark's calendars.

use parquet::basic::{ConvertedType, LogicalType, TimeUnit, Type as PhysicalType};
use parquet::file::metadata::FileMetaData;
use parquet::schema::types::ColumnDescriptor;

use crate::language::job::{Correction, Rules};
use crate::language::value::Type;

/// The scale of Arrow's widest decimal.
const MAX_SCALE: usize = 76;

/// How the physical values of a column are to be interpreted. `digits` are those of a second's fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Annotation {
    Plain,
    Unsigned,
    Decimal {
        scale: usize,
    },
    Date,
    TimeOfDay {
        digits: u32,
    },
    Timestamp {
        digits: u32,
        is_utc: bool,
    },
    Uuid,
    Float16,
    Interval,
    /// A date in Spark's legacy calendar.
    HybridDate,
    SparkTimestamp {
        digits: u32,
        calendar: Calendar,
    },
}

impl Annotation {
    /// Returns `None` for the types that no column type can hold.
    pub(super) fn of(column: &ColumnDescriptor) -> Option<Self> {
        let digits = |unit: &TimeUnit| match unit {
            TimeUnit::MILLIS => 3,
            TimeUnit::MICROS => 6,
            TimeUnit::NANOS => 9,
        };

        // The library derives the converted type from the logical type where there is an equivalent.
        Some(match (column.logical_type_ref(), column.converted_type()) {
            (Some(LogicalType::Timestamp(time)), _) => {
                Self::Timestamp { digits: digits(&time.unit), is_utc: time.is_adjusted_to_u_t_c }
            }
            (Some(LogicalType::Time(time)), _) => Self::TimeOfDay { digits: digits(&time.unit) },
            (Some(LogicalType::Uuid), _) => Self::Uuid,
            (Some(LogicalType::Float16), _) => Self::Float16,
            (_, ConvertedType::INTERVAL) => Self::Interval,
            (_, ConvertedType::TIMESTAMP_MILLIS) => Self::Timestamp { digits: 3, is_utc: true },
            (_, ConvertedType::TIMESTAMP_MICROS) => Self::Timestamp { digits: 6, is_utc: true },
            (_, ConvertedType::TIME_MILLIS) => Self::TimeOfDay { digits: 3 },
            (_, ConvertedType::TIME_MICROS) => Self::TimeOfDay { digits: 6 },
            (_, ConvertedType::DATE) => Self::Date,
            (_, ConvertedType::DECIMAL) => Self::Decimal {
                scale: usize::try_from(column.type_scale()).ok().filter(|scale| *scale <= MAX_SCALE)?,
            },
            (_, ConvertedType::UINT_8 | ConvertedType::UINT_16)
            | (_, ConvertedType::UINT_32 | ConvertedType::UINT_64) => Self::Unsigned,
            (
                _,
                ConvertedType::INT_8 | ConvertedType::INT_16 | ConvertedType::INT_32 | ConvertedType::INT_64,
            )
            | (_, ConvertedType::UTF8 | ConvertedType::ENUM | ConvertedType::JSON)
            | (None | Some(LogicalType::Unknown), ConvertedType::NONE) => Self::Plain,
            _ => return None,
        })
    }
}

/// Returns the type that corresponds to a Parquet column, or `None` if there is none.
pub(super) fn natural_type(column: &ColumnDescriptor) -> Option<Type> {
    Some(match (Annotation::of(column)?, column.physical_type()) {
        _ if column.converted_type() == ConvertedType::JSON => Type::Json,
        (Annotation::Date, _) => Type::Date,
        (Annotation::Timestamp { digits: 3, .. }, _) => Type::Time,
        (Annotation::Timestamp { .. }, _) | (_, PhysicalType::INT96) => Type::TimeMicros,
        (Annotation::Float16, _) => Type::Float,
        (Annotation::Interval, _) => Type::Interval,
        (Annotation::Decimal { scale: 0 }, _) => Type::Int,
        (Annotation::Decimal { scale: scale @ 7..=18 }, _) => Type::with_scale(scale.try_into().ok()?),
        (Annotation::Decimal { .. }, _) => Type::Decimal,
        (Annotation::Plain, PhysicalType::FIXED_LEN_BYTE_ARRAY) => return None,
        (Annotation::TimeOfDay { .. }, _)
        | (_, PhysicalType::BYTE_ARRAY | PhysicalType::FIXED_LEN_BYTE_ARRAY) => Type::Text,
        (_, PhysicalType::BOOLEAN) => Type::Bool,
        (_, PhysicalType::INT32 | PhysicalType::INT64) => Type::Int,
        (_, PhysicalType::FLOAT | PhysicalType::DOUBLE) => Type::Float,
    })
}

/// The calendar of the times in a file. Spark before 3.0, and later on request, counts the days before 1582 in the
/// Julian calendar, and applies other zone offsets before 1900.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Calendar {
    Gregorian,
    /// The writer's zone was UTC, so only the days differ.
    HybridInUtc,
    /// The writer's zone is another one, or unknown.
    Hybrid,
}

/// The calendars of a file that Spark wrote. The default is that of any other file.
#[derive(Clone, Copy, Default)]
pub(super) struct Calendars {
    dates_and_times: Option<Calendar>,
    int96: Option<Calendar>,
}

impl Calendars {
    /// Interprets the keys that Spark adds to a footer. Older rules ignore them.
    pub(super) fn of(metadata: &FileMetaData, rules: Rules) -> Self {
        let find = |name: &str| {
            let mut entries = metadata.key_value_metadata().into_iter().flatten();
            let entry = entries.find(|entry| entry.key.strip_prefix("org.apache.spark.") == Some(name))?;
            Some(entry.value.as_deref().unwrap_or_default())
        };
        let Some(version) = find("version") else { return Self::default() };
        if !rules.applies(Correction::ParquetValues) {
            return Self::default();
        }

        let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
        let version = [numbers.next().flatten().unwrap_or(u32::MAX), numbers.next().flatten().unwrap_or(0)];
        let is_utc = matches!(find("timeZone"), Some("UTC" | "Etc/UTC" | "GMT" | "Etc/GMT" | "Z" | "+00:00"));
        let choose = |is_hybrid| match (is_hybrid, is_utc) {
            (false, _) => Calendar::Gregorian,
            (true, true) => Calendar::HybridInUtc,
            (true, false) => Calendar::Hybrid,
        };
        Self {
            dates_and_times: Some(choose(version < [3, 0] || find("legacyDateTime").is_some())),
            int96: Some(choose(version < [3, 1] || find("legacyINT96").is_some())),
        }
    }

    /// Returns the annotation of a column in this file.
    pub(super) fn apply(self, annotation: Annotation, physical: PhysicalType) -> Annotation {
        let calendar = if physical == PhysicalType::INT96 { self.int96 } else { self.dates_and_times };
        match (annotation, calendar) {
            (_, Some(calendar)) if physical == PhysicalType::INT96 => {
                Annotation::SparkTimestamp { digits: 9, calendar }
            }
            (_, None | Some(Calendar::Gregorian)) => annotation,
            (Annotation::Date, _) => Annotation::HybridDate,
            (Annotation::Timestamp { digits, is_utc: true }, Some(calendar)) => {
                Annotation::SparkTimestamp { digits, calendar }
            }
            _ => annotation,
        }
    }
}
