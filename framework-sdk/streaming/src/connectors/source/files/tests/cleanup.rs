//! Source cleanup: what is removed and when, with crashes, deposed drivers and restores.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::storage::conditions::Conditions;

const FLAT: &str = "cleanup = 'archive'\narchive_path = 'in/_old'\ncleanup_delay = '0s'";
/// The test has to create this archive.
const ARCHIVE: &str =
    "cleanup = 'archive'\narchive_path = 'in/_done'\ncleanup_delay = '0s'\nrecursive = true";

impl Watched {
    pub(super) fn with_cleanup(keys: &'static str) -> Self {
        let dir = Self { elapsed: Duration::from_secs(3600), ..Self::new(keys) };
        fs::create_dir_all(dir.path("_old")).unwrap();
        dir
    }

    fn committed_round(&self) -> u64 {
        self.snapshot.as_ref().and_then(|index| index.cleanup.as_ref()).map_or(0, |round| round.number)
    }

    fn clean(&mut self) {
        let round = self.committed_round();
        if let Some(files) = &mut self.enumerator {
            files.clean(round, Disk::VOLATILE).unwrap();
        }
    }

    pub(super) fn drain_and_clean(&mut self) -> Vec<String> {
        let mut seen = self.drain(99);
        while self.enumerator.as_ref().unwrap().has_cleanup() {
            self.clean();
            seen.extend(self.drain(99));
        }
        seen
    }

    fn problems(&mut self) -> String {
        let conditions = Conditions::default();
        self.enumerator.as_mut().unwrap().report_problems(&conditions);
        conditions.describe().problems.iter().map(ToString::to_string).collect()
    }
}

fn list_files(dir: PathBuf) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(&dir) else { return vec![dir] };
    let files = entries.flat_map(|entry| list_files(entry.unwrap().path()));
    files.filter(|file| file.extension().is_some_and(|extension| extension == "csv")).collect()
}

#[test]
fn a_reused_name_is_new_input_even_after_a_crash_and_is_archived_again() {
    let mut dir = Watched::with_cleanup(ARCHIVE);
    fs::create_dir(dir.path("_done")).unwrap();
    for crashes in [false, true, false] {
        dir.write("sub/a.csv", "x\n1\n");
        assert_eq!(dir.drain(9), ["1"]);
        dir.clean();
        assert!(!dir.path("sub/a.csv").exists());
        if crashes {
            dir.restart();
        }
    }

    assert_eq!(dir.drain_and_clean(), NONE);
    assert_eq!(list_files(dir.path("_done")).iter().filter(|file| file.ends_with("sub/a.csv")).count(), 3);
}

#[test]
fn a_file_stays_until_its_delay_has_passed_and_its_round_is_committed() {
    let mut dir = Watched::with_cleanup("cleanup = 'archive'\narchive_path = 'in/_old'");
    dir.write("a.csv", "x\n1\n");
    assert_eq!(dir.drain_and_clean(), ["1"]);

    let committed = dir.snapshot.clone();
    dir.keys = FLAT;
    dir.restart();
    dir.scan(9).unwrap();
    dir.snapshot = committed;
    dir.clean();
    assert!(dir.path("a.csv").exists());
}

#[test]
fn a_deposed_driver_removes_nothing_that_has_changed() {
    let mut dir = Watched::with_cleanup(FLAT);
    dir.write("a.csv", "x\n1\n");
    dir.write("b.csv", "x\n2\n");
    assert_eq!(dir.drain(9), ["1", "2"]);
    let mut deposed = dir.enumerator.take().unwrap();

    dir.append("a.csv", b"3\n");
    dir.write("_b", "x\n4\n");
    dir.rename("_b", "b.csv");
    deposed.clean(dir.committed_round(), Disk::VOLATILE).unwrap();
    assert_eq!(dir.drain_and_clean(), ["3", "4"]);
}

#[test]
fn a_compressed_copy_is_removed_and_not_read() {
    let mut dir = Watched::with_cleanup(FLAT);
    dir.write("a.csv", "x\n1\n");
    dir.write("a.csv.gz", "x\n1\n");
    assert_eq!(dir.drain_and_clean(), ["1"]);
    assert!(!dir.path("a.csv").exists() && !dir.path("a.csv.gz").exists());
}

#[test]
fn a_file_that_cannot_be_removed_stays_and_is_reported() {
    for (keys, text, reason) in
        [(FLAT, "x\n1\n2", "its end is unread"), (ARCHIVE, "x\n1\n", "_done does not exist")]
    {
        let mut dir = Watched::with_cleanup(keys);
        dir.write("a.csv", text);
        assert_eq!(dir.drain_and_clean(), ["1"]);

        let problems = dir.problems();
        assert!(problems.starts_with("cleanup_failed") && problems.contains(reason), "{problems}");
        assert!(dir.path("a.csv").exists());
    }
}

#[test]
fn a_file_stays_until_its_producer_closes_it() {
    let mut dir = Watched::with_cleanup(FLAT);
    let mut file = fs::File::create(dir.path("a.csv")).unwrap();
    file.write_all(b"x\n1\n").unwrap();
    assert_eq!(dir.drain_and_clean(), ["1"]);
    assert_eq!(dir.problems(), "");

    file.write_all(b"2\n").unwrap();
    drop(file);
    assert_eq!(dir.drain_and_clean(), ["2"]);
    assert!(!dir.path("a.csv").exists());
}

