//! File format of keyed state, for both deltas and bases.
//!
//! Layout: `TPSD`, the format version (u32, little endian), then the groups in any order, encoded with postcard. The
//! SHA-256 is stored in the file's reference. A concatenation of deltas can have a group several times, in input order.
//!
//! Format 2 appends the keys that deduplication has seen. A file without such keys is written in format 1.
//!
//! Format 3 is for groups that the readers of those formats would not understand. It is like format 2, but the version
//! is followed by the layout's `precise_values` (u64, little endian).
//!
//! Format 4 is like format 3, but its groups are panes of hopping windows.

use crate::operators::{GroupLayout, GroupTable, Overflow, SeenKey, StoredGroup};
use crate::storage::{Disk, FileFault, FileRef, StorageLocation, read_each};

const MAGIC: &[u8; 4] = b"TPSD";
const FORMAT: u32 = 1;
const FORMAT_WITH_SEEN_KEYS: u32 = 2;
const FORMAT_WITH_MORE_ACCUMULATORS: u32 = 3;
const FORMAT_WITH_PANES: u32 = 4;

/// An error reading or merging keyed state.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error(transparent)]
    File(#[from] FileFault),
    #[error("state file {name} has unsupported format {found}, expected {FORMAT} to {FORMAT_WITH_PANES}")]
    UnknownFormat { name: String, found: u32 },
    #[error("state file {name} is invalid: {detail}")]
    Unreadable { name: String, detail: String },
    #[error(transparent)]
    Overflow(#[from] Overflow),
}

pub(crate) fn write(
    disk: Disk,
    dir: &StorageLocation,
    name: &str,
    groups: &GroupTable,
) -> Result<FileRef, StateError> {
    write_with_seen(disk, dir, name, groups, std::iter::empty())
}

/// Like [`write()`], and also returns the file's [`FileRef::compute_crc`].
pub(crate) fn write_with_crc(
    disk: Disk,
    dir: &StorageLocation,
    name: &str,
    groups: &GroupTable,
) -> Result<(FileRef, u32), StateError> {
    let content = encode_file(name, groups, std::iter::empty())?;
    let reference = disk.write_new(dir, name, &content)?;
    let crc = reference.compute_crc(&content);
    Ok((reference, crc))
}

pub(super) fn write_with_seen<'a>(
    disk: Disk,
    dir: &StorageLocation,
    name: &str,
    groups: &GroupTable,
    seen: impl Iterator<Item = SeenKey<'a>> + Clone,
) -> Result<FileRef, StateError> {
    Ok(disk.write_new(dir, name, &encode_file(name, groups, seen)?)?)
}

fn encode_file<'a>(
    name: &str,
    groups: &GroupTable,
    seen: impl Iterator<Item = SeenKey<'a>> + Clone,
) -> Result<Vec<u8>, StateError> {
    let mut seen_count = 0usize;
    let mut seen_bytes = 0;
    for key in seen.clone() {
        seen_count += 1;
        seen_bytes += key.encoded.len();
    }

    let format = choose_format(groups.layout(), seen_count);
    let mut content = encode_header(format, groups.layout());
    groups.write(&mut content);
    if format != FORMAT {
        postcard::to_extend(&seen_count, &mut content).map_err(|error| unreadable(name, error))?;
        content.reserve_exact(seen_bytes);
        seen.for_each(|key| content.extend_from_slice(key.encoded));
    }
    Ok(content)
}

/// Writes the groups and seen keys of `deltas` as a new file. Merging it has the same effect as merging them in order.
pub(super) fn concatenate(
    disk: Disk,
    dir: &StorageLocation,
    name: &str,
    layout: &GroupLayout,
    deltas: &[FileRef],
) -> Result<FileRef, StateError> {
    let mut groups = Section::default();
    let mut seen = Section::default();
    read_each(dir, &Vec::from_iter(deltas), |index, content| {
        let mut reader = StateReader::new(&deltas[index].name, &content)?;
        reader.check_units(layout)?;
        groups.count += reader.groups_left;
        groups.encoded.extend_from_slice(reader.read_encoded_groups(layout)?);

        let keys = reader.read_seen_keys()?;
        seen.count += SeenKey::list(keys).count();
        seen.encoded.extend_from_slice(keys);
        Ok::<_, StateError>(())
    })?;

    let format = choose_format(layout, seen.count);
    let mut content = encode_header(format, layout);
    groups.append_to(&mut content);
    if format != FORMAT {
        seen.append_to(&mut content);
    }
    Ok(disk.write_new(dir, name, &content)?)
}

/// The groups or the seen keys of a file.
#[derive(Default)]
struct Section {
    count: usize,
    encoded: Vec<u8>,
}

