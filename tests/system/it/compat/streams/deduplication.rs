//! Compatibility of state format 2, of the masters' checkpoint store and of backups with files: a stream that lost
//! power still drops the keys that it saw before.

use std::fs;
use std::ops::Range;

use tepui_tests::harness::{self, TestCluster};

use super::{
    data_path, on_each_fixture, options, output, record_after_power_loss, restore_backup, run, submit,
    wait_for_records,
};
use crate::compat::previous_build;

const FIXTURE: &str = "deduplication.gz";
const CLUSTER_FIXTURE: &str = "cluster-checkpoint.gz";

fn write_ids(test: &TestCluster, ids: Range<u64>) -> anyhow::Result<()> {
    let data = test.cluster.dir().join("data");
    fs::create_dir_all(data.join("input"))?;
    let rows: String = ids.clone().map(|id| format!("{id},2024-03-01T00:00:00Z\n")).collect();
    fs::write(data.join("staged"), format!("id,time\n{rows}"))?;
    Ok(fs::rename(data.join("staged"), data.join(format!("input/{}.csv", ids.start)))?)
}

async fn check_deduplicated(test: &TestCluster) -> anyhow::Result<()> {
    write_ids(test, 50..150)?;
    wait_for_records(test, "unique", 200).await?;
    run(test, &["stream", "stop", "unique"]).await?;
    let mut expected: Vec<_> = (0..150).map(|id| format!("{id},2024-03-01T00:00:00Z")).collect();
    expected.sort();
    assert_eq!(output(test, &["unique"])?, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_keys_are_still_deduplicated() -> anyhow::Result<()> {
    on_each_fixture(FIXTURE, async |_| Ok(()), check_deduplicated).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_checkpoint_opens_from_the_work_directory_and_from_a_backup() -> anyhow::Result<()> {
    on_each_fixture(CLUSTER_FIXTURE, async |_| Ok(()), check_deduplicated).await?;
    on_each_fixture(CLUSTER_FIXTURE, restore_backup, check_deduplicated).await
}

async fn process_first_ids(test: &TestCluster, checkpoint: &str, flags: &[&str]) -> anyhow::Result<()> {
    let data = data_path();
    let job = format!(
        "name = 'unique'
        source.kind = 'files'
        source.path = '{data}/input'
        source.columns = [{{ name = 'id', type = 'int' }}, {{ name = 'time', type = 'time' }}]
        source.event_time = {{ column = 'time', watermark_delay = '1m' }}
        deduplicate = {{ keys = ['id'], within = '1h' }}
        sink = {{ kind = 'files', path = '{data}/unique/out' }}
        {checkpoint}
        batch = {{ interval_ms = 200, max_records = 30 }}
        executors = {{ count = 1, cpus = 0.1 }}"
    );
    write_ids(test, 0..100)?;
    submit(test, &job, flags).await?;
    wait_for_records(test, "unique", 100).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a fixture into the source tree"]
async fn record() -> anyhow::Result<()> {
    let test = harness::start(options(&previous_build())).await?;
    process_first_ids(&test, &format!("checkpoint.path = '{}/unique/state'", data_path()), &[]).await?;
    record_after_power_loss(test, FIXTURE)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a fixture into the source tree"]
async fn record_cluster_checkpoint() -> anyhow::Result<()> {
    let test = harness::start(options(&previous_build())).await?;
    let file = test.cluster.dir().join("table");
    fs::write(&file, "content")?;
    process_first_ids(&test, "", &["--file", &file.display().to_string()]).await?;
    run(&test, &["raft", "backup", &format!("{}/backup", data_path())]).await?;
    record_after_power_loss(test, CLUSTER_FIXTURE)
}
