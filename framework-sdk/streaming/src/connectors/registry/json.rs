//! JSON reader for trees. It keeps the digits of numbers and the order of members.
//!
//! Kafka Connect's JSON converter can wrap each value as `{"schema": …, "payload": …}`. That schema gives the semantic
//! types of the payload.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::datum::{Budget, Datum, MAX_VALUES, Member};
use super::debezium::{FieldHazards, has_array_placeholder};
use super::error::PayloadError;
use crate::language::job::SemanticType;

/// Limit of the schema in a wrapper.
const MAX_SCHEMA_BYTES: usize = 1 << 20;

pub(super) fn parse(payload: &[u8]) -> Result<Datum<'_>, PayloadError> {
    let text = serde_json::from_slice::<&RawValue>(payload)?.get();
    parse_value(text, &mut Budget::for_payload(payload), 0)
}

/// `text` is valid JSON without surrounding space.
fn parse_value<'a>(text: &'a str, budget: &mut Budget, depth: usize) -> Result<Datum<'a>, PayloadError> {
    budget.take(1, depth)?;
    Ok(match text.as_bytes().first() {
        Some(b'{') => {
            let mut members = Vec::new();
            for (name, value) in split(text)? {
                members.push(Member::new(unquote(name)?, parse_value(value, budget, depth + 1)?));
            }
            Datum::Object(members)
        }
        Some(b'[') => {
            let items = split(text)?.into_iter().map(|(_, item)| parse_value(item, budget, depth + 1));
            Datum::List(items.collect::<Result<_, _>>()?)
        }
        Some(b'"') => Datum::Text(unquote(text)?),
        Some(b'n') => Datum::Null,
        Some(b't' | b'f') => Datum::Bool(text == "true"),
        _ => match text.parse() {
            Ok(number) if text != "-0" => Datum::Int(number),
            _ => Datum::Number(text.into()),
        },
    })
}

fn unquote(text: &str) -> Result<Cow<'_, str>, PayloadError> {
    match text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(plain) if !plain.contains('\\') => Ok(Cow::Borrowed(plain)),
        _ => Ok(Cow::Owned(serde_json::from_str(text)?)),
    }
}

/// Returns the JSON texts of the names and values of an object, or of an array, whose names are empty.
fn split(text: &str) -> Result<Vec<(&str, &str)>, serde_json::Error> {
    serde_json::Deserializer::from_str(text).deserialize_any(ChildrenVisitor)
}

struct ChildrenVisitor;

impl<'de> Visitor<'de> for ChildrenVisitor {
    type Value = Vec<(&'de str, &'de str)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut children = Vec::new();
        while let Some((name, value)) = map.next_entry::<&RawValue, &RawValue>()? {
            if children.len() == MAX_VALUES {
                return Err(A::Error::custom(PayloadError::TooManyValues(MAX_VALUES)));
            }
            children.push((name.get(), value.get()));
        }
        Ok(children)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut children = Vec::new();
        while let Some(item) = items.next_element::<&RawValue>()? {
            if children.len() == MAX_VALUES {
                return Err(A::Error::custom(PayloadError::TooManyValues(MAX_VALUES)));
            }
            children.push(("", item.get()));
        }
        Ok(children)
    }
}

/// A schema of Kafka Connect.
#[derive(Deserialize)]
pub(super) struct ConnectType {
    #[serde(rename = "type")]
    pub(super) kind: String,
    /// The name of the field that has this type.
    #[serde(default)]
    pub(super) field: String,
    #[serde(default)]
    pub(super) fields: Vec<Self>,
    #[serde(alias = "values")]
    items: Option<Box<Self>>,
    name: Option<String>,
    parameters: Option<ConnectParameters>,
    #[serde(default)]
    optional: bool,
    default: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct ConnectParameters {
    scale: Option<String>,
    length: Option<String>,
    #[serde(rename = "connect.decimal.precision")]
    precision: Option<String>,
}

impl ConnectType {
    /// Returns the number of digits of a decimal.
    pub(super) fn precision(&self) -> Option<i32> {
        self.parameters.as_ref()?.precision.as_ref()?.parse().ok()
    }

