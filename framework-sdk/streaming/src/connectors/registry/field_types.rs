//! The fields of each kind of schema, with the column types that suit them.

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;

use super::avro::{AvroSchema, Shape, TypeIndex};
use super::datum::{Budget, Datum};
use super::json::ConnectType;
use super::protobuf::{WellKnownType, convert_value, has_default};
use super::render::{Rendered, render};
use crate::language::job::{BytesEncoding, SemanticType};
use crate::language::value::decimal::{MAX_PRECISION, MAX_SCALE};
use crate::language::value::{DECIMAL_DIGITS, Type};

/// The digits that a `decimal` has before its point.
const DECIMAL_WHOLE_DIGITS: i32 = 12;
/// An `int` holds every number with this many digits.
const INT_DIGITS: i32 = 18;

/// A record type, whose fields are listed on demand because it may contain itself.
pub(super) enum RecordType<'s> {
    Avro(&'s AvroSchema, TypeIndex),
    Protobuf(MessageDescriptor),
    Connect(&'s ConnectType),
    /// The whole schema, and the part that describes the object.
    Json(&'s Value, &'s Value),
}

pub(super) enum FieldType<'s> {
    /// The column type holds every value.
    Exact(Type),
    /// The column type holds most values. Text holds all.
    Usually(Type),
    /// A number that a `decimal` may be too small for, with its precision and scale if the schema has both.
    WideDecimal(Option<(i32, i32)>),
    /// A number with this scale, which is more than a decimal can declare.
    FineDecimal(i32),
    /// A date and time without a zone.
    Local(Type),
    /// An Avro union whose branches only their names tell apart.
    Union,
    Bytes,
    Record(RecordType<'s>),
}

impl FieldType<'_> {
    /// Returns what a user should know about the column's type, as the rest of a sentence that starts with its name.
    pub(super) fn describe_caveat(&self) -> Option<String> {
        match self {
            Self::WideDecimal(size) => {
                let allowed = match size {
                    Some((precision, scale)) => format!("has decimal({precision},{scale})"),
                    None => "sets no limit".to_owned(),
                };
                Some(format!(
                    "is a decimal, which holds {DECIMAL_WHOLE_DIGITS} digits before the point and {DECIMAL_DIGITS} \
                     after it, but the schema {allowed}; a value with more is a bad record, and type = \"text\" \
                     keeps all digits"
                ))
            }
            Self::FineDecimal(scale) => Some(format!(
                "is text, because it has {scale} digits after the point and a decimal holds {MAX_SCALE}; with \
                 type = \"float\" it is rounded"
            )),
            _ => None,
        }
    }
}

pub(super) struct Field<'s> {
    pub(super) name: String,
    pub(super) kind: FieldType<'s>,
    pub(super) aliases: Vec<String>,
    /// That of a Protobuf field.
    pub(super) number: Option<u32>,
    /// The value for messages that lack the field: `Some(None)` for null.
    pub(super) default: Option<Option<String>>,
}

impl<'s> RecordType<'s> {
    pub(super) fn list_fields(&self) -> Vec<Field<'s>> {
        let optional = |name: &str, kind| Field {
            name: name.to_owned(),
            kind,
            aliases: Vec::new(),
            number: None,
            default: Some(None),
        };
        match *self {
            Self::Avro(schema, index) => {
                let Shape::Record(fields) = &schema.types[index].shape else { return Vec::new() };
                let fields = fields.iter().map(|field| Field {
                    name: field.name.clone(),
                    kind: classify_avro(schema, field.kind),
                    aliases: field.aliases.clone(),
                    number: None,
                    default: field.default.as_ref().map(|json| render_avro_default(schema, field.kind, json)),
                });
                fields.collect()
            }
            Self::Protobuf(ref message) => message.fields().map(|field| describe_protobuf(&field)).collect(),
            Self::Connect(kind) => {
                kind.fields.iter().map(|kind| optional(&kind.field, classify_connect(kind))).collect()
            }
            Self::Json(root, object) => {
                let properties = object["properties"].as_object().into_iter().flatten();
                let fields = properties.map(|(name, property)| Field {
                    default: Some(property.get("default").and_then(render_json_default)),
                    ..optional(name, classify_json(root, property))
                });
                fields.collect()
            }
        }
    }
}

