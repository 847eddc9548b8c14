//! A backup has every write that was acknowledged before it, or it warns.

use anyhow::Context;
use serde_json::{Value, json};
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT};

use crate::TEPUI;

const FILE_FLAGS: [&[&str]; 2] = [&[], &["--no-files"]];

async fn take_backup(test: &TestCluster, flags: &[&str]) -> anyhow::Result<Value> {
    let arguments = [&["raft", "backup", "backup", "--force", "--output", "json"], flags].concat();
    Ok(serde_json::from_str(&test.run(&arguments).await?)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_a_standby_has_the_write_just_before_it() -> anyhow::Result<()> {
    // A standby learns of a commit up to one heartbeat late.
    let timers = ["--raft-heartbeat=600ms", "--raft-election-min=3s", "--raft-election-max=4s"];
    let mut options = harness::options(TEPUI, 2, 0);
    options.master_args = timers.map(str::to_owned).to_vec();
    let test = harness::start(options).await?;

    let operator = test.operator()?;
    let masters = test.cluster.masters();
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let standby = &masters[1 - leader];

    for (weight, flags) in (2..10).zip(FILE_FLAGS.into_iter().cycle()) {
        test.run(&["weights", "set", "analytics", &weight.to_string()]).await?;
        let written = operator.get_raft(&masters[leader]).await?.applied_index();

        let report = take_backup(&test, &[&["--from", standby], flags].concat()).await?;
        let index = report["index"].as_u64().context("the index")?;
        assert!(index >= written, "entry {written} is missing: {report}");
        assert_eq!(report["warnings"], json!([]));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_without_a_quorum_warns_that_writes_may_be_missing() -> anyhow::Result<()> {
    let mut test = harness::start(harness::options(TEPUI, 2, 0)).await?;
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    test.cluster.kill_master(leader);

    for flags in FILE_FLAGS {
        let report = take_backup(&test, flags).await?;
        assert!(report["warnings"].to_string().contains("may lack acknowledged writes"), "{report}");
    }
    Ok(())
}