    pub(super) fn meaning(&self) -> Option<SemanticType> {
        let scale = self
            .parameters
            .as_ref()
            .and_then(|parameters| parameters.scale.as_deref().or(parameters.length.as_deref()));
        let named = self.name.as_deref().and_then(|name| SemanticType::from_connect(name, scale));
        named.or_else(|| (self.kind == "bytes").then_some(SemanticType::Bytes))
    }

    /// Gives the values of `datum` their meanings.
    fn annotate(&self, datum: &mut Datum<'_>) {
        match (&mut *datum, &self.items) {
            (Datum::List(items), Some(kind)) if self.kind == "array" => {
                items.iter_mut().for_each(|item| kind.annotate(item));
            }
            (Datum::Object(entries), Some(kind)) => {
                entries.iter_mut().for_each(|entry| kind.annotate(&mut entry.value))
            }
            (Datum::Object(members), None) => {
                for (index, member) in members.iter_mut().enumerate() {
                    // The converter writes both in the same order.
                    let is_field = |kind: &&Self| kind.field == member.name;
                    let found =
                        self.fields.get(index).filter(is_field).or_else(|| self.fields.iter().find(is_field));
                    if let Some(kind) = found {
                        kind.annotate(&mut member.value);
                    }
                }
            }
            _ => {}
        }
        *datum = std::mem::replace(datum, Datum::Null).with_meaning(self.meaning());
    }
}

/// Reads JSON that may have Kafka Connect's wrapper. It keeps the last schema, which most messages repeat.
#[derive(Default)]
pub(super) struct ConnectReader {
    last: Option<(String, ConnectType)>,
}

impl ConnectReader {
    /// Returns the hazards of the last schema, which must be that of a change event.
    pub(super) fn list_hazards(&self) -> FieldHazards {
        let envelope = self.last.iter().flat_map(|(_, envelope)| &envelope.fields);
        let mut hazards = FieldHazards::default();
        for field in envelope.filter(|field| field.field == "after").flat_map(|after| &after.fields) {
            let has_placeholder = match (field.kind.as_str(), &field.items) {
                ("array", Some(items)) => {
                    matches!(items.kind.as_str(), "string" | "int32" | "int64" | "bytes")
                        && has_array_placeholder(items.meaning())
                }
                ("struct", _) => field.meaning().is_some(),
                _ => true,
            };
            if !has_placeholder {
                hazards.without_placeholder.push(field.field.clone());
            }
            if field.optional && field.default.is_some() {
                hazards.defaulted.push(field.field.clone());
            }
        }
        hazards
    }

    /// Returns the payload, and its schema if it has one.
    pub(super) fn parse<'a>(
        &mut self,
        payload: &'a [u8],
    ) -> Result<(Datum<'a>, Option<&ConnectType>), PayloadError> {
        let text = serde_json::from_slice::<&RawValue>(payload)?.get();
        let mut budget = Budget::for_payload(payload);
        let children = if text.starts_with('{') { split(text)? } else { Vec::new() };
        let (schema, text) = match children[..] {
            [("\"schema\"", schema), ("\"payload\"", text)]
            | [("\"payload\"", text), ("\"schema\"", schema)]
                if schema.starts_with(['{', 'n']) =>
            {
                (schema, text)
            }
            _ => ("null", text),
        };

        let mut datum = parse_value(text, &mut budget, 0)?;
        if schema == "null" {
            return Ok((datum, None));
        }
        if schema.len() > MAX_SCHEMA_BYTES {
            return Err(PayloadError::Invalid("its schema is longer than 1 MiB"));
        }

        let last = match self.last.take() {
            Some(last) if last.0 == schema => last,
            _ => (schema.to_owned(), serde_json::from_str(schema)?),
        };
        let (_, kind) = self.last.insert(last);
        kind.annotate(&mut datum);
        Ok((datum, Some(kind)))
    }
}
