//! Avro reader: compiles a schema into a graph of types, and decodes the binary encoding with it.
//!
//! `apache-avro` parses and validates schemas. Its decoder is not used: its limits hold for the whole process and not
//! for a message, and it rejects a message for an invalid value in a field that the job does not read.

use std::borrow::Cow;
use std::collections::BTreeMap;

use apache_avro::schema::{InnerDecimalSchema, RecordSchema, Schema, UuidSchema};
use serde_json::{Map, Value, json};

use super::client::SchemaTexts;
use super::datum::{Budget, ByteReader, Datum, Member};
use super::error::{PayloadError, SchemaError};
use crate::language::job::SemanticType;

/// Attributes of a field that carry what the library would reject or drop.
const DEFAULT_ATTRIBUTE: &str = "tepui.default";
const CONNECT_ATTRIBUTE: &str = "tepui.connect";

/// The index of a type in its schema.
pub(super) type TypeIndex = usize;

/// A compiled schema.
pub(super) struct AvroSchema {
    pub(super) types: Vec<AvroType>,
    pub(super) root: TypeIndex,
}

pub(super) struct AvroType {
    pub(super) shape: Shape,
    pub(super) meaning: Option<SemanticType>,
    /// The number of digits of a decimal.
    pub(super) precision: Option<i32>,
}

/// How a value is encoded.
pub(super) enum Shape {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    Fixed(usize),
    Enum(Vec<String>),
    Array(TypeIndex),
    Map(TypeIndex),
    Union(Vec<TypeIndex>),
    Record(Vec<AvroField>),
}

pub(super) struct AvroField {
    pub(super) name: String,
    pub(super) aliases: Vec<String>,
    pub(super) default: Option<Value>,
    pub(super) kind: TypeIndex,
}

impl AvroSchema {
    pub(super) fn compile(texts: &SchemaTexts) -> Result<Self, SchemaError> {
        // As the fields of one record, the references are parsed in order. The library's own list has none.
        let mut fields = Vec::new();
        for text in texts.references.iter().map(|(_, text)| text).chain([&texts.text]) {
            let schema: Value = serde_json::from_str(text)?;
            fields.push(json!({ "name": format!("f{}", fields.len()), "type": schema }));
        }
        let mut all = json!({ "type": "record", "name": "tepui_references", "fields": fields });
        prepare(&mut all);

        let mut compiler = Compiler::default();
        let all = compiler.add(&Schema::parse(all)?, None)?;
        let root = match &compiler.types[all].shape {
            Shape::Record(fields) => fields.last().map_or(all, |field| field.kind),
            _ => all,
        };
        Ok(Self { types: compiler.types, root })
    }

    pub(super) fn decode<'a>(&'a self, payload: &'a [u8]) -> Result<Datum<'a>, PayloadError> {
        let mut decoder =
            Decoder { types: &self.types, input: ByteReader(payload), budget: Budget::for_payload(payload) };
        let datum = decoder.read(self.root, 0)?;
        if !decoder.input.0.is_empty() {
            return Err(PayloadError::Invalid("bytes follow its end"));
        }
        Ok(datum)
    }
}

/// Adapts a schema to the library, and returns the name and scale that Kafka Connect gives to its primitives.
///
/// The library drops the attributes of primitives, so these move to the enclosing field. It also rejects defaults that
/// registries accept, and copies a named type for each of its aliases, which a reader of columns does not need.
fn prepare(schema: &mut Value) -> Option<Value> {
    let attributes = match schema {
        Value::Array(branches) => return branches.iter_mut().filter_map(prepare).reduce(|first, _| first),
        Value::Object(attributes) => attributes,
        _ => return None,
    };
    for name in ["aliases", "doc", "default"] {
        attributes.remove(name);
    }

    if let Some(Value::Array(fields)) = attributes.get_mut("fields") {
        fields.iter_mut().filter_map(Value::as_object_mut).for_each(prepare_field);
        return None;
    }

    let mut connect = None;
    for name in ["type", "items", "values"] {
        connect = connect.or(attributes.get_mut(name).and_then(prepare));
    }
    let scale = attributes.get("connect.parameters").map(|parameters| &parameters["scale"]);
    connect.or_else(|| attributes.get("connect.name").map(|name| json!([name, scale])))
}

fn prepare_field(field: &mut Map<String, Value>) {
    field.remove("doc");
    if let Some(default) = field.remove("default") {
        field.insert(DEFAULT_ATTRIBUTE.to_owned(), default);
    }
    if let Some(connect) = field.get_mut("type").and_then(prepare) {
        field.insert(CONNECT_ATTRIBUTE.to_owned(), connect);
    }
}

