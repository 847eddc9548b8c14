//! Finds what decoding would drop from a message: unknown fields, and unknown values of enums.
//!
//! Decoding ignores both, as Mesos' protocol and rolling upgrades require. A server that takes calls from people scans
//! the body first. The scanners walk the generated field tables, and leave a malformed body for the decoder to report.

use std::fmt::{self, Write as _};

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::MediaType;
use crate::json::Message;
use crate::json::packed::{Field, Form, Shape};
use crate::text::{escape_control, truncate};

/// Maximum number of warnings about one body.
pub const MAX_WARNINGS: usize = 8;
const MAX_QUOTED_BYTES: usize = 64;
/// Above the recursion limit of the protobuf decoder.
const MAX_DEPTH: usize = 128;

/// What decoding would drop from a body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Findings {
    /// Describes the first unknown value of an enum, with its key and the valid values.
    pub error: Option<String>,
    /// Describe the first [`MAX_WARNINGS`] fields that are unknown, or that a later one of the same name replaces.
    pub warnings: Vec<String>,
}

/// Scans the `M` in `body`.
#[must_use]
pub fn scan<M: Message>(media: MediaType, body: &[u8]) -> Findings {
    scan_fields(M::packed(), media, body)
}

fn scan_fields(fields: &'static [Field], media: MediaType, body: &[u8]) -> Findings {
    let mut scanner = Scanner::default();
    let _is_valid = match media {
        MediaType::Protobuf => scanner.scan_message(fields, body, 0).is_some(),
        MediaType::Json => {
            let value = JsonValue { expected: Expected::Message(fields), scanner: &mut scanner };
            value.deserialize(&mut serde_json::Deserializer::from_slice(body)).is_ok()
        }
    };
    scanner.findings
}

/// Describes a `value` of `key` that is none of `valid`.
#[must_use]
pub fn describe_value(key: &str, value: &str, valid: &[&str]) -> String {
    // Mesos' enums have this placeholder, which is no choice for a user.
    let choices: Vec<&str> = valid.iter().copied().filter(|name| *name != "UNKNOWN").collect();
    format!("'{key}' has the unknown value '{}'; expecting one of {}", quote(value), choices.join(", "))
}

/// Describes an ignored `name`. `kind` is a noun such as `field`, and `prefix` is the path that precedes the name.
#[must_use]
pub fn describe_name(kind: &str, prefix: &str, name: &str, known: &[&str]) -> String {
    let warning = format!("the unknown {kind} '{prefix}{}' is ignored", quote(name));
    match find_similar(name, known) {
        Some(similar) => format!("{warning}; did you mean '{similar}'?"),
        None => warning,
    }
}

fn quote(text: &str) -> String {
    escape_control(&truncate(text, MAX_QUOTED_BYTES)).into_owned()
}

/// Returns a known name that differs only in case and punctuation, or by one typing error.
fn find_similar<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let simplify = |name: &str| -> Vec<u8> {
        let letters = name.bytes().take(MAX_QUOTED_BYTES).filter(u8::is_ascii_alphanumeric);
        letters.map(|letter| letter.to_ascii_lowercase()).collect()
    };

    let name = simplify(name);
    let same = known.iter().find(|known| simplify(known) == name);
    same.or_else(|| known.iter().find(|known| differs_by_one_edit(&simplify(known), &name))).copied()
}

fn differs_by_one_edit(left: &[u8], right: &[u8]) -> bool {
    let common = left.iter().zip(right).take_while(|(left, right)| left == right).count();
    match (&left[common..], &right[common..]) {
        ([first, second, left @ ..], [third, fourth, right @ ..]) if first == fourth && second == third => {
            left == right
        }
        (left, right) => {
            left.get(1..) == Some(right) || Some(left) == right.get(1..) || left.get(1..) == right.get(1..)
        }
    }
}

impl Field {
    fn name(&self) -> &'static str {
        self.key.split('"').nth(1).unwrap_or_default()
    }
}

#[derive(Default)]
struct Scanner {
    /// The dotted path of the value that is being scanned.
    path: String,
    findings: Findings,
}

impl Scanner {
    /// Appends a name to the path, and returns the length that restores the path.
    fn enter(&mut self, name: &str) -> usize {
        let length = self.path.len();
        if length > 0 {
            self.path.push('.');
        }
        self.path.push_str(name);
        length
    }

