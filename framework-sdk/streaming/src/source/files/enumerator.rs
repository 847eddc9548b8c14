//! Split enumerator for files. Reads ahead from a position to find record boundaries, so that a plan can name exact
//! ranges.
//!
//! It keeps the current file open, so a compressed file is decompressed once and not once per batch.
//! The planner then divides the result into slots.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::listing::{self, InputFile};
use super::open_file::{OpenFile, RecordReader, is_complete};
use crate::job::{Compression, Directory};
use crate::source::error::SourceError;
use crate::source::position::{FilePosition, Position, TOMBSTONE};
use crate::source::scan::{Chunk, Scan, ScanLimits};

/// Maximum number of files per batch, which bounds the size of the plan in the register.
const MAX_FILES_PER_SCAN: usize = 64;
/// Maximum number of consumed and deleted files whose names are kept, so that they are not read again if they reappear.
const MAX_DELETED_FILES: usize = 10_000;
/// Maximum number of excess names dropped per scan.
const MAX_TOMBSTONES_PER_SCAN: usize = 1_000;

/// Split enumerator for one directory.
pub(crate) struct FileEnumerator {
    dir: PathBuf,
    compression: Compression,
    finite: bool,
    current: Option<OpenFile>,
    /// Files that have been read to their end in finite mode.
    ended: BTreeSet<String>,
}

impl FileEnumerator {
    pub(crate) fn new(dir: &Directory, finite: bool) -> Self {
        Self {
            dir: dir.path.clone(),
            compression: dir.compression,
            finite,
            current: None,
            ended: BTreeSet::new(),
        }
    }

    /// Returns the input after `position`.
    ///
    /// # Errors
    /// If the directory cannot be read, or is inconsistent with the position.
    pub(crate) fn scan(&mut self, position: &Position, limits: ScanLimits) -> Result<Scan, SourceError> {
        let listing = listing::list(&self.dir, self.compression)?;
        listing::check(position, &listing)?;
        let mut scan = self.scan_files(position, limits, &listing)?;
        scan.unread_bytes = Some(listing.iter().map(|entry| entry.unread_bytes(position)).sum());
        scan.chunks.extend(tombstones(position, &listing));
        Ok(scan)
    }

    fn scan_files(
        &mut self,
        position: &Position,
        limits: ScanLimits,
        listing: &[InputFile],
    ) -> Result<Scan, SourceError> {
        let mut scan = Scan::default();
        let mut left = limits;
        for entry in listing {
            let at = position.get(&entry.name);
            let done = at.filter(|at| at.done && at.size == entry.size);
            if done.is_some_and(|at| !self.may_have_rest(entry, at)) {
                continue;
            }
            if left.records == 0 || left.bytes == 0 || scan.chunks.len() == MAX_FILES_PER_SCAN {
                // Commit the position even if these files are all empty, or the next scan would stop at the same ones.
                scan.must_commit = true;
                return Ok(scan);
            }
            let chunk = self.read_chunk(entry, at, left)?;
            if self.finite && chunk.after.done {
                self.ended.insert(entry.name.clone());
            }
            if done.is_some() && chunk.ends.is_empty() {
                continue;
            }
            // Commit the end of the file: it may be deleted only once it is recorded as done.
            scan.must_commit |= chunk.after.done && at.is_some_and(|at| !at.done);
            left.records -= chunk.ends.len() as u64;
            left.bytes = left.bytes.saturating_sub(chunk.data.len() as u64);
            let more = !chunk.after.done;
            scan.chunks.push(chunk);
            if more {
                return Ok(scan);
            }
        }
        scan.exhausted = true;
        Ok(scan)
    }

    /// Returns whether a last record without a newline may have been left unread because the file could still grow. An
    /// unbounded job can resume as a finite one.
    fn may_have_rest(&self, entry: &InputFile, at: &FilePosition) -> bool {
        self.finite && !entry.gzip && at.offset < entry.size && !self.ended.contains(&entry.name)
    }

