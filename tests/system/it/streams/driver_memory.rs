//! A stream's driver whose state outgrows its memory, on real processes with cgroups.

use tepui_agent::{FindingStatus, check_host};
use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::resources::Resources;
use tepui_proto::tepui::operator::{DriverSpec, DriverState};
use tepui_streaming::Job;
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness;

use crate::TEPUI;
use crate::streams::fixture::{SubmittedJob, spec_with_fail_points};

/// Long keys make the state large at little CPU time.
const KEY_BYTES: usize = 50_000;
/// More state than fits in 32 MiB and the 32 MiB that an agent adds for the executor.
const KEYS: u64 = 1400;

#[tokio::test(flavor = "multi_thread")]
async fn a_driver_gets_more_memory_up_to_its_limit() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let findings = check_host(dir.path());
    let is_met = findings
        .iter()
        .any(|finding| finding.name == "memory limits" && finding.status == FindingStatus::Passed);
    if !require(Prerequisite::Probed { what: "memory limits", is_met }) {
        return Ok(());
    }
    let test = harness::start(harness::options(TEPUI, 1, 1)).await?;
    let (root, padding) = (dir.path().display(), "k".repeat(KEY_BYTES));
    let rows: String = (0..KEYS).map(|key| format!("1,{key}{padding}\n")).collect();
    std::fs::write(dir.path().join("a.csv"), format!("time,key\n{rows}"))?;
    let submit = async |mem: u64, max_mem: u64| {
        let job = Job::from_toml_str(&format!(
            "name = 'large'
            source.kind = 'files'
            source.path = '{root}'
            source.finite = true
            source.columns = [{{ name = 'time', type = 'int' }}, {{ name = 'key' }}]
            source.event_time = {{ column = 'time', format = 'unix_s' }}
            window.size = '1h'
            aggregate = {{ keys = ['key'], values = [{{ function = 'count', as = 'n' }}], having = 'n != 1' }}
            sink = {{ kind = 'files', path = '{root}/out' }}
            checkpoint.path = '{root}/state'
            batch = {{ interval_ms = 10, max_bytes = '8MiB' }}
            executors.count = 1
            driver.max_mem = {max_mem}"
        ))?;
        let resources = Resources::parse(&format!("cpus:1;mem:{mem}"))?.to_proto();
        let spec = DriverSpec { resources, lease_ms: Some(600_000), ..spec_with_fail_points(&job, &[])? };
        SubmittedJob::with_spec(&test, job, spec).await
    };

    let stream = submit(32, 32).await?;
    stream.wait_for_driver(|driver| driver.state() == DriverState::DriverFailed).await?;
    let status = stream.status(&[]).await?;
    assert!(
        status.contains("ran out of memory with 32 MiB") && status.contains("`driver.max_mem`"),
        "{status}"
    );

    let stream = submit(32, 1024).await?;
    stream.wait_for_driver(|driver| driver.state() == DriverState::DriverFinished).await?;
    let (totals, status) = (stream.register().await?.totals, stream.status(&[]).await?);
    assert_eq!(
        (totals.records, totals.windows_closed, totals.output_rows),
        (KEYS, 1, 0),
        "each key counts once"
    );
    assert!(status.contains("has outgrown its first 32 MiB and now has"), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_driver_asks_for_memory_ahead_of_its_limit_and_warns_ahead_of_the_last() -> anyhow::Result<()> {
    const KEYS_PER_FILE: u64 = 100;

    let test = harness::start(harness::options(TEPUI, 1, 1)).await?;
    let dir = tempfile::tempdir()?;
    let root = dir.path().display();
    std::fs::create_dir(dir.path().join("in"))?;
    let job = Job::from_toml_str(&format!(
        "name = 'growing'
        source = {{ kind = 'files', path = '{root}/in', columns = [{{ name = 'key' }}] }}
        aggregate = {{ keys = ['key'], values = [{{ function = 'count', as = 'n' }}], having = 'n != 1' }}
        sink = {{ kind = 'files', path = '{root}/out' }}
        checkpoint.path = '{root}/state'
        batch.interval_ms = 100
        executors.count = 1
        driver.max_mem = 256"
    ))?;
    let resources = Resources::parse("cpus:1;mem:128")?.to_proto();
    let spec = DriverSpec { resources, lease_ms: Some(600_000), ..spec_with_fail_points(&job, &[])? };
    let stream = SubmittedJob::with_spec(&test, job, spec).await?;

    // Each file adds 5 MB of state.
    let padding = "k".repeat(KEY_BYTES);
    let mut keys = 0;
    let status = loop {
        let rows: String = (keys..keys + KEYS_PER_FILE).map(|key| format!("{key}{padding}\n")).collect();
        std::fs::write(dir.path().join("next"), format!("key\n{rows}"))?;
        std::fs::rename(dir.path().join("next"), dir.path().join(format!("in/{keys}.csv")))?;
        keys += KEYS_PER_FILE;

        let status = stream.wait_for_status("the file", |status| status.totals.records == keys).await?;
        if !status.problems.is_empty() {
            break status;
        }
    };
    assert_eq!(status.problems[0].kind, "driver_memory_low");
    assert_eq!(status.totals.output_rows, 0, "each key counts once");

    let driver = stream.wait_for_driver(|driver| driver.generation() > 1).await?;
    assert_eq!(
        Resources::from_proto(&driver.spec.unwrap_or_default().resources)?.scalar("mem").to_f64(),
        256.0
    );
    assert!(
        driver.attempts.iter().all(|attempt| TaskOutcome::of_attempt(attempt).cause() != Cause::MemoryLimit)
    );

    stream.stop().await?;
    stream.wait_for_status("no problem", |status| status.problems.is_empty()).await.map(drop)
}
