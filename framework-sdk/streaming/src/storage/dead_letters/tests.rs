//! Tests of merging and expiry, with crashes between any two steps.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::language::job::Job;
use crate::storage::Disk;
use crate::storage::backends::cluster::memory::MemoryStore;

const JOB: &str = "name = 'a-s'\nsource.kind = 'generator'\nsink.kind = 'stdout'";

fn prepare(job: &Job, generation: u64, committed: u64) -> Compaction {
    Compaction { job: job.clone(), generation, committed, moved_batches: BTreeSet::new() }
}

fn write_letter(job: &Job, batch: u64, slot: u32, padding: usize) -> String {
    let line = format!("{{\"offset\":{batch},\"record\":\"{slot}é{}\"}}\n", "x".repeat(padding));
    let name = format!("{}-s{slot:05}.jsonl", batch_prefix(&job.name, batch));
    Disk::VOLATILE.write_if_absent(&job.checkpoint.dead_letter_dir(), &name, line.as_bytes()).unwrap();
    line
}

fn read_letters(job: &Job, index: &DeadLetterIndex) -> String {
    let dir = job.checkpoint.dead_letter_dir();
    let live = batch_prefix(&job.name, index.expired_below)..;
    let mut names = BTreeSet::from_iter(dir.list().unwrap());
    names.retain(|name| live.contains(name) && !index.excludes(&job.name, name));

    let read = |name: &String| match parse_batch(&job.name, name) {
        Some(_) => String::from_utf8(dir.read(name).unwrap()).unwrap(),
        None => extract_lines(&job.name, &dir.read(name).unwrap(), &live).unwrap(),
    };
    names.iter().map(read).collect()
}

#[test]
fn every_letter_stays_once_and_in_order_in_few_files_whichever_step_fails() {
    for seed in crate::testing::seeds(tepui_testkit::scale(4, 200)) {
        let mut random = StdRng::seed_from_u64(seed);
        let job = MemoryStore::default().keep(&Job::from_toml_str(JOB).unwrap());
        let mut index = DeadLetterIndex::default();
        let mut generation = 1;
        let mut batches = vec![String::new()];

        for batch in 1..=300 {
            let padding = if random.random_ratio(1, 100) { 20_000 } else { 10 };
            batches.push(
                (0..random.random_range(0..5)).map(|slot| write_letter(&job, batch, slot, padding)).collect(),
            );

            let compaction = prepare(&job, generation, batch);
            let mut next = index.clone();
            if seed % 2 == 1 {
                next.advance_time(Duration::from_secs(1), Duration::from_secs(100), batch);
            }
            // The store loses some responses.
            drop(compaction.merge(&mut next));

            match random.random_range(0..6) {
                0 => generation += 1,
                1 => index = next,
                _ => {
                    index = next;
                    compaction.release(&index).unwrap();
                }
            }
            if batch % 20 == 0 {
                assert_eq!(
                    read_letters(&job, &index),
                    batches[index.expired_below as usize..].concat(),
                    "seed {seed}"
                );
            }
        }

        assert_eq!(index.expired_below > 0, seed % 2 == 1);
        let files = job.checkpoint.dead_letter_dir().list().unwrap().len();
        assert!(files < 130, "seed {seed}: {files} of about 600 files are left");
    }
}

#[test]
fn letters_in_a_directory_expire_soon_after_their_retention_and_never_before() {
    let dir = tempfile::tempdir().unwrap();
    let job = Job::from_toml_str(JOB).unwrap().with_base(dir.path()).unwrap().for_local_run();
    let mut index = DeadLetterIndex::default();
    for second in 1..=140 {
        let batch = second.min(100);
        if second == batch {
            write_letter(&job, batch, 0, 0);
        }
        index.advance_time(Duration::from_secs(1), Duration::from_secs(32), batch);
        index = DeadLetterIndex::decode(&index.encode()).unwrap();
        prepare(&job, 1, batch).release(&index).unwrap();

        let count_younger = |age: u64| (1..=batch).filter(|written| second - written < age).count();
        let files = job.checkpoint.dead_letter_dir().list().unwrap().len();
        assert!((count_younger(32)..=count_younger(34)).contains(&files), "{files} files at {second} s");
    }
}

#[test]
fn the_first_format_opens_and_a_later_one_is_refused() {
    let read = |name: &str| {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/dead-letters-1");
        std::fs::read_to_string(format!("{fixtures}/{name}")).unwrap()
    };
    let index = DeadLetterIndex::decode(read("index.json").as_bytes()).unwrap();
    assert_eq!([2, 4, 5].map(|batch| index.keeps_slot_files(batch)), [false, true, true]);

    let merged = read(&index.segments[0].name("a").unwrap());
    let lines = extract_lines("a", merged.as_bytes(), &(batch_prefix("a", index.expired_below)..));
    assert_eq!(lines.unwrap(), "{\"file\":\"a.csv\",\"offset\":4,\"reason\":\"bad\",\"record\":\"y\"}\n");

    let later = read("index.json").replace("\"format\":1", "\"format\":2");
    assert!(DeadLetterIndex::decode(later.as_bytes()).unwrap_err().to_string().contains("newer build"));
}
