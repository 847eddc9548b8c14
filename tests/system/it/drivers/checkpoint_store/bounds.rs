//! The bounds on size and rate, and how a driver or an operator gets past them.

use std::time::Duration;

use tepui_sdk::checkpoints::{CheckpointClient, DEAD_LETTERS, Retention};
use tepui_tests::harness::eventually;

use super::{DRIVER, DriverClients, Fixture, STATE, assert_error, content};

#[tokio::test(flavor = "multi_thread")]
async fn a_full_store_accepts_writes_again_after_a_release_or_a_purge() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, "--checkpoint-job-size 1MiB").await?;
    CheckpointClient::check_support(&fixture.test.operator()?).await?;
    let DriverClients { driver, executor } = fixture.connect(1).await?;
    let operator = fixture.connect_operator().await?;

    // It exceeds the socket buffers, so the client is still sending when the master refuses it.
    assert_error!(driver.put(STATE, "b1", content(16_000)).await, Full, "--checkpoint-job-size");
    driver.put(STATE, "b1", content(600)).await?;
    assert_error!(executor.put(DEAD_LETTERS, "b1", content(600)).await, Full, "S3");

    driver.retain(&[(STATE, Retention::new("b2", []))]).await?;
    executor.put(DEAD_LETTERS, "b1", content(600)).await?;
    executor.put(DEAD_LETTERS, "b2", content(1)).await?;
    assert_error!(driver.put(STATE, "b2", content(600)).await, Full);

    operator.purge(DEAD_LETTERS, "b2").await?;
    driver.put(STATE, "b2", content(600)).await?;
    assert_eq!(Vec::from_iter(operator.list(DEAD_LETTERS).await?.files.into_keys()), ["b2"]);

    assert_error!(operator.purge(STATE, "z").await, Invalid, "stop it first");
    fixture.test.operator()?.kill_driver(DRIVER, Some(0)).await?;
    eventually("the end of the driver", || async { operator.purge(STATE, "z").await.ok() }).await?;
    assert!(operator.list(STATE).await?.files.is_empty());
    assert_eq!(operator.get(DEAD_LETTERS, "b2").await?, content(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_above_its_rate_is_told_why_it_waits_and_can_still_read() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, "--checkpoint-write-rate 1KiB").await?;
    let driver = fixture.connect(1).await?.driver;
    driver.put(STATE, "b1", content(1000)).await?;
    assert!(!driver.is_throttled());

    let impatient = driver.clone().retry_timeout(Duration::ZERO);
    assert_error!(impatient.put(STATE, "b2", content(1)).await, Unavailable, "--checkpoint-write-rate");
    assert!(driver.is_throttled());
    assert_eq!(driver.length(STATE, "b1").await?, 1000 << 10);
    Ok(())
}
