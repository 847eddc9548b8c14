//! Wrapper for `recount.py`, which verifies a stream's output of numbered records and shares no code with the streaming
//! framework.

use std::path::Path;
use std::process::Command;

const PROGRAM: &str = include_str!("recount.py");

/// The script's verdict for correct output.
pub const EACH_ONCE: &str = "each once";

/// Verifies the `records` or `sums` in a sink's directory and returns the verdict.
///
/// # Panics
/// Without `python3`, so a test first requires [`Prerequisite::Python`](crate::Prerequisite::Python).
pub fn recount(kind: &str, dir: &Path, partitions: u64, last: u64) -> String {
    let mut command = Command::new("python3");
    command.args(["-c", PROGRAM, kind]).arg(dir).args([partitions, last].map(|number| number.to_string()));
    let output = command.output().expect("the recount needs python3");

    let verdict = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    assert!(!verdict.is_empty(), "the recount failed: {}", String::from_utf8_lossy(&output.stderr));
    verdict
}

/// Verifies the rows of one partition that were read from a table or a topic, given as `partition,seq` or
/// `window_start,key,n,sum` lines.
pub fn recount_lines(kind: &str, lines: &[String], last: u64) -> String {
    let header = if kind == "sums" { "window_start,key,n,sum" } else { "partition,seq" };
    let dir = tempfile::tempdir().unwrap();
    let batch = dir.path().join("batch=all");
    std::fs::create_dir(&batch).unwrap();
    std::fs::write(batch.join("rows.csv"), format!("{header}\n{}", lines.join("\n"))).unwrap();
    recount(kind, dir.path(), 1, last)
}
