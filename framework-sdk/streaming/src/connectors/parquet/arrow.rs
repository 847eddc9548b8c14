//! The durations in the schema that Arrow adds to a footer: an IPC message in base64, whose body is a FlatBuffer.
//!
//! Only a warning depends on it, so a malformed schema counts as none.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

const MAX_FIELDS: usize = 4096;
const MAX_NAME_BYTES: usize = 1024;

// The numbers of the members of Arrow's tables.
const MESSAGE_HEADER: usize = 2;
const SCHEMA_FIELDS: usize = 1;
const FIELD_NAME: usize = 0;
const FIELD_TYPE_TAG: usize = 2;
const FIELD_TYPE: usize = 3;
const DURATION_UNIT: usize = 0;

const DURATION_TAG: u8 = 18;
const UNITS: [&str; 4] = ["seconds", "milliseconds", "microseconds", "nanoseconds"];
const DEFAULT_UNIT: usize = 1;

/// Returns the name and unit of each top-level duration. Public for the fuzzer; not a stable API.
pub fn list_durations(encoded: &str) -> Option<Vec<(String, &'static str)>> {
    let bytes = STANDARD.decode(encoded).ok()?;
    // The length precedes the message, and in all but old files a marker precedes that.
    let buffer = FlatBuffer(bytes.strip_prefix(&[0xff; 4]).unwrap_or(&bytes).get(4..)?);
    let schema = buffer.follow_member(buffer.follow(0)?, MESSAGE_HEADER)?;
    let fields = buffer.follow_member(schema, SCHEMA_FIELDS)?;

    let count = buffer.read_u32(fields)?.min(MAX_FIELDS);
    Some(
        (1..=count).filter_map(|number| read_duration(buffer, buffer.follow(fields + 4 * number)?)).collect(),
    )
}

fn read_duration(buffer: FlatBuffer<'_>, field: usize) -> Option<(String, &'static str)> {
    if buffer.read(buffer.find_member(field, FIELD_TYPE_TAG)?)? != [DURATION_TAG] {
        return None;
    }

    let duration = buffer.follow_member(field, FIELD_TYPE)?;
    let unit =
        buffer.find_member(duration, DURATION_UNIT).map_or(Some(DEFAULT_UNIT), |at| buffer.read_u16(at))?;
    let name = buffer.follow_member(field, FIELD_NAME)?;
    let length = buffer.read_u32(name)?.min(MAX_NAME_BYTES);
    let name = buffer.0.get(name + 4..name + 4 + length)?;
    Some((String::from_utf8_lossy(name).into_owned(), *UNITS.get(unit)?))
}

/// Each method returns `None` if it would read beyond the bytes.
#[derive(Clone, Copy)]
struct FlatBuffer<'a>(&'a [u8]);

impl FlatBuffer<'_> {
    fn read<const N: usize>(self, at: usize) -> Option<[u8; N]> {
        self.0.get(at..)?.first_chunk().copied()
    }

    fn read_u16(self, at: usize) -> Option<usize> {
        Some(u16::from_le_bytes(self.read(at)?).into())
    }

    fn read_u32(self, at: usize) -> Option<usize> {
        u32::from_le_bytes(self.read(at)?).try_into().ok()
    }

    /// Returns the position to which the offset at `at` points.
    fn follow(self, at: usize) -> Option<usize> {
        at.checked_add(self.read_u32(at)?)
    }

    /// Returns the position of a member of a table, or `None` if it has its default.
    fn find_member(self, table: usize, number: usize) -> Option<usize> {
        let distance = i64::from(i32::from_le_bytes(self.read(table)?));
        let vtable = usize::try_from(i64::try_from(table).ok()? - distance).ok()?;
        let entry = 4 + 2 * number;
        if entry >= self.read_u16(vtable)? {
            return None;
        }

        let offset = self.read_u16(vtable + entry)?;
        (offset > 0).then_some(table + offset)
    }

    fn follow_member(self, table: usize, number: usize) -> Option<usize> {
        self.follow(self.find_member(table, number)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What pyarrow writes for `wait: duration[us], n: int64`.
    const MICROS: &str = "/////7AAAAAQAAAAAAAKAAwABgAFAAgACgAAAAABBAAMAAAACAAIAAAABAAIAAAABAAAAAIAAABMAAAABAAAAMz/\
                          //8AAAECEAAAABwAAAAEAAAAAAAAAAEAAABuAAAACAAMAAgABwAIAAAAAAAAAUAAAAAQABQACAAGAAcADAAAABAA\
                          EAAAAAAAARIQAAAAHAAAAAQAAAAAAAAABAAAAHdhaXQAAAYACAAGAAYAAAAAAAIAAAAAAA==";
    /// The same for `d: duration[ms]`.
    const MILLIS: &str = "/////3AAAAAQAAAAAAAKAAwABgAFAAgACgAAAAABBAAMAAAACAAIAAAABAAIAAAABAAAAAEAAAAUAAAAEAAUAAgA\
                          BgAHAAwAAAAQABAAAAAAAAESEAAAABgAAAAEAAAAAAAAAAEAAABkAAAABAAEAAQAAAAAAAAA";

    #[test]
    fn durations_are_found_with_their_units() {
        assert_eq!(list_durations(MICROS).unwrap(), [("wait".to_owned(), "microseconds")]);
        assert_eq!(list_durations(MILLIS).unwrap(), [("d".to_owned(), "milliseconds")]);
    }

    #[test]
    fn a_damaged_schema_is_read_within_its_bytes() {
        let intact = STANDARD.decode(MICROS).unwrap();
        for index in 0..intact.len() {
            for byte in [0, 1, 0x7f, 0x80, 0xff] {
                let mut bytes = intact.clone();
                bytes[index] = byte;
                for bytes in [&bytes[..], &bytes[..=index]] {
                    assert!(list_durations(&STANDARD.encode(bytes)).unwrap_or_default().len() <= 2);
                }
            }
        }
    }
}
