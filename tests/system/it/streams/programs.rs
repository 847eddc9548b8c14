//! Streaming program with a user-defined function: it submits a job, agents fetch it, and it acts as the job's driver
//! and executors.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use tepui_sdk::tepui::operator::DriverState;
use tepui_streaming::job::edit;
use tepui_streaming::local::published_files;
use tepui_tests::harness;
use toml::Value;

use crate::TEPUI;

/// The example program from the docs.
const WORDS_PROGRAM: &str = env!("CARGO_BIN_EXE_words");

#[tokio::test(flavor = "multi_thread")]
async fn a_program_submits_drives_and_executes_its_job() -> anyhow::Result<()> {
    let test = harness::start(harness::options(TEPUI, 1, 2)).await?;
    let dir = tempfile::tempdir()?;
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let path = |path: &Path| Value::String(path.display().to_string());
    let changes = [
        ("source.path", path(&examples.join("data/lines"))),
        ("sink.path", path(&dir.path().join("out"))),
        ("checkpoint.path", path(&dir.path().join("state"))),
    ];
    let job = dir.path().join("job.toml");
    std::fs::write(&job, edit(&std::fs::read_to_string(examples.join("own-words.toml"))?, &changes)?)?;
    let submit = |program: &str| -> anyhow::Result<(bool, String)> {
        let mut command = Command::new(program);
        command.arg("submit").arg(&job).env("TEPUI_MASTERS", test.cluster.masters().join(","));
        let output = command.output().with_context(|| format!("run {program}"))?;
        Ok((output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned()))
    };
    let (submitted, stderr) = submit(TEPUI)?;
    assert!(!submitted && stderr.contains("this program has no function `words`"), "{stderr}");
    let (submitted, stderr) = submit(WORDS_PROGRAM)?;
    assert!(submitted, "{stderr}");
    let operator = test.operator()?;
    let finished = harness::eventually("the job to finish", || async {
        let drivers = operator.get_drivers(Some("own-words")).await.ok()?;
        drivers.iter().any(|driver| driver.state() == DriverState::DriverFinished).then_some(())
    });
    finished.await.with_context(|| test.cluster.log_tails())?;

    let mut expected: BTreeMap<usize, u64> = BTreeMap::new();
    for line in csv::Reader::from_path(examples.join("data/lines/rhymes.csv"))?.records() {
        let line = line?;
        for word in line[1].split(' ') {
            *expected.entry(word.len()).or_default() += 1;
        }
    }
    let mut actual = BTreeMap::new();
    for file in published_files(&dir.path().join("out"))? {
        for row in csv::Reader::from_path(file)?.records() {
            let row = row?;
            let before = actual.insert(row[2].parse()?, row[3].parse()?);
            assert_eq!(before, None, "{row:?} twice");
        }
    }
    assert_eq!(actual, expected);
    Ok(())
}

#[test]
fn the_docs_show_the_example_program_verbatim() -> anyhow::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = std::fs::read_to_string(root.join("docs/streaming/jobs.md"))?;
    let code = std::fs::read_to_string(root.join("framework-sdk/streaming/examples/words.rs"))?;
    assert!(page.contains(&code), "docs/streaming/jobs.md does not show the example as it is");
    Ok(())
}
