//! Conversion of staged fields for the target's column types: local times, whole numbers and arrays.
//!
//! Executors stage rows without knowing the table, so the driver converts them as it loads them. A field that cannot
//! be converted stays as it is, and the server rejects its row.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::copy_text::unescape;
use crate::connectors::sink::format::write_copy_text;
use crate::language::job::{UNCHANGED_ARRAY, UNCHANGED_VALUE};
use crate::language::time::{Zone, write_rfc3339_us};
use crate::language::value::{Column, Type, Value, scaled_decimal};

/// PostgreSQL's limit.
const MAX_DIMENSIONS: usize = 6;

/// The type of a column of the target. A domain counts as its base type.
#[derive(Clone, Copy)]
pub(super) struct TargetType {
    /// For an array, that of its elements.
    pub(super) scalar: ScalarType,
    pub(super) is_array: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScalarType {
    Integer,
    /// Without a time zone.
    Timestamp,
    /// `timestamptz`.
    Instant,
    Json,
    Other,
}

impl TargetType {
    /// Identifies a type by its output function, and by that of its elements if it has any.
    pub(super) fn identify(output: &str, element_output: &str) -> Self {
        let is_array = output == "array_out";
        let scalar = match if is_array { element_output } else { output } {
            "int2out" | "int4out" | "int8out" => ScalarType::Integer,
            "timestamp_out" => ScalarType::Timestamp,
            "timestamptz_out" => ScalarType::Instant,
            "json_out" | "jsonb_out" => ScalarType::Json,
            _ => ScalarType::Other,
        };
        Self { scalar, is_array }
    }

    /// Returns whether a job's column of this `kind` puts times into a type without a zone.
    pub(super) fn drops_zone(self, kind: Type) -> bool {
        self.scalar == ScalarType::Timestamp
            && if self.is_array { kind == Type::Json } else { kind.is_time() }
    }
}

/// Converts rows in the text format of `COPY`.
#[derive(Clone, Default)]
pub(super) struct RowConverter {
    /// By position in a staged row.
    fields: BTreeMap<usize, FieldConverter>,
}

#[derive(Clone)]
struct FieldConverter {
    target: TargetType,
    zone: Option<Zone>,
    /// Whether a field can be [`UNCHANGED_VALUE`].
    is_mirror: bool,
}

impl RowConverter {
    /// `zones` has the `timestamp` columns that hold local times.
    pub(super) fn new(
        columns: &[Column],
        types: &BTreeMap<String, TargetType>,
        zones: &BTreeMap<String, Zone>,
        is_mirror: bool,
    ) -> Self {
        let mut fields = BTreeMap::new();
        for (position, Column { name, kind }) in columns.iter().enumerate() {
            let Some(&target) = types.get(name) else { continue };
            let zone = if target.drops_zone(*kind) { zones.get(name).cloned() } else { None };
            let is_converted = match kind {
                Type::Json if target.is_array => true,
                Type::Json | Type::Float | Type::Decimal | scaled_decimal!() => {
                    target.scalar == ScalarType::Integer && !target.is_array
                }
                _ => zone.is_some(),
            };
            if is_converted {
                fields.insert(position, FieldConverter { target, zone, is_mirror });
            }
        }
        Self { fields }
    }

    pub(super) fn convert_field<'a>(&self, position: usize, field: &'a str) -> Cow<'a, str> {
        let converted = self.fields.get(&position).and_then(|converter| converter.convert(field));
        converted.map_or(Cow::Borrowed(field), Cow::Owned)
    }

    pub(super) fn convert_line<'a>(&self, line: &'a str) -> Cow<'a, str> {
        if self.fields.is_empty() {
            return Cow::Borrowed(line);
        }

        let fields =
            line.split('\t').enumerate().map(|(position, field)| self.convert_field(position, field));
        Cow::Owned(Vec::from_iter(fields).join("\t"))
    }

    /// Returns the rows that end in `chunk`. `partial` keeps the start of a line that the next chunk continues.
    pub(super) fn convert_chunk<'a>(&self, chunk: &'a [u8], partial: &mut Vec<u8>) -> Cow<'a, [u8]> {
        if self.fields.is_empty() {
            return Cow::Borrowed(chunk);
        }

        let mut converted = Vec::with_capacity(chunk.len());
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            partial.extend_from_slice(piece);
            let Some(line) = partial.strip_suffix(b"\n") else { break };

            converted.extend_from_slice(self.convert_line(&String::from_utf8_lossy(line)).as_bytes());
            converted.push(b'\n');
            partial.clear();
        }
        Cow::Owned(converted)
    }
}

impl FieldConverter {
    fn convert(&self, field: &str) -> Option<String> {
        if !self.target.is_array {
            return self.convert_scalar(field);
        }
        if self.is_mirror && field == UNCHANGED_VALUE {
            return Some(UNCHANGED_ARRAY.to_owned());
        }
        if field == "null" {
            return Some("\\N".to_owned());
        }

        let mut converted = String::new();
        write_copy_text(&self.render_array(&unescape(field), 1)?, &mut converted);
        Some(converted)
    }