#[derive(Default)]
struct Compiler {
    types: Vec<AvroType>,
    named: BTreeMap<String, TypeIndex>,
}

impl Compiler {
    /// Adds a type. `connect` is the meaning of its primitives in Kafka Connect.
    fn add(&mut self, schema: &Schema, connect: Option<SemanticType>) -> Result<TypeIndex, SchemaError> {
        if let Schema::Ref { name } = schema {
            return self
                .named
                .get(&name.fullname(None))
                .copied()
                .ok_or(SchemaError::Invalid("a type is undefined"));
        }

        // A recursive type refers to itself before it is complete.
        let index = self.types.len();
        self.types.push(AvroType { shape: Shape::Null, meaning: None, precision: None });
        if let Some(name) = schema.name() {
            self.named.insert(name.fullname(None), index);
        }

        let (shape, meaning) = match schema {
            Schema::Array(array) => (Shape::Array(self.add(&array.items, connect)?), None),
            Schema::Map(map) => (Shape::Map(self.add(&map.types, connect)?), None),
            Schema::Union(union) => {
                let branches = union.variants().iter().map(|branch| self.add(branch, connect));
                (Shape::Union(branches.collect::<Result<_, _>>()?), None)
            }
            Schema::Record(record) => {
                let is_decimal = record.name.fullname(None) == "io.debezium.data.VariableScaleDecimal";
                (self.add_fields(record)?, is_decimal.then_some(SemanticType::VariableDecimal))
            }
            Schema::Enum(symbols) => (Shape::Enum(symbols.symbols.clone()), None),
            scalar => {
                let (shape, meaning) = describe_scalar(scalar);
                (shape, meaning.or(connect))
            }
        };
        let precision = match schema {
            Schema::Decimal(decimal) => i32::try_from(decimal.precision.get()).ok(),
            _ => None,
        };
        self.types[index] = AvroType { shape, meaning, precision };
        Ok(index)
    }

    fn add_fields(&mut self, record: &RecordSchema) -> Result<Shape, SchemaError> {
        let mut fields = Vec::new();
        for field in &record.fields {
            let connect = field.custom_attributes.get(CONNECT_ATTRIBUTE);
            let connect =
                connect.and_then(|found| SemanticType::from_connect(found[0].as_str()?, found[1].as_str()));
            fields.push(AvroField {
                name: field.name.clone(),
                aliases: field.aliases.clone(),
                default: field.custom_attributes.get(DEFAULT_ATTRIBUTE).cloned(),
                kind: self.add(&field.schema, connect)?,
            });
        }
        Ok(Shape::Record(fields))
    }
}

fn describe_scalar(schema: &Schema) -> (Shape, Option<SemanticType>) {
    match schema {
        Schema::Boolean => (Shape::Boolean, None),
        Schema::Int => (Shape::Int, None),
        Schema::Long => (Shape::Long, None),
        Schema::Float => (Shape::Float, None),
        Schema::Double => (Shape::Double, None),
        Schema::Bytes => (Shape::Bytes, None),
        Schema::String | Schema::Uuid(UuidSchema::String) => (Shape::String, None),
        Schema::Fixed(fixed) => (Shape::Fixed(fixed.size), None),
        Schema::Decimal(decimal) => {
            let shape = match &decimal.inner {
                InnerDecimalSchema::Bytes => Shape::Bytes,
                InnerDecimalSchema::Fixed(fixed) => Shape::Fixed(fixed.size),
            };
            (shape, Some(SemanticType::Decimal(i32::try_from(decimal.scale).unwrap_or(i32::MAX))))
        }
        Schema::BigDecimal => (Shape::Bytes, Some(SemanticType::BigDecimal)),
        Schema::Uuid(UuidSchema::Bytes) => (Shape::Bytes, Some(SemanticType::Uuid)),
        Schema::Uuid(UuidSchema::Fixed(fixed)) => (Shape::Fixed(fixed.size), Some(SemanticType::Uuid)),
        Schema::Duration(fixed) => (Shape::Fixed(fixed.size), Some(SemanticType::CalendarDuration)),
        Schema::Date => (Shape::Int, Some(SemanticType::Date)),
        Schema::TimeMillis => (Shape::Int, Some(SemanticType::TimeOfDay(3))),
        Schema::TimeMicros => (Shape::Long, Some(SemanticType::TimeOfDay(6))),
        Schema::TimestampMillis => (Shape::Long, Some(SemanticType::Timestamp(3))),
        Schema::TimestampMicros => (Shape::Long, Some(SemanticType::Timestamp(6))),
        Schema::TimestampNanos => (Shape::Long, Some(SemanticType::Timestamp(9))),
        Schema::LocalTimestampMillis => (Shape::Long, Some(SemanticType::LocalTimestamp(3))),
        Schema::LocalTimestampMicros => (Shape::Long, Some(SemanticType::LocalTimestamp(6))),
        Schema::LocalTimestampNanos => (Shape::Long, Some(SemanticType::LocalTimestamp(9))),
        Schema::Null
        | Schema::Array(_)
        | Schema::Map(_)
        | Schema::Union(_)
        | Schema::Record(_)
        | Schema::Enum(_)
        | Schema::Ref { .. } => (Shape::Null, None),
    }
}