fn classify_decimal(precision: Option<i32>, scale: i32) -> FieldType<'static> {
    match precision {
        _ if scale > MAX_SCALE.cast_signed() => FieldType::FineDecimal(scale),
        _ if scale > DECIMAL_DIGITS => FieldType::Usually(Type::with_scale(scale.unsigned_abs())),
        Some(digits) if digits.saturating_sub(scale) <= DECIMAL_WHOLE_DIGITS => {
            FieldType::Exact(Type::Decimal)
        }
        Some(..=INT_DIGITS) if scale == 0 => FieldType::Exact(Type::Int),
        Some(digits) if digits <= MAX_PRECISION.cast_signed() && scale >= 0 => {
            FieldType::Exact(Type::with_scale(scale.unsigned_abs()))
        }
        _ => FieldType::WideDecimal(precision.map(|digits| (digits, scale))),
    }
}

/// `precision` is that of a decimal.
fn classify_meaning(meaning: SemanticType, precision: Option<i32>) -> FieldType<'static> {
    match meaning {
        SemanticType::Date | SemanticType::IsoDate => FieldType::Exact(Type::Date),
        SemanticType::Timestamp(..=3) => FieldType::Exact(Type::Time),
        SemanticType::Timestamp(..=6) => FieldType::Exact(Type::TimeMicros),
        SemanticType::Timestamp(_) | SemanticType::ZonedTimestamp => FieldType::Usually(Type::TimeMicros),
        SemanticType::LocalTimestamp(..=3) => FieldType::Local(Type::Time),
        SemanticType::LocalTimestamp(_) => FieldType::Local(Type::TimeMicros),
        SemanticType::Duration(_) | SemanticType::CalendarDuration => FieldType::Usually(Type::Interval),
        SemanticType::Decimal(scale) => classify_decimal(precision, scale),
        SemanticType::VariableDecimal | SemanticType::BigDecimal => FieldType::WideDecimal(None),
        SemanticType::Json => FieldType::Exact(Type::Json),
        SemanticType::Bytes => FieldType::Bytes,
        SemanticType::TimeOfDay(_) | SemanticType::Uuid | SemanticType::Bits(_) | SemanticType::Text => {
            FieldType::Exact(Type::Text)
        }
    }
}

/// Returns the only branch of a union that is not null, or else `index`.
fn unwrap_nullable(schema: &AvroSchema, index: TypeIndex) -> TypeIndex {
    let Shape::Union(branches) = &schema.types[index].shape else { return index };
    let mut present = branches.iter().filter(|branch| !matches!(schema.types[**branch].shape, Shape::Null));
    match (present.next(), present.next()) {
        (Some(only), None) => *only,
        _ => index,
    }
}

pub(super) fn classify_avro(schema: &AvroSchema, index: TypeIndex) -> FieldType<'_> {
    let index = unwrap_nullable(schema, index);
    if let Some(meaning) = schema.types[index].meaning {
        return classify_meaning(meaning, schema.types[index].precision);
    }

    let is_named = |branch: &TypeIndex| {
        matches!(schema.types[*branch].shape, Shape::Record(_) | Shape::Enum(_) | Shape::Fixed(_))
    };
    match schema.types[index].shape {
        Shape::Union(_) if schema.list_branches(index).into_iter().filter(is_named).count() > 1 => {
            FieldType::Union
        }
        Shape::Boolean => FieldType::Exact(Type::Bool),
        Shape::Int | Shape::Long => FieldType::Exact(Type::Int),
        Shape::Float | Shape::Double => FieldType::Usually(Type::Float),
        Shape::Null | Shape::String | Shape::Enum(_) => FieldType::Exact(Type::Text),
        Shape::Bytes | Shape::Fixed(_) => FieldType::Bytes,
        Shape::Array(_) | Shape::Map(_) | Shape::Union(_) => FieldType::Exact(Type::Json),
        Shape::Record(_) => FieldType::Record(RecordType::Avro(schema, index)),
    }
}

fn render_avro_default(schema: &AvroSchema, index: TypeIndex, json: &Value) -> Option<String> {
    let kind = &schema.types[unwrap_nullable(schema, index)];
    let datum = match (json, &kind.shape) {
        (Value::Null, _) => return None,
        // Each character stands for one byte.
        (Value::String(text), Shape::Bytes | Shape::Fixed(_)) => Datum::Bytes(
            text.chars().map(|byte| u8::try_from(byte).ok()).collect::<Option<Vec<u8>>>()?.into(),
        ),
        (Value::String(text), Shape::String | Shape::Enum(_)) => Datum::Text(text.into()),
        (Value::Number(number), Shape::Int | Shape::Long) => Datum::Int(number.as_i64()?),
        _ => return Some(json.to_string()),
    };
    render_default(&datum.with_meaning(kind.meaning))
}

