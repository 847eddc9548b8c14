//! Quorums, repair and collection, with masters that are silent, restarted or corrupt.

use std::fs;
use std::future::ready;
use std::path::Path;
use std::time::Duration;

use tepui_sdk::checkpoints::Retention;
use tepui_tests::harness::{WAIT_TIMEOUT, eventually};

use super::{DRIVER, DriverClients, Fixture, STATE, assert_error, content};
use crate::drivers::run_tepui;

fn flip_last_byte(path: &Path) -> std::io::Result<()> {
    let mut copy = fs::read(path)?;
    let last = copy.len() - 1;
    copy[last] ^= 1;
    fs::write(path, copy)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_serves_files_and_a_master_that_returns_without_them_is_repaired() -> anyhow::Result<()> {
    let mut fixture = Fixture::start(3, "").await?;
    let DriverClients { driver, executor } = fixture.connect(1).await?;
    let impatient = executor.clone().retry_timeout(Duration::ZERO);
    driver.put(STATE, "empty", content(0)).await?;
    assert_error!(driver.get(STATE, "other").await, NotFound);

    let leader = fixture.test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    fixture.test.cluster.pause_master(leader);
    let large = content(5000);
    executor.put(STATE, "large", large.clone()).await?;
    assert!(driver.get(STATE, "large").await? == large);
    assert_eq!(driver.length(STATE, "large").await?, 5000 << 10);
    assert_eq!(executor.get(STATE, "empty").await?.len(), 0);

    let listing = driver.list(STATE).await?;
    assert_eq!(Vec::from_iter(listing.files.into_keys()), ["empty", "large"]);
    assert_eq!(listing.unreachable, [fixture.test.cluster.masters()[leader].clone()]);

    fixture.test.cluster.kill_master(leader);
    assert_error!(impatient.get(STATE, "other").await, Unavailable);

    fixture.test.cluster.kill_master((leader + 1) % 3);
    assert_error!(impatient.put(STATE, "minority", content(1)).await, Unavailable);
    assert!(executor.get(STATE, "large").await? == large);

    let ended_store = fixture.root(leader).join("evicted.1");
    fs::create_dir_all(ended_store.join(STATE))?;
    fs::write(ended_store.join("state/b1"), "of a driver that the registry has evicted")?;
    fixture.test.cluster.start_master(leader)?;
    fixture.wait_for_copy(leader, "large", &large).await?;
    eventually("the deletion of an ended store", || ready((!ended_store.exists()).then_some(()))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_copies_are_reported_kept_and_replaced() -> anyhow::Result<()> {
    let fixture = Fixture::start(3, "").await?;
    let driver = fixture.connect(1).await?.driver;
    let large = content(600);
    driver.put(STATE, "b1", large.clone()).await?;

    let mut paths = Vec::new();
    for master in 0..3 {
        paths.push(fixture.wait_for_copy(master, "b1", &large).await?);
    }
    fixture.with_masters_paused(|| paths.iter().try_for_each(|path| flip_last_byte(path)))?;
    assert_error!(driver.get(STATE, "b1").await, Corrupt);
    fixture.wait_for_page(0, "/metrics", "tepui_master_checkpoint_missing_files 1\n").await?;

    flip_last_byte(&paths[2])?;
    assert!(driver.get(STATE, "b1").await? == large);
    for master in 0..3 {
        fixture.wait_for_copy(master, "b1", &large).await?;
    }
    fixture.wait_for_page(0, "/metrics", "tepui_master_checkpoint_missing_files 0\n").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_driver_releases_nothing() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, "").await?;
    let stale = fixture.connect(1).await?.driver;
    for name in ["b1", "b2", "b3"] {
        stale.put(STATE, name, content(1)).await?;
    }

    fixture.test.operator()?.restart_driver(DRIVER, Some(0)).await?;
    let DriverClients { driver, executor } = fixture.connect(2).await?;
    assert_eq!([driver.secret(), executor.secret()], [stale.secret(); 2]);

    let everything = [(STATE, Retention::new("z", []))];
    assert_error!(stale.retain(&everything).await, Fenced);
    assert_error!(stale.purge(STATE, "z").await, Denied);
    assert_error!(executor.retain(&everything).await, Denied);

    driver.retain(&[(STATE, Retention::new("b3", ["b1".to_owned()]))]).await?;
    assert_error!(stale.put(STATE, "b2", content(1)).await, Obsolete);
    stale.put(STATE, "b3", content(2)).await?;
    assert_eq!(driver.get(STATE, "b3").await?, content(1), "a file is immutable");
    assert_eq!(Vec::from_iter(driver.list(STATE).await?.files.into_keys()), ["b1", "b3"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits out the grace period of garbage and the delay of a problem"]
async fn garbage_is_deleted_and_a_lost_file_becomes_a_problem() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, "").await?;
    let driver = fixture.connect(1).await?.driver;
    driver.put(STATE, "b1", content(1)).await?;
    driver.put(STATE, "b2", content(1)).await?;
    let garbage = fixture.wait_for_copy(0, "b1", &content(1)).await?;

    driver.retain(&[(STATE, Retention::new("b2", []))]).await?;
    fs::remove_file(garbage.with_file_name("b2"))?;
    assert_error!(driver.get(STATE, "b2").await, Corrupt);

    eventually("the deletion of garbage", || ready((!garbage.exists()).then_some(()))).await?;
    assert_error!(driver.get(STATE, "b1").await, NotFound, "released");
    eventually("the problem", || async {
        let status = run_tepui(&fixture.test.cluster.masters(), &["status"]).await.ok()?;
        status.contains("lacks checkpoint files").then_some(())
    })
    .await
}