struct Decoder<'a> {
    types: &'a [AvroType],
    input: ByteReader<'a>,
    budget: Budget,
}

impl<'a> Decoder<'a> {
    fn read(&mut self, index: TypeIndex, depth: usize) -> Result<Datum<'a>, PayloadError> {
        let types = self.types;
        let mut kind = &types[index];
        while let Shape::Union(branches) = &kind.shape {
            let branch = branches.get(self.input.read_size()?);
            kind = &types[*branch.ok_or(PayloadError::Invalid("a union has no such branch"))?];
        }
        self.budget.take(1, depth)?;

        let datum = match &kind.shape {
            Shape::Array(items) => {
                let mut list = Vec::new();
                self.read_blocks(&mut |decoder| decoder.read(*items, depth + 1).map(|item| list.push(item)))?;
                Datum::List(list)
            }
            Shape::Map(values) => {
                let mut entries = Vec::new();
                self.read_blocks(&mut |decoder| {
                    entries.push(Member::new(decoder.read_string()?, decoder.read(*values, depth + 1)?));
                    Ok(())
                })?;
                Datum::Map(entries)
            }
            Shape::Record(fields) => {
                let mut members = Vec::with_capacity(fields.len());
                for AvroField { name, aliases, kind, .. } in fields {
                    members.push(Member {
                        name: Cow::Borrowed(name),
                        aliases,
                        value: self.read(*kind, depth + 1)?,
                    });
                }
                Datum::Record(members)
            }
            scalar => self.read_scalar(scalar)?,
        };
        Ok(datum.with_meaning(kind.meaning))
    }

    fn read_scalar(&mut self, shape: &'a Shape) -> Result<Datum<'a>, PayloadError> {
        Ok(match shape {
            Shape::Boolean => match self.input.read_array::<1>()? {
                [byte @ (0 | 1)] => Datum::Bool(byte == 1),
                _ => return Err(PayloadError::Invalid("a boolean is neither 0 nor 1")),
            },
            Shape::Int => {
                let value = i32::try_from(self.input.read_zigzag()?);
                Datum::Int(value.map_err(|_| PayloadError::Invalid("an int has more than 32 bits"))?.into())
            }
            Shape::Long => Datum::Int(self.input.read_zigzag()?),
            Shape::Float => {
                let value = f32::from_le_bytes(self.input.read_array()?);
                Datum::from_float(value.into(), &value)
            }
            Shape::Double => {
                let value = f64::from_le_bytes(self.input.read_array()?);
                Datum::from_float(value, &value)
            }
            Shape::Bytes => Datum::Bytes(self.input.read_sized()?.into()),
            Shape::Fixed(size) => Datum::Bytes(self.input.read_bytes(*size)?.into()),
            Shape::String => Datum::Text(self.read_string()?.into()),
            Shape::Enum(symbols) => {
                let symbol = symbols.get(self.input.read_size()?);
                Datum::Text(symbol.ok_or(PayloadError::Invalid("an enum has no such symbol"))?.into())
            }
            Shape::Null | Shape::Array(_) | Shape::Map(_) | Shape::Union(_) | Shape::Record(_) => Datum::Null,
        })
    }

    fn read_string(&mut self) -> Result<&'a str, PayloadError> {
        str::from_utf8(self.input.read_sized()?).map_err(|_| PayloadError::Invalid("a string is not UTF-8"))
    }

    /// Reads the items of an array or a map. Their declared number reserves no memory.
    fn read_blocks(
        &mut self,
        read_item: &mut dyn FnMut(&mut Self) -> Result<(), PayloadError>,
    ) -> Result<(), PayloadError> {
        loop {
            let count = self.input.read_zigzag()?;
            if count == 0 {
                return Ok(());
            }
            if count < 0 {
                let _block_bytes = self.input.read_size()?;
            }

            for _ in 0..count.unsigned_abs() {
                read_item(self)?;
            }
        }
    }
}
