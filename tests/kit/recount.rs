//! Asks `recount.py`, which shares nothing with the framework, what is wrong with an output of numbered records.

use std::path::Path;
use std::process::Command;

const PROGRAM: &str = include_str!("recount.py");

/// What it says if nothing is wrong.
pub const EACH_ONCE: &str = "each once";

/// Returns what it says of the `records` or `sums` in a sink's folder; nothing without a `python3`.
pub fn recount(what: &str, folder: &Path, partitions: u64, last: u64) -> Option<String> {
    let mut command = Command::new("python3");
    command.args(["-c", PROGRAM, what]).arg(folder).args([partitions, last].map(|number| number.to_string()));
    let output = match command.output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            println!("skipped: there is no python3 to count again");
            return None;
        }
        output => output.unwrap(),
    };
    let said = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    assert!(!said.is_empty(), "the recount failed: {}", String::from_utf8_lossy(&output.stderr));
    Some(said)
}

/// The same for one partition whose rows were read from a table or a topic: lines of `partition,seq` or of `window_start,key,n,sum`.
pub fn recount_lines(what: &str, lines: &[String], last: u64) -> Option<String> {
    let header = if what == "sums" { "window_start,key,n,sum" } else { "partition,seq" };
    let folder = tempfile::tempdir().unwrap();
    let batch = folder.path().join("batch=all");
    std::fs::create_dir(&batch).unwrap();
    std::fs::write(batch.join("rows.csv"), format!("{header}\n{}", lines.join("\n"))).unwrap();
    recount(what, folder.path(), 1, last)
}
