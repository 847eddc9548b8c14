//! Tests on separate hosts, which share no disk and fail silently.

use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tepui_testkit::hosts::Host;
use tepui_testkit::{Prerequisite, child_process, require};
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT, eventually};
use tepui_tests::hosts::{
    HostCluster, Pipeline, flights, full_cluster, run_in_site, select_executable, wait_for,
};

use crate::TEPUI;

#[test]
#[ignore = "needs idle cores for the default timers; see .ci/full smoke"]
fn flights_are_counted_once_while_each_host_loses_power() -> anyhow::Result<()> {
    if !require(Prerequisite::SeparateHosts) || !require(Prerequisite::Postgres) {
        return Ok(());
    }
    let _lock = MachineLock::shared()?;
    let flights = flights::read_demo()?;
    let split_into_requests = |records: &[String]| {
        let requests: Vec<Vec<String>> = records.chunks(100).map(<[String]>::to_vec).collect();
        requests.into_iter()
    };

    run_in_site(&select_executable(TEPUI), async |site| {
        let mut pipeline = Pipeline::start(&site).await?;
        let mut sent = 0;
        for (host, part) in flights.chunks(flights.len().div_ceil(HostCluster::HOSTS)).enumerate() {
            let (around_cut, after_cut) = part.split_at(part.len() * 3 / 4);
            pipeline.use_receiver(host);
            pipeline.feed(split_into_requests(around_cut)).await?;
            pipeline.wait_for_records(sent + 1).await?;

            pipeline.cluster.hosts[host].power_off()?;
            pipeline.feed(split_into_requests(after_cut)).await?;
            sent += part.len() as u64;
            pipeline.wait_for_records(sent).await?;

            pipeline.cluster.hosts[host].power_on()?;
            pipeline.wait_until_healthy().await?;
        }
        assert_eq!(pipeline.count_sent(), 27_004);
        pipeline.verify_table().await?;
        Ok(())
    })
}

#[test]
#[ignore = "waits for the default agent timeout; part of `.ci/full hosts`"]
fn a_stream_and_a_service_return_on_a_full_cluster() -> anyhow::Result<()> {
    if !require(Prerequisite::SeparateHosts) || !require(Prerequisite::Postgres) {
        return Ok(());
    }
    let _lock = MachineLock::shared()?;

    let recovery = run_in_site(&select_executable(TEPUI), async |site| full_cluster::recover(&site).await)?;
    for (name, outage) in [("stream", recovery.stream), ("service", recovery.service)] {
        let lost = outage.declared_lost;
        eprintln!(
            "{name}: declared lost {lost:.1?} after the power cut, back {:.1?} later",
            outage.back - lost
        );
    }
    eprintln!("grace period {:?}; {} rows, each once", full_cluster::GRACE_PERIOD, recovery.rows);
    Ok(())
}

#[test]
fn a_disk_is_private_and_survives_a_power_cut_but_not_a_wipe() -> anyhow::Result<()> {
    if !require(Prerequisite::SeparateHosts) {
        return Ok(());
    }
    run_in_site(Path::new(TEPUI), async |site| {
        let list = "find /var/lib /srv /tmp /run -name mark";
        let mut host = Host::boot(&site, 1)?;
        host.run("touch /var/lib/mark /run/mark")?;
        assert_eq!(Host::boot(&site, 2)?.run(list)?, "");

        host.power_off()?;
        host.power_on()?;
        assert_eq!(host.run(list)?, "/var/lib/mark\n");

        host.power_off()?;
        host.wipe()?;
        host.power_on()?;
        assert_eq!(host.run(list)?, "");
        Ok(())
    })
}

#[tokio::test]
async fn a_killed_campaign_leaves_no_files_or_cgroups() -> anyhow::Result<()> {
    if !require(Prerequisite::SeparateHosts) || !require(Prerequisite::Postgres) {
        return Ok(());
    }
    let mut command = child_process::command(env!("CARGO_BIN_EXE_chaos"));
    let mut campaign = command.args(["--hosts", "100"]).stdout(Stdio::piped()).spawn()?;
    let first_line = BufReader::new(campaign.stdout.as_mut().unwrap()).lines().next().unwrap()?;
    let dir = Path::new(first_line.split_once(" in ").unwrap().1);
    wait_for("a server", async || Ok(dir.join("logs").metadata()?)).await?;

    campaign.kill()?;
    campaign.wait()?;
    eventually("the cleanup", || async { (!dir.exists()).then_some(()) }).await?;

    let pattern = format!("{}-*", dir.file_name().unwrap().display());
    let cgroups = Command::new("find").args(["/sys/fs/cgroup", "-name", &pattern]).output()?.stdout;
    assert_eq!(String::from_utf8(cgroups)?, "");
    Ok(())
}

#[test]
fn partitions_and_power_cuts_are_silent() -> anyhow::Result<()> {
    if !require(Prerequisite::SeparateHosts) {
        return Ok(());
    }
    run_in_site(Path::new(TEPUI), async |site| {
        let mut host = Host::boot(&site, 1)?;
        let peer = Host::boot(&site, 2)?;
        let connect = "bash -c ': </dev/tcp/192.0.2.2/1' || echo $?";
        host.drop_packets_to(&peer)?;
        assert_eq!(host.run(&format!("timeout 0.3 {connect}"))?, "124\n", "timed out");
        host.heal()?;
        assert_eq!(host.run(connect)?, "1\n", "refused");

        let listener = TcpListener::bind("192.0.2.254:80")?;
        host.run("bash -c 'exec 3</dev/tcp/192.0.2.254/80; sleep infinity &' >/dev/null 2>&1")?;
        let (connection, address) = listener.accept()?;
        let probe = |timeout| TcpStream::connect_timeout(&address, timeout).unwrap_err().kind();
        assert_eq!(probe(WAIT_TIMEOUT), ErrorKind::ConnectionRefused);

        host.power_off()?;
        assert_eq!(probe(Duration::from_millis(300)), ErrorKind::TimedOut);
        connection.set_nonblocking(true)?;
        assert_eq!(connection.peek(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
        Ok(())
    })
}
