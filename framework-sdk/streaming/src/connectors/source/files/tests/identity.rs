//! File identity: files that are replaced, renamed, rotated, compressed or copied while a job reads them.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::connectors::source::files::reconcile::ALWAYS_VERIFIED_BYTES;
use crate::storage::position::FilePosition;

const TWO: &str = "x\n1\n2\n";

/// Returns a directory whose only file, `a.csv`, has been read.
fn after_reading() -> Watched {
    let mut dir = Watched::new("");
    dir.write("a.csv", TWO);
    assert_eq!(dir.drain(9), ["1", "2"]);
    dir
}

/// Lets the job see that `a.csv` stays away.
fn confirm_deletion(dir: &mut Watched) {
    dir.drain(9);
    dir.elapsed += Duration::from_secs(60);
    dir.drain(9);
}

#[test]
fn a_new_file_that_begins_like_a_deleted_one_is_read_whole() {
    for (text, records) in [(TWO, &["1", "2"][..]), ("x\n1\n2\n3\n", &["1", "2", "3"])] {
        let mut dir = after_reading();
        dir.rename("a.csv", ".away");
        dir.drain(9);
        dir.restart();
        confirm_deletion(&mut dir);

        dir.write("b.csv", text);
        assert_eq!(dir.drain(9), records);
        dir.rename(".away", "c.csv");
        assert_eq!(dir.drain(9), NONE, "the old file is still known by its inode");
    }
}

#[test]
fn the_job_file_decides_whether_a_doubtful_file_is_new() {
    let choices = [("similar_files = 'new'", &["1", "2", "3"][..]), ("similar_files = 'continue'", &["3"])];
    for (keys, records) in choices {
        for name in ["a.csv", "b.csv"] {
            let mut dir = after_reading();
            dir.rename("a.csv", ".away");
            if name == "a.csv" {
                confirm_deletion(&mut dir);
            }

            dir.write(name, "x\n1\n2\n3\n");
            for _restart in 0..2 {
                assert!(dir.lasting_error().contains(&format!("{name}: it begins like a.csv")));
            }
            dir.keys = keys;
            assert_eq!(dir.drain(9), records, "{name}");
        }
    }
}

#[test]
fn a_log_that_is_compressed_under_another_name_is_continued() {
    let mut dir = after_reading();
    dir.write("a-monday.csv.gz", "x\n1\n2\n3\n");
    dir.remove("a.csv");
    assert_eq!(dir.drain(9), ["3"]);
}

#[test]
fn a_replaced_file_is_read_whole() {
    for (text, records) in
        [("x\n300\n400\n", &["300", "400"][..]), ("x\n3\n4\n", &["3", "4"]), ("x\n3\n", &["3"])]
    {
        let mut dir = after_reading();
        dir.write("a.csv", text);
        assert_eq!(dir.drain(9), records);
        assert_eq!(dir.notes(), ["a.csv was replaced, and is read as a new file"]);
    }
}

#[test]
fn a_file_may_grow_by_being_replaced() {
    let mut dir = after_reading();
    dir.write("a.csv.part", "x\n1\n2\n3\n");
    dir.rename("a.csv.part", "a.csv");
    assert_eq!(dir.drain(9), ["3"]);
    // A copy in place passes through every shorter length.
    let text = "x\n1\n2\n3\n4\n";
    for length in 0..text.len() {
        dir.write("a.csv", &text[..length]);
        assert_eq!(dir.drain(9), NONE, "{length}");
    }
    dir.write("a.csv", text);
    assert_eq!(dir.drain(9), ["4"]);
}

#[test]
fn an_edited_file_stops_the_job_until_it_is_renamed() {
    let mut dir = after_reading();
    dir.write("a.csv", "x\n1\n7\n3\n");
    assert_eq!(dir.drain(9), NONE);
    assert!(dir.lasting_error().starts_with("a.csv has changed after it was read"));
    dir.rename("a.csv", "b.csv");
    assert_eq!(dir.drain(9), ["1", "7", "3"]);
}

