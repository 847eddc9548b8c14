//! Simultaneous changes of one role's quota and policy.

use futures::future::try_join_all;
use serde_json::{Value, json};
use tepui_tests::harness;

use crate::TEPUI;
use crate::streams::fixture::run_tepui;

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_changes_of_different_parts_all_take_effect() -> anyhow::Result<()> {
    let test = harness::start(harness::stable_options(TEPUI, 1, 1)).await?;
    let masters = test.cluster.masters();
    let run = async |line: &str| run_tepui(&masters, &Vec::from_iter(line.split(' '))).await;
    run("quota set web --limit disk:9").await?;
    run("policy set web --artifacts 9").await?;

    let changes = [
        "quota set web --limit cpus:1",
        "quota set web --limit mem:2",
        "quota set web --limit gpus:3",
        "quota set web --limit disk:none",
        "policy set web --drivers 4",
        "policy set web --preemptible true",
        "policy set web --artifacts default",
    ];
    try_join_all(changes.map(|line| Box::pin(run(line)))).await?;

    let quotas: Value = serde_json::from_str(&run("quota --output json").await?)?;
    let limits = ["cpus", "mem", "gpus", "disk"].map(|name| quotas[0]["limit"][name].as_f64());
    assert_eq!(json!(limits), json!([1.0, 2.0, 3.0, null]));

    let statuses = test.operator()?.get_role_policies().await?;
    let policy = statuses
        .into_iter()
        .filter_map(|status| status.policy)
        .find(|policy| policy.role() == "web")
        .unwrap();
    assert_eq!((policy.max_drivers, policy.preemptible, policy.max_artifacts), (Some(4), Some(true), None));
    Ok(())
}
