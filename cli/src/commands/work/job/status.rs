//! `tepui job status` and `tepui job endpoints`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use serde_json::{Value, json};
use tepui_jobs::driver::JobClient;
use tepui_jobs_core::schedule::format_utc;
use tepui_jobs_core::{JobState, JobStatus, JobSummary, WaitingCause};
use tepui_std_ext::duration::format_duration_ms;

use super::target::{DriverArgs, JobHandle, describe_missing, ensure_one_role, list_page};
use super::{stream, uploads};
use crate::api::{self, items, to_text};
use crate::commands::inspect::status::describe_problems;
use crate::commands::work::stream::status as stream_status;
use crate::output::{self, Format, Table};
use crate::watch::WatchFlag;

/// How long `endpoints` waits for a driver to confirm that a job without endpoints exists.
const EXISTENCE_TIMEOUT: Duration = Duration::from_secs(5);

const QUEUE_PATH: &str = "/tepui/v1/view/queue?limit=1000";

#[derive(Clone, Debug, clap::Args)]
pub(super) struct JobStatusArgs {
    /// Name of a job or a stream.
    name: Option<String>,
    /// Show only streams, with their progress. Without it, the JSON list has only jobs.
    #[arg(long)]
    stream: bool,
    /// Show only the tasks of this index.
    #[arg(long, requires = "name", value_name = "N")]
    index: Option<u32>,
    #[command(flatten)]
    watch: WatchFlag,
    #[command(flatten)]
    driver: DriverArgs,
}

pub(super) async fn run(args: &JobStatusArgs) -> anyhow::Result<()> {
    let driver = &args.driver;
    let is_stream = match &args.name {
        Some(name) => stream::select::is_selected(driver, name, args.stream).await?,
        None => args.stream,
    };
    anyhow::ensure!(!is_stream || args.index.is_none(), stream::NO_INDEXES);

    let format = driver.client.output;
    match (args.name.as_deref(), is_stream) {
        (None, false) => args.watch.print(format, &|| Box::pin(list(driver))).await?,
        (None, true) => args.watch.print(format, &|| Box::pin(list_streams(driver))).await?,
        (Some(name), false) => args.watch.print(format, &|| Box::pin(show(name, args.index, driver))).await?,
        (Some(name), true) => args.watch.print(format, &|| Box::pin(show_stream(name, driver))).await?,
    };
    Ok(())
}

async fn list_streams(args: &DriverArgs) -> anyhow::Result<String> {
    let streams = stream::select::list(args).await?;
    stream_status::render_list(&args.client.client()?, &streams, args.client.output).await
}

async fn show_stream(name: &str, args: &DriverArgs) -> anyhow::Result<String> {
    let client = args.client.client()?;
    let format = args.client.output;
    let status = stream_status::render_one(&client, name, stream_status::DEFAULT_BATCHES, format).await?;
    Ok(status + &describe_problems(&client, format, &[("kind", "driver"), ("id", name)]).await)
}

async fn list(args: &DriverArgs) -> anyhow::Result<String> {
    // Scripts rely on the JSON list having only jobs.
    let streams = match args.client.output {
        Format::Json => Vec::new(),
        Format::Table => stream::select::list(args).await?,
    };
    let drivers =
        if streams.is_empty() { args.list_drivers().await? } else { args.list_drivers_if_any().await? };
    let is_empty = drivers.is_empty() && streams.is_empty();
    let hint = if is_empty { args.describe_owners().await? } else { String::new() };

    let mut table = Table::new(["NAME", "ROLE", "KIND", "VERSION", "STATE", "TASKS", "DETAILS"], "no jobs");
    let mut jobs = Vec::new();
    for driver in drivers {
        let mut reasons = fetch_waiting_reasons(args, &driver).await?;
        let mut after = None;
        loop {
            let page = list_page(&driver, after.take()).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());

            for job in page {
                let mut object = json!(job);
                object["role"] = driver.role().into();
                jobs.push(object);

                let tasks = format_tasks(&job);
                let details = job
                    .waiting_reason
                    .map(|own| reasons.remove(&job.name).unwrap_or(own))
                    .or(job.next_run_at_ms.map(|ms| format!("next run {}", format_utc(ms))))
                    .or(job.signal.map(|signal| format!("signal {signal}")))
                    .or(job.exit_code.filter(|code| *code != 0).map(|code| format!("exit code {code}")));
                table.row([
                    job.name,
                    driver.role().to_owned(),
                    job.kind,
                    job.version.to_string(),
                    format_state(job.state),
                    tasks,
                    details.unwrap_or_default(),
                ]);
            }
        }
    }

    let client = args.client.client()?;
    for driver in &streams {
        let Some(spec) = &driver.spec else { continue };
        // The caller may lack the right to read registers. That must not hide the other rows.
        let stall = Box::pin(stream_status::fetch_stall(&client, driver)).await.unwrap_or_default();

        let (state, details) = stream_status::describe_state(driver, stall.as_deref());
        table.row([
            spec.name().to_owned(),
            spec.role().to_owned(),
            "stream".to_owned(),
            String::new(),
            state.to_owned(),
            String::new(),
            details,
        ]);
    }
    output::render(args.client.output, &jobs, || table.render() + hint.trim_start())
}

