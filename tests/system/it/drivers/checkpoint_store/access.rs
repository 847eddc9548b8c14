//! The store in a secure cluster: drivers and tasks use their tokens, and masters repair with their certificates.

use std::fs;

use tepui::cluster::Options;
use tepui_tests::harness;

use super::{DRIVER, DriverClients, Fixture, STATE, assert_error, content};
use crate::TEPUI;

#[tokio::test(flavor = "multi_thread")]
async fn a_secure_cluster_repairs_its_copies_and_locks_out_a_stale_driver() -> anyhow::Result<()> {
    let fixture = Fixture::start_with(Options { secure: true, ..harness::options(TEPUI, 3, 1) }).await?;
    let DriverClients { driver: stale, executor } = fixture.connect(1).await?;
    let large = content(600);
    stale.put(STATE, "b1", large.clone()).await?;

    let mut paths = Vec::new();
    for master in 0..3 {
        paths.push(fixture.wait_for_copy(master, "b1", &large).await?);
    }
    let copy = fs::read(&paths[0])?;
    fixture.with_masters_paused(|| paths.iter().try_for_each(fs::remove_file))?;
    assert_error!(executor.get(STATE, "b1").await, Corrupt);

    fs::write(&paths[0], copy)?;
    assert!(fixture.connect_operator().await?.get(STATE, "b1").await? == large);

    fixture.test.operator()?.restart_driver(DRIVER, Some(0)).await?;
    let driver = fixture.connect(2).await?.driver;
    executor.put(STATE, "b2", content(1)).await?;
    assert_eq!(driver.get(STATE, "b2").await?, content(1));
    fixture.wait_for_copy(1, "b1", &large).await?;

    // This needs a response from every master, so all of them know the new generation afterwards.
    assert_error!(driver.get(STATE, "b3").await, NotFound);
    assert_error!(stale.put(STATE, "b3", content(1)).await, Fenced);
    Ok(())
}
