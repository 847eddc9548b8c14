//! Failures stay listed across leaders, until someone who may manage the work dismisses them.

use anyhow::Result;
use tepui_sdk::MediaType;
use tepui_sdk::leader_call::{CallError, Repeat};
use tepui_sdk::transport::Request;
use tepui_tests::harness::eventually;

use super::{MonitoredCluster, list, wait_for};

#[tokio::test]
async fn a_failure_and_its_dismissal_outlast_the_leader() -> Result<()> {
    let site = MonitoredCluster::start().await?;
    site.write("load.toml", "name = 'load'\nkind = 'batch'\ncommand = 'false'\nretries = 0")?;
    site.run("job run load.toml").await?;
    site.run("submit --name once --max-restarts 0 --resources cpus:0.1;mem:32 -- false").await?;
    site.wait_for_problem(
        "job_failed",
        "Job load has failed. In run 1, 0 of 1 task succeeded (exit code 1).",
    )
    .await?;
    site.wait_for_problem("driver_failed", "Driver once has failed").await?;

    let reader = site.create_user("reader", "--preset reader").await?;
    let action = r#"{"kind": "driver", "action": "dismiss", "id": "once"}"#;
    let request = Request::post("/tepui/v1/actions", MediaType::Json, bytes::Bytes::from(action));
    let refusal =
        Box::pin(reader.operator.caller().call(&request, Repeat::Idempotent, reader.operator.deadline()))
            .await;
    assert!(matches!(refusal, Err(CallError::Refused { status: 403, .. })));

    site.run("dismiss once").await?;
    eventually("another leader", || async { site.run("raft transfer").await.ok() }).await?;
    wait_for(&site.admin, "cluster", &|cluster| match list(&cluster["problems"]) {
        [] => panic!("the failure of the job is not listed: {cluster}"),
        [only] => only["kind"] == "job_failed",
        _ => false,
    })
    .await?;

    site.run("dismiss --all").await?;
    site.wait_until_healthy().await?;

    site.run("job rerun load").await?;
    site.wait_for_problem("job_failed", "Job load has failed").await.map(drop)
}
