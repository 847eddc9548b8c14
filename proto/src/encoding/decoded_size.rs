//! Upper bound on the memory that decoding a message allocates, computed without decoding it.
//!
//! An empty `TaskInfo` takes 2 bytes on the wire and kilobytes in memory, so a limit on the body does not limit memory.
//! The scanners walk the generated field tables. They must read at least as far into a malformed body as the decoders
//! do, because a decoder allocates until it fails. The fuzz targets compare the bound with the real allocations.

use std::fmt;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::MediaType;
use crate::json::Message;
use crate::json::packed::{Field, Form, Shape};

/// The allocator's overhead for one allocation.
const ALLOCATION_BYTES: usize = 32;
/// Above the recursion limit of the protobuf decoder.
const MAX_DEPTH: usize = 128;

/// Returns an upper bound on the heap memory of the `M` in `body`. While they run, this function and the decoder may
/// also use a scratch buffer of up to twice the body's size.
#[must_use]
pub fn estimate<M: Message>(media: MediaType, body: &[u8]) -> usize {
    estimate_fields(M::packed(), media, body)
}

fn estimate_fields(fields: &'static [Field], media: MediaType, mut body: &[u8]) -> usize {
    // The body's length covers the contents of all strings.
    let mut total = body.len();
    // The decoder reports what is malformed.
    let _is_valid = match media {
        MediaType::Protobuf => scan_protobuf(Scope::Message(fields), &mut body, 0, 0, &mut total).is_some(),
        MediaType::Json => {
            let scanner = JsonScanner { scope: Scope::Message(fields), value_bytes: 0, total: &mut total };
            scanner.deserialize(&mut serde_json::Deserializer::from_slice(body)).is_ok()
        }
    };
    total
}

/// Estimates the memory for parsing JSON, or a form that contains JSON, into `serde_json::Value` or small structs.
#[must_use]
pub fn estimate_untyped(body: &[u8]) -> usize {
    let cost = |(at, byte): (usize, &u8)| match byte {
        b'{' => 2048,
        b'%' if matches!(body.get(at + 1..at + 3), Some(b"7B" | b"7b")) => 2048,
        b'[' | b',' | b'&' | b'%' => 256,
        _ => 8,
    };
    body.iter().enumerate().map(cost).fold(0, usize::saturating_add)
}