    fn convert_scalar(&self, text: &str) -> Option<String> {
        match &self.zone {
            Some(zone) => render_local_time(text, zone),
            None if self.target.scalar == ScalarType::Integer => render_whole_number(text),
            None => None,
        }
    }

    /// Returns a JSON array as an array literal. Nested arrays become dimensions, unless the elements are JSON.
    fn render_array(&self, json: &str, dimension: usize) -> Option<String> {
        let has_json_elements = self.target.scalar == ScalarType::Json;
        let render_element = |element: &RawValue| {
            let text = match element.get() {
                "null" => return Some("NULL".to_owned()),
                json if has_json_elements => json.to_owned(),
                json if json.starts_with('[') => return self.render_array(json, dimension + 1),
                json if json.starts_with('"') => serde_json::from_str(json).ok()?,
                json => json.to_owned(),
            };
            let text = self.convert_scalar(&text).unwrap_or(text);
            Some(format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")))
        };

        if dimension > MAX_DIMENSIONS {
            return None;
        }
        let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        let rendered: Vec<String> = elements.into_iter().map(render_element).collect::<Option<_>>()?;
        Some(format!("{{{}}}", rendered.join(",")))
    }
}

/// Returns a time in UTC with the offset of `zone`. A `timestamp` ignores the offset, and a column that has meanwhile
/// become a `timestamptz` gets the same instant.
fn render_local_time(text: &str, zone: &Zone) -> Option<String> {
    // On the first day, a local time could be in the year 0, which PostgreSQL lacks.
    if !text.ends_with('Z') || text.starts_with("0001-01-01") {
        return None;
    }

    let Value::TimeMicros(micros) = Type::TimeMicros.parse(text)? else { return None };
    let offset_ms = zone.offset_ms(micros.div_euclid(1000));
    let mut local = String::new();
    write_rfc3339_us(micros.checked_add(offset_ms * 1000)?, &mut local);

    let sign = if offset_ms < 0 { '-' } else { '+' };
    let seconds = offset_ms.abs() / 1000;
    let offset = format!("{sign}{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    Some(local.replace('Z', &offset))
}

/// Returns a number such as `2.0` or `1e16` as an integer, unless that would round it.
fn render_whole_number(text: &str) -> Option<String> {
    if text.contains(['e', 'E']) {
        let number: f64 = text.parse().ok()?;
        return (number.fract() == 0.0).then(|| format!("{number:.0}"));
    }

    let (whole, fraction) = text.split_once('.')?;
    fraction.bytes().all(|digit| digit == b'0').then(|| whole.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_converter(kind: Type, output: &str, element_output: &str) -> RowConverter {
        let name = || "c".to_owned();
        let types = BTreeMap::from([(name(), TargetType::identify(output, element_output))]);
        let zones = BTreeMap::from([(name(), Zone::from_name("America/St_Johns").unwrap())]);
        RowConverter::new(&[Column { name: name(), kind }], &types, &zones, false)
    }

    #[test]
    fn a_field_is_converted_only_if_nothing_is_lost() {
        for (kind, output, element_output, field, expected) in [
            (Type::Float, "int8out", "", "-2.0", "-2"),
            (Type::Float, "int8out", "", "1e16", "10000000000000000"),
            (Type::Float, "int8out", "", "2.5", "2.5"),
            (Type::Float, "int8out", "", "1e-7", "1e-7"),
            (Type::Text, "int8out", "", "2.0", "2.0"),
            (Type::Float, "textout", "", "2.0", "2.0"),
            (Type::Time, "timestamp_out", "", "2024-03-01T02:00:00.250Z", "2024-02-29T22:30:00.250-03:30:00"),
            (Type::Time, "timestamp_out", "", "infinity", "infinity"),
            (Type::Time, "timestamptz_out", "", "2024-03-01T02:00:00Z", "2024-03-01T02:00:00Z"),
            (Type::Json, "array_out", "int4out", "[[1.0], [null]]", r#"{{"1"},{NULL}}"#),
            (Type::Json, "array_out", "int4out", "[[[[[[[1]]]]]]]", "[[[[[[[1]]]]]]]"),
            (Type::Json, "array_out", "textout", "\\N", "\\N"),
            (Type::Json, "array_out", "textout", "7", "7"),
            (Type::Json, "array_out", "textout", UNCHANGED_VALUE, UNCHANGED_VALUE),
            (Type::Text, "array_out", "textout", "[1]", "[1]"),
        ] {
            assert_eq!(create_converter(kind, output, element_output).convert_line(field), expected);
        }
    }

    #[test]
    fn a_chunk_may_end_anywhere() {
        let converter = create_converter(Type::Json, "array_out", "textout");
        let mut partial = Vec::new();
        let chunks = "[\"é\"]\tx\n[]\t\n".as_bytes().chunks(1);
        let converted = chunks.flat_map(|chunk| converter.convert_chunk(chunk, &mut partial).into_owned());
        assert_eq!(Vec::from_iter(converted), "{\"é\"}\tx\n{}\t\n".as_bytes());
    }
}