async fn show(name: &str, index: Option<u32>, args: &DriverArgs) -> anyhow::Result<String> {
    let job = args.find_job(name).await?;
    let mut status = job.get_status(index).await?;

    let object = [("kind", "job"), ("id", name), ("parent", job.driver.driver_name())];
    let problems = describe_problems(&args.client.client()?, args.client.output, &object).await;
    if status.summary.waiting_reason.is_some()
        && let Some(reason) = fetch_waiting_reasons(args, &job.driver).await?.remove(name)
    {
        status.summary.waiting_reason = Some(reason);
    }
    output::render(args.client.output, &status, || format_status(&status, job.driver.role()) + &problems)
}

/// Returns, for tables, why the leader thinks that jobs wait. Unlike their driver, it knows quotas and all agents.
async fn fetch_waiting_reasons(
    args: &DriverArgs,
    driver: &JobClient,
) -> anyhow::Result<BTreeMap<String, String>> {
    if args.client.output == Format::Json {
        return Ok(BTreeMap::new());
    }

    let client = args.client.client()?;

    // A wait becomes a problem only after a while, and not at all for a batch job that has running tasks.
    let path = api::with_query(QUEUE_PATH, &[("role", driver.role())]);
    let queue = api::read(&client, &path).await.unwrap_or_default();
    let mut reasons = list_queue_reasons(&queue, driver.driver_name());

    let path = api::with_query(api::CLUSTER_PATH, &[("kind", "job"), ("parent", driver.driver_name())]);
    let cluster = api::read(&client, &path).await.unwrap_or_default();
    for problem in items(&cluster["problems"]).iter().filter(|problem| problem["kind"] == "job_waiting") {
        reasons.insert(to_text(&problem["object"]["id"]), to_text(&problem["why"]));
    }
    Ok(reasons)
}

/// Returns the reasons that only the queue knows. Where resources are simply lacking, the driver has the amounts.
fn list_queue_reasons(queue: &Value, driver: &str) -> BTreeMap<String, String> {
    let mut reasons = BTreeMap::new();
    for demand in items(&queue["items"]).iter().filter(|demand| demand["object"]["parent"] == driver) {
        let is_held_back = matches!(demand["reason"].as_str(), Some("quota_limit" | "other_guarantees"));
        let is_making_room = matches!(demand["state"].as_str(), Some("claiming" | "preempting"));
        if is_held_back || is_making_room {
            reasons.insert(to_text(&demand["object"]["id"]), to_text(&demand["why"]));
        }
    }
    reasons
}

/// The masters serve endpoints, so this works without the driver and without the right to send it commands.
pub(super) async fn list_endpoints(name: &str, port: Option<&str>, args: &DriverArgs) -> anyhow::Result<()> {
    let drivers = args.list_drivers().await?;
    let mut endpoints = Vec::new();
    let mut roles = Vec::new();
    for driver in &drivers {
        let found = Box::pin(driver.endpoints(name, None)).await?;
        if !found.is_empty() {
            roles.push(driver.role());
        }
        endpoints.extend(found);
    }
    ensure_one_role(name, &roles)?;

    if endpoints.is_empty() {
        let is_missing = tokio::time::timeout(EXISTENCE_TIMEOUT, is_missing(name, drivers)).await;
        if is_missing == Ok(true) {
            stream::select::ensure_not_selected(args, name).await?;
            bail!(describe_missing(name));
        }
    } else if let Some(port) = port {
        endpoints.retain(|endpoint| endpoint.port_name == port);
        anyhow::ensure!(
            !endpoints.is_empty(),
            "job {name} has no port named {port}; omit --port to list all"
        );
    }

    output::print(args.client.output, &endpoints, || {
        let mut table = Table::new(["HOST", "PORT", "NAME", "TASK"], "no healthy endpoints");
        for endpoint in &endpoints {
            table.row([
                endpoint.host.clone(),
                endpoint.port.to_string(),
                endpoint.port_name.clone(),
                endpoint.task_id.clone(),
            ]);
        }
        table.render()
    })
}

