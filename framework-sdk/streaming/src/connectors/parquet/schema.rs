//! Parquet schemas: finds declared columns, and interprets logical types and the converted types that preceded them.

use std::io;

use parquet::basic::{ConvertedType, LogicalType, TimeUnit, Type as PhysicalType};
use parquet::schema::types::{ColumnDescriptor, SchemaDescriptor};

use super::invalid_data;
use crate::language::value::Type;

/// The scale of Arrow's widest decimal.
const MAX_SCALE: usize = 76;
/// Maximum number of a file's columns that an error lists.
const MAX_LISTED_COLUMNS: usize = 30;

/// How the physical values of a column are to be interpreted. `digits` are those of a second's fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Annotation {
    Plain,
    Unsigned,
    Decimal { scale: usize },
    Date,
    TimeOfDay { digits: u32 },
    Timestamp { digits: u32, is_utc: bool },
    Uuid,
}

impl Annotation {
    /// Returns `None` for lists, maps and the other types that no column type can hold.
    fn of(column: &ColumnDescriptor) -> Option<Self> {
        let digits = |unit: &TimeUnit| match unit {
            TimeUnit::MILLIS => 3,
            TimeUnit::MICROS => 6,
            TimeUnit::NANOS => 9,
        };
        if column.max_rep_level() > 0 {
            return None;
        }

        // The library derives the converted type from the logical type where there is an equivalent.
        Some(match (column.logical_type_ref(), column.converted_type()) {
            (Some(LogicalType::Timestamp(time)), _) => {
                Self::Timestamp { digits: digits(&time.unit), is_utc: time.is_adjusted_to_u_t_c }
            }
            (Some(LogicalType::Time(time)), _) => Self::TimeOfDay { digits: digits(&time.unit) },
            (Some(LogicalType::Uuid), _) => Self::Uuid,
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
        (Annotation::Date | Annotation::Timestamp { .. }, _) | (_, PhysicalType::INT96) => Type::Time,
        (Annotation::Decimal { scale: 0 }, _) => Type::Int,
        (Annotation::Decimal { .. }, _) => Type::Decimal,
        (Annotation::Plain, PhysicalType::FIXED_LEN_BYTE_ARRAY) => return None,
        (Annotation::TimeOfDay { .. }, _)
        | (_, PhysicalType::BYTE_ARRAY | PhysicalType::FIXED_LEN_BYTE_ARRAY) => Type::Text,
        (_, PhysicalType::BOOLEAN) => Type::Bool,
        (_, PhysicalType::INT32 | PhysicalType::INT64) => Type::Int,
        (_, PhysicalType::FLOAT | PhysicalType::DOUBLE) => Type::Float,
    })
}

/// Returns the dotted name of a leaf column. The leaves of a list or map have the name of that list or map.
pub(super) fn column_name(schema: &SchemaDescriptor, leaf: usize) -> String {
    let column = schema.column(leaf);
    let mut node = schema.root_schema();
    let mut parts = Vec::new();
    for part in column.path().parts() {
        parts.push(part.as_str());
        let is_struct = |field: &parquet::schema::types::Type| {
            field.is_group() && field.get_basic_info().converted_type() == ConvertedType::NONE
        };
        match node.get_fields().iter().find(|field| field.name() == part && is_struct(field)) {
            Some(field) => node = field,
            None => break,
        }
    }

    if column.max_rep_level() > 0 { parts.join(".") } else { column.path().string() }
}

/// Finds a declared column among `names`, those of all leaves. An exact match precedes one in another letter case.
///
/// # Errors
/// If there is no such column, there are several, or its type cannot be read.
pub(super) fn find_column(
    schema: &SchemaDescriptor,
    names: &[String],
    name: &str,
) -> io::Result<(usize, Annotation)> {
    let mut leaves: Vec<usize> = (0..names.len()).filter(|leaf| names[*leaf] == name).collect();
    if leaves.is_empty() {
        let folded = name.trim().to_lowercase();
        leaves.extend((0..names.len()).filter(|leaf| names[*leaf].trim().to_lowercase() == folded));
    }

    let Some(&leaf) = leaves.first() else {
        let mut listed: Vec<_> = names.iter().map(|name| format!("`{}`", name.escape_debug())).collect();
        listed.dedup();
        if listed.len() > MAX_LISTED_COLUMNS {
            listed.truncate(MAX_LISTED_COLUMNS);
            listed.push("…".to_owned());
        }
        let listed = listed.join(", ");
        return Err(invalid_data(format!(
            "it has no column `{name}`, only {listed}; correct `source.columns`"
        )));
    };

    let column = schema.column(leaf);
    let Some(annotation) = Annotation::of(&column) else {
        let kind = match column.logical_type_ref() {
            _ if column.max_rep_level() > 0 => "list or map".to_owned(),
            Some(logical) => format!("{logical:?}"),
            None => column.converted_type().to_string(),
        };
        return Err(invalid_data(format!(
            "column `{name}` has an unsupported Parquet type ({kind}); remove it from `source.columns`"
        )));
    };

    if leaves.len() > 1 {
        return Err(invalid_data(format!("it has several columns named `{name}`; give them distinct names")));
    }
    Ok((leaf, annotation))
}
