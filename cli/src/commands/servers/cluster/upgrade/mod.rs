//! `tepui cluster upgrade`: finishes an upgrade to the release of this program, once the servers have it.
//!
//! The command restarts one driver at a time, and each stream's new driver replaces its executors. Every run starts
//! from what the cluster reports, so repeating the command completes an interrupted one.
//!
//! ```text
//! servers.rs      the releases of masters and agents, and what forbids an upgrade
//! drivers.rs      the releases of drivers and executors
//! replacement.rs  the replacement of one driver and its executors
//! ```

mod drivers;
mod replacement;
mod servers;

use std::time::Duration;

use anyhow::{bail, ensure};
use serde::Serialize;
use serde_json::json;
use tepui_proto::release::Release;
use tepui_sdk::operator::Client;
use tepui_views::cluster::Severity;
use tepui_workloads::api::list_problems;
use tokio::time::{Instant, sleep};

use self::drivers::DriverSurvey;
use self::servers::ServerSurvey;
use crate::args::ClientArgs;
use crate::output::{self, Format, Table};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The leader asks the other masters for their release every ten seconds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui cluster upgrade --dry-run
  tepui cluster upgrade")]
pub(super) struct UpgradeArgs {
    /// Check the cluster and list what is still old, but replace nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// A process of an older release.
#[derive(Clone, Debug, Serialize)]
struct OutdatedProcess {
    kind: &'static str,
    name: String,
    /// `None` if it is too old to report one.
    release: Option<Release>,
}

pub(super) async fn run(args: &UpgradeArgs) -> anyhow::Result<()> {
    let client = args.client.client()?;
    let release = Release::current();

    // The servers of the last host may still be starting.
    let wait = if args.dry_run { Duration::ZERO } else { args.client.timeout };
    let servers = ServerSurvey::read_when_ready(&client, &args.client.masters(), wait).await?;
    let survey = DriverSurvey::read(&client).await?;

    let outdated = [servers.outdated.clone(), survey.list_outdated()].concat();
    let notes = [servers.notes.clone(), survey.notes.clone()].concat();
    let result =
        json!({"release": release, "outdated": outdated, "obstacles": servers.obstacles, "notes": notes});
    output::print(args.client.output, &result, || render(&outdated))?;
    for note in &notes {
        output::print_status(&format!("note: {note}"));
    }

    ensure!(servers.obstacles.is_empty(), "nothing was replaced: {}", servers.obstacles.join("; "));
    if !args.dry_run {
        replace_drivers(&client, &survey).await?;
    } else if !survey.outdated.is_empty() {
        return Ok(());
    }

    confirm_with_status(&client).await?;
    if args.client.output == Format::Table {
        output::print_text(&format!("The cluster runs {release}."))?;
    }
    Ok(())
}

fn render(outdated: &[OutdatedProcess]) -> String {
    let mut table = Table::new(["STILL OLD", "NAME", "RELEASE"], "");
    for process in outdated {
        let release = process.release.map_or("before 0.5.0".to_owned(), |release| release.to_string());
        table.row([process.kind.to_owned(), process.name.clone(), release]);
    }
    if table.is_empty() { String::new() } else { table.render() }
}

/// Stops at the first healthy driver that the new release does not run. One that was broken before stops no other.
async fn replace_drivers(client: &Client, survey: &DriverSurvey) -> anyhow::Result<()> {
    let problems = list_problems(client, &[]).await?;
    let was_broken = |name: &str| {
        problems.iter().any(|problem| problem.severity == Severity::Critical && problem.object.id == name)
    };

    let mut replaced = Vec::new();
    let mut skipped = Vec::new();
    for (driver, number) in survey.outdated.iter().zip(1..) {
        replacement::ensure_running(client, &replaced).await?;

        output::print_status(&format!("replacing {} ({number} of {})", driver.name, survey.outdated.len()));
        match Box::pin(replacement::replace(client, driver)).await {
            Ok(()) if was_broken(&driver.name) => {}
            Ok(()) => replaced.push(driver.name.as_str()),
            Err(error) if was_broken(&driver.name) || error.is::<replacement::Skipped>() => {
                output::print_warnings(&[format!("{error:#}")]);
                skipped.push(driver.name.as_str());
            }
            Err(error) => {
                bail!("{error:#}; no further driver was replaced, so fix that and repeat the command")
            }
        }
    }

    replacement::ensure_running(client, &replaced).await?;
    ensure!(
        skipped.is_empty(),
        "the upgrade of {} is unfinished; fix the cause in the warning above, and repeat the command",
        skipped.join(", ")
    );
    Ok(())
}

/// Waits until the masters agree that the upgrade is finished. They also see the drivers that the caller may not.
async fn confirm_with_status(client: &Client) -> anyhow::Result<()> {
    let deadline = Instant::now() + STATUS_TIMEOUT;
    loop {
        let problems = list_problems(client, &[("kind", "cluster")]).await?;
        let Some(problem) = problems.iter().find(|problem| problem.kind == "upgrade_unfinished") else {
            return Ok(());
        };

        ensure!(
            Instant::now() < deadline,
            "the upgrade is unfinished. {} Repeat the command as an administrator",
            problem.why
        );
        sleep(POLL_INTERVAL).await;
    }
}
