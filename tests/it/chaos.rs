//! Short chaos campaigns that inject each kind of fault once and run all checks. The full form runs where the system
//! supports it.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use tepui_tests::chaos::{self, Fault, Settings, Way, inside};
use tepui_tests::harness;
use tokio::sync::Semaphore;

use crate::TEPUI;

/// Limit on concurrent campaigns. Unlike other tests, a campaign keeps its cluster under load and keeps launching tasks
/// when the machine falls behind. Two cores can sustain two campaigns.
static CAMPAIGNS: Semaphore = Semaphore::const_new(2);

/// Returns the settings of a three-master campaign that injects these faults in order.
fn settings(first: Vec<Fault>) -> Settings {
    Settings {
        cycles: first.len() as u64,
        master_args: harness::slow_timers(),
        first,
        ..Settings::new(TEPUI)
    }
}

/// Runs a campaign with these faults and asserts that nothing is lost.
async fn clean(first: Vec<Fault>) -> anyhow::Result<chaos::Report> {
    let _permit = CAMPAIGNS.acquire().await?;
    let settings = settings(first);
    let report = Box::pin(chaos::run(&settings, |_, _| Ok(()))).await?;
    assert!(report.losses.is_empty(), "{}", report.losses.join("\n"));
    assert_eq!(report.cycles.len(), settings.first.len());
    assert!(report.operations.ok > 50 && report.looks > 0, "{report:?}");
    Ok(report)
}