#[test]
fn an_edit_in_the_middle_of_a_large_growing_file_is_found() {
    let mut dir = Watched::new("");
    let line = format!("{}\n", "y".repeat(50_000));
    let half = line.repeat(ALWAYS_VERIFIED_BYTES as usize / 90_000);
    dir.write("a.csv", &format!("x\n{half}1\n{half}"));
    dir.elapsed = Duration::from_secs(1);
    dir.drain(999);
    dir.append("a.csv", b"2\n");
    assert_eq!(dir.drain(9), ["2"]);
    dir.write("a.csv", &format!("x\n{half}7\n{half}2\n3\n"));
    dir.drain(9);
    dir.restart();
    assert!(dir.lasting_error().starts_with("a.csv has changed after it was read"));
}

#[test]
fn losing_unread_records_stops_the_job_until_they_are_back() {
    let mut dir = Watched::new("");
    dir.write("a.csv", TWO);
    dir.scan(1).unwrap();
    dir.remove("a.csv");
    assert!(dir.lasting_error().starts_with("a.csv was removed before it was fully read"));
    dir.write("a.csv", "x\n3\n");
    assert!(dir.lasting_error().contains("replaced before it was fully read"));
    dir.write("old.csv.gz", TWO);
    assert_eq!(dir.drain(9), ["3", "2"]);
}

#[test]
fn identical_files_that_were_there_together_both_count() {
    for new_name in ["b.csv", "c.csv"] {
        let mut dir = after_reading();
        dir.write("0.csv", "x\n0\n");
        dir.write("b.csv", TWO);
        assert_eq!(texts(&dir.scan(1).unwrap()), ["0"]);
        dir.remove("a.csv");
        dir.rename("b.csv", new_name);
        dir.restart();
        assert_eq!(dir.drain(9), ["1", "2"]);
    }
}

#[test]
fn a_compressed_namesake_counts_only_if_it_has_other_records() {
    for (text, records) in [(TWO, &NONE[..]), ("x\n3\n", &["3"])] {
        let mut dir = after_reading();
        dir.write("a.csv.gz", text);
        dir.elapsed = Duration::from_secs(3600);
        assert_eq!(dir.drain(9), records);
        dir.remove("a.csv");
        assert_eq!(dir.drain(9), NONE);
    }
}

#[test]
fn a_lasting_ambiguity_stops_the_job() {
    for (name, text) in [("a.csv.1", TWO), ("a.csv.gz", "x\n1\n3\n")] {
        let mut dir = after_reading();
        dir.write(name, text);
        assert_eq!(dir.drain(9), NONE);
        assert!(dir.lasting_error().contains(&format!("{name} has the same first record")));
    }
    let mut dir = after_reading();
    dir.keys = "similar_files = 'continue'";
    dir.restart();
    dir.write("b.csv", TWO);
    dir.write("c.csv", TWO);
    dir.remove("a.csv");
    assert!(dir.lasting_error().contains("c.csv: both it and b.csv begin with the records of a.csv"));
}

#[test]
fn a_rotated_copy_that_lacks_the_last_records_is_not_read_again() {
    let mut dir = after_reading();
    dir.write("a.csv.1", "x\n1\n");
    dir.write("a.csv", "x\n3\n");
    assert_eq!(dir.drain(9), ["3"]);
    assert!(dir.lasting_error().contains("a.csv.1 has the same first record"));
}

#[test]
fn the_same_bytes_in_another_partition_are_other_records() {
    let mut dir = after_reading();
    dir.write("day=2/a.csv", TWO);
    dir.remove("a.csv");
    assert_eq!(dir.drain(9), ["1", "2"]);
}

#[test]
fn a_log_with_the_first_line_of_a_deleted_one_is_read_while_it_grows() {
    let mut dir = Watched::new("");
    dir.write("a.csv", &format!("x\nstarted\n{}", "old\n".repeat(5000)));
    dir.drain(9999);
    dir.remove("a.csv");
    dir.write("b.csv", &format!("x\nstarted\n{}", "new\n".repeat(1100)));
    assert_eq!(dir.drain(9999).len(), 1101);
}

#[test]
fn a_released_position_is_not_continued_in_another_file() {
    let mut dir = released(&[("a.csv", 4, true)]);
    dir.write("a.csv", "x\n1000\n");
    assert!(dir.lasting_error().contains("no record ends at byte 4"));
    dir.remove("a.csv");
    dir.drain(9);
    dir.write("a.csv", TWO);
    assert!(dir.lasting_error().contains("is back with another size"));
}

