//! Batch planning: divides the input found by the split enumerator into slots.

use crate::connectors::source::{Chunk, Scan};
use crate::storage::position::{Position, Range};
use crate::storage::register::{Plan, SlotRanges};

/// Plans batch `batch` over all of `scan`, in at most `slots` slots with nearly equal record counts. Returns `None` if
/// there is no input and no position change to commit.
pub(crate) fn plan_next(
    batch: u64,
    scan: &Scan,
    slots: u32,
    finite: bool,
    batch_time_ms: i64,
) -> Option<Plan> {
    let records: u64 = scan.chunks.iter().map(|chunk| chunk.ends.len() as u64).sum();
    let end_of_input = records == 0 && finite && scan.exhausted;
    if records == 0 && !end_of_input && !scan.must_commit {
        return None;
    }

    let after: Position = scan.chunks.iter().map(|chunk| (chunk.file.clone(), chunk.after.clone())).collect();
    let slots = u64::from(slots).min(records);
    let bounds = |slot: u64| (slot * records / slots, (slot + 1) * records / slots);
    let slots = (0..slots).map(|slot| slot_ranges(&scan.chunks, bounds(slot)));
    let slots = slots.filter(|ranges| !ranges.is_empty()).collect();
    Some(Plan { batch, batch_time_ms, records, end_of_input, slots, after })
}

/// Rounds a number of records up to the end of the block that holds the last of them, if one does.
fn align(chunk: &Chunk, records: u64) -> u64 {
    let Some(end) = chunk.ends[..records as usize].last() else { return 0 };
    match chunk.blocks.iter().find(|block| block.bytes.start < *end && *end < block.bytes.end) {
        Some(block) => chunk.ends.partition_point(|end| *end <= block.bytes.end) as u64,
        None => records,
    }
}

/// Returns the ranges that cover records `first..last`, numbered across all chunks.
fn slot_ranges(chunks: &[Chunk], (first, last): (u64, u64)) -> SlotRanges {
    let mut ranges = SlotRanges::new();
    let mut before = 0;
    for chunk in chunks {
        let count = chunk.ends.len() as u64;
        let from = align(chunk, first.saturating_sub(before).min(count));
        let to = align(chunk, last.saturating_sub(before).min(count));
        before += count;
        if from == to {
            continue;
        }

        let offset_of = |record: u64| match record {
            0 => 0,
            _ => usize::try_from(record - 1)
                .ok()
                .and_then(|i| chunk.ends.get(i))
                .copied()
                .unwrap_or(chunk.data.len()),
        };
        let start = offset_of(from);
        let end = offset_of(to);

        let mut crc = crc32fast::Hasher::new();
        crc.update(chunk.data.get(start..end.min(chunk.data.len())).unwrap_or_default());
        for block in chunk.blocks.iter().filter(|block| (start..end).contains(&block.bytes.start)) {
            crc.combine(&crc32fast::Hasher::new_with_initial_len(block.crc, block.bytes.len() as u64));
        }

        ranges.push(Range {
            file: chunk.file.clone(),
            start: chunk.start + start as u64,
            end: chunk.start + end as u64,
            records: to - from,
            crc: crc.finalize(),
        });
    }
    ranges
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::storage::position::FilePosition;

    fn chunk(file: usize, start: u64, lengths: &[usize]) -> Chunk {
        let mut ends = Vec::new();
        let mut offset = 0;
        for length in lengths {
            offset += length;
            ends.push(offset);
        }
        let records = ends.len() as u64;
        let after =
            FilePosition { offset: start + offset as u64, records, size: 1000, done: true, event_ms: None };
        let data = (0..offset).map(|i| u8::try_from(i % 251).unwrap()).collect();
        Chunk { file: format!("f{file}"), start, data, blocks: Vec::new(), ends, after }
    }

    #[test]
    fn only_a_finite_source_ends() {
        let empty = Scan { chunks: vec![chunk(0, 5, &[])], exhausted: true, ..Scan::default() };
        assert_eq!(plan_next(1, &empty, 4, false, 0), None);
        let plan = plan_next(1, &empty, 4, true, 0).unwrap();
        assert!(plan.end_of_input && plan.slots.is_empty() && plan.records == 0);
        assert_eq!(plan.after.len(), 1);
        let unfinished = Scan { chunks: Vec::new(), exhausted: false, ..Scan::default() };
        assert_eq!(plan_next(1, &unfinished, 4, true, 0), None);
        let started = Scan { must_commit: true, ..unfinished };
        let plan = plan_next(1, &started, 4, false, 0).unwrap();
        assert!(!plan.end_of_input && plan.slots.is_empty());
    }

    #[tokio::test]
    async fn a_batch_is_divided_between_blocks_where_the_scan_kept_no_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let padding = "p".repeat(20_000);
        for (name, numbers) in [("a.csv", 0..400), ("b.csv", 400..403), ("c.csv", 403..450)] {
            let rows: String = numbers.map(|n| format!("{n},\"\n{padding}\"\r\n")).collect();
            std::fs::write(dir.path().join(name), format!("n,padding\r\n{rows}")).unwrap();
        }
        let text = "name = 'a'\nslots = 32\ncheckpoint.path = 'state'\nsink = { kind = 'files', path = 'out' }\n\
                    source = { kind = 'files', path = '.', finite = true, columns = [{ name = 'n' }] }";
        let job = crate::language::job::Job::from_toml_str(text).unwrap().with_base(dir.path()).unwrap();
        assert_eq!(Box::pin(crate::tools::local::run(&job)).await.unwrap().stats[0].records, 450);
        let files = crate::tools::local::published_files(&job.sink.path).unwrap();
        let output: String = files.iter().map(|file| std::fs::read_to_string(file).unwrap()).collect();
        assert!(output.lines().filter_map(|line| line.parse::<u32>().ok()).eq(0..450));
    }

    proptest! {
        #[test]
        fn slots_cover_every_byte_once_and_evenly(
            files in prop::collection::vec((0u64..50, prop::collection::vec(1usize..9, 0..20)), 1..6),
            slots in 1u32..9,
        ) {
            let chunks: Vec<Chunk> =
                files.iter().enumerate().map(|(n, (start, lengths))| chunk(n, *start, lengths)).collect();
            let records: u64 = chunks.iter().map(|c| c.ends.len() as u64).sum();
            let scan = Scan { chunks: chunks.clone(), exhausted: false, ..Scan::default() };
            let Some(plan) = plan_next(7, &scan, slots, true, 0) else {
                prop_assert_eq!(records, 0);
                return Ok(());
            };
            prop_assert_eq!(plan.records, records);
            let counts: Vec<u64> = plan.slots.iter().map(|s| s.iter().map(|r| r.records).sum()).collect();
            prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1);
            prop_assert!(counts.iter().all(|count| *count > 0));
            for chunk in &chunks {
                let ranges: Vec<_> = plan.slots.iter().flatten().filter(|r| r.file == chunk.file).collect();
                let mut at = chunk.start;
                for range in &ranges {
                    prop_assert_eq!(range.start, at);
                    at = range.end;
                }
                prop_assert_eq!(at, chunk.after.offset);
                prop_assert_eq!(ranges.iter().map(|r| r.records).sum::<u64>(), chunk.ends.len() as u64);
            }
        }
    }
}
