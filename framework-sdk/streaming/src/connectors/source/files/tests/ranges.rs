//! Reading the planned ranges of compressed files.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::connectors::source::files::FileRangeReader;
use crate::connectors::source::files::reader::MAX_OPEN_FILES;
use crate::connectors::source::format::AccessPoint;
use crate::storage::position::Range;

fn create_text(rows: usize) -> String {
    let mut rng = SmallRng::seed_from_u64(1);
    let rows = (0..rows).map(|_| format!("{:032x}{:032x}\n", rng.random::<u128>(), rng.random::<u128>()));
    std::iter::once("x\n".to_owned()).chain(rows).collect()
}

/// The fastest level would write a single block.
fn compress(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(2));
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

fn create_reader(dir: &Watched) -> FileRangeReader {
    FileRangeReader::new(&dir.job().source)
}

fn plan_ranges(dir: &mut Watched, records: u64) -> Vec<(Range, Option<AccessPoint>)> {
    let mut planned = Vec::new();
    while let Some(plan) = plan_next(1, &dir.scan(records).unwrap(), 2, false, 0) {
        for range in plan.slots.into_iter().flatten() {
            let mut points =
                dir.enumerator.as_ref().unwrap().access_points.select(std::slice::from_ref(&range));
            planned.push((range, points.pop().map(|(_, point)| point)));
        }
    }
    planned
}

#[test]
fn a_range_of_a_gzip_file_is_inflated_from_its_access_point() {
    let mut dir = Watched::new("");
    let text = create_text(32_000);
    dir.append("a.csv.gz", &compress(&text));
    let planned = plan_ranges(&mut dir, 8000);
    let slice = |range: &Range| &text.as_bytes()[range.start as usize..range.end as usize];

    let mut readers = [create_reader(&dir), create_reader(&dir)];
    for (index, (range, point)) in planned.iter().enumerate() {
        assert!(range.start - point.as_ref().map_or(0, |point| point.offset) < 800_000, "{range:?}");
        assert!(readers[index % 2].read(range, None, point.as_ref()).unwrap().data == slice(range));
    }

    // Only a reader that skips the earlier content can miss this corruption.
    let (last, point) = planned.last().unwrap();
    let mut archive = compress(&text);
    archive[100_000..300_000].fill(0xff);
    fs::write(dir.path("a.csv.gz"), &archive).unwrap();
    assert!(create_reader(&dir).read(last, None, None).is_err());
    assert!(create_reader(&dir).read(last, None, point.as_ref()).unwrap().data == slice(last));
}

#[test]
fn an_access_point_changes_no_result_for_a_file_that_was_replaced() {
    let mut dir = Watched::new("");
    let text = create_text(15_000);
    dir.append("a.csv.gz", &compress(&text));
    let (range, point) = plan_ranges(&mut dir, 5000).pop().unwrap();
    assert!(point.is_some());
    let read = |archive: &[u8]| {
        fs::write(dir.path("a.csv.gz"), archive).unwrap();
        create_reader(&dir).read(&range, None, point.as_ref()).map(|content| content.data)
    };

    let members = [compress(&text[..1000]), compress(&text[1000..])].concat();
    assert!(read(&members).unwrap() == text.as_bytes()[range.start as usize..]);

    let edited = format!("{}x\n", &text[..text.len() - 2]);
    let error = read(&compress(&edited)).unwrap_err().to_string();
    assert!(error.contains("do not match the planned checksum"), "{error}");
}

#[test]
fn small_files_do_not_displace_a_large_one_that_cannot_seek() {
    let dir = Watched::new("");
    let text = create_text(100);
    let mut reader = create_reader(&dir);
    let mut read = |name: &str, rows: std::ops::Range<usize>| {
        let start = 2 + 65 * rows.start;
        let end = 2 + 65 * rows.end;
        let crc = crc32fast::hash(&text.as_bytes()[start..end]);
        let range = Range { file: name.to_owned(), start: start as u64, end: end as u64, records: 1, crc };
        reader.read(&range, None, None).map(drop)
    };

    let archive = zstd::encode_all(text.as_bytes(), 1).unwrap();
    let large = dir.path("large.csv.zst");
    fs::write(&large, &archive).unwrap();
    read("large.csv.zst", 0..90).unwrap();
    for number in 0..3 * MAX_OPEN_FILES {
        let name = format!("{number}.csv.zst");
        fs::write(dir.path(&name), &archive).unwrap();
        read(&name, 0..1).unwrap();
    }

    // With its metadata unchanged, the file looks the same to a reader that has kept it, but cannot be opened again.
    let modified = fs::metadata(&large).unwrap().modified().unwrap();
    fs::write(&large, vec![0; archive.len()]).unwrap();
    fs::File::options().write(true).open(&large).unwrap().set_modified(modified).unwrap();
    read("large.csv.zst", 90..100).unwrap();
}
