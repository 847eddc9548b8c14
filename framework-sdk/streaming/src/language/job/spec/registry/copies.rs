//! Jobs that copy the messages of a topic: what becomes of a tombstone, and of a header that was read as Base64 or hex.

use std::collections::BTreeSet;

use crate::language::job::{BytesEncoding, Job, Taken};

/// What a job without `envelope` does with a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TombstoneEffect {
    /// What the job file says, or the sink has no key that could be deleted.
    AsWritten,
    /// The job only copies the value under the same key, so it writes a tombstone too.
    Forwarded,
    /// The deleted key stays in the output.
    Lost,
}

impl TombstoneEffect {
    pub(crate) const LOSS: &str = "a tombstone deletes nothing in the sink, so its key stays there";
}

impl Job {
    pub(crate) fn find_tombstone_effect(&self) -> TombstoneEffect {
        let Some(topic) = self.source.kafka() else { return TombstoneEffect::AsWritten };
        let is_handled = topic.skip_tombstones
            || topic.taken.contains(&Taken::Deleted)
            || self.sink.delete_when().is_some();
        if is_handled || self.sink.spec().key().is_empty() {
            return TombstoneEffect::AsWritten;
        }

        let Some(lineage) = self.trace_changes() else { return TombstoneEffect::Lost };
        let is_from = |part: Taken| move |index: &usize| topic.taken[*index] == part;
        // In a log of messages, a tombstone is a row of its own.
        if lineage.key.iter().any(is_from(Taken::Offset)) && self.aggregate.is_none() {
            return TombstoneEffect::AsWritten;
        }

        // Other messages may share a part of the key, or what is computed from it.
        let whole_key: BTreeSet<usize> = (0..topic.taken.len()).filter(is_from(Taken::Key)).collect();
        let keeps_key =
            !whole_key.is_empty() && lineage.key == whole_key && whole_key.is_disjoint(&lineage.computed);

        let outputs = self.output_columns();
        let mut written = outputs.iter().filter_map(|column| lineage.origins.get(&column.name)).flatten();
        // A job that tests the value may mean to turn its nulls into a message.
        let mut tested = lineage.drops.iter().flat_map(|(_, inputs)| inputs).chain(&lineage.computed);
        let copies_value = written.any(is_from(Taken::Value)) && !tested.any(is_from(Taken::Value));

        if self.sink.kafka().is_some() && keeps_key && copies_value && !self.has_keyed_state() {
            TombstoneEffect::Forwarded
        } else {
            TombstoneEffect::Lost
        }
    }

    /// Returns the remedy for [`TombstoneEffect::Lost`].
    pub(crate) fn advise_on_tombstones(&self) -> &'static str {
        if self.sink.kafka().is_some() || self.sink.postgres().is_some() {
            "to delete such keys, add the column `{ name = \"deleted\", from = \"deleted\" }`, keep it in the output, \
             and set `sink.delete_when = \"deleted\"`; to keep them, set `source.skip_tombstones`"
        } else {
            "to mark such keys, add the column `{ name = \"deleted\", from = \"deleted\" }`; to keep their last rows, \
             set `source.skip_tombstones`"
        }
    }

    /// Gives each header of the sink that only copies a header of the source the encoding in which that was read.
    pub(crate) fn inherit_header_encodings(&mut self) {
        let encoded = self.list_encoded_headers();
        if encoded.is_empty() || self.aggregate.is_some() {
            return;
        }
        let Some(lineage) = self.trace_changes() else { return };

        for header in self.sink.headers_mut().iter_mut().filter(|header| header.encoding.is_none()) {
            let is_copied = |index: &usize| {
                lineage.origins.get(&header.column) == Some(&BTreeSet::from([*index]))
                    && !lineage.computed.contains(index)
            };
            header.encoding =
                encoded.iter().find(|(index, _)| is_copied(index)).map(|(_, encoding)| *encoding);
        }
    }

    /// Warns of each header of the sink that may be computed from one that was read as Base64 or hex.
    pub(crate) fn header_warnings(&self) -> Vec<String> {
        let Some(target) = self.sink.kafka() else { return Vec::new() };
        let encoded = self.list_encoded_headers();
        let lineage = if self.aggregate.is_none() { self.trace_changes() } else { None };

        let mut warnings = Vec::new();
        for (position, header) in target.headers.iter().enumerate().filter(|(_, own)| own.encoding.is_none())
        {
            let origins = lineage.as_ref().and_then(|lineage| lineage.origins.get(&header.column));
            if encoded.iter().any(|(index, _)| origins.is_none_or(|origins| origins.contains(index))) {
                warnings.push(format!(
                    "sink.headers[{position}]: `{}` may hold headers that were read as Base64 or hex; set the same \
                     `encoding` here to write their bytes, or \"utf-8\" to write the text",
                    header.column
                ));
            }
        }
        warnings
    }

    /// Returns the source's columns, by index, that hold headers in another encoding than UTF-8.
    fn list_encoded_headers(&self) -> Vec<(usize, BytesEncoding)> {
        let Some(topic) = self.source.kafka() else { return Vec::new() };
        let encodings =
            (0..topic.taken.len()).filter_map(|index| Some((index, topic.headers.get(index)?.encoding)));
        encodings.filter(|(_, encoding)| *encoding != BytesEncoding::Utf8).collect()
    }
}
