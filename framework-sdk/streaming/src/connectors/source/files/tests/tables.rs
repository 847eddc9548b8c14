//! Lookup tables in the source directory.

use std::os::unix::fs::symlink;

use super::*;
use crate::connectors::source::files::select_files;

/// Appends the table `t` at a path to the keys of `[source]`.
macro_rules! with_table {
    ($keys:literal, $path:literal) => {
        concat!($keys, "\n[tables.t]\npath = '", $path, "'\nkey = 'x'\ncolumns = [{ name = 'y' }]")
    };
}

#[test]
fn a_table_is_not_input_however_its_path_is_spelled() {
    for keys in [
        with_table!("", "in/t.csv"),
        with_table!("include = ['*.csv']", "checkpoint/../in/./t.csv"),
        with_table!("", "linked/t.csv"),
        with_table!("", "link.csv"),
    ] {
        let mut dir = Watched::new(keys);
        symlink("in", dir.dir.path().join("linked")).unwrap();
        symlink("in/t.csv", dir.dir.path().join("link.csv")).unwrap();
        dir.write("t.csv", "x,y\ntable,1\n");
        dir.write("a.csv", "x\n1\n");

        assert_eq!(dir.drain(9), ["1"], "{keys}");
        assert!(dir.notes().concat().contains("skipped t.csv (a lookup table)"), "{keys}");
        assert_eq!(select_files(dir.job().source.directory().unwrap()).unwrap(), ["a.csv"], "{keys}");
    }
}

#[test]
fn a_table_does_not_choose_the_format() {
    let mut dir = Watched::new(with_table!("", "in/t.csv"));
    dir.write("t.csv", "x,y\ntable,1\n");
    assert_eq!(dir.drain(9), NONE);

    dir.write("a.jsonl", "{\"x\":1}\n");
    assert_eq!(dir.drain(9), ["{\"x\":1}"]);
}

#[test]
fn a_watcher_leaves_a_replaced_table_out() {
    let mut dir = Watched::new(with_table!("", "in/t.csv"));
    (0..210).for_each(|file| dir.write(&format!("{file}.csv"), &format!("x\n{file}\n")));
    assert_eq!(dir.drain(1000).len(), 210);

    dir.write("t.tmp", "x,y\ntable,1\n");
    dir.rename("t.tmp", "t.csv");
    dir.write("a.csv", "x\nnew\n");
    assert_eq!(dir.drain(9), ["new"]);
}

#[test]
fn the_original_of_an_uploaded_table_is_not_input() {
    let dir = Watched::new(with_table!("[[operators]]\njoin = 't'", "in/t.csv"));
    dir.write("t.csv", "x,y\ntable,1\n");
    dir.write("a.csv", "x\n1\n");

    let artifacts = format!(
        "artifacts = [{{ name = 't.csv', sha256 = '{}', paths = ['{}'] }}]\n",
        "0".repeat(64),
        dir.path("t.csv").display()
    );
    let job = Job::from_toml_str(&(artifacts + dir.job().as_toml())).unwrap();
    let job = job.with_sandbox("/sandbox".as_ref()).unwrap();
    assert!(job.paths().any(|(_, path)| path.starts_with("/sandbox")));
    assert_eq!(select_files(job.source.directory().unwrap()).unwrap(), ["a.csv"]);
}

#[test]
fn a_file_is_joined_with_itself_if_it_is_included_by_name_or_a_finite_job_has_no_other() {
    for (keys, is_noted) in [
        (with_table!("include = ['t.csv']", "in/t.csv"), false),
        (with_table!("finite = true", "in/t.csv"), true),
    ] {
        let mut dir = Watched::new(keys);
        dir.write("t.csv", "x,y\n1,2\n");
        assert_eq!(dir.drain(9), ["1,2"], "{keys}");
        assert_eq!(dir.notes().concat().contains("t.csv is a lookup table, but also input"), is_noted);
    }
}

#[test]
fn a_table_does_not_take_the_place_of_input_that_is_gone() {
    let mut dir = Watched::new(with_table!("finite = true", "in/t.csv"));
    dir.write("t.csv", "x,y\n1,2\n");
    dir.write("a.csv", "x\n3\n");
    assert_eq!(dir.drain(9), ["3"]);

    fs::remove_file(dir.path("a.csv")).unwrap();
    dir.restart();
    assert_eq!(dir.drain(9), NONE);

    let keys = with_table!("finite = true\ncleanup = 'archive'\narchive_path = 'in/_old'", "in/t.csv");
    let mut dir = Watched::with_cleanup(keys);
    dir.write("t.csv", "x,y\n1,2\n");
    let error = dir.lasting_error();
    assert!(error.contains("t.csv (a lookup table)"), "{error}");
}

#[test]
fn a_table_that_the_job_has_begun_to_read_stays_input_and_is_never_cleaned_up() {
    let mut dir = Watched::with_cleanup("");
    dir.write("t.csv", "x,y\n1,a\n2,b\n");
    assert_eq!(texts(&dir.scan(1).unwrap()), ["1,a"]);

    dir.keys = with_table!("cleanup = 'archive'\narchive_path = 'in/_old'\ncleanup_delay = '0s'", "in/t.csv");
    dir.restart();
    dir.write("z.csv", "x\n3\n");
    assert_eq!(dir.drain_and_clean(), ["2,b", "3"]);
    assert!(dir.path("t.csv").exists() && !dir.path("z.csv").exists());
    assert!(dir.notes().concat().contains("t.csv is a lookup table, but also input"));
}