impl Section {
    fn append_to(self, content: &mut Vec<u8>) {
        postcard::to_extend(&self.count, content).expect("integers always serialize");
        content.reserve_exact(self.encoded.len());
        content.extend_from_slice(&self.encoded);
    }
}

fn choose_format(layout: &GroupLayout, seen_count: usize) -> u32 {
    match (layout.is_released(), seen_count == 0) {
        (true, true) => FORMAT,
        (true, false) => FORMAT_WITH_SEEN_KEYS,
        (false, _) if layout.has_panes => FORMAT_WITH_PANES,
        (false, _) => FORMAT_WITH_MORE_ACCUMULATORS,
    }
}

fn encode_header(format: u32, layout: &GroupLayout) -> Vec<u8> {
    let mut header = [*MAGIC, format.to_le_bytes()].concat();
    if format >= FORMAT_WITH_MORE_ACCUMULATORS {
        header.extend(layout.precise_values.to_le_bytes());
    }
    header
}

/// Decodes the content of a state file: first all its groups, then its seen keys.
pub(super) struct StateReader<'a> {
    name: &'a str,
    rest: &'a [u8],
    has_seen_keys: bool,
    has_panes: bool,
    precise_values: u64,
    pub(super) groups_left: usize,
}

impl<'a> StateReader<'a> {
    pub(super) fn new(name: &'a str, content: &'a [u8]) -> Result<Self, StateError> {
        let rest = content.strip_prefix(MAGIC).ok_or_else(|| unreadable(name, "wrong magic number"))?;
        let (format, body) = rest.split_first_chunk().ok_or_else(|| unreadable(name, "truncated header"))?;
        let format = u32::from_le_bytes(*format);
        let (precise_values, body) = match format {
            FORMAT | FORMAT_WITH_SEEN_KEYS => (&[0; size_of::<u64>()], body),
            FORMAT_WITH_MORE_ACCUMULATORS | FORMAT_WITH_PANES => {
                body.split_first_chunk().ok_or_else(|| unreadable(name, "truncated header"))?
            }
            found => return Err(StateError::UnknownFormat { name: name.to_owned(), found }),
        };

        let (groups_left, rest) =
            postcard::take_from_bytes(body).map_err(|_| unreadable(name, "its group count is corrupt"))?;
        let precise_values = u64::from_le_bytes(*precise_values);
        let has_panes = format == FORMAT_WITH_PANES;
        Ok(Self { name, rest, has_seen_keys: format != FORMAT, has_panes, precise_values, groups_left })
    }

    /// Checks that the groups mean what those of `layout` do: panes or windows, and decimals in the same units.
    pub(super) fn check_units(&self, layout: &GroupLayout) -> Result<(), StateError> {
        if self.groups_left > 0 && self.has_panes != layout.has_panes {
            return Err(unreadable(self.name, "it divides hopping windows in another way than the job"));
        }
        if self.groups_left == 0 || self.precise_values == layout.precise_values {
            return Ok(());
        }
        let detail =
            "the job now computes an aggregated decimal with another precision; restore its `operators`";
        Err(unreadable(self.name, detail))
    }

    #[inline]
    pub(super) fn read_group(&mut self, layout: &GroupLayout) -> Result<StoredGroup<'a>, StateError> {
        self.groups_left -= 1;
        let group = layout.read_group(&mut self.rest);
        group.ok_or_else(|| unreadable(self.name, "a group does not match the job's aggregation"))
    }

    fn read_encoded_groups(&mut self, layout: &GroupLayout) -> Result<&'a [u8], StateError> {
        let start = self.rest;
        while self.groups_left > 0 {
            self.read_group(layout)?;
        }
        Ok(&start[..start.len() - self.rest.len()])
    }

    /// Returns the encoded keys, which are not yet checked.
    pub(super) fn read_seen_keys(self) -> Result<&'a [u8], StateError> {
        if !self.has_seen_keys {
            return Ok(&[]);
        }
        let after_count = postcard::take_from_bytes::<usize>(self.rest).map(|(_, keys)| keys);
        after_count.map_err(|_| unreadable(self.name, "its key count is corrupt"))
    }
}

