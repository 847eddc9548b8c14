//! A backup has every write that was acknowledged before it, or it warns.

use anyhow::Context;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get, post};
use prost::Message;
use serde_json::{Value, json};
use tepui_sdk::tepui::operator::Response;
use tepui_sdk::tepui::operator::response::{GetRaft, Type};
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT};
use tokio::net::TcpListener;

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

/// Takes a backup while a mock, which responds with `backup`, is the only standby.
async fn take_backup_beside_mock(
    test: &TestCluster,
    term: u64,
    backup: MethodRouter,
) -> anyhow::Result<Value> {
    let status = GetRaft { role: Some("follower".to_owned()), term: Some(term), ..GetRaft::default() };
    let status =
        Response { r#type: Some(Type::GetRaft as i32), get_raft: Some(status), ..Response::default() };
    let router = Router::new()
        .route(
            "/tepui/v1/operator",
            post(([("content-type", "application/x-protobuf")], status.encode_to_vec())),
        )
        .route("/tepui/v1/backup", backup);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let masters = format!("{},{}", test.cluster.masters()[0], listener.local_addr()?);
    let flags = ["--masters", &masters];
    tokio::select! {
        report = take_backup(test, &flags) => report,
        ended = axum::serve(listener, router).into_future() => panic!("the mock has stopped: {ended:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_stands_in_for_a_standby_without_a_current_backup_unless_it_is_deposed()
-> anyhow::Result<()> {
    let test = harness::start(harness::stable_options(TEPUI, 1, 0)).await?;
    let leader = &test.cluster.masters()[0];
    let term = test.operator()?.get_raft(leader).await?.term();
    take_backup(&test, &[]).await?;
    let stale = std::fs::read(test.cluster.dir().join("backup"))?;

    let cut_off = get(([("tepui-backup-current", "false")], stale.clone()));
    let older_release = get(stale);
    let failing = get(StatusCode::SERVICE_UNAVAILABLE);
    for standby in [cut_off.clone(), older_release.clone(), failing] {
        let report = take_backup_beside_mock(&test, term, standby).await?;
        assert_eq!((&report["from"], &report["warnings"]), (&json!(leader), &json!([])));
    }

    for standby in [cut_off, older_release] {
        let report = take_backup_beside_mock(&test, term + 100, standby).await?;
        assert_ne!(report["from"], json!(leader));
        assert_ne!(report["warnings"], json!([]));
    }
    Ok(())
}
