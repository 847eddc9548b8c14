//! Parquet writer: row groups of optional, typed columns. The same rows always give the same bytes.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::{Compression, LogicalType, Repetition, TimeUnit, Type as PhysicalType};
use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FixedLenByteArrayType, Int32Type, Int64Type,
};
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{
    DEFAULT_DICTIONARY_PAGE_SIZE_LIMIT, WriterProperties, WriterPropertiesBuilder,
};
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::types::{ColumnPath, Type as SchemaNode};

use crate::language::job::SinkCompression;
use crate::language::value::{Column, Type, Value, scaled_decimal};

/// The most that Spark and DuckDB read. A sum can exceed the 18 digits of a decimal in the input.
const DECIMAL_PRECISION: i32 = 38;
/// Number of values of a column that are encoded at a time.
const ENCODE_ROWS: usize = 1024;
/// A dictionary may always grow to this size.
const MIN_DICTIONARY_BYTES: usize = 64 << 10;

/// Begins a buffered text. Its length in four bytes and its bytes follow, which the encoder can use in place.
const TEXT_TAG: u8 = 0;
/// Begins a buffered integer or time, which follows in eight bytes.
const INTEGER_TAG: u8 = 1;
/// Begins any other buffered value, which follows in postcard.
const VALUE_TAG: u8 = 2;

/// The rows of one file, by column. They are serialized, which takes a fraction of the memory of [`Value`]s.
#[derive(Debug, Default)]
pub(crate) struct ColumnBuffers(Vec<Vec<u8>>);