#[test]
fn a_file_that_is_opened_after_the_commit_of_its_round_is_put_back() {
    let mut dir = Watched::with_cleanup(FLAT);
    dir.write("a.csv", "x\n1\n");
    assert_eq!(dir.drain(9), ["1"]);

    let mut file = fs::File::options().append(true).open(dir.path("a.csv")).unwrap();
    dir.clean();
    file.write_all(b"2\n").unwrap();
    assert_eq!(dir.drain(9), ["2"]);
}

#[test]
fn a_write_after_the_removal_is_kept_and_is_reported_by_any_later_driver() {
    let mut dir = Watched::with_cleanup(FLAT);
    dir.write("a.csv", "x\n1\n");
    // Stands for a descriptor that the driver cannot see.
    fs::hard_link(dir.path("a.csv"), dir.path("_link")).unwrap();
    assert_eq!(dir.drain_and_clean(), ["1"]);

    dir.restart();
    dir.append("_link", b"2\n");
    assert_eq!(dir.drain(9), NONE);
    assert!(dir.problems().contains("a.csv is unread after its first 4 bytes"));

    let archived = list_files(dir.path("_old")).remove(0);
    assert_eq!(fs::read_to_string(&archived).unwrap(), "x\n1\n2\n");
    fs::remove_file(archived).unwrap();
    assert_eq!(dir.drain(9), NONE);
    assert_eq!(dir.problems(), "");
}

#[test]
fn a_state_from_before_the_first_batch_or_the_cleanup_stops_the_job() {
    let mut dir = Watched::with_cleanup("");
    dir.write("a.csv", "x\n1\n");
    dir.drain(9);
    let before_cleanup = dir.snapshot.clone();

    dir.keys = FLAT;
    dir.restart();
    dir.write("b.csv", "x\n2\n");
    assert_eq!(dir.drain_and_clean(), ["2"]);

    for (keys, snapshot) in [("", before_cleanup), (FLAT, None)] {
        dir.keys = keys;
        dir.snapshot = snapshot;
        dir.restart();
        assert!(dir.lasting_error().contains("has removed input"));
    }
}

#[test]
fn an_older_state_stops_the_job_and_the_advice_works() {
    let mut dir = Watched::with_cleanup(ARCHIVE);
    fs::create_dir(dir.path("_done")).unwrap();
    dir.write("a.csv", "x\n1\n2\n");
    dir.scan(1).unwrap();
    let backup = (dir.snapshot.clone(), dir.position.clone());
    dir.write("b.csv", "x\n3\n");
    assert_eq!(dir.drain_and_clean(), ["2", "3"]);

    (dir.snapshot, dir.position) = backup;
    dir.restart();
    let error = dir.lasting_error();
    for file in list_files(dir.path("_done")) {
        fs::copy(&file, dir.path("").join(file.file_name().unwrap())).unwrap();
    }
    fs::remove_file(error.split_once("then delete ").unwrap().1).unwrap();
    assert_eq!(dir.drain(9), ["2", "3"]);
}

#[test]
fn harmful_settings_are_refused() {
    for (keys, expected) in [
        ("path = '/in', cleanup = 'delete'", "is only for S3"),
        ("path = '/in', cleanup = 'archive'", "archive_path: missing"),
        ("path = '/in', cleanup = 'delete', archive_path = '/a'", "archive_path: needs"),
        ("path = '/in', cleanup = 'archive', archive_path = '/in/a'", "overlaps"),
        ("path = '/a/in', cleanup = 'archive', archive_path = '/a'", "overlaps"),
        ("path = 's3://b/in', cleanup = 'archive', archive_path = 's3://c/a'", "source's bucket"),
        ("path = '/in', cleanup = 'delete', ignore_table_log = true", "corrupt the table"),
    ] {
        let text = format!(
            "name = 'a'\nsink.kind = 'stdout'\nsource = {{ kind = 'files', columns = [{{ name = 'x' }}], {keys} }}"
        );
        let error = Job::from_toml_str(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn every_record_is_read_and_archived_once_under_random_kills() {
    for seed in 0..10 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut dir = Watched::with_cleanup(ARCHIVE);
        fs::create_dir(dir.path("_done")).unwrap();
        let mut written = Vec::new();
        let mut seen = Vec::new();
        let mut deposed: Option<(FileEnumerator, u64)> = None;

        for record in 100..200 {
            match random.random_range(0..11) {
                0..3 => {
                    let name = format!("{}.csv", random.random_range(0..4));
                    let header = if dir.path(&name).exists() { "" } else { "x\n" };
                    dir.append(&name, format!("{header}{record}\n").as_bytes());
                    written.push(record.to_string());
                }
                3..6 => seen.extend(texts(&dir.scan(3).unwrap())),
                6..8 => dir.clean(),
                8 => deposed = dir.enumerator.take().map(|files| (files, dir.committed_round())),
                9 => {
                    // The driver dies before the commit of its scan.
                    let committed = (dir.snapshot.clone(), dir.position.clone());
                    dir.scan(3).unwrap();
                    (dir.snapshot, dir.position) = committed;
                    dir.clean();
                    dir.restart();
                }
                _ => {
                    if let Some((mut files, round)) = deposed.take() {
                        files.clean(round, Disk::VOLATILE).unwrap();
                    }
                }
            }
        }

        seen.extend(dir.drain_and_clean());
        seen.sort();
        assert_eq!(seen, written, "seed {seed}");

        let text: String =
            list_files(dir.path("_done")).iter().map(|file| fs::read_to_string(file).unwrap()).collect();
        let mut archived: Vec<&str> = text.lines().filter(|line| *line != "x").collect();
        archived.sort_unstable();
        assert_eq!(archived, written, "seed {seed}");
    }
}