pub(super) fn unreadable(name: &str, detail: impl ToString) -> StateError {
    StateError::Unreadable { name: name.to_owned(), detail: detail.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::value::Value;
    use crate::operators::Accumulator;
    use crate::storage::read_verified;

    /// Builds a table from groups that serde has encoded.
    fn table(
        layout: GroupLayout,
        groups: impl IntoIterator<Item = (i64, Vec<Value>, Vec<Accumulator>)>,
    ) -> GroupTable {
        let mut table = GroupTable::new(layout.clone(), 0);
        for group in groups {
            let bytes = postcard::to_vec(&group).unwrap();
            assert!((0..bytes.len()).all(|length| layout.read_group(&mut &bytes[..length]).is_none()));
            table.merge(&[layout.read_group(&mut bytes.as_slice()).unwrap()], false).unwrap();
        }
        table
    }

    fn encode(groups: &GroupTable) -> Vec<u8> {
        let mut bytes = Vec::new();
        groups.write(&mut bytes);
        bytes
    }

    fn read_as(
        layout: &GroupLayout,
        dir: &StorageLocation,
        reference: &FileRef,
    ) -> Result<(Vec<u8>, Vec<u8>), StateError> {
        let (content, mut groups) = (read_verified(dir, reference)?, GroupTable::new(layout.clone(), 0));
        let mut reader = StateReader::new(&reference.name, &content)?;
        while reader.groups_left > 0 {
            groups.merge(&[reader.read_group(layout)?], false)?;
        }
        Ok((encode(&groups), reader.read_seen_keys()?.to_vec()))
    }

    fn read(dir: &StorageLocation, reference: &FileRef) -> Result<(Vec<u8>, Vec<u8>), StateError> {
        read_as(groups().layout(), dir, reference)
    }

    fn groups() -> GroupTable {
        let key = |n: i64| vec![Value::Text(n.to_string()), Value::Null];
        let accumulators = |n: i64| {
            vec![
                Accumulator::Count(n.unsigned_abs()),
                Accumulator::Sum(i128::MIN),
                Accumulator::Min(Value::Int(n)),
            ]
        };
        let empty = vec![Accumulator::Count(0), Accumulator::Sum(0), Accumulator::Min(Value::Null)];
        table(GroupLayout::new(2, empty, false), (-3..3).map(|n| (n, key(n), accumulators(n))))
    }

    #[test]
    fn state_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let reference = write(Disk::VOLATILE, &StorageLocation::local(dir.path()), "d", &groups()).unwrap();
        assert_eq!(read(&StorageLocation::local(dir.path()), &reference).unwrap().0, encode(&groups()));
        let path = dir.path().join("d");
        let mut content = std::fs::read(&path).unwrap();
        let last = content.len() - 1;
        content[last] ^= 1;
        std::fs::write(&path, &content).unwrap();
        assert!(
            read(&StorageLocation::local(dir.path()), &reference)
                .unwrap_err()
                .to_string()
                .contains("SHA-256")
        );
    }

    #[test]
    fn the_state_file_encoding_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let reference = write(Disk::VOLATILE, &StorageLocation::local(dir.path()), "d", &groups()).unwrap();
        assert_eq!(reference.sha256, "dd638352e17883216a073950f95fc0f72d57657f2d406bc4a2c0b3b930eafb3c");
    }

    #[test]
    fn the_encoding_of_format_2_is_stable() {
        let mut floats = Accumulator::Floats(Box::default());
        floats.add(Value::float(-1.0).as_ref(), 0).unwrap();
        let accumulators = vec![
            floats,
            Accumulator::Distinct(Box::new(vec![Value::Int(3)].into())),
            Accumulator::First(Some(Box::new((5, Value::Bool(true))))),
            Accumulator::Last(None),
        ];
        let empty = vec![
            Accumulator::Floats(Box::default()),
            Accumulator::Distinct(Box::default()),
            Accumulator::First(None),
            Accumulator::Last(None),
        ];
        let groups = table(GroupLayout::new(0, empty, false), [(0, Vec::new(), accumulators)]);
        let seen = postcard::to_vec(&(vec![1u8, 0], -2i64)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let location = StorageLocation::local(dir.path());
        let reference =
            write_with_seen(Disk::VOLATILE, &location, "d", &groups, SeenKey::list(&seen)).unwrap();
        let expected: [&[u8]; 7] = [
            b"TPSD\x02\0\0\0",
            &[1, 0, 0, 4],
            // Limb 63 is -2^66.
            &[5, 1, 63, 255, 255, 255, 255, 255, 255, 255, 255, 255, 15, 1],
            &[6, 1, 2, 6],
            &[7, 1, 10, 1, 1],
            &[8, 0],
            &[1, 2, 1, 0, 3],
        ];
        assert_eq!(std::fs::read(dir.path().join("d")).unwrap(), expected.concat());
        assert_eq!(read_as(groups.layout(), &location, &reference).unwrap(), (encode(&groups), seen));
        assert!(read(&location, &reference).unwrap_err().to_string().contains("does not match"));
    }

    /// Stored sketches are merged with new ones, so the same values must always give the same bytes.
    #[test]
    fn sketches_keep_their_hashes_and_buckets() {
        let mut sketches = [
            Accumulator::DistinctSketch(Box::default()),
            Accumulator::DistinctSketch(Box::default()),
            Accumulator::QuantileSketch(Box::default()),
            Accumulator::QuantileSketch(Box::default()),
        ];
        let layout = GroupLayout::new(0, sketches.to_vec(), false);
        for number in -100_i64..2900 {
            let text = Value::Text(format!("visitor-{}", number.rem_euclid(3)));
            let float = Value::float(number.rem_euclid(3) as f64 - 0.5).unwrap();
            for (sketch, value) in
                sketches.iter_mut().zip([Value::Int(number), text, Value::Int(number), float])
            {
                sketch.add(Some(&value), 0).unwrap();
            }
        }

        let dir = tempfile::tempdir().unwrap();
        let location = StorageLocation::local(dir.path());
        let stored = include_bytes!("../../../../../tests/fixtures/sketches-1/state");
        let reference = Disk::VOLATILE.write_new(&location, "d", stored).unwrap();
        let expected = postcard::to_vec(&vec![(0_i64, Vec::<Value>::new(), sketches.to_vec())]).unwrap();
        assert!(read_as(&layout, &location, &reference).unwrap().0 == expected);
    }

    #[test]
    fn newer_accumulators_and_units_need_format_3() {
        let best = Accumulator::MaxBy(Some(Box::new((Value::Int(1), Value::Bool(true)))));
        let newer =
            table(GroupLayout::new(0, vec![Accumulator::MaxBy(None)], false), [(0, Vec::new(), vec![best])]);
        let dir = tempfile::tempdir().unwrap();
        let location = StorageLocation::local(dir.path());
        let reference = write(Disk::VOLATILE, &location, "d", &newer).unwrap();
        let content = std::fs::read(dir.path().join("d")).unwrap();
        let expected: [&[u8]; 5] = [b"TPSD\x03\0\0\0", &[0; 8], &[1, 0, 0, 1], &[13, 1, 2, 2, 1, 1], &[0]];
        assert_eq!(content, expected.concat());
        assert_eq!(read_as(newer.layout(), &location, &reference).unwrap(), (encode(&newer), Vec::new()));

        let mut precise = groups().layout().clone();
        precise.precise_values = 2;
        assert!(!precise.is_released());
        assert!(StateReader::new("d", &content).unwrap().check_units(&precise).is_err());
    }

    #[test]
    fn panes_need_format_4_and_are_never_read_as_windows() {
        let windows = GroupLayout::new(0, vec![Accumulator::Count(0)], false);
        let mut panes = windows.clone();
        panes.has_panes = true;

        let dir = tempfile::tempdir().unwrap();
        let store = |name: &str, layout: &GroupLayout| {
            let groups = table(layout.clone(), [(3, Vec::new(), vec![Accumulator::Count(7)])]);
            write(Disk::VOLATILE, &StorageLocation::local(dir.path()), name, &groups).unwrap();
            std::fs::read(dir.path().join(name)).unwrap()
        };
        let files = [store("panes", &panes), store("windows", &windows)];
        let expected: [&[u8]; 4] = [b"TPSD\x04\0\0\0", &[0; 8], &[1, 6, 0, 1, 0, 7], &[0]];
        assert_eq!(files[0], expected.concat());

        let accepted = files.map(|content| {
            [&panes, &windows]
                .map(|layout| StateReader::new("d", &content).unwrap().check_units(layout).is_ok())
        });
        assert_eq!(accepted, [[true, false], [false, true]]);
    }

    #[test]
    fn an_unknown_format_is_rejected_with_its_number() {
        let dir = tempfile::tempdir().unwrap();
        let mut content = Vec::from(*MAGIC);
        content.extend_from_slice(&9u32.to_le_bytes());
        let reference = Disk::VOLATILE.write_new(&StorageLocation::local(dir.path()), "d", &content).unwrap();
        assert!(
            read(&StorageLocation::local(dir.path()), &reference)
                .unwrap_err()
                .to_string()
                .contains("format 9")
        );
        for (name, content) in [("e", &b"TPSD\x01"[..]), ("f", b"nope"), ("g", b"TPSD\x01\0\0\0\xff\xff\xff")]
        {
            let reference =
                Disk::VOLATILE.write_new(&StorageLocation::local(dir.path()), name, content).unwrap();
            assert!(matches!(
                read(&StorageLocation::local(dir.path()), &reference),
                Err(StateError::Unreadable { .. })
            ));
        }
    }
}