    /// Adds a warning, which `describe` makes from the path that precedes a field's name.
    fn warn(&mut self, describe: &dyn Fn(&str) -> String) {
        if self.findings.warnings.len() < MAX_WARNINGS {
            let prefix = if self.path.is_empty() { String::new() } else { format!("{}.", self.path) };
            self.findings.warnings.push(describe(&prefix));
        }
    }

    fn refuse(&mut self, value: &dyn fmt::Display, valid: &[&str]) {
        if self.findings.error.is_none() {
            self.findings.error = Some(describe_value(&self.path, &value.to_string(), valid));
        }
    }

    fn scan_message(&mut self, fields: &'static [Field], mut input: &[u8], depth: usize) -> Option<()> {
        if depth >= MAX_DEPTH {
            return None;
        }

        while !input.is_empty() {
            let (number, content) = split_field(&mut input)?;
            let Some(field) = fields.iter().find(|field| field.number == number) else {
                self.warn(&|prefix| format!("the unknown field '{prefix}#{number}' is ignored"));
                continue;
            };

            if matches!(field.form, Form::Name(..) | Form::Message(..)) {
                let length = self.enter(field.name());
                self.scan_field(field, content, depth)?;
                self.path.truncate(length);
            }
        }
        Some(())
    }

    fn scan_field(&mut self, field: &Field, mut content: &[u8], depth: usize) -> Option<()> {
        if field.shape != Shape::Map {
            return self.scan_value(&field.form, content, depth);
        }

        while !content.is_empty() {
            if let (2, value) = split_field(&mut content)? {
                self.scan_value(&field.form, value, depth)?;
            }
        }
        Some(())
    }

    fn scan_value(&mut self, form: &Form, mut content: &[u8], depth: usize) -> Option<()> {
        match form {
            Form::Message(fields, _) => self.scan_message(fields(), content, depth + 1)?,
            // A packed list has several numbers.
            Form::Name(name, valid) => {
                while !content.is_empty() {
                    let number = decode_varint(&mut content).ok()? as i32;
                    if name(number).is_none() {
                        self.refuse(&number, valid);
                    }
                }
            }
            _ => {}
        }
        Some(())
    }
}

/// Takes one field from `input`, and returns its number and its content without a length prefix.
fn split_field<'a>(input: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire_type) = decode_key(input).ok()?;
    let start: &'a [u8] = input;
    skip_field(wire_type, number, input, DecodeContext::default()).ok()?;

    let mut content = &start[..start.len() - input.len()];
    if wire_type == WireType::LengthDelimited {
        decode_varint(&mut content).ok()?;
    }
    Some((number, content))
}

/// What a JSON value stands for.
#[derive(Clone, Copy)]
enum Expected {
    Message(&'static [Field]),
    Map(&'static Form),
    Name(&'static [&'static str]),
    Other,
}

impl Expected {
    fn from_form(form: &Form) -> Self {
        match form {
            Form::Message(fields, _) => Self::Message(fields()),
            Form::Name(_, valid) => Self::Name(valid),
            _ => Self::Other,
        }
    }

    fn from_field(field: &'static Field) -> Self {
        if field.shape == Shape::Map { Self::Map(&field.form) } else { Self::from_form(&field.form) }
    }
}

/// Visitor for one JSON value. Like the decoder, it takes a list for its elements.
struct JsonValue<'a> {
    expected: Expected,
    scanner: &'a mut Scanner,
}

impl<'de> DeserializeSeed<'de> for JsonValue<'_> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.expected {
            Expected::Other => deserializer.deserialize_ignored_any(IgnoredAny).map(drop),
            _ => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for JsonValue<'_> {
    type Value = ();
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object, a list or a string")
    }
    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        if let Expected::Name(valid) = self.expected
            && !valid.contains(&text)
        {
            self.scanner.refuse(&text, valid);
        }
        Ok(())
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<(), A::Error> {
        let length = self.scanner.path.len();
        for index in 0usize.. {
            let _cannot_fail = write!(self.scanner.path, "[{index}]");
            let element =
                input.next_element_seed(JsonValue { expected: self.expected, scanner: self.scanner })?;
            self.scanner.path.truncate(length);
            if element.is_none() {
                break;
            }
        }
        Ok(())
    }
    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<(), A::Error> {
        let mut seen = Vec::new();
        while let Some(key) = input.next_key::<String>()? {
            let expected = match self.expected {
                Expected::Message(fields) => look_up(self.scanner, fields, &key, &mut seen),
                Expected::Map(form) => Expected::from_form(form),
                Expected::Name(_) | Expected::Other => Expected::Other,
            };

            let length = self.scanner.enter(&quote(&key));
            input.next_value_seed(JsonValue { expected, scanner: self.scanner })?;
            self.scanner.path.truncate(length);
        }
        Ok(())
    }
}

