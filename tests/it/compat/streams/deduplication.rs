//! Compatibility of state format 2: a stream that lost power still drops the keys that it saw before.

use std::fs;
use std::ops::Range;

use tepui_tests::harness::{self, TestCluster};

use super::{
    data_path, on_each_fixture, options, output, record_after_power_loss, run, submit, wait_for_records,
};
use crate::compat::previous_build;

const FIXTURE: &str = "deduplication.gz";

fn write_ids(test: &TestCluster, ids: Range<u64>) -> anyhow::Result<()> {
    let data = test.cluster.dir().join("data");
    fs::create_dir_all(data.join("input"))?;
    let rows: String = ids.clone().map(|id| format!("{id},2024-03-01T00:00:00Z\n")).collect();
    fs::write(data.join("staged"), format!("id,time\n{rows}"))?;
    Ok(fs::rename(data.join("staged"), data.join(format!("input/{}.csv", ids.start)))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_keys_are_still_deduplicated() -> anyhow::Result<()> {
    let check = async |test: &TestCluster| {
        wait_for_records(test, "unique", 200).await?;
        run(test, &["stream", "stop", "unique"]).await?;
        let mut expected: Vec<_> = (0..150).map(|id| format!("{id},2024-03-01T00:00:00Z")).collect();
        expected.sort();
        assert_eq!(output(test, &["unique"])?, expected);
        Ok(())
    };
    on_each_fixture(FIXTURE, async |test| write_ids(test, 50..150), check).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a fixture into the source tree"]
async fn record() -> anyhow::Result<()> {
    let test = harness::start(options(&previous_build())).await?;
    let data = data_path();
    let job = format!(
        "name = 'unique'
        source.kind = 'files'
        source.path = '{data}/input'
        source.columns = [{{ name = 'id', type = 'int' }}, {{ name = 'time', type = 'time' }}]
        source.event_time = {{ column = 'time', watermark_delay = '1m' }}
        deduplicate = {{ keys = ['id'], within = '1h' }}
        sink = {{ kind = 'files', path = '{data}/unique/out' }}
        checkpoint.path = '{data}/unique/state'
        batch = {{ interval_ms = 200, max_records = 30 }}
        executors = {{ count = 1, cpus = 0.1 }}"
    );
    write_ids(&test, 0..100)?;
    submit(&test, &job, &[]).await?;
    wait_for_records(&test, "unique", 100).await?;
    record_after_power_loss(test, FIXTURE)
}