    // The chunk may be empty, because the end of a file must be recorded too.
    fn read_chunk(
        &mut self,
        entry: &InputFile,
        at: Option<&FilePosition>,
        limits: ScanLimits,
    ) -> Result<Chunk, SourceError> {
        let is_final = self.finite || entry.gzip;
        let wanted = at.map_or(0, |at| at.offset);
        let mut file = match self.current.take() {
            Some(file) if file.name == entry.name && !file.header.is_empty() && file.can_reuse_at(wanted) => {
                file
            }
            _ => OpenFile::open(&self.dir, entry, is_final)?,
        };
        let mut chunk = Chunk {
            file: entry.name.clone(),
            start: wanted.max(file.header_end),
            data: Vec::new(),
            ends: Vec::new(),
            after: FilePosition {
                offset: wanted,
                records: at.map_or(0, |at| at.records),
                size: entry.size,
                done: true,
                event_ms: None,
            },
        };
        if file.header.is_empty() {
            return Ok(chunk);
        }
        file.seek_to(chunk.start)?;
        let mut record = csv::ByteRecord::new();
        let mut reader = RecordReader::new(&mut file, limits.bytes);
        let mut at_end = false;
        while (chunk.ends.len() as u64) < limits.records && (reader.end() as u64) < limits.bytes {
            if !reader.next(&mut record)? {
                at_end = true;
                break;
            }
            chunk.ends.push(reader.end());
        }
        let data = reader.finish();
        if !is_final && let Some(last) = chunk.ends.pop() {
            let before = chunk.ends.last().copied().unwrap_or(0);
            if is_complete(&data, before, last) {
                chunk.ends.push(last);
            } else {
                at_end = true;
            }
        }
        // Anything after the last record, such as blank lines or a partial record, stays unread.
        let keep = chunk.ends.last().copied().unwrap_or(0);
        chunk.data = file.keep(data, keep);
        chunk.after.offset = chunk.start + keep as u64;
        chunk.after.records += chunk.ends.len() as u64;
        // A growing file that ends in a partial record is also done, until its size changes.
        chunk.after.done = at_end;
        self.current = Some(file);
        Ok(chunk)
    }
}