/// Looks up a JSON key, and warns if it is unknown or among the field numbers in `seen`.
fn look_up(scanner: &mut Scanner, fields: &'static [Field], key: &str, seen: &mut Vec<u32>) -> Expected {
    let name = if key == "slave_id" { "agent_id" } else { key };
    let Some(field) = fields.iter().find(|field| field.name() == key || field.name() == name) else {
        scanner.warn(&|prefix| {
            describe_name("field", prefix, key, &Vec::from_iter(fields.iter().map(Field::name)))
        });
        return Expected::Other;
    };

    if seen.contains(&field.number) {
        scanner.warn(&|prefix| format!("the field '{prefix}{key}' is repeated; only its last value counts"));
    } else {
        seen.push(field.number);
    }
    Expected::from_field(field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tepui::operator::{Call, Supervise};
    use crate::v1::{FrameworkInfo, TaskInfo};

    fn scan_json<M: Message>(text: &str) -> Findings {
        scan::<M>(MediaType::Json, text.as_bytes())
    }

    #[test]
    fn an_unknown_name_of_an_enum_is_reported_with_its_key_and_the_valid_names() {
        let call =
            r#"{"type": "SUBMIT_DRIVER", "submit_driver": {"spec": {"supervise": {"policy": "never"}}}}"#;
        let expected = "'submit_driver.spec.supervise.policy' has the unknown value 'never'; \
                        expecting one of ALWAYS, ON_FAILURE, NEVER";
        assert_eq!(scan_json::<Call>(call).error.as_deref(), Some(expected));
        assert_eq!(scan_json::<Call>(&call.replace("never", "NEVER")), Findings::default());

        let listed =
            scan_json::<FrameworkInfo>(r#"{"capabilities": [{"type": "MULTI_ROLE"}, {"type": ""}]}"#);
        assert!(listed.error.unwrap().starts_with("'capabilities[1].type' has the unknown value ''"));
    }

    #[test]
    fn unknown_and_repeated_keys_cause_warnings() {
        let call = r#"{"submit_driver": {"spec": {
            "leaseMs": 0, "exclusvie": true, "x\n": {"policy": "never"}, "name": "a", "name": "b"}}}"#;
        let expected = [
            "the unknown field 'submit_driver.spec.leaseMs' is ignored; did you mean 'lease_ms'?",
            "the unknown field 'submit_driver.spec.exclusvie' is ignored; did you mean 'exclusive'?",
            r"the unknown field 'submit_driver.spec.x\n' is ignored",
            "the field 'submit_driver.spec.name' is repeated; only its last value counts",
        ];
        assert_eq!(
            scan_json::<Call>(call),
            Findings { error: None, warnings: expected.map(String::from).into() }
        );

        let flood = format!("{{{}\"z\": 0}}", "\"z\": 0,".repeat(100));
        assert_eq!(scan_json::<Call>(&flood).warnings.len(), MAX_WARNINGS);
    }

    #[test]
    fn all_that_the_decoder_accepts_is_known() {
        let task = r#"{"slave_id": {"value": "a"}, "resources": {"type": "SCALAR"}, "labels": null,
            "limits": {"any key": {"value": 1}}, "max_completion_time": "10mins"}"#;
        assert_eq!(scan_json::<TaskInfo>(task), Findings::default());
    }

    #[test]
    fn protobuf_is_scanned_by_number() {
        let findings = scan::<Supervise>(MediaType::Protobuf, &[0x78, 1, 0x08, 9]);
        assert_eq!(findings.warnings, ["the unknown field '#15' is ignored"]);
        assert!(findings.error.unwrap().starts_with("'policy' has the unknown value '9'"));
        assert_eq!(scan::<Supervise>(MediaType::Protobuf, &[0x08, 3, 0x10, 9]), Findings::default());

        let nested = scan::<FrameworkInfo>(MediaType::Protobuf, &[0x52, 2, 0x08, 99]);
        assert!(nested.error.unwrap().starts_with("'capabilities.type' has the unknown value '99'"));
        assert_eq!(scan::<FrameworkInfo>(MediaType::Protobuf, &[0x52, 9, 0x08]), Findings::default());
    }
}
