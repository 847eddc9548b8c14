//! Decoded messages: a tree of values that all formats share, and the limits that bound its size.

use std::borrow::Cow;

use super::error::PayloadError;
use crate::language::job::SemanticType;

/// Maximum nesting of records, arrays and maps. It also bounds the values of a recursive schema.
pub(super) const MAX_DEPTH: usize = 64;
/// Maximum length of a nested value as JSON.
pub(super) const MAX_TEXT_BYTES: usize = 16 << 20;
pub(super) const MAX_VALUES: usize = 250_000;
/// Nulls and defaults take no bytes, so a small message could otherwise reach [`MAX_VALUES`].
const MAX_VALUES_PER_BYTE: usize = 64;
const MAX_VALUES_OF_EMPTY_MESSAGE: usize = 10_000;

/// The member that names a record in a union of several.
pub(super) const TYPE_MEMBER: &str = "$type";

/// A value of a message.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Datum<'a> {
    Null,
    Bool(bool),
    Int(i64),
    /// Any other finite number, in JSON's syntax.
    Number(Cow<'a, str>),
    Text(Cow<'a, str>),
    Bytes(Cow<'a, [u8]>),
    /// A value of a Protobuf enum, and its name.
    Symbol(i32, String),
    List(Vec<Datum<'a>>),
    /// Has all the fields of its schema.
    Record(Vec<Member<'a>>),
    /// A JSON object, which may omit members.
    Object(Vec<Member<'a>>),
    /// Its keys are data, so a missing one is null.
    Map(Vec<Member<'a>>),
    /// It is interpreted only if a column reads it, so that an invalid value in another field does no harm.
    Semantic(SemanticType, Box<Datum<'a>>),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Member<'a> {
    pub(super) name: Cow<'a, str>,
    /// The former names that the writer's schema lists.
    pub(super) aliases: &'a [String],
    /// The number of a Protobuf field, or 0.
    pub(super) number: u32,
    /// The type of an Avro field. Of a union, it is that of the branch.
    pub(super) type_name: &'a str,
    pub(super) value: Datum<'a>,
}

impl<'a> Member<'a> {
    pub(super) fn new(name: impl Into<Cow<'a, str>>, value: Datum<'a>) -> Self {
        Self { name: name.into(), aliases: &[], number: 0, type_name: "", value }
    }
}

/// Why a path leads to no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Absence {
    /// The writer's schema has no such field.
    Field,
    /// A JSON object has no such member.
    Member,
    /// A parent is null, or a map lacks the key.
    Parent,
}

impl<'a> Datum<'a> {
    /// Returns a float by the shortest digits that identify it at its own width.
    pub(super) fn from_float(wide: f64, digits: &dyn std::fmt::Debug) -> Self {
        if wide.is_finite() {
            Self::Number(format!("{digits:?}").into())
        } else if wide.is_nan() {
            Self::Text("NaN".into())
        } else {
            Self::Text(if wide < 0.0 { "-Infinity" } else { "Infinity" }.into())
        }
    }

    pub(super) fn with_meaning(self, semantic_type: Option<SemanticType>) -> Self {
        match semantic_type {
            Some(semantic_type) if self != Self::Null => Self::Semantic(semantic_type, Box::new(self)),
            _ => self,
        }
    }

    /// Returns the value as it is encoded.
    pub(super) fn without_meaning(&self) -> &Self {
        if let Self::Semantic(_, encoded) = self { encoded } else { self }
    }

    pub(super) fn members(&self) -> Option<&[Member<'a>]> {
        match self {
            Self::Record(members) | Self::Object(members) | Self::Map(members) => Some(members),
            _ => None,
        }
    }

    /// Returns the member with this name. Of several, the last counts.
    pub(super) fn get(&self, name: &str) -> Option<&Self> {
        self.members()?.iter().rfind(|member| member.name == name).map(|member| &member.value)
    }

    /// Returns the value at a path. `a.b` is the member `a.b` or, if there is none, the member `b` of `a`.
    pub(super) fn find(&self, path: &str) -> Result<&Self, Absence> {
        self.find_member(path).map(|member| &member.value)
    }

    /// Gives the Protobuf field with these `numbers`, and its parents, the names in `path`.
    pub(super) fn rename(&mut self, numbers: &[u32], path: &str) {
        let Self::Record(members) = self else { return };
        let [number, inner_numbers @ ..] = numbers else { return };
        let Some(index) = members.iter().position(|member| member.number == *number) else { return };
        let (name, inner_path) = path.split_once('.').unwrap_or((path, ""));

        if members[index].name != name {
            // Another field may have taken the name over.
            let namesake = members.iter().position(|member| member.name == name);
            let written = std::mem::replace(&mut members[index].name, Cow::Owned(name.to_owned()));
            if let Some(namesake) = namesake {
                members[namesake].name = written;
            }
        }
        members[index].value.rename(inner_numbers, inner_path);
    }

    /// See [`Self::find`].
    pub(super) fn find_member(&self, path: &str) -> Result<&Member<'a>, Absence> {
        let (members, absence) = match self {
            Self::Null => return Err(Absence::Parent),
            Self::Record(members) => (members, Absence::Field),
            Self::Object(members) => (members, Absence::Member),
            Self::Map(members) => (members, Absence::Parent),
            _ => return Err(Absence::Field),
        };
        let child = |name: &str| {
            let renamed = || members.iter().find(|member| member.aliases.iter().any(|alias| alias == name));
            members.iter().rfind(|member| member.name == name).or_else(renamed)
        };

        if let Some(found) = child(path) {
            return Ok(found);
        }
        let mut splits = path.match_indices('.');
        match splits.find_map(|(at, _)| Some((&child(&path[..at])?.value, &path[at + 1..]))) {
            Some((parent, rest)) => parent.find_member(rest).map_err(|inner| match inner {
                // JSON has no schema that could lack a field.
                Absence::Field if absence != Absence::Field && parent.members().is_none() => absence,
                inner => inner,
            }),
            None => Err(absence),
        }
    }
}

/// The number of values that a message may still have.
pub(super) struct Budget {
    limit: usize,
    used: usize,
}

impl Budget {
    pub(super) fn for_payload(payload: &[u8]) -> Self {
        let limit =
            payload.len().saturating_mul(MAX_VALUES_PER_BYTE).saturating_add(MAX_VALUES_OF_EMPTY_MESSAGE);
        Self { limit: limit.min(MAX_VALUES), used: 0 }
    }

    /// Accounts for `count` values that are nested `depth` levels deep.
    pub(super) fn take(&mut self, count: usize, depth: usize) -> Result<(), PayloadError> {
        self.used = self.used.saturating_add(count);
        if depth > MAX_DEPTH {
            return Err(PayloadError::TooDeep);
        }
        if self.used > self.limit {
            return Err(PayloadError::TooManyValues(self.limit));
        }
        Ok(())
    }
}

/// Reads the primitives of Avro and Protobuf from the front of a payload.
pub(super) struct ByteReader<'a>(pub(super) &'a [u8]);

impl<'a> ByteReader<'a> {
    pub(super) fn read_bytes(&mut self, length: usize) -> Result<&'a [u8], PayloadError> {
        self.0.split_off(..length).ok_or(PayloadError::Truncated)
    }

    pub(super) fn read_array<const N: usize>(&mut self) -> Result<[u8; N], PayloadError> {
        self.read_bytes(N)?.try_into().map_err(|_| PayloadError::Truncated)
    }

    pub(super) fn read_varint(&mut self) -> Result<u64, PayloadError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let [byte] = self.read_array::<1>()?;
            if shift == 63 && byte > 1 {
                break;
            }

            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(PayloadError::Invalid("an integer has more than 64 bits"))
    }

    pub(super) fn read_zigzag(&mut self) -> Result<i64, PayloadError> {
        let value = self.read_varint()?;
        Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed())
    }

    /// Reads a length or an index, as Avro encodes it.
    pub(super) fn read_size(&mut self) -> Result<usize, PayloadError> {
        usize::try_from(self.read_zigzag()?)
            .map_err(|_| PayloadError::Invalid("a length or an index is negative"))
    }

    /// Reads Avro's `bytes`.
    pub(super) fn read_sized(&mut self) -> Result<&'a [u8], PayloadError> {
        let length = self.read_size()?;
        self.read_bytes(length)
    }
}
