//! Avro schema compiler. A registry has accepted the schema, so it checks only what decoding depends on.
//!
//! Any name is valid, and a logical type that is unknown or invalid is ignored, as the specification requires.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{AvroField, AvroSchema, AvroType, Shape, TypeIndex};
use crate::connectors::registry::client::SchemaTexts;
use crate::connectors::registry::error::SchemaError;
use crate::language::job::SemanticType;

/// Each named type has a copy of its namespace.
const MAX_NAME_BYTES: usize = 1024;

impl AvroSchema {
    /// With `names_records`, a record in a union of several gets a member with its name.
    pub(in crate::connectors::registry) fn compile(
        texts: &SchemaTexts,
        names_records: bool,
    ) -> Result<Self, SchemaError> {
        let mut compiler = Compiler { types: Vec::new(), named: BTreeMap::new(), names_records };
        for (_, text) in &texts.references {
            compiler.add(&serde_json::from_str(text)?, "")?;
        }

        let root = compiler.add(&serde_json::from_str(&texts.text)?, "")?;
        Ok(Self { types: compiler.types, root })
    }
}

/// The JSON parser's limit on nesting bounds its recursion.
struct Compiler {
    types: Vec<AvroType>,
    named: BTreeMap<String, TypeIndex>,
    names_records: bool,
}

impl Compiler {
    fn add(&mut self, schema: &Value, namespace: &str) -> Result<TypeIndex, SchemaError> {
        let first_new = self.types.len();
        let index = match (schema, schema.get("type")) {
            (Value::Array(branches), _) => return self.add_union(branches, namespace),
            (Value::String(name), _) => return self.add_by_name(name, namespace),
            (_, Some(kind)) => match kind.as_str() {
                Some("array") => {
                    let items = self.add(&schema["items"], namespace)?;
                    return Ok(self.push("array", Shape::Array(items)));
                }
                Some("map") => {
                    let values = self.add(&schema["values"], namespace)?;
                    return Ok(self.push("map", Shape::Map(values)));
                }
                Some(kind @ ("record" | "error" | "enum" | "fixed")) => {
                    self.define(kind, schema, namespace)?
                }
                _ => self.add(kind, namespace)?,
            },
            (_, None) => return Err(SchemaError::Invalid("a type is missing")),
        };

        // The attributes of a reference do not change the type that it names.
        let added = &mut self.types[index];
        if index >= first_new && added.meaning.is_none() {
            added.meaning = read_meaning(schema, added);
            added.precision = read_decimal(schema).map(|(precision, _)| precision);
        }
        Ok(index)
    }

    fn push(&mut self, name: &str, shape: Shape) -> TypeIndex {
        self.types.push(AvroType {
            name: name.to_owned(),
            names_records: false,
            shape,
            meaning: None,
            precision: None,
        });
        self.types.len() - 1
    }

    fn add_union(&mut self, branches: &[Value], namespace: &str) -> Result<TypeIndex, SchemaError> {
        let branches =
            branches.iter().map(|branch| self.add(branch, namespace)).collect::<Result<Vec<_>, _>>()?;
        let shapes = branches.iter().map(|branch| &self.types[*branch].shape);
        let objects = shapes.filter(|shape| matches!(shape, Shape::Record(_) | Shape::Map(_))).count();

        let index = self.push("union", Shape::Union(branches));
        self.types[index].names_records = self.names_records && objects > 1;
        Ok(index)
    }

    fn add_by_name(&mut self, name: &str, namespace: &str) -> Result<TypeIndex, SchemaError> {
        let shape = match name {
            "null" => Shape::Null,
            "boolean" => Shape::Boolean,
            "int" => Shape::Int,
            "long" => Shape::Long,
            "float" => Shape::Float,
            "double" => Shape::Double,
            "bytes" => Shape::Bytes,
            "string" => Shape::String,
            // Java's parser also finds a type without a namespace from within one.
            _ => {
                let found = self.named.get(&qualify(name, namespace)).or_else(|| self.named.get(name));
                return found
                    .copied()
                    .ok_or_else(|| SchemaError::UndefinedType(name.escape_debug().to_string()));
            }
        };
        Ok(self.push(name, shape))
    }

