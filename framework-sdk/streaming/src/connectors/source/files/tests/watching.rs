//! Large directories, whose changes come from a watcher.

use std::os::unix::fs::symlink;
use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::connectors::source::files::index::FileIndex;
use crate::connectors::source::files::listing::list_and_watch;
use crate::connectors::source::files::watcher::DirectoryWatcher;
use crate::storage::file_index::FileSelection;

fn with_old_files(count: usize) -> Watched {
    let mut dir = Watched::new("");
    (0..count).for_each(|file| dir.write(&format!("old-{file}.csv"), &format!("x\nold-{file}\n")));
    assert_eq!(dir.drain(1000).len(), count);
    dir
}

#[test]
fn only_changed_files_are_listed_until_events_are_lost() {
    let dir = with_old_files(3);
    let job = dir.job();
    let source = job.source.directory().unwrap();
    let mut index = FileIndex::new(FileSelection::new(source));
    let now = SystemTime::now();
    assert!(DirectoryWatcher::open(Path::new("/proc"), &Default::default()).is_none());
    let mut watcher = DirectoryWatcher::open(&source.path, &Default::default()).unwrap();
    list_and_watch(source, &mut index.selection, &[], &Default::default(), now, Some(&mut watcher)).unwrap();

    for name in ["a.csv", "_b.csv", "c.tmp", "k=1/l=2/d.csv", "other/e.csv"] {
        dir.write(name, "x\n1\n");
    }
    let changes = watcher.list_changes(source, &index, now).unwrap();
    assert!(changes.files.iter().map(|(name, _)| name).eq(["a.csv", "k=1/l=2/d.csv"]));
    assert!(watcher.list_changes(source, &index, now).unwrap().files.is_empty());

    // The kernel merges equal events that follow each other. A close causes none while a child that another test has
    // forked still has the file open, so only the writes count.
    let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
    for _ in 0..=limit.trim().parse::<usize>().unwrap().min(100_000) / 2 {
        dir.append("c.tmp", b"1");
        dir.append("_b.csv", b"1");
    }
    assert!(watcher.list_changes(source, &index, now).is_none());
}

#[test]
fn writes_through_links_and_a_replaced_directory_are_noticed() {
    let mut dir = with_old_files(210);
    dir.write("../hard", "x\n1\n");
    fs::hard_link(dir.path("../hard"), dir.path("hard.csv")).unwrap();
    symlink("../soft", dir.path("soft.csv")).unwrap();
    assert_eq!(dir.drain(9), ["1"]);

    dir.append("../hard", b"2\n");
    dir.write("../soft", "x\n3\n");
    assert_eq!(dir.drain(9), ["2", "3"]);

    fs::rename(dir.path(""), dir.dir.path().join("former")).unwrap();
    dir.write("new.csv", "x\n4\n");
    assert_eq!(dir.drain(9), ["4"]);
}

#[test]
fn a_table_log_that_appears_later_stops_the_job() {
    let mut dir = with_old_files(210);
    dir.write("_spark_metadata/0", "");
    assert!(dir.lasting_error().contains("_spark_metadata"));
}

#[test]
fn commits_do_not_carry_the_old_files() {
    let mut dir = with_old_files(510);
    dir.write("z.csv", "x\n1\n");
    assert_eq!(dir.drain(9), ["1"]);
    assert_eq!(dir.position.len(), 33);

    dir.restart();
    dir.append("old-0.csv", b"2\n");
    assert_eq!(dir.drain(9), ["2"]);
}

#[test]
fn every_record_is_read_once_under_random_changes_and_any_clock() {
    for seed in 0..3 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut dir = with_old_files(210);
        dir.elapsed = Duration::from_secs(seed * 86_400);
        let mut names = vec!["old-0.csv".to_owned()];

        for step in 0..80 {
            let chosen = random.random_range(0..names.len());
            let old = names[chosen].clone();
            dir.append(&old, format!("a{step}\n").as_bytes());
            let mut expected = vec![format!("a{step}")];

            match random.random_range(0..8) {
                0 => dir.restart(),
                1 | 2 => {
                    names[chosen] = old.replace(".csv", "r.csv");
                    dir.rename(&old, &names[chosen]);
                }
                3 if names.len() > 1 => {
                    dir.write(&format!("{old}.gz"), &fs::read_to_string(dir.path(&old)).unwrap());
                    dir.remove(&names.swap_remove(chosen));
                }
                _ => {
                    let name = format!("k={}/f{step}.csv", step / 10);
                    dir.write(&name, &format!("x\nb{step}\n"));
                    names.push(name);
                    expected.push(format!("b{step}"));
                }
            }

            let mut seen = dir.drain(9);
            seen.sort();
            assert_eq!(seen, expected, "seed {seed}, step {step}");
        }
    }
}