impl ColumnBuffers {
    pub(crate) fn push(&mut self, row: &[Value]) {
        self.0.resize_with(row.len(), Vec::new);
        for (value, buffer) in row.iter().zip(&mut self.0) {
            match value {
                Value::Text(text) | Value::Json(text) if u32::try_from(text.len()).is_ok() => {
                    let [a, b, c, d] = (text.len() as u32).to_le_bytes();
                    buffer.extend_from_slice(&[TEXT_TAG, a, b, c, d]);
                    buffer.extend_from_slice(text.as_bytes());
                }
                Value::Int(number) | Value::Time(number) | Value::TimeMicros(number) => {
                    buffer.push(INTEGER_TAG);
                    buffer.extend_from_slice(&number.to_le_bytes());
                }
                _ => {
                    buffer.push(VALUE_TAG);
                    postcard::to_extend(value, buffer).expect("a value always serializes into memory");
                }
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(Vec::len).sum()
    }
}

/// Returns the content of a file with these rows, of which there must be at least one.
///
/// # Errors
/// `Unsupported`, which no restart fixes, if a value does not fit its column, like an integer sum beyond 64 bits.
pub(crate) fn write_file(
    columns: &[Column],
    rows: &ColumnBuffers,
    compression: SinkCompression,
) -> io::Result<Vec<u8>> {
    // A dictionary of mostly distinct values saves no space, and takes longer than all the rest of the encoding.
    let mut properties = WriterProperties::builder();
    for (column, buffer) in columns.iter().zip(&rows.0) {
        let limit = (buffer.len() / 8).clamp(MIN_DICTIONARY_BYTES, DEFAULT_DICTIONARY_PAGE_SIZE_LIMIT);
        properties = properties
            .set_column_dictionary_page_size_limit(ColumnPath::new(vec![column.name.clone()]), limit);
    }

    let mut file = begin_file(columns, compression, properties)?;
    write_row_group(&mut file, columns, rows)?;
    Ok(file.into_inner()?)
}

/// A file that is being written, in memory.
pub(crate) struct ParquetWriter {
    file: SerializedFileWriter<Vec<u8>>,
    columns: Vec<Column>,
}

impl ParquetWriter {
    pub(crate) fn new(columns: &[Column], compression: SinkCompression) -> io::Result<Self> {
        Ok(Self {
            file: begin_file(columns, compression, WriterProperties::builder())?,
            columns: columns.to_vec(),
        })
    }

    /// Adds at least one row. Fails like [`write_file`].
    pub(crate) fn add_row_group(&mut self, rows: &ColumnBuffers) -> io::Result<()> {
        write_row_group(&mut self.file, &self.columns, rows)
    }

    /// Returns the size of the file without its footer.
    pub(crate) fn bytes(&self) -> usize {
        self.file.bytes_written()
    }

    pub(crate) fn finish(self) -> io::Result<Vec<u8>> {
        Ok(self.file.into_inner()?)
    }
}

fn begin_file(
    columns: &[Column],
    compression: SinkCompression,
    properties: WriterPropertiesBuilder,
) -> io::Result<SerializedFileWriter<Vec<u8>>> {
    let fields = columns.iter().map(|column| describe_column(column).map(Arc::new));
    let schema = SchemaNode::group_type_builder("schema").with_fields(fields.collect::<Result<_, _>>()?);
    let properties =
        properties.set_key_value_metadata(declare_calendar(columns)).set_compression(match compression {
            SinkCompression::None => Compression::UNCOMPRESSED,
            SinkCompression::Gzip => Compression::GZIP(Default::default()),
            SinkCompression::Zstd => Compression::ZSTD(Default::default()),
        });
    Ok(SerializedFileWriter::new(Vec::new(), Arc::new(schema.build()?), Arc::new(properties.build()))?)
}

fn write_row_group(
    file: &mut SerializedFileWriter<Vec<u8>>,
    columns: &[Column],
    rows: &ColumnBuffers,
) -> io::Result<()> {
    let mut group = file.next_row_group()?;
    for (column, buffer) in columns.iter().zip(&rows.0) {
        let Some(writer) = group.next_column()? else { break };
        match column.kind {
            Type::Text | Type::Json => write_texts(writer, column, buffer),
            Type::Interval => write_column::<ByteArrayType>(writer, column, buffer, |value| match value {
                Value::Interval(interval) => Some(interval.to_portable_text().into_bytes().into()),
                _ => None,
            }),
            Type::Date => write_column::<Int32Type>(writer, column, buffer, |value| match value {
                Value::Date(days) => Some(days),
                _ => None,
            }),
            Type::Int | Type::Time | Type::TimeMicros => write_integers(writer, column, buffer),
            Type::Bool => write_column::<BoolType>(writer, column, buffer, |value| match value {
                Value::Bool(flag) => Some(flag),
                _ => None,
            }),
            Type::Decimal | scaled_decimal!() => {
                write_column::<FixedLenByteArrayType>(writer, column, buffer, |value| {
                    let units = match value {
                        Value::ScaledDecimal { units, .. } => units,
                        other => other.millionths()?,
                    };
                    let fits = units.unsigned_abs() < 10_u128.pow(DECIMAL_PRECISION.unsigned_abs());
                    fits.then(|| units.to_be_bytes().to_vec().into())
                })
            }
            Type::Float => write_column::<DoubleType>(writer, column, buffer, |value| value.to_f64()),
        }?;
    }

    group.close()?;
    Ok(())
}

/// Spark 3 refuses dates before 1582 and times before 1900, unless a file names a version of Spark that uses the
/// Gregorian calendar for them.
fn declare_calendar(columns: &[Column]) -> Option<Vec<KeyValue>> {
    let has_times = columns.iter().any(|column| column.kind.is_time_or_date());
    has_times.then(|| vec![KeyValue::new("org.apache.spark.version".to_owned(), "3.1.0".to_owned())])
}

fn describe_column(column: &Column) -> Result<SchemaNode, ParquetError> {
    let node = |physical, logical| {
        SchemaNode::primitive_type_builder(&column.name, physical).with_logical_type(logical)
    };
    let node = match column.kind {
        // Parquet's own interval has no sign and no microseconds, and Spark refuses a file that has one.
        Type::Text | Type::Interval => node(PhysicalType::BYTE_ARRAY, Some(LogicalType::String)),
        Type::Json => node(PhysicalType::BYTE_ARRAY, Some(LogicalType::Json)),
        Type::Int => node(PhysicalType::INT64, None),
        Type::Bool => node(PhysicalType::BOOLEAN, None),
        Type::Float => node(PhysicalType::DOUBLE, None),
        Type::Time => node(PhysicalType::INT64, Some(LogicalType::timestamp(true, TimeUnit::MILLIS))),
        Type::TimeMicros => node(PhysicalType::INT64, Some(LogicalType::timestamp(true, TimeUnit::MICROS))),
        Type::Date => node(PhysicalType::INT32, Some(LogicalType::Date)),
        Type::Decimal | scaled_decimal!() => node(
            PhysicalType::FIXED_LEN_BYTE_ARRAY,
            Some(LogicalType::decimal(column.kind.places().cast_signed(), DECIMAL_PRECISION)),
        )
        .with_length(16)
        .with_precision(DECIMAL_PRECISION)
        .with_scale(column.kind.places().cast_signed()),
    };
    node.with_repetition(Repetition::OPTIONAL).build()
}

fn write_column<T: DataType>(
    mut writer: SerializedColumnWriter<'_>,
    column: &Column,
    mut buffer: &[u8],
    convert: fn(Value) -> Option<T::T>,
) -> io::Result<()> {
    let mut levels = Vec::new();
    let mut values = Vec::new();
    while !buffer.is_empty() {
        let value = take_value(&mut buffer).ok_or_else(|| out_of_range(column))?;
        if value.is_null() {
            levels.push(0);
        } else {
            levels.push(1);
            values.push(convert(value).ok_or_else(|| out_of_range(column))?);
        }

        if levels.len() == ENCODE_ROWS || buffer.is_empty() {
            writer.typed::<T>().write_batch(&values, Some(&levels), None)?;
            levels.clear();
            values.clear();
        }
    }
    Ok(writer.close()?)
}

/// Like [`write_column`], but makes no [`Value`] of a number.
fn write_integers(
    mut writer: SerializedColumnWriter<'_>,
    column: &Column,
    mut buffer: &[u8],
) -> io::Result<()> {
    let mut levels = Vec::new();
    let mut values = Vec::new();
    while !buffer.is_empty() {
        if let Some(number) = take_integer(&mut buffer) {
            levels.push(1);
            values.push(number);
        } else {
            take_value(&mut buffer).filter(Value::is_null).ok_or_else(|| out_of_range(column))?;
            levels.push(0);
        }

        if levels.len() == ENCODE_ROWS || buffer.is_empty() {
            writer.typed::<Int64Type>().write_batch(&values, Some(&levels), None)?;
            levels.clear();
            values.clear();
        }
    }
    Ok(writer.close()?)
}

/// Like [`write_column`], but with one allocation for many texts.
fn write_texts(mut writer: SerializedColumnWriter<'_>, column: &Column, mut buffer: &[u8]) -> io::Result<()> {
    let mut levels = Vec::new();
    let mut spans: Vec<Range<usize>> = Vec::new();
    while !buffer.is_empty() {
        let step = buffer;
        while levels.len() < ENCODE_ROWS && !buffer.is_empty() {
            if let [TEXT_TAG, a, b, c, d, ref rest @ ..] = *buffer {
                let start = step.len() - rest.len();
                let length = u32::from_le_bytes([a, b, c, d]) as usize;
                spans.push(start..start + length);
                levels.push(1);
                buffer = &rest[length..];
            } else {
                take_value(&mut buffer).filter(Value::is_null).ok_or_else(|| out_of_range(column))?;
                levels.push(0);
            }
        }

        let bytes = Bytes::copy_from_slice(&step[..step.len() - buffer.len()]);
        let values: Vec<ByteArray> = spans.drain(..).map(|span| bytes.slice(span).into()).collect();
        writer.typed::<ByteArrayType>().write_batch(&values, Some(&levels), None)?;
        levels.clear();
    }
    Ok(writer.close()?)
}

#[inline]
fn take_integer(buffer: &mut &[u8]) -> Option<i64> {
    let (bytes, rest) = buffer.strip_prefix(&[INTEGER_TAG])?.split_first_chunk()?;
    *buffer = rest;
    Some(i64::from_le_bytes(*bytes))
}

/// Takes the first value of a buffer, unless it is a text. A time becomes an integer.
#[inline]
fn take_value(buffer: &mut &[u8]) -> Option<Value> {
    if let Some(number) = take_integer(buffer) {
        return Some(Value::Int(number));
    }

    let (value, rest) = postcard::take_from_bytes(buffer.strip_prefix(&[VALUE_TAG])?).ok()?;
    *buffer = rest;
    Some(value)
}

fn out_of_range(Column { name, kind }: &Column) -> io::Error {
    let message = format!(
        "a value of column `{name}` does not fit a Parquet {kind}; \
         compute the column as a float, or choose another `sink.format`"
    );
    io::Error::new(io::ErrorKind::Unsupported, message)
}
