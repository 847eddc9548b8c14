//! Files of streaming jobs: a lookup table and a user's program that exist on no agent.

use std::fs;
use std::future::ready;

use anyhow::Context;
use tepui_streaming::local::published_files;
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::eventually;

use super::{Fixture, assert_fails};

const JOB: &str = "name = 'job'
source = { kind = 'files', path = 'in', columns = [{ name = 'line' }] }
sink = { kind = 'files', path = 'out' }
checkpoint = { path = 'state' }
batch = { interval_ms = 100 }
executors = { count = 1 }
";

/// Adds an input record, and waits until the output has the row `expected`.
async fn expect_row(fixture: &Fixture, line: &str, expected: &str) -> anyhow::Result<()> {
    let home = fixture.home.path();
    fixture.write("next", format!("line\n{line}\n"))?;
    fs::rename(home.join("next"), home.join(format!("in/{line}.csv")))?;
    let find = || {
        let files = published_files(&home.join("out")).ok()?;
        let text: String = files.iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
        text.lines().find(|row| row.split(',').any(|field| field == line)).map(str::to_owned)
    };
    let row =
        eventually(expected, || ready(find())).await.with_context(|| fixture.test.cluster.log_tails())?;
    assert_eq!(row, expected);
    Ok(())
}

async fn wait_for_claim(fixture: &Fixture, generation: u64) -> anyhow::Result<()> {
    let operator = fixture.test.operator()?;
    eventually("the new driver", || async {
        let register = operator.state_get("job", tepui_proto::stream_status::REGISTER_KEY).await.ok()?;
        (register.generation() >= generation).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uploaded_table_survives_scaling_replacing_and_resuming() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, 2, "").await?;
    let join = "operators = [{ join = 't' }]\n\
                tables.t = { path = 'in/../t.csv', key = 'line', columns = [{ name = 'value' }] }";
    fixture.write("job.toml", format!("{JOB}{join}"))?;
    fs::create_dir(fixture.home.path().join("in"))?;
    let write_table =
        |value: &str| fixture.write("t.csv", "line,value\na,?\nb,?\nc,?\nd,?\n".replace('?', value));
    write_table("first")?;
    fixture.tepui("submit job.toml --file t.csv").await?;
    assert!(fixture.tepui("submit job.toml").await?.contains("already submitted"));
    write_table("local")?;
    expect_row(&fixture, "a", "a,first").await?;

    fixture.tepui("stream scale job 2").await?;
    wait_for_claim(&fixture, 2).await?;
    expect_row(&fixture, "b", "b,first").await?;

    let second = write_table("second")?;
    fixture.tepui("submit --replace job.toml --file t.csv").await?;
    write_table("local")?;
    wait_for_claim(&fixture, 3).await?;
    expect_row(&fixture, "c", "c,second").await?;
    assert!(fixture.tepui("submit --replace job.toml").await?.contains("t.csv differs"));

    // The job stays stopped for longer than the grace period.
    fixture.tepui("stream stop job").await?;
    fs::remove_file(fixture.locate(0, second))?;
    assert_fails(fixture.tepui("submit job.toml").await, "no longer have t.csv");
    write_table("second")?;
    fixture.tepui("submit job.toml").await?;
    fs::remove_file(fixture.home.path().join("t.csv"))?;
    expect_row(&fixture, "d", "d,second").await?;

    fixture.tepui("submit --replace job.toml --clear-files").await?;
    let driver = fixture.test.operator()?.get_drivers(Some("job")).await?.pop();
    assert_eq!(driver.and_then(|driver| Some(driver.spec?.command?.uris)), Some(Vec::new()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_uploads_itself() -> anyhow::Result<()> {
    let _core = crate::load::reserve_core().await?;
    let (fixture, words) = (Fixture::start(1, 1, "").await?, env!("CARGO_BIN_EXE_words"));
    let call = "operators = [{ call = 'words', columns = { word = 'text', letters = 'int' } }]";
    fixture.write("job.toml", format!("{JOB}{call}"))?;
    fs::create_dir(fixture.home.path().join("in"))?;
    fixture.run(words, "submit job.toml --upload-binary").await?;
    assert!(fixture.run(words, "submit job.toml").await?.contains("already submitted"));
    let driver = fixture.test.operator()?.get_drivers(Some("job")).await?.pop();
    let uris = driver.and_then(|driver| driver.spec?.command).unwrap_or_default().uris;
    assert!(uris.len() == 1 && uris[0].value().starts_with("tepui://artifacts/"), "{uris:?}");
    expect_row(&fixture, "tepui", "5,tepui").await
}

#[tokio::test(flavor = "multi_thread")]
async fn python_code_is_uploaded_and_a_fix_resumes_after_a_crash() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let fixture = Fixture::start(1, 1, "").await?;
    let wait_for_status = |expected: &'static str| {
        let fixture = &fixture;
        eventually(expected, move || async move {
            let status = fixture.tepui("stream status job").await.unwrap_or_else(|error| error.to_string());
            status.contains(expected).then_some(())
        })
    };
    let job = format!(
        "{JOB}operators = [{{ call = 'tag', columns = {{ line = 'text', tag = 'text' }} }}]\n\
         [python]\npath = 'f.py'\nfiles = ['tags']\n"
    );
    fixture.write("job.toml", format!("{job}interpreter = './missing'"))?;
    fixture.write(
        "f.py",
        "import os, tags\ntag = lambda r: dict(r, tag=tags.ALL.get(r['line']) or os._exit(3))",
    )?;
    fs::create_dir(fixture.home.path().join("in"))?;
    assert_fails(fixture.tepui("submit job.toml").await, "python.files: cannot read");

    fs::create_dir(fixture.home.path().join("tags"))?;
    fixture.write("tags/__init__.py", "ALL = {'a': 'first'}")?;
    fixture.tepui("submit job.toml").await?;
    wait_for_status("python.interpreter").await?;

    fixture.write("job.toml", job)?;
    fixture.tepui("submit --replace job.toml").await?;
    assert!(fixture.tepui("submit job.toml").await?.contains("already submitted"));
    fixture.write("tags/__init__.py", "ALL = {'b': 'second', 'c': 'second'}")?;
    expect_row(&fixture, "a", "a,first").await?;
    assert!(fixture.tepui("stream plan job.toml").await?.contains("new code in tags"));

    fixture.write("in/b.csv", "line\nb\n")?;
    wait_for_status("attempts have failed").await?;
    fixture.tepui("submit --replace job.toml").await?;
    expect_row(&fixture, "c", "c,second").await
}
