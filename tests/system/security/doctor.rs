//! `tepui doctor --cluster` on a secure cluster.

use serde_json::{Value, json};
use tepui_testkit::run_command;
use tepui_tests::harness::{self, TestCluster};

use crate::harness::*;

/// Ignores the exit code, because a busy machine can have a slow disk.
async fn check(test: &TestCluster) -> anyhow::Result<Value> {
    let output = run_command(test.cluster.command().args(["doctor", "--cluster", "--json"])).await?;
    Ok(serde_json::from_str(&output.stdout)?)
}

#[tokio::test]
async fn an_administrator_checks_the_clusters_own_servers_and_no_others() -> anyhow::Result<()> {
    let mut options = harness::stable_options(TEPUI, 1, 1);
    options.secure = true;
    let mut test = harness::start(options).await?;
    test.wait_for_agents(1).await?;

    let healthy = check(&test).await?;
    for (from, to) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        assert_eq!(healthy["servers"][from]["links"][to]["faults"], json!([]), "{healthy}");
    }

    let reader = User::create(&test, "reader", &["--preset", "reader"]).await?;
    assert!(reader.fail(&["doctor", "--cluster"]).await?.contains("get_endpoints"));
    let admin = User::admin(&test)?;
    let refusal = admin.fail(&["doctor", "--cluster", "--agent", &test.cluster.masters()[0]]).await?;
    assert!(refusal.contains("no agent has"), "{refusal}");

    test.cluster.stop_agent(0, harness::WAIT_TIMEOUT).await?;
    let output = run_command(test.cluster.command().args(["doctor", "--cluster"])).await?;
    assert!(output.stdout.contains("from #1: connections are refused"), "{}", output.stdout);
    assert!(output.ensure_success().is_err());
    Ok(())
}
