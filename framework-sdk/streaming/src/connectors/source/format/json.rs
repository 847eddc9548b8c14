//! JSON record decoder: extracts the declared members of an object and skips the rest.
//!
//! The column `a.b` is the member `a.b` or, if there is none, the member `b` of the object `a`.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use smallvec::SmallVec;

use super::non_finite::{mask_non_finite, unmask};
use crate::connectors::source::decode::DecodeError;

/// Maximum nesting of a column, which bounds the recursion.
pub(super) const MAX_DEPTH: usize = 32;

/// The JSON text of each column.
type Members<'m> = SmallVec<[Option<&'m str>; 6]>;

/// Decodes JSON objects, and tracks which columns none of them had.
pub(crate) struct JsonDecoder {
    names: Vec<String>,
    /// The names that contain a dot.
    paths: Vec<String>,
    /// For each name, the index of its first occurrence. A lookup table's key may also be one of its columns.
    first_indices: Vec<usize>,
    seen: Vec<Cell<bool>>,
    has_decoded: Cell<bool>,
    has_skipped: Cell<bool>,
}

impl JsonDecoder {
    pub(crate) fn new<'n>(names: impl IntoIterator<Item = &'n str>) -> Self {
        let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
        Self {
            paths: names.iter().filter(|name| name.contains('.')).cloned().collect(),
            first_indices: names
                .iter()
                .filter_map(|name| names.iter().position(|other| other == name))
                .collect(),
            seen: vec![Cell::new(false); names.len()],
            has_decoded: Cell::new(false),
            has_skipped: Cell::new(false),
            names,
        }
    }

    /// Returns the JSON text of each column, or `None` if the object lacks it. The text may have a bare `NaN` or
    /// `Infinity`.
    pub(crate) fn members<'m>(&self, text: &'m [u8]) -> Result<Members<'m>, serde_json::Error> {
        self.read_valid(text).or_else(|error| self.read_non_finite(text, error))
    }

    #[cold]
    fn read_non_finite<'m>(
        &self,
        text: &'m [u8],
        error: serde_json::Error,
    ) -> Result<Members<'m>, serde_json::Error> {
        let masked = mask_non_finite(text).ok_or(error)?;
        let members = self.read_valid(&masked)?;
        Ok(members.iter().map(|member| unmask((*member)?, &masked, text)).collect())
    }

    #[inline]
    fn read_valid<'m>(&self, text: &'m [u8]) -> Result<Members<'m>, serde_json::Error> {
        // One UTF-8 check is faster than one per string. Invalid bytes are tolerated in members that are not read.
        match str::from_utf8(text) {
            Ok(text) => self.read_object(serde_json::Deserializer::from_str(text)),
            Err(_) => self.read_object(serde_json::Deserializer::from_slice(text)),
        }
    }

    fn read_object<'m>(
        &self,
        mut json: serde_json::Deserializer<impl serde_json::de::Read<'m>>,
    ) -> Result<Members<'m>, serde_json::Error> {
        let mut found = Members::from_elem(None, self.names.len());
        let key = MemberLookup { decoder: self, prefix: "" };
        (&mut json).deserialize_map(MembersVisitor { key, depth: 0, found: &mut found })?;
        json.end()?;

        self.has_decoded.set(true);
        for (index, (first, seen)) in self.first_indices.iter().zip(&self.seen).enumerate() {
            found[index] = found[*first];
            seen.set(seen.get() || found[index].is_some());
        }
        Ok(found)
    }

    /// Returns the text of a member, or `None` for `null`. Anything but a string stays JSON, so that numbers are not
    /// rounded and text columns can hold objects and arrays.
    pub(crate) fn unquote(member: &str) -> Result<Option<Cow<'_, str>>, Box<DecodeError>> {
        Ok(match member.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            Some(text) if !text.contains('\\') => Some(Cow::Borrowed(text)),
            Some(_) => Some(Cow::Owned(serde_json::from_str(member).map_err(DecodeError::JsonString)?)),
            None => (member != "null").then_some(Cow::Borrowed(member)),
        })
    }

    /// Returns whether a member that no column reads may have been skipped since the last call.
    pub(crate) fn take_skipped(&self) -> bool {
        self.has_skipped.take() || !self.paths.is_empty()
    }

    /// Records that column `index` has a value from elsewhere.
    pub(super) fn mark_present(&self, index: usize) {
        self.seen[index].set(true);
    }

    /// Intersects `absent` with the columns that no object had. Does nothing if no object was decoded.
    pub(crate) fn merge_absent(&self, absent: &mut Option<BTreeSet<String>>) {
        if self.has_decoded.get() {
            let unseen =
                self.names.iter().zip(&self.seen).filter(|(_, seen)| !seen.get()).map(|(name, _)| name);
            let common = unseen.filter(|name| absent.as_ref().is_none_or(|before| before.contains(*name)));
            *absent = Some(common.cloned().collect());
        }
    }
}

/// Serde visitor for one object.
struct MembersVisitor<'a, 'de> {
    key: MemberLookup<'a>,
    depth: usize,
    found: &'a mut [Option<&'de str>],
}

impl<'de> Visitor<'de> for MembersVisitor<'_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some((column, prefix)) = map.next_key_seed(self.key)? {
            if column.is_none() && prefix.is_none() {
                self.key.decoder.has_skipped.set(true);
                map.next_value::<IgnoredAny>()?;
                continue;
            }

            let member = map.next_value::<&'de RawValue>()?.get();
            if let Some(index) = column.filter(|index| self.depth == 0 || self.found[*index].is_none()) {
                self.found[index] = Some(member);
            }
            if let Some(prefix) = prefix
                && member.starts_with('{')
                && self.depth < MAX_DEPTH
            {
                let key = MemberLookup { prefix, ..self.key };
                let nested = MembersVisitor { key, depth: self.depth + 1, found: &mut *self.found };
                serde_json::Deserializer::from_str(member)
                    .deserialize_map(nested)
                    .map_err(A::Error::custom)?;
            }
        }
        Ok(())
    }
}

/// Resolves a member name to the column that it is, and to the prefix of the columns that it contains.
#[derive(Clone, Copy)]
struct MemberLookup<'a> {
    decoder: &'a JsonDecoder,
    /// The path of the enclosing object, with a trailing dot.
    prefix: &'a str,
}

impl<'a, 'de> DeserializeSeed<'de> for MemberLookup<'a> {
    type Value = (Option<usize>, Option<&'a str>);

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a> Visitor<'_> for MemberLookup<'a> {
    type Value = (Option<usize>, Option<&'a str>);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a member")
    }

    fn visit_str<E: Error>(self, member: &str) -> Result<Self::Value, E> {
        let len = self.prefix.len() + member.len();
        let is_path =
            |path: &str| path.ends_with(member) && (self.prefix.is_empty() || path.starts_with(self.prefix));
        let column = self.decoder.names.iter().position(|name| name.len() == len && is_path(name));
        let mut paths = self.decoder.paths.iter();
        let nested = paths.find(|path| path.as_bytes().get(len) == Some(&b'.') && is_path(&path[..len]));
        Ok((column, nested.map(|path| &path[..=len])))
    }
}
