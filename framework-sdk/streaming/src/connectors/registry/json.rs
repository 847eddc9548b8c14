//! JSON reader for trees. It keeps the digits of numbers and the order of members.
//!
//! Kafka Connect's JSON converter can wrap each value as `{"schema": …, "payload": …}`. That schema gives the semantic
//! types of the payload.

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::value::RawValue;

use super::datum::{Budget, Datum, Member};
use super::debezium::{FieldHazards, has_array_placeholder};
use super::error::PayloadError;
use crate::language::job::SemanticType;

/// Limit of the schema in a wrapper.
const MAX_SCHEMA_BYTES: usize = 1 << 20;

pub(super) fn parse(payload: &[u8]) -> Result<Datum<'_>, PayloadError> {
    let json = serde_json::from_slice::<&RawValue>(payload)?;
    TreeBuilder::build(json, Budget::for_payload(payload))
}

/// Builds a tree in one pass. It checks no syntax, because a [`RawValue`] is valid JSON.
struct TreeBuilder<'a> {
    text: &'a str,
    /// The index of the next byte.
    at: usize,
    budget: Budget,
}

impl<'a> TreeBuilder<'a> {
    fn build(json: &'a RawValue, budget: Budget) -> Result<Datum<'a>, PayloadError> {
        Self { text: json.get(), at: 0, budget }.read_value(0)
    }

    fn read_value(&mut self, depth: usize) -> Result<Datum<'a>, PayloadError> {
        self.budget.take(1, depth)?;
        Ok(match self.peek_token()? {
            b'{' => Datum::Object(self.read_members(depth + 1)?),
            b'[' => Datum::List(self.read_items(depth + 1)?),
            b'"' => Datum::Text(self.read_string()?),
            _ => self.read_scalar(),
        })
    }

    fn read_members(&mut self, depth: usize) -> Result<Vec<Member<'a>>, PayloadError> {
        self.at += 1;
        let mut members = Vec::new();
        while self.peek_token()? != b'}' {
            let name = self.read_string()?;
            members.push(Member::new(name, self.read_value(depth)?));
        }

        self.at += 1;
        Ok(members)
    }

    fn read_items(&mut self, depth: usize) -> Result<Vec<Datum<'a>>, PayloadError> {
        self.at += 1;
        let mut items = Vec::new();
        while self.peek_token()? != b']' {
            items.push(self.read_value(depth)?);
        }

        self.at += 1;
        Ok(items)
    }

    fn read_string(&mut self) -> Result<Cow<'a, str>, PayloadError> {
        let text = self.text;
        let bytes = text.as_bytes();
        let start = self.at;
        let mut end = start + 1;
        let mut has_escape = false;
        loop {
            end += memchr::memchr2(b'"', b'\\', &bytes[end..]).ok_or(PayloadError::Truncated)?;
            if bytes[end] == b'"' {
                break;
            }
            has_escape = true;
            end += 2;
        }

        self.at = end + 1;
        if has_escape {
            return Ok(Cow::Owned(serde_json::from_str::<String>(&text[start..=end])?));
        }
        Ok(Cow::Borrowed(&text[start + 1..end]))
    }

    fn read_scalar(&mut self) -> Datum<'a> {
        let text = self.text;
        let bytes = text.as_bytes();
        let start = self.at;
        while self.at < bytes.len()
            && !matches!(bytes[self.at], b',' | b']' | b'}' | b' ' | b'\t' | b'\n' | b'\r')
        {
            self.at += 1;
        }

        let token = &text[start..self.at];
        match bytes[start] {
            b'n' => Datum::Null,
            b't' => Datum::Bool(true),
            b'f' => Datum::Bool(false),
            _ => match token.parse() {
                Ok(number) if token != "-0" => Datum::Int(number),
                _ => Datum::Number(token.into()),
            },
        }
    }

    /// Skips space and separators, and returns the byte after them.
    fn peek_token(&mut self) -> Result<u8, PayloadError> {
        let bytes = self.text.as_bytes();
        while self.at < bytes.len() {
            match bytes[self.at] {
                b',' | b':' | b' ' | b'\t' | b'\n' | b'\r' => self.at += 1,
                byte => return Ok(byte),
            }
        }
        Err(PayloadError::Truncated)
    }
}

/// Kafka Connect's wrapper.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConnectWrapper<'a> {
    #[serde(borrow)]
    schema: &'a RawValue,
    #[serde(borrow)]
    payload: &'a RawValue,
}

impl<'a> ConnectWrapper<'a> {
    /// Returns `None` for any other message, and for invalid JSON.
    fn parse(message: &'a [u8]) -> Option<Self> {
        let members = message.trim_ascii_start().strip_prefix(b"{")?.trim_ascii_start();
        if !members.starts_with(b"\"schema\"") && !members.starts_with(b"\"payload\"") {
            return None;
        }

        let wrapper: Self = serde_json::from_slice(message).ok()?;
        wrapper.schema.get().starts_with(['{', 'n']).then_some(wrapper)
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
        let Some(wrapper) = ConnectWrapper::parse(payload) else { return Ok((parse(payload)?, None)) };

        let mut datum = TreeBuilder::build(wrapper.payload, Budget::for_payload(payload))?;
        let schema = wrapper.schema.get();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_end_at_the_same_place_with_any_space() {
        let template =
            r#"_{_"a\"\\"_:_[_1_,_-0_,_[_]_,_{_}_,_"é,]}"_,_null_,_1.50e+3_]_,_""_:_true_,_""_:_false_}_"#;
        let items = vec![
            Datum::Int(1),
            Datum::Number("-0".into()),
            Datum::List(Vec::new()),
            Datum::Object(Vec::new()),
            Datum::Text("é,]}".into()),
            Datum::Null,
            Datum::Number("1.50e+3".into()),
        ];
        let expected = Datum::Object(vec![
            Member::new("a\"\\", Datum::List(items)),
            Member::new("", Datum::Bool(true)),
            Member::new("", Datum::Bool(false)),
        ]);

        for space in ["", " ", "\t", "\n", "\r\n"] {
            let text = template.replace('_', space);
            assert_eq!(parse(text.as_bytes()).unwrap(), expected);
            for end in 0..text.trim_end().len() {
                assert!(parse(&text.as_bytes()[..end]).is_err());
            }
        }
        for invalid in ["[1 2]", "[1,]", r#"{"a",1}"#, "nul", "01", r#""\ud800""#] {
            assert!(parse(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_wrapper_has_exactly_a_schema_and_a_payload() {
        for (text, is_wrapper) in [
            (r#" { "schema": null, "payload": 1 }"#, true),
            (r#"{"payload":1,"schema":{"type":"int32"}}"#, true),
            (r#"{"schema":"public","payload":1}"#, false),
            (r#"{"schema":null,"payload":1,"id":2}"#, false),
            (r#"{"payload":1}"#, false),
            ("[null,1]", false),
        ] {
            let expected = if is_wrapper { Datum::Int(1) } else { parse(text.as_bytes()).unwrap() };
            assert_eq!(ConnectReader::default().parse(text.as_bytes()).unwrap().0, expected, "{text}");
        }
    }
}
