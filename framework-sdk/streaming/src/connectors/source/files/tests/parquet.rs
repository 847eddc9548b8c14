//! Tests of Parquet files: they are recognized by their rows, and no plan covers a row that cannot be read.

use std::fs;
use std::ops::Range;
use std::time::SystemTime;

use super::Watched;
use crate::connectors::parquet::{ColumnBuffers, ParquetWriter};
use crate::connectors::source::ScanLimits;
use crate::connectors::source::files::reconcile::ContentVerifier;
use crate::connectors::source::scan::Block;
use crate::language::job::SinkCompression;
use crate::language::value::{Column, Type, Value};
use crate::storage::file_index::FileStamp;

fn encode(texts: &[String], group_rows: usize, compression: SinkCompression) -> Vec<u8> {
    let mut writer =
        ParquetWriter::new(&[Column { name: "x".into(), kind: Type::Text }], compression).unwrap();
    for group in texts.chunks(group_rows) {
        let mut rows = ColumnBuffers::default();
        group.iter().for_each(|text| rows.push(&[Value::Text(text.clone())]));
        writer.add_row_group(&rows).unwrap();
    }
    writer.finish().unwrap()
}

fn spell(numbers: Range<u32>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

impl Watched {
    /// Replaces a file by one with another inode.
    fn put(&self, name: &str, content: Vec<u8>) {
        fs::write(self.path(".new"), content).unwrap();
        self.rename(".new", name);
    }

    /// Scans once, and returns the planned rows as `file first..end`.
    fn scan_rows(&mut self, records: u64) -> String {
        let chunks = self.scan(records).unwrap().chunks;
        let planned = chunks.iter().filter(|chunk| !chunk.ends.is_empty()).map(|chunk| {
            assert_eq!(chunk.start + chunk.data.len() as u64, 8 * chunk.after.records);
            format!("{} {}..{}", chunk.file, chunk.start / 8, chunk.after.records)
        });
        planned.collect::<Vec<_>>().join(", ")
    }
}

#[test]
fn a_file_continues_under_any_name_codec_and_row_groups() {
    let mut watched = Watched::new("similar_files = 'continue'");
    watched.put("a.parquet", encode(&spell(0..1000), 300, SinkCompression::Zstd));
    assert_eq!(watched.scan_rows(400), "a.parquet 0..400");

    watched.put("a.parquet", encode(&spell(0..1000), 70, SinkCompression::None));
    assert_eq!(watched.scan_rows(100), "a.parquet 400..500");
    watched.restart();
    assert_eq!(watched.scan_rows(9999), "a.parquet 500..1000");

    watched.remove("a.parquet");
    watched.put("b.parquet", encode(&spell(0..1000), 1000, SinkCompression::Gzip));
    assert_eq!(watched.scan_rows(9999), "");
    assert!(watched.position["b.parquet"].done);

    watched.put("b.parquet", encode(&spell(0..1001), 1001, SinkCompression::Zstd));
    assert_eq!(watched.scan_rows(9999), "b.parquet 1000..1001");

    watched.put("c.parquet", encode(&spell(0..1001), 1001, SinkCompression::Zstd));
    watched.put("b.parquet", encode(&spell(1..1002), 1001, SinkCompression::Zstd));
    assert_eq!(watched.scan_rows(9999), "b.parquet 0..1001");
}

#[test]
fn the_blocks_of_a_large_scan_cover_the_digests_of_small_ones() {
    let texts = Vec::from_iter(spell(0..7).into_iter().cycle().take(105_000));
    let content = encode(&texts, 35_000, SinkCompression::None);
    let mut small = Watched::new("");
    small.put("a.parquet", content.clone());
    let mut digests = small.scan(60_000).unwrap().chunks.remove(0).data;
    digests.extend(small.scan(60_000).unwrap().chunks.remove(0).data);

    let mut large = Watched::new("");
    large.put("a.parquet", content);
    let chunk = large.scan(200_000).unwrap().chunks.remove(0);
    assert_eq!(chunk.ends.last(), Some(&digests.len()));
    assert_eq!(chunk.data, digests[..800_000]);

    let blocks = [800_000..832_768, 832_768..840_000];
    let blocks =
        blocks.map(|bytes: Range<usize>| Block { crc: crc32fast::hash(&digests[bytes.clone()]), bytes });
    assert_eq!(chunk.blocks, blocks);

    let read_content = |watched: &Watched| watched.snapshot.as_ref().unwrap().changes[0].1.unwrap().content;
    assert_eq!(read_content(&large), read_content(&small));
}

#[test]
fn an_edited_or_shortened_file_stops_the_job() {
    let mut edited = spell(0..1000);
    edited.swap(700, 701);
    for (texts, expected) in [(edited, "later ones differ"), (spell(0..600), "has shrunk")] {
        let mut watched = Watched::new("");
        watched.put("a.parquet", encode(&spell(0..1000), 1000, SinkCompression::None));
        assert_eq!(watched.scan_rows(9999), "a.parquet 0..1000");

        watched.put("a.parquet", encode(&texts, 1000, SinkCompression::None));
        let error = watched.lasting_error();
        assert!(error.starts_with("a.parquet") && error.contains(expected), "{error}");
    }
}

#[test]
fn a_file_that_is_written_in_place_may_have_more_rows_even_if_its_size_equals_the_offset() {
    let mut watched = Watched::new("");
    watched.put("a.parquet", encode(&spell(0..100), 100, SinkCompression::Zstd));
    assert_eq!(watched.scan_rows(9999), "a.parquet 0..100");

    let mut entry = watched.snapshot.as_ref().unwrap().changes[0].1.unwrap();
    entry.stamp.size = entry.offset;
    let later = FileStamp { changed_ns: entry.stamp.changed_ns + 1, ..entry.stamp };
    let verified = ContentVerifier::default().verify(&watched.job().source, "a.parquet", entry, later);
    assert!(entry.done && !verified.unwrap().unwrap().done);
}

#[test]
fn a_corrupt_file_is_not_planned_and_can_be_removed() {
    let mut watched = Watched::new("");
    let mut content = encode(&spell(0..1000), 500, SinkCompression::Zstd);
    let last_frame = memchr::memmem::rfind(&content, &[0x28, 0xb5, 0x2f, 0xfd]).unwrap();
    content[last_frame] = 0;
    watched.put("a.parquet", content);
    watched.put("b.parquet", encode(&spell(0..5), 5, SinkCompression::Zstd));
    assert!(watched.scan(9999).unwrap_err().to_string().contains("a.parquet: the Parquet file is corrupt"));

    watched.remove("a.parquet");
    assert_eq!(watched.scan_rows(9999), "b.parquet 0..5");
}

#[test]
fn the_limits_count_decoded_bytes_however_small_a_dictionary_makes_the_file() {
    let mut watched = Watched::new("");
    assert_eq!(watched.scan_rows(1), "");
    for name in ["a.parquet", "b.parquet"] {
        watched.put(name, encode(&vec!["x".repeat(992); 300], 300, SinkCompression::Zstd));
    }

    let enumerator = watched.enumerator.as_mut().unwrap();
    for expected in [&[200][..], &[100, 100], &[200]] {
        let limits = ScanLimits { records: 9999, bytes: 200_000 };
        let scan = enumerator.scan(&watched.position, limits, SystemTime::now()).unwrap();
        assert_eq!(scan.chunks.iter().map(|chunk| chunk.ends.len()).collect::<Vec<_>>(), expected);
    }

    watched.put("c.parquet", encode(&["x".into(), "x".repeat(1 << 20)], 2, SinkCompression::Zstd));
    assert_eq!(watched.scan_rows(9999), "c.parquet 0..1");
    assert!(watched.lasting_error().ends_with("c.parquet: row 2 is longer than 1048576 bytes"));
}
