//! Lenient JSON deserialization of messages. Errors include the dotted path of the field and the position in the input.
//!
//! The functions that generated code calls are never inlined, because optimizing a message and all of its nested
//! messages as one function takes minutes.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::Message;
use super::kinds::{Kind, Object, wrong_type};

/// Reads a top-level message, which must be a JSON object.
pub(crate) fn message<'de, T: Message, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    let read = deserializer.deserialize_any(One::<Object<T>>(PhantomData))?;
    read.ok_or_else(|| wrong_type::<Object<T>, D::Error>("null"))
}

/// Reads the members of an object into a message.
#[inline(never)]
pub(crate) fn fields<'de, T: Message, A: MapAccess<'de>>(mut input: A) -> Result<T, A::Error> {
    let mut message = T::default();
    while let Some(index) = input.next_key_seed(FieldIndex(T::place))? {
        let Some(index) = index else {
            input.next_value::<IgnoredAny>()?;
            continue;
        };
        message
            .read(index, &mut input)
            .map_err(|error| prefix_error(T::FIELDS.get(index).unwrap_or(&"?"), &error))?;
    }
    Ok(message)
}

#[inline(never)]
pub(crate) fn one<'de, K, B, A>(input: &mut A, slot: &mut Option<B>) -> Result<(), A::Error>
where
    K: Kind,
    B: From<K::Value>,
    A: MapAccess<'de>,
{
    *slot = input.next_value_seed(One::<K>(PhantomData))?.map(B::from);
    Ok(())
}

#[inline(never)]
pub(crate) fn member<'de, K, B, O, A>(
    input: &mut A,
    slot: &mut Option<O>,
    wrap: fn(B) -> O,
) -> Result<(), A::Error>
where
    K: Kind,
    B: From<K::Value>,
    A: MapAccess<'de>,
{
    // A `null` for one oneof member must not clear another member.
    if let Some(value) = input.next_value_seed(One::<K>(PhantomData))? {
        *slot = Some(wrap(B::from(value)));
    }
    Ok(())
}

#[inline(never)]
pub(crate) fn many<'de, K: Kind, A: MapAccess<'de>>(
    input: &mut A,
    slot: &mut Vec<K::Value>,
) -> Result<(), A::Error> {
    slot.clear();
    input.next_value_seed(Push::<K>(slot))
}

#[inline(never)]
pub(crate) fn entries<'de, K, A>(input: &mut A, slot: &mut BTreeMap<String, K::Value>) -> Result<(), A::Error>
where
    K: Kind,
    A: MapAccess<'de>,
{
    slot.clear();
    input.next_value_seed(Entries::<K>(slot))
}

const PREFIX: &str = "field `";

/// Prepends a path segment to an error: ``field `accept.offer_ids[2].value`: expected a string``.
#[cold]
#[inline(never)]
fn prefix_error<E: Error>(part: &str, error: &E) -> E {
    let text = error.to_string();
    E::custom(match text.strip_prefix(PREFIX) {
        Some(rest) if rest.starts_with('[') => format!("{PREFIX}{part}{rest}"),
        Some(rest) => format!("{PREFIX}{part}.{rest}"),
        None => format!("{PREFIX}{part}`: {text}"),
    })
}

struct FieldIndex(fn(&str) -> Option<usize>);

impl<'de> DeserializeSeed<'de> for FieldIndex {
    type Value = Option<usize>;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldIndex {
    type Value = Option<usize>;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }
    fn visit_str<E: Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok((self.0)(name))
    }
}

/// Visitor for a single value. `null` yields `None`.
struct One<K>(PhantomData<K>);

impl<'de, K: Kind> DeserializeSeed<'de> for One<K> {
    type Value = Option<K::Value>;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, K: Kind> Visitor<'de> for One<K> {
    type Value = Option<K::Value>;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(K::EXPECTED)
    }
    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        K::text(text)
    }
    fn visit_bool<E: Error>(self, value: bool) -> Result<Self::Value, E> {
        K::boolean(value)
    }
    fn visit_i64<E: Error>(self, value: i64) -> Result<Self::Value, E> {
        K::signed(value)
    }
    fn visit_u64<E: Error>(self, value: u64) -> Result<Self::Value, E> {
        K::unsigned(value)
    }
    fn visit_f64<E: Error>(self, value: f64) -> Result<Self::Value, E> {
        K::real(value)
    }
    fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
        K::object(input)
    }
    fn visit_seq<A: SeqAccess<'de>>(self, _input: A) -> Result<Self::Value, A::Error> {
        Err(wrong_type::<K, A::Error>("an array"))
    }
}

/// Visitor for a repeated field. Accepts an array, nested arrays (which are flattened) or a single value.
struct Push<'a, K: Kind>(&'a mut Vec<K::Value>);

impl<'de, K: Kind> DeserializeSeed<'de> for Push<'_, K> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, K: Kind> Visitor<'de> for Push<'_, K> {
    type Value = ();
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list, or {}", K::EXPECTED)
    }
    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }
    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.0.extend(K::text(text)?);
        Ok(())
    }
    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.0.extend(K::boolean(value)?);
        Ok(())
    }
    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.0.extend(K::signed(value)?);
        Ok(())
    }
    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.0.extend(K::unsigned(value)?);
        Ok(())
    }
    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.0.extend(K::real(value)?);
        Ok(())
    }
    fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<(), A::Error> {
        self.0.extend(K::object(input)?);
        Ok(())
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<(), A::Error> {
        for index in 0usize.. {
            match input.next_element_seed(Push::<K>(self.0)) {
                Ok(Some(())) => {}
                Ok(None) => break,
                Err(error) => return Err(prefix_error(&format!("[{index}]"), &error)),
            }
        }
        Ok(())
    }
}

/// Visitor for a map with string keys.
struct Entries<'a, K: Kind>(&'a mut BTreeMap<String, K::Value>);

impl<'de, K: Kind> DeserializeSeed<'de> for Entries<'_, K> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, K: Kind> Visitor<'de> for Entries<'_, K> {
    type Value = ();
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }
    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }
    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<(), A::Error> {
        while let Some(key) = input.next_key::<String>()? {
            let value = input.next_value_seed(One::<K>(PhantomData));
            if let Some(value) =
                value.map_err(|error| prefix_error(&super::check::truncate_key(&key), &error))?
            {
                self.0.insert(key, value);
            }
        }
        Ok(())
    }
}
