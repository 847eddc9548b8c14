//! Kafka, HDFS, OpenSearch and PostgreSQL from `examples/stack`, on separate hosts.

use std::path::PathBuf;

use rustix::process::{Resource, getrlimit};
use tepui_testkit::{Prerequisite, require, require_found};
use tepui_tests::harness::MachineLock;
use tepui_tests::hosts::stack::{self, System};
use tepui_tests::hosts::{run_in_site, select_executable};

use crate::cluster::TEPUI;

#[test]
#[ignore = "takes minutes; part of `.ci/full stack`"]
fn postgres_keeps_every_write() -> anyhow::Result<()> {
    run(&stack::POSTGRES)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full stack`"]
fn kafka_keeps_its_majority_and_every_write_and_its_stream_is_exact() -> anyhow::Result<()> {
    run(&stack::KAFKA)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full stack`"]
fn hdfs_keeps_every_write() -> anyhow::Result<()> {
    run(&stack::HDFS)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full stack`"]
fn three_opensearch_nodes_keep_every_write() -> anyhow::Result<()> {
    let is_met =
        getrlimit(Resource::Nofile).maximum.is_none_or(|limit| limit >= stack::OPENSEARCH_MIN_OPEN_FILES);
    if !require(Prerequisite::Probed { what: "a hard limit of 65,535 open files", is_met }) {
        return Ok(());
    }
    run(&stack::OPENSEARCH)
}

#[test]
#[ignore = "takes minutes; part of `.ci/full stack` where the limit of open files is lower"]
fn relayed_opensearch_nodes_keep_every_write() -> anyhow::Result<()> {
    run(&stack::RELAYED_OPENSEARCH)
}

fn run(system: &'static System) -> anyhow::Result<()> {
    let programs = std::env::var_os("TEPUI_STACK_DIR").map(PathBuf::from);
    let Some(programs) = require_found("the programs of .ci/stack in TEPUI_STACK_DIR", programs) else {
        return Ok(());
    };
    if !require(Prerequisite::SeparateHosts) {
        return Ok(());
    }

    let _lock = MachineLock::shared()?;
    run_in_site(&select_executable(TEPUI), async |site| stack::run(&site, system, &programs).await)
}
