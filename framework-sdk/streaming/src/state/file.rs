//! File format of keyed state, for both deltas and bases.
//!
//! Layout: `TPSD`, the format version (u32, little endian), then the groups in key order, encoded with postcard. The
//! SHA-256 is stored in the file's reference.
//!
//! Format 2 appends the keys that deduplication has seen. A file without such keys is written in format 1.

use crate::files::{Disk, FileFault, FileRef, read_verified};
use crate::ops::{Accumulator, GroupKey, KeyedState, Overflow, SeenKeys};
use crate::storage::StorageLocation;

const MAGIC: &[u8; 4] = b"TPSD";
const FORMAT: u32 = 1;
const FORMAT_WITH_SEEN_KEYS: u32 = 2;

/// An error reading or merging keyed state.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error(transparent)]
    File(#[from] FileFault),
    #[error("state file {name} has unsupported format {found}, expected {FORMAT} or {FORMAT_WITH_SEEN_KEYS}")]
    UnknownFormat { name: String, found: u32 },
    #[error("state file {name} is invalid: {detail}")]
    Unreadable { name: String, detail: String },
    #[error(transparent)]
    Overflow(#[from] Overflow),
}

/// Writes `groups` as a new file.
pub(crate) fn write(
    disk: Disk,
    dir: &StorageLocation,
    name: &str,
    groups: &KeyedState,
) -> Result<FileRef, StateError> {
    write_with_seen(disk, dir, name, groups, &SeenKeys::new())
}

/// Writes `groups` and `seen` as a new file.
pub(super) fn write_with_seen(
    disk: Disk,
    dir: &StorageLocation,
    name: &str,
    groups: &KeyedState,
    seen: &SeenKeys,
) -> Result<FileRef, StateError> {
    let header = |format: u32| [*MAGIC, format.to_le_bytes()].concat();
    let items: Vec<(&GroupKey, &Vec<Accumulator>)> = groups.iter().collect();
    let content = if seen.is_empty() {
        postcard::to_extend(&items, header(FORMAT))
    } else {
        postcard::to_extend(&(items, seen), header(FORMAT_WITH_SEEN_KEYS))
    };
    let content = content
        .map_err(|error| StateError::Unreadable { name: name.to_owned(), detail: error.to_string() })?;
    Ok(disk.write_new(dir, name, &content)?)
}

/// Reads and verifies a state file.
pub(super) fn read(dir: &StorageLocation, reference: &FileRef) -> Result<(KeyedState, SeenKeys), StateError> {
    let content = read_verified(dir, reference)?;
    let unreadable =
        |detail: &str| StateError::Unreadable { name: reference.name.clone(), detail: detail.to_owned() };
    let rest = content.strip_prefix(MAGIC).ok_or_else(|| unreadable("wrong magic number"))?;
    let (format, body) = rest.split_first_chunk::<4>().ok_or_else(|| unreadable("truncated header"))?;
    let decoded = match u32::from_le_bytes(*format) {
        FORMAT => postcard::from_bytes(body).map(|items| (items, SeenKeys::new())),
        FORMAT_WITH_SEEN_KEYS => postcard::from_bytes(body),
        found => return Err(StateError::UnknownFormat { name: reference.name.clone(), found }),
    };
    let (items, seen): (Vec<(GroupKey, Vec<Accumulator>)>, _) =
        decoded.map_err(|error| unreadable(&error.to_string()))?;
    Ok((items.into_iter().collect(), seen))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Value;

    fn groups() -> KeyedState {
        let key = |n: i64| GroupKey { window_start: n, keys: vec![Value::Text(n.to_string()), Value::Null] };
        let accumulators = |n: i64| {
            vec![
                Accumulator::Count(n.unsigned_abs()),
                Accumulator::Sum(i128::MIN),
                Accumulator::Min(Value::Int(n)),
            ]
        };
        (-3..3).map(|n| (key(n), accumulators(n))).collect()
    }

    #[test]
    fn state_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let reference = write(Disk::VOLATILE, &StorageLocation::local(dir.path()), "d", &groups()).unwrap();
        assert_eq!(read(&StorageLocation::local(dir.path()), &reference).unwrap().0, groups());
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
            Accumulator::Distinct([Value::Int(3)].into()),
            Accumulator::First(Some(Box::new((5, Value::Bool(true))))),
            Accumulator::Last(None),
        ];
        let groups = KeyedState::from([(GroupKey::default(), accumulators)]);
        let seen = SeenKeys::from([([1u8, 0].into(), -2)]);
        let dir = tempfile::tempdir().unwrap();
        let location = StorageLocation::local(dir.path());
        let reference = write_with_seen(Disk::VOLATILE, &location, "d", &groups, &seen).unwrap();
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
        assert_eq!(read(&location, &reference).unwrap(), (groups, seen));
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