fn render_default(datum: &Datum<'_>) -> Option<String> {
    render(datum, BytesEncoding::Base64).ok().and_then(Rendered::into_text).map(Into::into)
}

fn render_json_default(json: &Value) -> Option<String> {
    match json {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    }
}

fn describe_protobuf(field: &FieldDescriptor) -> Field<'static> {
    let kind = field.kind();
    let default = convert_value(&field.default_value(), &kind, &mut Budget::for_payload(&[]), 0).ok();
    Field {
        name: field.name().to_owned(),
        kind: if field.is_list() || field.is_map() {
            FieldType::Exact(Type::Json)
        } else {
            classify_protobuf(kind)
        },
        aliases: Vec::new(),
        number: Some(field.number()),
        default: Some(if has_default(field) { default.as_ref().and_then(render_default) } else { None }),
    }
}

pub(super) fn classify_protobuf(kind: Kind) -> FieldType<'static> {
    match kind {
        Kind::Bool => FieldType::Exact(Type::Bool),
        Kind::Double | Kind::Float => FieldType::Usually(Type::Float),
        Kind::Uint64 | Kind::Fixed64 => FieldType::Usually(Type::Int),
        Kind::String | Kind::Enum(_) => FieldType::Exact(Type::Text),
        Kind::Bytes => FieldType::Bytes,
        Kind::Message(message) => match WellKnownType::find(&message) {
            None => FieldType::Record(RecordType::Protobuf(message)),
            Some(WellKnownType::Nanos(meaning)) => classify_meaning(meaning, None),
            Some(WellKnownType::Date) => FieldType::Usually(Type::Date),
            Some(WellKnownType::TimeOfDay) => FieldType::Exact(Type::Text),
            Some(WellKnownType::Decimal) => FieldType::WideDecimal(None),
            Some(WellKnownType::Wrapper) if message.name() == "Decimal" => FieldType::WideDecimal(None),
            Some(WellKnownType::Wrapper) => match message.get_field_by_name("value") {
                Some(value) if value.kind().as_message().is_none() => classify_protobuf(value.kind()),
                _ => FieldType::Exact(Type::Json),
            },
        },
        _ => FieldType::Exact(Type::Int),
    }
}

pub(super) fn classify_connect(kind: &ConnectType) -> FieldType<'_> {
    if let Some(meaning) = kind.meaning() {
        return classify_meaning(meaning, kind.precision());
    }

    match kind.kind.as_str() {
        "boolean" => FieldType::Exact(Type::Bool),
        "int8" | "int16" | "int32" | "int64" => FieldType::Exact(Type::Int),
        "float" | "double" => FieldType::Usually(Type::Float),
        "string" => FieldType::Exact(Type::Text),
        "struct" => FieldType::Record(RecordType::Connect(kind)),
        _ => FieldType::Exact(Type::Json),
    }
}

/// Returns `json` for whatever is not plainly one type, or one type or null.
pub(super) fn classify_json<'s>(root: &'s Value, schema: &'s Value) -> FieldType<'s> {
    let is_null = |kind: &Value| *kind == "null" || kind["type"] == "null";
    let only_present = |kinds: &'s Value| {
        let mut present = kinds.as_array()?.iter().filter(|kind| !is_null(kind));
        (present.clone().count() == 1).then(|| present.next()).flatten()
    };

    let schema = only_present(&schema["oneOf"]).or(only_present(&schema["anyOf"])).unwrap_or(schema);
    let target = schema["$ref"].as_str().and_then(|target| root.pointer(target.strip_prefix('#')?));
    let schema = target.unwrap_or(schema);
    let name = only_present(&schema["type"]).unwrap_or(&schema["type"]).as_str();

    match (name.unwrap_or_default(), schema["format"].as_str()) {
        ("boolean", _) => FieldType::Exact(Type::Bool),
        ("integer", _) => FieldType::Usually(Type::Int),
        ("number", _) => FieldType::Usually(Type::Float),
        ("string", Some("date")) => FieldType::Usually(Type::Date),
        ("string", Some("date-time")) => FieldType::Usually(Type::TimeMicros),
        ("string", _) => FieldType::Exact(Type::Text),
        ("object", _) if schema["properties"].is_object() => {
            FieldType::Record(RecordType::Json(root, schema))
        }
        _ => FieldType::Exact(Type::Json),
    }
}
