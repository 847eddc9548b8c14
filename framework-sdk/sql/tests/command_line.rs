//! Tests of the output and exit codes of `tepui-sql`.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_tepui-sql");
const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");

#[test]
fn plan_prints_the_translated_job() {
    let file = format!("{EXAMPLES}/flights.sql.toml");
    let output = Command::new(PROGRAM).args(["plan", &file]).output().unwrap();
    let job = tepui_sql::job(&fs::read_to_string(file).unwrap()).unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(String::from_utf8_lossy(&output.stdout), job.as_toml());
}

#[test]
fn a_job_without_sql_is_rejected() {
    let output = Command::new(PROGRAM).args(["plan", "flights.toml"]).current_dir(EXAMPLES).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(
        String::from_utf8_lossy(&output.stderr),
        "error: invalid job file flights.toml: sql: missing\n"
    );
}

#[test]
fn submit_passes_on_the_job_the_flags_and_the_exit_code() {
    // With a shell in place of `tepui`, `tepui submit` runs the script `submit`.
    let dir = tempfile::tempdir().unwrap();
    symlink("/bin/sh", dir.path().join("tepui")).unwrap();
    fs::write(dir.path().join("submit"), "echo \"$@\"; /bin/cat; exit 7").unwrap();
    let output = Command::new(PROGRAM)
        .args(["submit", &format!("{EXAMPLES}/flights.sql.toml"), "--check"])
        .env("PATH", dir.path())
        .current_dir(dir.path())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(7));
    let stdout = String::from_utf8_lossy(&output.stdout);
    let job =
        tepui_streaming::Job::from_toml_str(stdout.strip_prefix("--check /dev/stdin\n").unwrap()).unwrap();
    assert!(job.aggregate.is_some() && job.relative_path().is_none());
}
