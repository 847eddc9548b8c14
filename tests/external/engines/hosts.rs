//! Spark and Flink on separate hosts, through power cuts of the leader's host and of the driver's, and through a hung
//! disk and an MTU black hole on the driver's.

use std::path::Path;

use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::MachineLock;
use tepui_tests::hosts::run_in_site;
use tepui_tests::hosts::stack::engines::{self, Application, HostFault, Installations};

use crate::harness::{SCENARIO_LOCK, executable};

#[test]
#[ignore = "takes minutes; part of `.ci/full engine-hosts`"]
fn dstreams_with_a_log_on_hdfs_lose_no_record() -> anyhow::Result<()> {
    run(&engines::DSTREAMS)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full engine-hosts`"]
fn structured_streaming_from_kafka_in_an_image_is_exact() -> anyhow::Result<()> {
    run(&engines::STRUCTURED)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full engine-hosts`"]
fn flink_with_rocksdb_and_s3_is_exact() -> anyhow::Result<()> {
    run(&engines::FLINK)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full engine-hosts`"]
fn spark_survives_a_hung_disk_on_its_drivers_host() -> anyhow::Result<()> {
    run_with_fault(&engines::DSTREAMS, HostFault::HungDisk)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full engine-hosts`"]
fn spark_survives_a_black_hole_on_its_drivers_host() -> anyhow::Result<()> {
    run_with_fault(&engines::DSTREAMS, HostFault::BlackHole)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full engine-hosts`"]
fn flink_survives_a_hung_disk_on_its_drivers_host() -> anyhow::Result<()> {
    run_with_fault(&engines::FLINK, HostFault::HungDisk)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full engine-hosts`"]
fn flink_survives_a_black_hole_on_its_drivers_host() -> anyhow::Result<()> {
    run_with_fault(&engines::FLINK, HostFault::BlackHole)
}

fn run_with_fault(application: &'static Application, fault: HostFault) -> anyhow::Result<()> {
    let Some(installations) = Installations::find(application) else { return Ok(()) };
    if !require(Prerequisite::BrokenHosts) {
        return Ok(());
    }

    let _scenario = SCENARIO_LOCK.blocking_lock();
    let _machine = MachineLock::shared()?;
    run_in_site(Path::new(&executable()), async |site| {
        engines::run_with_fault(&site, application, &installations, fault).await
    })
}

fn run(application: &'static Application) -> anyhow::Result<()> {
    let Some(installations) = Installations::find(application) else { return Ok(()) };

    let _scenario = SCENARIO_LOCK.blocking_lock();
    let _machine = MachineLock::shared()?;
    run_in_site(Path::new(&executable()), async |site| engines::run(&site, application, &installations).await)
}
