//! `tepui stream stop`: stops a job cleanly, after all its committed output has been published.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};
use tepui_http::auth::CAN_I_PATH;
use tepui_http::secrets::{SECRETS_PATH, SecretInfo};
use tepui_proto::secret::referenced_names;
use tepui_proto::v1;
use tepui_sdk::artifacts;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Driver, DriverSpec, DriverState};
use tepui_streaming::receiver::RECEIVERS_KEY;
use tepui_streaming::submit::publish_only;
use tokio::time::{Instant, sleep};

use super::{control, savepoint};
use crate::api;
use crate::args::ClientArgs;
use crate::commands::work::drivers;
use crate::output;
use crate::refusal::Refusal;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `tepui stream stop`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream stop clicks
  tepui stream stop clicks --savepoint savepoints/last

`tepui job run` or `tepui stream submit` with the same name resumes the stream.")]
pub(super) struct StopArgs {
    /// Job name.
    name: String,
    /// After stopping, take a savepoint in this new directory, from which another job can start, or this one with
    /// another checkpoint.
    #[arg(long, value_name = "DIR")]
    savepoint: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: StopArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = args.name.as_str();
    let (driver, job) = savepoint::find_job(&client, name).await?;
    if let Some(dir) = &args.savepoint {
        savepoint::ensure_credentials(&job).context("the job was not stopped")?;
        anyhow::ensure!(!dir.exists(), "{} already exists; the job was not stopped", dir.display());
        if let Some(parent) = dir.parent() {
            std::fs::create_dir_all(parent)
                .with_context(|| format!("create {}; the job was not stopped", parent.display()))?;
        }
    }

    begin(&client, &driver).await?;
    wait_until_published(&client, name, savepoint::PUBLISH_TIMEOUT).await?;
    output::print_status(&format!("{name} has stopped; all committed output is published"));
    warn_of_received_records(&driver);

    if let Some(dir) = &args.savepoint {
        savepoint::take(&client, name, dir).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Launches a final driver that only publishes the committed output; the masters restart it if it fails. When it has
/// finished, all committed output has reached the sink and no batch is in progress.
pub(crate) async fn begin(client: &Client, driver: &Driver) -> anyhow::Result<()> {
    let mut spec = driver.spec.clone().unwrap_or_default();
    publish_only(&mut spec);

    if let Some(secret) = Box::pin(find_missing_secret(client, &spec)).await {
        anyhow::bail!(Refusal::invalid(format!(
            "{0} was not stopped, because its final driver needs the deleted secret {secret}; use `tepui secret \
             set`, or `tepui kill-driver {0}`, which leaves its last output unpublished until it resumes",
            spec.name()
        )));
    }

    if drivers::is_terminal(driver) {
        let uris = &spec.command.get_or_insert_default().uris;
        artifacts::renew(client, uris)
            .await
            .context("find the job's files, which `tepui submit` uploads again")?;
        client.submit_driver(spec).await.context("submit the final driver")?;
    } else {
        client.update_driver(spec, None).await.context("stop the driver")?;
    }
    Ok(())
}

/// Returns a secret that the driver needs, and that is known not to exist.
async fn find_missing_secret(client: &Client, spec: &DriverSpec) -> Option<String> {
    let task = v1::TaskInfo {
        command: spec.command.clone(),
        container: spec.container.clone(),
        ..Default::default()
    };
    let mut wanted = Vec::from_iter(referenced_names(&task).map(str::to_owned));
    if wanted.is_empty() {
        return None;
    }

    let listed = api::send(client.caller(), SECRETS_PATH, None, LOOKUP_TIMEOUT).await.ok()?;
    let listed: Vec<SecretInfo> = api::decode(&listed).ok()?;
    wanted.retain(|name| listed.iter().all(|secret| secret.role != spec.role() || secret.name != *name));
    let missing = wanted.pop()?;

    // A user may use secrets without the right to list them.
    let question = json!({"action": "list_secrets", "object": spec.role()}).to_string().into_bytes();
    let decision = api::send(client.caller(), CAN_I_PATH, Some(question), LOOKUP_TIMEOUT).await.ok()?;
    let decision: Value = api::decode(&decision).ok()?;
    (decision["allowed"] == true).then_some(missing)
}

pub(crate) async fn wait_until_published(
    client: &Client,
    name: &str,
    timeout: Duration,
) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let driver = control::find_driver(client, name).await?;
        if driver.state() == DriverState::DriverFinished {
            return Ok(());
        }

        let state = drivers::state_name(&driver);
        anyhow::ensure!(
            !drivers::is_terminal(&driver),
            "the final driver of {name} is {state} with output still unpublished; see `tepui stream status {name}`"
        );
        anyhow::ensure!(
            started.elapsed() < timeout,
            "{name} has stopped processing, but its output is not yet published; its driver, now {state}, \
             exits once it is"
        );
        sleep(POLL_INTERVAL).await;
    }
}

pub(crate) fn warn_of_received_records(driver: &Driver) {
    if driver.registers.iter().any(|register| register.key() == RECEIVERS_KEY) {
        output::print_status(
            "warning: records that were acknowledged but not yet committed stay in the WALs on the agents until the \
             job resumes; a savepoint does not contain them",
        );
    }
}
