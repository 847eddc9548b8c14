//! JSON record decoder: extracts the declared members of an object and skips the rest.
//!
//! The column `a.b` is the member `a.b` or, if there is none, the member `b` of the object `a`.
//!
//! A scanner reads ordinary objects in one pass. `serde_json` reads all others, and explains what is invalid. An
//! object with the shape of an earlier one needs neither.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use smallvec::SmallVec;

use super::json_shape::ObjectShape;
use super::json_syntax::{skip_plain_string, skip_space, skip_token, skip_value};
use super::non_finite::{mask_non_finite, unmask};
use crate::connectors::source::decode::DecodeError;

/// Maximum nesting of a column, which bounds the recursion.
pub(super) const MAX_DEPTH: usize = 32;
/// A shape is replaced after this many consecutive objects without it.
const MIN_MISSES: u32 = 8;

/// The JSON text of each column.
type Members<'m> = SmallVec<[Option<&'m str>; 6]>;

/// Decodes JSON objects, and tracks which columns none of them had.
pub(crate) struct JsonDecoder {
    /// The names of the columns, and then their aliases.
    names: Vec<String>,
    /// The column of each alias.
    aliased_columns: Vec<usize>,
    /// The names that contain a dot.
    paths: Vec<String>,
    /// For each name, the index of its first occurrence. A lookup table's key may also be one of its columns.
    first_indices: Vec<usize>,
    seen: Vec<Cell<bool>>,
    has_decoded: Cell<bool>,
    has_skipped: Cell<bool>,
    shape: RefCell<Option<ObjectShape>>,
    /// The number of consecutive objects that did not have that shape.
    misses: Cell<u32>,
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
            shape: RefCell::default(),
            misses: Cell::new(0),
            aliased_columns: Vec::new(),
            names,
        }
    }

    /// Lets each column that an object lacks fall back on its `aliases`.
    pub(crate) fn with_aliases(self, aliases: &BTreeMap<String, Vec<String>>) -> Self {
        if aliases.is_empty() {
            return self;
        }

        let mut names: Vec<&str> = self.names.iter().map(String::as_str).collect();
        let mut aliased_columns = Vec::new();
        for (index, name) in self.names.iter().enumerate() {
            for alias in aliases.get(name).into_iter().flatten() {
                names.push(alias);
                aliased_columns.push(index);
            }
        }
        Self { aliased_columns, seen: self.seen, ..Self::new(names) }
    }

    /// Returns the JSON text of each column, or `None` if the object lacks it. The text may have a bare `NaN` or
    /// `Infinity`.
    pub(crate) fn members<'m>(&self, text: &'m [u8]) -> Result<Members<'m>, serde_json::Error> {
        match str::from_utf8(text) {
            Ok(text) => self.members_of_str(text),
            Err(_) => self.parse(text),
        }
    }

    /// Like [`Self::members`], for text that is known to be UTF-8.
    #[inline]
    pub(super) fn members_of_str<'m>(&self, text: &'m str) -> Result<Members<'m>, serde_json::Error> {
        let mut found = Members::from_elem(None, self.names.len());
        if let Some(shape) = &*self.shape.borrow()
            && shape.find_columns(text, &mut found).is_some()
        {
            self.misses.set(0);
            self.has_skipped.set(self.has_skipped.get() || shape.has_other_members);
            self.complete(&mut found);
            return Ok(found);
        }
        self.scan(text)
    }

    fn scan<'m>(&self, text: &'m str) -> Result<Members<'m>, serde_json::Error> {
        let mut found = Members::from_elem(None, self.names.len());
        let bytes = text.as_bytes();
        match self.scan_object(text, skip_space(bytes, 0), "", 0, &mut found) {
            Some(end) if skip_space(bytes, end) == bytes.len() => {
                self.record_miss(text, &found);
                self.complete(&mut found);
                Ok(found)
            }
            _ => self.parse(bytes),
        }
    }

    /// Learns the shape of a scanned object, ever more rarely while no object has the shape of an earlier one.
    fn record_miss(&self, text: &str, found: &[Option<&str>]) {
        let misses = self.misses.get().wrapping_add(1);
        self.misses.set(misses);
        if misses < MIN_MISSES || !misses.is_power_of_two() {
            return;
        }

        let is_within =
            |path: &str, name: &str| path.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
        if !self.paths.iter().any(|path| self.names.iter().any(|name| is_within(path, name))) {
            self.shape.replace(ObjectShape::learn(text, found));
        }
    }

    /// Finds the columns in the object at `start`, whose path is `prefix`, and returns its end. Returns `None` if it is
    /// invalid or unusual.
    fn scan_object<'m>(
        &self,
        text: &'m str,
        start: usize,
        prefix: &str,
        depth: usize,
        found: &mut [Option<&'m str>],
    ) -> Option<usize> {
        let bytes = text.as_bytes();
        let mut at = skip_token(bytes, start, b'{')?;
        if *bytes.get(at)? == b'}' {
            return Some(at + 1);
        }

        loop {
            let name_end = skip_plain_string(bytes, at)?;
            let (column, nested) = self.resolve(prefix, &bytes[at + 1..name_end - 1]);
            at = skip_token(bytes, name_end, b':')?;

            let end = match nested {
                Some(nested) if *bytes.get(at)? == b'{' && depth < MAX_DEPTH => {
                    self.scan_object(text, at, nested, depth + 1, found)?
                }
                _ => skip_value(bytes, at)?,
            };
            match column {
                Some(index) if depth == 0 || found[index].is_none() => {
                    found[index] = Some(text.get(at..end)?)
                }
                None if nested.is_none() => self.has_skipped.set(true),
                _ => {}
            }

            at = skip_space(bytes, end);
            match bytes.get(at)? {
                b',' => at = skip_space(bytes, at + 1),
                b'}' => return Some(at + 1),
                _ => return None,
            }
        }
    }

    /// Resolves the name of a member of the object `prefix`, a path with a trailing dot, to the column that it is and
    /// to the prefix of the columns that it contains.
    #[inline]
    fn resolve(&self, prefix: &str, member: &[u8]) -> (Option<usize>, Option<&str>) {
        let len = prefix.len() + member.len();
        // Most members are told from a column by their length or their last byte.
        let is_path = |path: &[u8]| {
            (member.is_empty() || path.last() == member.last())
                && path.ends_with(member)
                && (prefix.is_empty() || path.starts_with(prefix.as_bytes()))
        };
        let column = self.names.iter().position(|name| name.len() == len && is_path(name.as_bytes()));
        let mut paths = self.paths.iter();
        let nested =
            paths.find(|path| path.as_bytes().get(len) == Some(&b'.') && is_path(&path.as_bytes()[..len]));
        (column, nested.map(|path| &path[..=len]))
    }

    #[inline(never)]
    fn parse<'m>(&self, text: &'m [u8]) -> Result<Members<'m>, serde_json::Error> {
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
        self.complete(&mut found);
        Ok(found)
    }

    /// Gives the repeated names their members, and notes the columns that a valid object has.
    #[inline]
    fn complete(&self, found: &mut Members<'_>) {
        if !self.aliased_columns.is_empty() {
            self.resolve_aliases(found);
        }

        let found = found.as_mut_slice();
        self.has_decoded.set(true);
        for (index, (first, seen)) in self.first_indices.iter().zip(&self.seen).enumerate() {
            found[index] = found[*first];
            seen.set(seen.get() || found[index].is_some());
        }
    }

    #[inline(never)]
    fn resolve_aliases(&self, found: &mut Members<'_>) {
        let width = self.seen.len();
        for (column, alias) in self.aliased_columns.iter().zip(&self.first_indices[width..]) {
            // During a migration, a producer may write null under one name and the value under the other.
            if found[*column].is_none_or(|member| member == "null") {
                found[*column] = found[*alias].or(found[*column]);
            }
        }
        found.truncate(width);
    }

    /// Returns the text of a member, or `None` for `null`. Anything but a string stays JSON, so that numbers are not
    /// rounded and text columns can hold objects and arrays.
    #[inline]
    pub(crate) fn unquote(member: &str) -> Result<Option<Cow<'_, str>>, Box<DecodeError>> {
        Ok(match member.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            // Most strings are too short for a call of `memchr` to pay off.
            Some(text) if !text.bytes().fold(false, |found, byte| found | (byte == b'\\')) => {
                Some(Cow::Borrowed(text))
            }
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

/// Serde visitor for the name of a member. See [`JsonDecoder::resolve`].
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
        Ok(self.decoder.resolve(self.prefix, member.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const COLUMNS: [&str; 8] = ["a", "b", "a.b", "a.b.é", "b.a", "a.", "", "a"];
    const SCALARS: &str = r#"0 -0 12 -1.50 1e9 2.5E-3 true false null "" "é" "\"\\\/\b\f\n\r\t" "\u00e9\ud800"
        "more_than_eight_bytes_\"_and_more" [] {}"#;

    fn write_value(rng: &mut SmallRng, depth: usize, text: &mut String) {
        let space = *["", "", "", " ", "\t\r\n"].choose(rng).unwrap();
        let brackets = match rng.random_range(0..5) {
            _ if depth == 0 => ["{", "}"],
            0 | 1 if depth < 4 => ["{", "}"],
            2 if depth < 4 => ["[", "]"],
            _ => return text.push_str(SCALARS.split_whitespace().nth(rng.random_range(0..16)).unwrap()),
        };

        *text += brackets[0];
        for index in 0..rng.random_range(0..4) {
            *text += &format!("{space}{}{space}", if index > 0 { "," } else { "" });
            if brackets[0] == "{" {
                let name = ["a", "a", "b", "é", "a.b", "", "other"].choose(rng).unwrap();
                *text += &format!("\"{name}\"{space}:{space}");
            }
            write_value(rng, depth + 1, text);
        }
        *text += &format!("{space}{}", brackets[1]);
    }

    fn assert_agreement(columns: &[&str], text: &str) {
        let [scanner, parser] = [(); 2].map(|()| JsonDecoder::new(columns.iter().copied()));
        let describe = |decoder: &JsonDecoder, members: Result<Members<'_>, serde_json::Error>| {
            let mut absent = None;
            decoder.merge_absent(&mut absent);
            let has_skipped = members.is_ok() && decoder.take_skipped();
            format!("{members:?} {absent:?} {has_skipped}")
        };
        let scanned = describe(&scanner, scanner.members_of_str(text));
        assert_eq!(scanned, describe(&parser, parser.parse(text.as_bytes())), "{text}");
    }

    #[test]
    fn the_scanner_agrees_with_the_parser_on_valid_and_mutated_objects() {
        let mut rng = SmallRng::seed_from_u64(1);
        let replacements: Vec<char> = "{}[]\",:\\/ \u{1}\u{1f}\u{7f}0-+.eEuN".chars().collect();
        for _ in 0..2000 {
            let mut text = String::new();
            write_value(&mut rng, 0, &mut text);
            let columns = &COLUMNS[..rng.random_range(1..=COLUMNS.len())];
            let end = JsonDecoder::new(COLUMNS).scan_object(&text, 0, "", 0, &mut [None; COLUMNS.len()]);
            assert_eq!(end, Some(text.len()), "{text}");
            assert_agreement(columns, &text);

            for _ in 0..8 {
                let mut characters: Vec<char> = text.chars().collect();
                let start = rng.random_range(0..characters.len());
                let inserted =
                    replacements.choose(&mut rng).copied().into_iter().take(rng.random_range(0..2));
                characters.splice(start..start + rng.random_range(0..2), inserted);
                assert_agreement(columns, &String::from_iter(characters));
            }
        }
    }

    #[test]
    fn an_object_that_has_a_learned_shape_is_read_like_any_other() {
        let mut rng = SmallRng::seed_from_u64(2);
        let pieces: Vec<&str> = r#"{ } [ ] " , : \ 0 a b {"b":1} {"a":{}} [2] null"#.split(' ').collect();
        let mut hits = 0;
        for _ in 0..1000 {
            let mut text = String::new();
            write_value(&mut rng, 0, &mut text);
            let choices: [&[&str]; 3] = [&["a", "b", "a"], &["a.b", "b.a", "é", ""], &["a", "a.b"]];
            let columns = *choices.choose(&mut rng).unwrap();
            let decoder = JsonDecoder::new(columns.iter().copied());

            for _ in 0..12 {
                decoder.misses.set(MIN_MISSES - 1);
                decoder.members_of_str(&text).unwrap();
                decoder.take_skipped();

                let piece = *pieces.choose(&mut rng).unwrap();
                let changed = if rng.random() {
                    text.replacen(SCALARS.split_whitespace().nth(rng.random_range(0..16)).unwrap(), piece, 1)
                } else {
                    let mut characters: Vec<char> = text.chars().collect();
                    let start = rng.random_range(0..characters.len());
                    characters.splice(start..start + rng.random_range(0..2), piece.chars());
                    String::from_iter(characters)
                };

                let parser = JsonDecoder::new(columns.iter().copied());
                let expected = parser.parse(changed.as_bytes());
                decoder.misses.set(1);
                let found = decoder.members_of_str(&changed);
                assert_eq!(format!("{found:?}"), format!("{expected:?}"), "{changed} after {text}");
                assert!(found.is_err() || decoder.take_skipped() || !parser.take_skipped(), "{changed}");
                hits += u32::from(changed != text && decoder.misses.get() == 0);
            }
        }
        assert!(hits > 100, "{hits}");
    }

    #[test]
    fn an_alias_replaces_a_missing_or_null_member() {
        let decoder = JsonDecoder::new(["a"]).with_aliases(&[("a".to_owned(), vec!["b".to_owned()])].into());
        for (object, expected) in
            [(r#"{"a":1,"b":2}"#, "1"), (r#"{"a":null,"b":2}"#, "2"), (r#"{"a":null}"#, "null")]
        {
            assert_eq!(decoder.members_of_str(object).unwrap()[..], [Some(expected)]);
        }
    }

    #[test]
    fn deep_values_and_escaped_names_are_left_to_the_parser() {
        for depth in [62, 63, 64, 65, 200] {
            assert_agreement(
                &COLUMNS,
                &format!("{{\"c\":{}1{},\"a\":2}}", "[".repeat(depth), "]".repeat(depth)),
            );
            assert_agreement(&COLUMNS, &format!("{}1{}", "{\"a\":".repeat(depth), "}".repeat(depth)));
        }
        assert_eq!(JsonDecoder::new(["a"]).members(br#"{"\u0061":1}"#).unwrap()[0], Some("1"));
    }
}