/// Returns a directory with a position of release 0.1.0: one record of each file has been read.
fn released(files: &[(&str, u64, bool)]) -> Watched {
    let at = |size, done| FilePosition { offset: 4, records: 1, size, done, event_ms: None };
    let position = files.iter().map(|(name, size, done)| ((*name).to_owned(), at(*size, *done))).collect();
    Watched { rules: Rules::LEGACY, position, ..Watched::new("") }
}

#[test]
fn a_released_position_gains_fingerprints_without_repeating_a_record() {
    let mut dir =
        released(&[("a.csv", 6, false), ("b.csv", 4, true), ("c.csv", 4, true), ("d.csv", 4, true)]);
    dir.write("a.csv", TWO);
    dir.write("b.csv", "x\n3\n4\n");
    dir.write("c.csv.gz", "x\n5\n");
    assert_eq!(dir.drain(9), ["2", "4"]);
    dir.restart();
    dir.rename("a.csv", "z.csv");
    dir.write("b.csv", "x\n600\n700\n");
    dir.write("d.csv", "x\n8\n");
    assert_eq!(dir.drain(9), ["600", "700"]);
}

#[test]
fn a_released_position_must_be_consistent_with_the_files() {
    for (name, present, message) in [
        ("a.csv", "a.csv", "a.csv has shrunk from 10 to 6 bytes"),
        ("a.csv.gz", "a.csv.gz", "a.csv.gz has changed"),
        ("a.csv", "b.csv", "a.csv was removed"),
    ] {
        let mut dir = released(&[(name, 10, false)]);
        dir.write(present, TWO);
        assert!(dir.lasting_error().starts_with(message), "{message}");
    }
}

/// A log is appended to, rotated by renaming or by copying and truncating, compressed and archived. Between any two
/// steps of that, the driver may scan or restart.
#[test]
fn each_record_of_a_rotating_log_is_read_once() {
    for seed in crate::testing::seeds(60) {
        let (mut rng, mut dir) = (StdRng::seed_from_u64(seed), Watched::new(""));
        let (mut written, mut seen, mut rotated) = (0, Vec::new(), Vec::<String>::new());
        let mut interleave = |dir: &mut Watched, rng: &mut StdRng| {
            if rng.random_bool(0.1) {
                dir.restart();
            }
            if rng.random_bool(0.5) {
                let scan =
                    dir.scan(rng.random_range(1..4)).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                seen.extend(texts(&scan));
            }
        };
        dir.write("a.csv", "x\n");
        for step in 0..25 {
            let mut copy = |dir: &mut Watched, rng: &mut StdRng, from: &str, to: &str| {
                let text = fs::read_to_string(dir.path(from)).unwrap();
                let bytes = if to.ends_with(".gz") { gzip(&text) } else { text.into() };
                let (first, rest) = bytes.split_at(rng.random_range(0..=bytes.len()));
                for part in [first, rest] {
                    dir.append(to, part);
                    interleave(dir, rng);
                }
            };
            match rng.random_range(0..9) {
                kind @ 0..2 => {
                    let name = format!("a.csv.{}", 99 - step);
                    if kind == 0 {
                        dir.rename("a.csv", &name)
                    } else {
                        copy(&mut dir, &mut rng, "a.csv", &name)
                    }
                    dir.write("a.csv", "x\n");
                    rotated.push(name);
                }
                kind @ 2..4 if !rotated.is_empty() => {
                    let name = rotated.remove(0);
                    if kind == 2 {
                        copy(&mut dir, &mut rng, &name, &format!("{name}.gz"));
                        dir.remove(&name);
                    } else {
                        dir.rename(&name, &format!("archive-{step}.csv"));
                    }
                }
                _ => {
                    dir.append("a.csv", format!("{written}\n{}\n", written + 1).as_bytes());
                    written += 2;
                }
            }
            interleave(&mut dir, &mut rng);
        }
        dir.elapsed = Duration::from_secs(3600);
        let mut numbers: Vec<u32> =
            seen.iter().chain(&dir.drain(9)).map(|text| text.parse().unwrap()).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, (0..written).collect::<Vec<_>>(), "seed {seed}");
    }
}
