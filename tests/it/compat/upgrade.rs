//! Rolling upgrade of masters, agents and the driver under a running stream. `.ci/full compat` starts from the released
//! executable; `cargo test` starts from this build.

use std::fs;
use std::path::Path;

use tepui_streaming::Job;
use tepui_testkit::recount;
use tepui_tests::harness::{self, PATIENCE, eventually};

use super::previous_build;
use crate::TEPUI;
use crate::drivers::tepui;
use crate::jobs::{DRIVER, EXECUTOR, Submitted, each_once};
use crate::rolling::{order, restart};

fn runs(pid: i32, executable: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|found| found == executable)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_under_a_running_stream_counts_each_record_once() -> anyhow::Result<()> {
    let mut test = harness::start(harness::options(&previous_build(), 3, 2)).await?;
    let dir = tempfile::tempdir()?;
    let root = dir.path().display();
    // One row for each record, each from keyed state that lives for several batches.
    let job = Job::from_toml_str(&format!(
        "name = 'numbers'
        source = {{ kind = 'generator', records_per_second = 200 }}
        window.size = '2s'
        aggregate.keys = ['key']
        aggregate.values = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'amount', as = 'sum' }}]
        sink = {{ kind = 'files', path = '{root}/out' }}
        checkpoint.path = '{root}/state'
        batch.interval_ms = 200"
    ))?;
    let stream = Submitted::new(&test, job.clone(), &[]).await?;
    stream.goes_on().await?;
    let (old, new) = (test.cluster.executable().to_owned(), fs::canonicalize(TEPUI)?);
    assert!(stream.processes(DRIVER).await?.iter().all(|pid| runs(*pid, &old)));

    test.cluster.set_executable(new.clone());
    for master in order(&test).await? {
        restart(&mut test, master, |_| {}).await?;
        stream.goes_on().await?;
    }
    for agent in 0..2 {
        test.cluster.stop_agent(agent, PATIENCE).await?;
        test.cluster.start_agent(agent)?;
        test.wait_for_agents(2).await?;
        stream.goes_on().await?;
    }
    assert_eq!(stream.register().await?.generation, 1, "the driver survives the upgrade of the servers");

    // The new driver takes over the old one's executors, which are then replaced as well.
    tepui(&test.cluster.masters(), &["restart-driver", &job.name]).await?;
    stream.until("the next driver", |register| register.generation > 1).await?;
    stream.goes_on().await?;
    assert!(stream.processes(DRIVER).await?.iter().all(|pid| runs(*pid, &new)));
    let executors = stream.processes(EXECUTOR).await?;
    crate::jobs::signal(&executors, nix::sys::signal::Signal::SIGKILL);
    eventually("new executors", || async {
        let now = stream.processes(EXECUTOR).await.ok()?;
        now.iter().all(|pid| !executors.contains(pid) && runs(*pid, &new)).then_some(())
    })
    .await?;
    let records = stream.goes_on().await?.totals.records;
    stream.until("the open windows to close", |register| register.totals.records > records + 800).await?;
    stream.stop().await?;

    // The windows that are still open have no rows yet.
    let mut closed = 0;
    for file in tepui_streaming::local::published_files(&job.sink.path)? {
        closed += fs::read_to_string(file)?.lines().skip(1).count() as u64;
    }
    assert!(closed >= records, "{closed} rows were published of at least {records}");
    each_once(recount("sums", &job.sink.path, 1, closed))
}