/// What the scanner is inside of.
#[derive(Clone, Copy)]
enum Scope {
    Message(&'static [Field]),
    Map(&'static Field),
}

impl Field {
    fn scope(&'static self) -> Scope {
        if self.shape == Shape::Map { Scope::Map(self) } else { self.value_scope() }
    }

    fn value_scope(&self) -> Scope {
        Scope::Message(if let Form::Message(fields, _) = self.form { fields() } else { &[] })
    }

    /// Returns the memory that the field takes once it is present, and the memory for each of its values.
    fn costs(&self) -> (usize, usize) {
        let (size, contents) = match self.form {
            Form::Message(_, size) => (size, 0),
            Form::Text | Form::Binary => (size_of::<bytes::Bytes>(), 2 * ALLOCATION_BYTES),
            _ => (size_of::<u64>(), 0),
        };

        match (self.shape, &self.form) {
            (Shape::One, Form::Message(_, 1..)) => (0, size + ALLOCATION_BYTES),
            (Shape::One, _) => (0, contents),
            // A `Vec` starts with up to four elements, and doubles.
            (Shape::Many, _) => (2 * size + ALLOCATION_BYTES, 2 * size + contents),
            // A B-tree node has room for eleven entries, and all but the root hold at least five.
            (Shape::Map, _) => {
                let entry = size + size_of::<String>() + ALLOCATION_BYTES;
                (11 * entry, 3 * entry + contents)
            }
        }
    }
}

/// Scans until `end` bytes remain. Like the decoder, it follows a field that overruns the enclosing message.
fn scan_protobuf(scope: Scope, input: &mut &[u8], end: usize, depth: usize, total: &mut usize) -> Option<()> {
    let mut previous = 0;
    while input.len() > end {
        let (number, wire_type) = decode_key(input).ok()?;

        let mut nested = None;
        let mut packed_cost = 0;
        match scope {
            Scope::Map(field) if number == 2 && matches!(field.form, Form::Message(..)) => {
                nested = Some(field.value_scope());
            }
            Scope::Map(_) => {}
            Scope::Message(fields) => {
                if let Some(field) = fields.iter().find(|field| field.number == number) {
                    let (once, each) = field.costs();
                    *total = total.saturating_add(if number == previous { each } else { once + each });
                    match (field.shape, &field.form) {
                        // The decoder does not check the wire type of a map entry.
                        (Shape::Map, _) | (_, Form::Message(..)) => nested = Some(field.scope()),
                        (_, Form::Text | Form::Binary) => {}
                        _ if wire_type == WireType::LengthDelimited => packed_cost = each,
                        _ => {}
                    }
                }
            }
        }
        previous = number;

        if let Some(nested) = nested {
            let length = usize::try_from(decode_varint(input).ok()?).ok()?;
            if depth >= MAX_DEPTH {
                return None;
            }
            let end = input.len().checked_sub(length)?;
            scan_protobuf(nested, input, end, depth + 1, total)?;
        } else {
            let before = input.len();
            skip_field(wire_type, number, input, DecodeContext::default()).ok()?;
            *total = total.saturating_add(packed_cost.saturating_mul(before - input.len()));
        }
    }
    Some(())
}

/// Visitor that adds `value_bytes` to `total` for each value. Like the decoder, it flattens nested arrays.
struct JsonScanner<'a> {
    scope: Scope,
    value_bytes: usize,
    total: &'a mut usize,
}

impl JsonScanner<'_> {
    fn count<E>(&mut self) -> Result<(), E> {
        *self.total = self.total.saturating_add(self.value_bytes);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for JsonScanner<'_> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for JsonScanner<'_> {
    type Value = ();
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }
    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
    fn visit_str<E>(mut self, _: &str) -> Result<(), E> {
        self.count()
    }
    fn visit_bool<E>(mut self, _: bool) -> Result<(), E> {
        self.count()
    }
    fn visit_i64<E>(mut self, _: i64) -> Result<(), E> {
        self.count()
    }
    fn visit_u64<E>(mut self, _: u64) -> Result<(), E> {
        self.count()
    }
    fn visit_f64<E>(mut self, _: f64) -> Result<(), E> {
        self.count()
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<(), A::Error> {
        let Self { scope, value_bytes, total } = self;
        while input.next_element_seed(JsonScanner { scope, value_bytes, total })?.is_some() {}
        Ok(())
    }
    fn visit_map<A: MapAccess<'de>>(mut self, mut input: A) -> Result<(), A::Error> {
        self.count::<A::Error>()?;
        while let Some(field) = input.next_key_seed(self.scope)? {
            let Some(field) = field else {
                input.next_value::<IgnoredAny>()?;
                continue;
            };

            let (once, value_bytes) = field.costs();
            let scope = match self.scope {
                Scope::Map(_) => field.value_scope(),
                Scope::Message(_) => {
                    *self.total = self.total.saturating_add(once);
                    field.scope()
                }
            };
            input.next_value_seed(JsonScanner { scope, value_bytes, total: self.total })?;
        }
        Ok(())
    }
}

/// Looks up a JSON key. The alias `slave_id` counts as unknown: it holds one string, which the body's length covers.
impl<'de> DeserializeSeed<'de> for Scope {
    type Value = Option<&'static Field>;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Scope {
    type Value = Option<&'static Field>;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }
    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(match self {
            Scope::Map(field) => Some(field),
            Scope::Message(fields) => fields.iter().find(|field| {
                field.key.as_bytes().get(name.len() + 1) == Some(&b'"') && field.key[1..].starts_with(name)
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::TaskInfo;
    use crate::v1::scheduler::call::Accept;

    #[test]
    fn empty_tasks_are_counted_wherever_the_decoder_finds_them() {
        let launch = [&[0x12, 100][..], &[0x0a, 0].repeat(50)].concat();
        // A well-formed operation; one after an unknown fixed32 and group; one that its launch overruns.
        for prefix in [&[0x12, 102][..], &[0x7d, 0, 0, 0, 0, 0x7b, 0x7c, 0x12, 102], &[0x12, 1]] {
            let bytes = estimate::<Accept>(MediaType::Protobuf, &[prefix, &launch].concat());
            assert!(bytes > 64 * size_of::<TaskInfo>(), "{prefix:?}: {bytes}");
        }
        let json =
            r#"{"x":1e999,"operations":{"l\u0061unch":{"task_infos":[["#.to_owned() + &"{},".repeat(50);
        assert!(estimate::<Accept>(MediaType::Json, json.as_bytes()) > 64 * size_of::<TaskInfo>());
    }
}
