//! Skip log: the tests that lacked a prerequisite, across all test executables of one run.
//!
//! Each line holds a prerequisite, a tab and a test's name. `.ci/common` reads the log too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::{env, thread};

/// Makes a skip fail its test, unless it is empty or `0`.
const STRICT_VARIABLE: &str = "TEPUI_NO_SKIPS";
/// Names a log that several runs of Cargo share.
const LOG_VARIABLE: &str = "TEPUI_SKIP_LOG";

/// Logs and prints that the current test lacks `prerequisite`. Panics in strict mode.
pub(crate) fn report(prerequisite: &str) {
    report_allowed(prerequisite);

    let is_strict = env::var_os(STRICT_VARIABLE).is_some_and(|value| !value.is_empty() && value != "0");
    assert!(!is_strict, "the test needs {prerequisite}, and {STRICT_VARIABLE} forbids skipping it");
}

/// Like [`report`], for a skip that strict mode allows.
pub(crate) fn report_allowed(prerequisite: &str) {
    let thread = thread::current();
    let test = thread.name().unwrap_or("a test");

    // A single write keeps the lines of concurrent tests apart.
    let line = format!("{}\t{test}\n", prerequisite.replace(['\t', '\n'], " "));
    let mut log = File::options().create(true).append(true).open(log_path()).unwrap();
    log.write_all(line.as_bytes()).unwrap();

    // The test runner would hide the output of `eprintln!`.
    let message = format!("skipped ({} so far): {test} needs {prerequisite}\n", count_tests(&read_log()));
    let _closed = io::stderr().write_all(message.as_bytes());
}

/// Returns the number of skipped tests of this run, in total and for each prerequisite. Deletes the run's own log.
pub fn take_skip_summary() -> String {
    let summary = summarize(&read_log());
    if env::var_os(LOG_VARIABLE).is_none() {
        let _no_skips = fs::remove_file(log_path());
    }
    summary
}

fn summarize(log: &str) -> String {
    let mut by_prerequisite: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (prerequisite, test) in log.lines().filter_map(|line| line.split_once('\t')) {
        by_prerequisite.entry(prerequisite).or_default().insert(test);
    }

    let mut summary = format!("tests skipped in whole or in part: {}\n", count_tests(log));
    for (prerequisite, tests) in by_prerequisite {
        summary += &format!("{:>7} without {prerequisite}\n", tests.len());
    }
    summary
}

fn count_tests(log: &str) -> usize {
    log.lines().filter_map(|line| line.split('\t').nth(1)).collect::<BTreeSet<_>>().len()
}

fn read_log() -> String {
    match fs::read_to_string(log_path()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        log => log.unwrap(),
    }
}

fn log_path() -> PathBuf {
    if let Some(path) = env::var_os(LOG_VARIABLE) {
        return path.into();
    }

    // Cargo is the parent of all test executables. Its start time tells it from an earlier process with its ID.
    let parent = std::os::unix::process::parent_id();
    let stat = fs::read_to_string(format!("/proc/{parent}/stat")).unwrap_or_default();
    let start_time = stat.rsplit_once(") ").and_then(|(_name, fields)| fields.split(' ').nth(19));
    env::temp_dir().join(format!("tepui-skips-{parent}-{}", start_time.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::{Prerequisite, require};

    #[test]
    fn the_summary_counts_a_test_once_for_each_prerequisite_and_once_in_total() {
        let summary = summarize("root\ta\nroot\ta\nzip\ta\nroot\tb\n");
        assert_eq!(
            summary,
            "tests skipped in whole or in part: 2\n      2 without root\n      1 without zip\n"
        );
    }

    #[test]
    fn a_shell_is_found() {
        assert_eq!(
            require(Prerequisite::Program("sh")),
            Command::new("sh").arg("-c").arg(":").status().is_ok()
        );
    }

    #[test]
    fn a_skip_is_printed_and_counted_and_fails_in_strict_mode() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::write(&log, "root\tan_earlier_test\n").unwrap();
        let run_without_shell = |strict: &str| {
            let mut command = Command::new(env::current_exe().unwrap());
            command.arg("a_shell_is_found").env("PATH", dir.path());
            command.env(LOG_VARIABLE, &log).env(STRICT_VARIABLE, strict).output().unwrap()
        };

        let lenient = run_without_shell("0");
        assert!(lenient.status.success(), "{lenient:?}");
        let printed = String::from_utf8(lenient.stderr).unwrap();
        assert_eq!(printed, "skipped (2 so far): skips::tests::a_shell_is_found needs sh\n");

        let strict = run_without_shell("1");
        assert!(!strict.status.success(), "{strict:?}");
        let printed = String::from_utf8([strict.stdout, strict.stderr].concat()).unwrap();
        assert!(printed.contains("forbids skipping"), "{printed}");
    }
}