/// Returns tombstones for the names of deleted files above the limit. Files are read in name order, so the first names
/// are the oldest. An empty directory is ignored, since it may be an unmounted mount point.
fn tombstones(position: &Position, listing: &[InputFile]) -> Vec<Chunk> {
    if position.len() <= MAX_DELETED_FILES || listing.is_empty() {
        return Vec::new();
    }
    let is_deleted = |name: &&String| listing.binary_search_by(|entry| entry.name.cmp(name)).is_err();
    let deleted: Vec<&String> = position.keys().filter(is_deleted).collect();
    let excess = deleted.len().saturating_sub(MAX_DELETED_FILES).min(MAX_TOMBSTONES_PER_SCAN);
    let after = FilePosition { offset: TOMBSTONE, records: 0, size: 0, done: true, event_ms: None };
    let tombstone = |name: &String| Chunk {
        file: name.clone(),
        start: 0,
        data: Vec::new(),
        ends: Vec::new(),
        after: after.clone(),
    };
    deleted.into_iter().take(excess).map(tombstone).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::batch::plan_next;

    fn new_enumerator(dir: &std::path::Path, finite: bool) -> FileEnumerator {
        FileEnumerator::new(&Directory { path: dir.to_owned(), compression: Compression::Auto }, finite)
    }

    fn gzip(text: &str) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        encoder.finish().unwrap()
    }

    /// Reads all input, `records` per scan, and returns the text of each record.
    fn drain(enumerator: &mut FileEnumerator, position: &mut Position, records: u64) -> Vec<String> {
        let mut seen = Vec::new();
        for _ in 0..1000 {
            let scan = enumerator.scan(position, ScanLimits { records, bytes: 1 << 20 }).unwrap();
            let mut count = 0;
            for chunk in scan.chunks {
                let mut start = 0;
                for end in chunk.ends {
                    seen.push(String::from_utf8(chunk.data[start..end].to_vec()).unwrap().trim().to_owned());
                    start = end;
                    count += 1;
                }
                position.insert(chunk.file, chunk.after);
            }
            assert!(count <= records);
            if scan.exhausted {
                return seen;
            }
        }
        panic!("the scan did not terminate");
    }

    #[test]
    fn the_backlog_is_counted_beyond_the_scan_limits() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("a.csv", "x\n1\n2\n"), ("b.csv", "x\n3\n"), ("c.csv", "x\n4\n")] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let (mut enumerator, mut position, mut left) =
            (new_enumerator(dir.path(), true), Position::new(), Vec::new());
        for _ in 0..4 {
            let scan = enumerator.scan(&position, ScanLimits { records: 1, bytes: 1 << 20 }).unwrap();
            left.extend(scan.unread_bytes);
            position.extend(scan.chunks.into_iter().map(|chunk| (chunk.file, chunk.after)));
        }
        assert_eq!(left, [14, 10, 8, 4]);
    }

    #[test]
    fn every_record_is_read_once_at_any_limit() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::write(at("a.csv"), "x,y\n1,\"a\nb\"\n2,c\n\n").unwrap();
        std::fs::write(at("b.csv.gz"), gzip("y,x\r\nd,3\r\ne,4\r\nf,5")).unwrap();
        std::fs::write(at("c.csv"), "").unwrap();
        std::fs::write(at("d.csv"), "x\n").unwrap();
        std::fs::write(at("e.csv"), "x\n6").unwrap();
        for finite in [true, false] {
            for records in 1..8 {
                let mut position = Position::new();
                let mut enumerator = new_enumerator(dir.path(), finite);
                let seen = drain(&mut enumerator, &mut position, records);
                let mut expected = vec!["1,\"a\nb\"", "2,c", "d,3", "e,4", "f,5"];
                if finite {
                    expected.push("6");
                }
                assert_eq!(seen, expected, "finite {finite}, {records} at a time");
                let again = self::new_enumerator(dir.path(), finite)
                    .scan(&position, ScanLimits { records: 9, bytes: 99 })
                    .unwrap();
                assert!(again.exhausted && again.chunks.is_empty(), "{again:?}");
            }
        }
    }

    #[test]
    fn a_growing_file_gives_whole_records_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.csv");
        let (mut enumerator, mut position, mut seen) =
            (new_enumerator(dir.path(), false), Position::new(), Vec::new());
        let text = "x,y\n1,a\n2,\"b\nc\"\n3,d\n";
        let mut file = std::fs::File::create(&path).unwrap();
        for byte in text.as_bytes() {
            file.write_all(&[*byte]).unwrap();
            seen.extend(drain(&mut enumerator, &mut position, 5));
        }
        assert_eq!(seen, ["1,a", "2,\"b\nc\"", "3,d"]);
        std::fs::write(&path, "x,y\n1,a\n").unwrap();
        let error = enumerator.scan(&position, ScanLimits { records: 1, bytes: 1 }).unwrap_err();
        assert!(matches!(error, SourceError::Shrunk { .. }), "{error}");
    }

    #[test]
    fn a_quote_within_a_field_opens_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = std::fs::File::create(dir.path().join("a.csv")).unwrap();
        let (mut enumerator, mut position, mut seen) =
            (new_enumerator(dir.path(), false), Position::new(), Vec::new());
        for byte in b"x,y\n5\" pipe,a\n6\" pipe,\"b\nc\"\n7\" pipe,d\n" {
            file.write_all(&[*byte]).unwrap();
            seen.extend(drain(&mut enumerator, &mut position, 5));
        }
        assert_eq!(seen, ["5\" pipe,a", "6\" pipe,\"b\nc\"", "7\" pipe,d"]);
    }

    /// Plans and commits like the driver of an unbounded job until it is idle. Returns the number of records read.
    fn plan_all(enumerator: &mut FileEnumerator, position: &mut Position, records: u64) -> u64 {
        let mut seen = 0;
        for batch in 1..1000 {
            let scan = enumerator.scan(position, ScanLimits { records, bytes: 1 << 20 }).unwrap();
            let Some(plan) = plan_next(batch, &scan, 4, false, 0) else { return seen };
            seen += plan.records;
            position.extend(plan.after);
        }
        panic!("the scan did not terminate");
    }

    #[test]
    fn empty_files_do_not_block_later_files() {
        let dir = tempfile::tempdir().unwrap();
        for file in 0..2 * MAX_FILES_PER_SCAN {
            std::fs::write(dir.path().join(format!("{file:03}.csv")), "x\n").unwrap();
        }
        std::fs::write(dir.path().join("z.csv"), "x\n1\n").unwrap();
        assert_eq!(plan_all(&mut new_enumerator(dir.path(), false), &mut Position::new(), 9), 1);
    }

    #[test]
    fn a_consumed_file_may_be_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (mut enumerator, mut position) = (new_enumerator(dir.path(), false), Position::new());
        // Exactly one batch of records, so the first scan does not see the end of the file.
        std::fs::write(dir.path().join("a.csv"), "x\n1\n2\n").unwrap();
        assert_eq!(plan_all(&mut enumerator, &mut position, 2), 2);
        std::fs::remove_file(dir.path().join("a.csv")).unwrap();
        assert_eq!(plan_all(&mut enumerator, &mut position, 2), 0);
    }

    #[test]
    fn the_list_of_deleted_files_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let at = FilePosition { offset: 4, records: 1, size: 4, done: true, event_ms: None };
        let deleted = (0..MAX_DELETED_FILES + 2).map(|file| (format!("{file:06}.csv"), at.clone()));
        let (mut enumerator, position) = (new_enumerator(dir.path(), false), deleted.collect::<Position>());
        let mut removed = || {
            let scan = enumerator.scan(&position, ScanLimits { records: 9, bytes: 99 }).unwrap();
            let deleted = scan.chunks.into_iter().filter(|chunk| chunk.after.offset == TOMBSTONE);
            deleted.map(|chunk| chunk.file).collect::<Vec<_>>()
        };
        assert_eq!(removed(), [""; 0], "an empty directory may be unmounted");
        std::fs::write(dir.path().join("z.csv"), "x\n1\n").unwrap();
        assert_eq!(removed(), ["000000.csv", "000001.csv"]);
    }

    #[test]
    fn an_unterminated_last_record_is_read_once_the_source_is_finite() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.csv"), "x\n1\n2").unwrap();
        std::fs::write(dir.path().join("b.csv"), "x\n3\n\n").unwrap();
        let (mut unbounded, mut finite) =
            (new_enumerator(dir.path(), false), new_enumerator(dir.path(), true));
        let mut position = Position::new();
        assert_eq!(drain(&mut unbounded, &mut position, 9), ["1", "3"]);
        assert_eq!(drain(&mut finite, &mut position, 9), ["2"]);
        assert_eq!(drain(&mut finite, &mut position, 9), [""; 0]);
    }

    #[test]
    fn a_file_may_grow_by_being_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (mut enumerator, mut position) = (new_enumerator(dir.path(), false), Position::new());
        let mut put = |text: &str| {
            std::fs::write(dir.path().join("a.csv.part"), text).unwrap();
            std::fs::rename(dir.path().join("a.csv.part"), dir.path().join("a.csv")).unwrap();
            drain(&mut enumerator, &mut position, 5)
        };
        assert_eq!(put("x\n1\n"), ["1"]);
        assert_eq!(put("x\n1\n2\n3\n"), ["2", "3"]);
    }

    #[test]
    fn an_unterminated_record_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.csv"), format!("x\n{}", "y".repeat(3 << 20))).unwrap();
        let limits = ScanLimits { records: 10, bytes: 1 << 16 };
        let error = new_enumerator(dir.path(), true).scan(&Position::new(), limits).unwrap_err();
        assert!(error.to_string().contains("a.csv"), "{error}");
    }
}