async fn is_missing(name: &str, drivers: Vec<JobClient>) -> bool {
    for driver in drivers {
        let job = JobHandle { driver, name: name.to_owned() };
        let Some(found) = job.find_status(None).await.transpose() else { continue };
        if let Ok(status) = found {
            report_ended_driver(&status);
        }
        return false;
    }
    true
}

/// Says how to start the job's driver again, if that has ended.
pub(super) fn report_ended_driver(status: &JobStatus) {
    if let Some((WaitingCause::DriverEnded, reason)) = status.summary.waiting() {
        output::print_status(&format!("job {}: {reason}", status.summary.name));
    }
}

fn format_state(state: JobState) -> String {
    format!("{state:?}").to_uppercase()
}

fn format_tasks(job: &JobSummary) -> String {
    let (done, word) = if job.kind == "service" {
        (job.counts.healthy, "healthy")
    } else {
        (job.counts.succeeded, "succeeded")
    };
    format!("{done}/{} {word}", job.counts.desired)
}

fn format_status(status: &JobStatus, role: &str) -> String {
    let job = &status.summary;
    let is_shown = |reason: &str| {
        job.waiting_reason
            .as_ref()
            .is_some_and(|waiting| waiting.to_lowercase().contains(&reason.to_lowercase()))
    };
    let blocked = job.blocked.iter().find(|blocked| !is_shown(&blocked.reason));
    let after_end = |ms| format!("{} after its end", format_duration_ms(ms));
    let fields = [
        ("job", Some(format!("{} ({}, version {}, role {role})", job.name, job.kind, job.version))),
        ("state", Some(format_state(job.state))),
        (
            "tasks",
            Some(format!(
                "{}, {} active, {} waiting",
                format_tasks(job),
                job.counts.active,
                job.counts.waiting
            )),
        ),
        ("exit code", job.exit_code.map(|code| code.to_string())),
        ("signal", job.signal.map(|signal| signal.to_string())),
        ("waiting", job.waiting_reason.clone()),
        ("blocked", blocked.map(|blocked| blocked.reason.clone())),
        ("failed", status.failed_version.map(|version| format!("version {version}"))),
        ("uploads", uploads::format_list(status.uploads.iter())),
        ("next run", job.next_run_at_ms.map(format_utc)),
        ("expires", job.expires_at_ms.map(format_utc).or(job.expire_after_ms.map(after_end))),
    ];

    let mut runs = Table::new(["RUN", "STATE", "STARTED", "DURATION", "SUCCEEDED", "FAILED INDEXES"], "");
    for run in &status.runs {
        let duration = run.finished_at_ms.map(|ms| format_duration_ms(ms.saturating_sub(run.started_at_ms)));
        let succeeded = format!("{}/{}", run.counts.succeeded, run.counts.desired);
        runs.row([
            run.run.to_string(),
            format_state(run.state),
            format_utc(run.started_at_ms),
            duration.unwrap_or_default(),
            succeeded,
            run.failed_indexes.clone(),
        ]);
    }

    let mut tasks = Table::new(["TASK", "INDEX", "VERSION", "HOST", "STATE", "MESSAGE"], "");
    for task in &status.tasks {
        tasks.row([
            task.task_id.clone(),
            task.index.to_string(),
            task.version.to_string(),
            task.host.clone(),
            task.state.to_uppercase(),
            task.message.clone(),
        ]);
    }

    let mut events = Table::new(["TIME", "EVENT"], "");
    for event in &status.events {
        events.row([format_utc(event.at_ms), event.message.clone()]);
    }

    let fields = fields.into_iter().filter_map(|(name, value)| Some(format!("{name:<10}{}\n", value?)));
    let tables = [runs, tasks, events].into_iter().filter(|table| !table.is_empty());
    fields.chain(tables.map(|table| format!("\n{}", table.render()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_explains_quotas_and_claims_of_the_drivers_own_jobs() {
        let demand = |job: &str, driver: &str, state: &str, reason: Option<&str>| json!({"object": {"id": job, "parent": driver}, "state": state, "reason": reason, "why": "Why."});
        let queue = json!({"items": [
            demand("held", "jobs", "waiting", Some("other_guarantees")),
            demand("large", "jobs", "claiming", None),
            demand("small", "jobs", "waiting", Some("offers")),
            demand("foreign", "other", "waiting", Some("quota_limit")),
        ]});

        let reasons = list_queue_reasons(&queue, "jobs");
        assert_eq!(reasons.keys().collect::<Vec<_>>(), ["held", "large"]);
    }
}