/// The leader can send but not receive. If it kept sending heartbeats, no election would happen during the partition.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_receive_is_replaced_during_the_partition() -> anyhow::Result<()> {
    let span = Duration::from_secs(10);
    let report = clean(vec![Fault::CutLeader(Way::In, span)]).await?;
    let recovery = report.cycles[0].recovery;
    assert!(recovery < span, "writes resumed only after {recovery:?}, when the partition had healed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_when_masters_drivers_and_agents_are_killed() -> anyhow::Result<()> {
    let report = clean(vec![
        Fault::KillLeader,
        Fault::KillDriver,
        Fault::PauseLeader(Duration::from_secs(2)),
        Fault::KillAgent(0, Duration::from_millis(300)),
        Fault::StopLeader,
        Fault::KillFollower(1),
        Fault::DamagedFollower(0),
        Fault::FullRestart,
        Fault::KillAgent(1, Duration::from_millis(300)),
    ])
    .await?;
    assert!(report.generations >= 2 && report.zombies_fenced >= 1, "{report:?}");
    assert!(report.writes > 50 && report.tasks > 0, "{report:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_when_the_network_and_the_hosts_fail() -> anyhow::Result<()> {
    let span = Duration::from_millis(1_500);
    clean(vec![
        Fault::CutLeader(Way::Both, span),
        Fault::CutLeader(Way::Out, span),
        Fault::CutFollower(0, Way::Both, span),
        Fault::CutAgent(0, Way::Both, span),
        Fault::CutFollower(1, Way::In, span),
        Fault::CutFollower(0, Way::Out, span),
        Fault::CutAgent(1, Way::In, span),
        Fault::CutAgent(0, Way::Out, span),
        Fault::PauseFollower(0, span),
        Fault::PauseAgent(1, span),
        Fault::CutClients(span),
        Fault::Flap(span),
        Fault::Lossy(span),
        Fault::SlowLeader(span),
        Fault::DripFollower(1, span),
        Fault::FewFiles(span),
        Fault::ClockJump(0, 1, span),
        Fault::ClockJump(3, -24, span),
    ])
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_when_masters_are_replaced_and_the_leadership_moves() -> anyhow::Result<()> {
    clean(vec![
        Fault::MoveLead(1),
        Fault::ReplaceFollower(0),
        Fault::ReplaceLeader,
        Fault::ReplaceInTurmoil(1, Duration::from_millis(200)),
        // The replacement masters must survive restarts too.
        Fault::RollingRestart,
        Fault::FullRestart,
    ])
    .await?;
    Ok(())
}

/// The fault that permanently broke Mesos with Chronos in 2015.
#[tokio::test(flavor = "multi_thread")]
async fn a_scheduler_recovers_unattended_from_brief_interruptions_of_every_link() -> anyhow::Result<()> {
    let _permit = CAMPAIGNS.acquire().await?;
    let settings = settings(Vec::new());
    let brief = Box::pin(chaos::interrupt(&settings, 1)).await?;
    assert!(brief.losses.is_empty(), "{}", brief.losses.join("\n"));
    assert!(brief.interruptions > 20 && brief.jobs > 20, "{brief:?}");
    Ok(())
}

/// No process outlives its campaign, even if the campaign is killed and cannot clean up.
#[tokio::test]
async fn a_campaign_that_is_killed_leaves_no_process() -> anyhow::Result<()> {
    if let Err(why) = inside::is_possible() {
        println!("skipped: the full form is not supported here: {why}");
        return Ok(());
    }
    let _permit = CAMPAIGNS.acquire().await?;
    let mut campaign = Command::new(env!("CARGO_BIN_EXE_chaos"))
        .args(["--form", "full", "--no-stream", "--slow-timers"])
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(campaign.stdout.take().context("its output")?).lines();
    // The second line reports the first cycle, so all processes are running.
    let (first, second) = (lines.next().context("a line")??, lines.next().context("a cycle")??);
    assert!(first.contains("full form") && second.contains("recovered"), "{first}\n{second}");
    let number = campaign.id().to_string();
    let left = || tepui::cluster::find_processes(&[(inside::NUMBER, Path::new(&number))]).len();
    assert!(left() >= 5, "masters and agents");
    campaign.kill()?;
    campaign.wait()?;
    harness::eventually("the campaign's processes to exit", || async { (left() == 0).then_some(()) }).await?;
    inside::sweep();
    let folder = format!("tepui-chaos-{number}-");
    let mut folders = std::fs::read_dir(std::env::temp_dir())?.filter_map(Result::ok);
    assert!(
        !folders.any(|one| one.file_name().to_string_lossy().starts_with(&folder)),
        "the campaign's directory remains"
    );
    Ok(())
}

/// Runs the `chaos` command in its own network namespaces.
#[tokio::test]
async fn nothing_is_lost_with_a_network_namespace_for_each_server() -> anyhow::Result<()> {
    if let Err(why) = inside::is_possible() {
        println!("skipped: the full form is not supported here: {why}");
        return Ok(());
    }
    let _permit = CAMPAIGNS.acquire().await?;
    let output = Command::new(env!("CARGO_BIN_EXE_chaos"))
        .args(["--form", "full", "--no-stream", "--cycles", "6", "--seed", "2", "--slow-timers"])
        .output()?;
    let (said, complained) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{said}\n{complained}");
    assert!(said.contains("full form") && said.contains("\n0 lost\n"), "{said}");
    Ok(())
}

/// Hits every fail point once. `chaos --fail-points` does the same for any duration.
#[tokio::test(flavor = "multi_thread")]
async fn an_agent_killed_at_any_fail_point_loses_no_task_or_status_update() -> anyhow::Result<()> {
    let _permit = CAMPAIGNS.acquire().await?;
    let cycles = tepui_agent::FAIL_POINTS.len() as u64;
    let settings = tepui_tests::points::Settings { executable: TEPUI.into(), cycles, seed: 1 };
    let report = Box::pin(tepui_tests::points::run(&settings)).await?;
    assert!(report.losses.is_empty(), "{}", report.losses.join("\n"));
    assert!(report.killed.len() as u64 == cycles && report.ran > 10, "{report:?}");
    Ok(())
}

/// A 15-second version of the one-hour `chaos --stream 60`.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_counts_each_record_once_when_its_components_are_killed() -> anyhow::Result<()> {
    let _permit = CAMPAIGNS.acquire().await?;
    let (length, pause) = (Duration::from_secs(15), Duration::from_secs(2));
    let endured = Box::pin(chaos::endure(&settings(Vec::new()), length, pause, |_| {})).await?;
    assert!(endured.is_whole() && !endured.deaths.is_empty(), "{endured:?}");
    let seen: Vec<&str> = endured.memory().into_iter().map(|(name, _)| name).collect();
    for name in ["agent-2", "driver-1", "executor-1", "master-3"] {
        assert!(seen.contains(&name), "{name} is not among {seen:?}");
    }
    Ok(())
}
