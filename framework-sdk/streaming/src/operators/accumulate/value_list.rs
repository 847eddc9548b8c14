//! The values of `string_agg` and `array_agg`, with a running total of their size.

use serde::{Deserialize, Serialize, Serializer};

use crate::language::value::Value;

/// What orders a record, and its value.
pub(super) type Entry = (Value, Value);

/// An entry for every record, in input order. Only the entries are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<Entry>")]
pub(crate) struct ValueList {
    entries: Vec<Entry>,
    text_bytes: usize,
}

impl ValueList {
    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(super) fn push(&mut self, entry: Entry) {
        self.text_bytes += measure_text(&entry);
        self.entries.push(entry);
    }

    pub(super) fn append(&mut self, other: Self) {
        self.text_bytes += other.text_bytes;
        self.entries.extend(other.entries);
    }

    pub(super) fn append_copy(&mut self, other: &Self) {
        self.text_bytes += other.text_bytes;
        self.entries.extend_from_slice(&other.entries);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(self.entries()) + self.text_bytes
    }
}

impl From<Vec<Entry>> for ValueList {
    fn from(entries: Vec<Entry>) -> Self {
        Self { text_bytes: entries.iter().map(measure_text).sum(), entries }
    }
}

impl Serialize for ValueList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.entries.serialize(serializer)
    }
}

fn measure_text((by, value): &Entry) -> usize {
    by.heap_bytes() + value.heap_bytes()
}