    /// Adds a named type. It replaces an earlier one, since a schema may repeat a type that it also references.
    fn define(&mut self, kind: &str, schema: &Value, namespace: &str) -> Result<TypeIndex, SchemaError> {
        let name = qualify(read_name(schema)?, schema["namespace"].as_str().unwrap_or(namespace));
        if name.len() > MAX_NAME_BYTES {
            return Err(SchemaError::Invalid("the name of a type is longer than 1,024 bytes"));
        }

        // A recursive type refers to itself before it is complete.
        let index = self.push(&name, Shape::Record(Vec::new()));
        self.named.insert(name.clone(), index);

        let shape = match kind {
            "enum" => Shape::Enum(serde_json::from_value(schema["symbols"].clone())?),
            "fixed" => Shape::Fixed(serde_json::from_value(schema["size"].clone())?),
            _ => self.add_fields(schema, name.rsplit_once('.').map_or("", |(namespace, _)| namespace))?,
        };
        self.types[index].shape = shape;
        Ok(index)
    }

    fn add_fields(&mut self, record: &Value, namespace: &str) -> Result<Shape, SchemaError> {
        let mut fields = Vec::new();
        for field in record["fields"].as_array().ok_or(SchemaError::Invalid("a record has no `fields`"))? {
            fields.push(AvroField {
                name: read_name(field)?.to_owned(),
                aliases: serde_json::from_value(field["aliases"].clone()).unwrap_or_default(),
                default: field.get("default").cloned(),
                kind: self.add(&field["type"], namespace)?,
            });
        }
        Ok(Shape::Record(fields))
    }
}

fn read_name(schema: &Value) -> Result<&str, SchemaError> {
    schema["name"].as_str().ok_or(SchemaError::Invalid("a type or a field has no name"))
}

fn qualify(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() {
        name.trim_start_matches('.').to_owned()
    } else {
        format!("{namespace}.{name}")
    }
}

/// Returns the precision and scale of a valid decimal.
fn read_decimal(schema: &Value) -> Option<(i32, i32)> {
    let read = |value: &Value| i32::try_from(value.as_u64()?).ok();
    let precision = read(&schema["precision"])?;
    let scale = schema.get("scale").map_or(Some(0), read)?;
    (precision > 0 && scale <= precision).then_some((precision, scale))
}

/// Returns the logical type, or else the type that Kafka Connect has named.
fn read_meaning(schema: &Value, kind: &AvroType) -> Option<SemanticType> {
    let logical = match (schema["logicalType"].as_str().unwrap_or_default(), &kind.shape) {
        (_, Shape::Record(_)) if kind.name == "io.debezium.data.VariableScaleDecimal" => {
            Some(SemanticType::VariableDecimal)
        }
        (_, Shape::Record(_) | Shape::Enum(_) | Shape::Array(_) | Shape::Map(_) | Shape::Union(_)) => {
            return None;
        }
        ("decimal", Shape::Bytes | Shape::Fixed(_)) => {
            read_decimal(schema).map(|(_, scale)| SemanticType::Decimal(scale))
        }
        ("big-decimal", Shape::Bytes) => Some(SemanticType::BigDecimal),
        ("uuid", Shape::Bytes | Shape::Fixed(16)) => Some(SemanticType::Uuid),
        ("duration", Shape::Fixed(12)) => Some(SemanticType::CalendarDuration),
        ("date", Shape::Int) => Some(SemanticType::Date),
        ("time-millis", Shape::Int) => Some(SemanticType::TimeOfDay(3)),
        ("time-micros", Shape::Long) => Some(SemanticType::TimeOfDay(6)),
        ("timestamp-millis", Shape::Long) => Some(SemanticType::Timestamp(3)),
        ("timestamp-micros", Shape::Long) => Some(SemanticType::Timestamp(6)),
        ("timestamp-nanos", Shape::Long) => Some(SemanticType::Timestamp(9)),
        ("local-timestamp-millis", Shape::Long) => Some(SemanticType::LocalTimestamp(3)),
        ("local-timestamp-micros", Shape::Long) => Some(SemanticType::LocalTimestamp(6)),
        ("local-timestamp-nanos", Shape::Long) => Some(SemanticType::LocalTimestamp(9)),
        _ => None,
    };

    let parameters = &schema["connect.parameters"];
    logical.or_else(|| {
        let size = parameters["scale"].as_str().or(parameters["length"].as_str());
        SemanticType::from_connect(schema["connect.name"].as_str()?, size)
    })
}
