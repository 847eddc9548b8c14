//! `tepui stream status`: shows the progress, throughput and backlog of streaming jobs, read from their registers.

use std::process::ExitCode;

use anyhow::Context;
use tepui_jobs_core::schedule::format_utc;
use tepui_proto::stream_scaling::StreamScaling;
use tepui_proto::stream_status::{REGISTER_KEY, StreamPauses};
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::Driver;
use tepui_std_ext::clock::unix_time_ms;
use tepui_std_ext::duration::format_duration_ms;
use tepui_std_ext::text::format_count;
use tepui_streaming::infer::escape_controls;
use tepui_streaming::submit::is_stream;
use tepui_workloads::drivers;
use tepui_workloads::streams::{
    Backlog, DEFAULT_BATCHES, StreamReport, TableSummary, describe_resumption, fetch_stream,
    fetch_with_batches, is_caught_up, is_stopped,
};

use crate::args::ClientArgs;
use crate::output::{self, Format, Table, quantity};
use crate::watch::WatchFlag;

/// A watermark that is older belongs to historical or generated input, whose time says more than its age.
const MAX_SHOWN_LAG_MS: u64 = 7 * 24 * 3_600_000;

const NEXT_RUN: &str = "`tepui job run FILE` or a `schedule` starts the next run";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream status             show all streams
  tepui stream status clicks -w   show one with its recent batches, refreshed every second
  tepui stream status clicks --batches 1000 --output json

BACKLOG is the unread input: a message count for a Kafka topic, a size for files and received records.")]
pub(super) struct StatusArgs {
    /// Show only this job, with its recent batches.
    name: Option<String>,
    /// Number of recent batches to show with NAME; JSON output may have more. About 1000 are retained.
    #[arg(long, default_value_t = DEFAULT_BATCHES, value_name = "N")]
    batches: usize,
    #[command(flatten)]
    watch: WatchFlag,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: StatusArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    args.watch.print(args.client.output, &|| Box::pin(render(&args, &client))).await
}

async fn render(args: &StatusArgs, client: &Client) -> anyhow::Result<String> {
    if let Some(name) = &args.name {
        return render_one(client, name, args.batches, args.client.output).await;
    }

    let mut drivers = client.get_drivers(None).await.context("get the drivers")?;
    drivers.retain(|driver| {
        driver.spec.as_ref().is_some_and(is_stream)
            || driver.registers.iter().any(|register| register.key() == REGISTER_KEY)
    });
    render_list(client, &drivers, args.client.output).await
}

pub(crate) async fn render_list(
    client: &Client,
    drivers: &[Driver],
    format: Format,
) -> anyhow::Result<String> {
    let mut streams = Vec::new();
    for driver in drivers {
        streams.push(fetch_stream(client, driver).await?);
    }
    let overview = render_overview(&streams) + &describe_stops(client, &streams).await;
    output::render(format, &streams, || overview)
}

/// Renders a stream with its recent batches.
pub(crate) async fn render_one(
    client: &Client,
    name: &str,
    batches: usize,
    format: Format,
) -> anyhow::Result<String> {
    let drivers = client.get_drivers(Some(name)).await.context("get the drivers")?;
    let driver = drivers.first().with_context(|| format!("driver {name:?} not found"))?;

    let streams = [fetch_with_batches(client, driver, batches).await?];
    let overview = render_overview(&streams) + &describe_stops(client, &streams).await;
    let pauses = render_pauses(&streams[0].summary.pauses);
    let scaling = render_scaling(&streams[0].summary.scaling, !drivers::is_terminal(driver));
    output::render(format, &streams, || overview + &scaling + &pauses + &render_batches(&streams[0], batches))
}

/// Returns the state and the details of a stream for the table of `tepui job status`.
pub(crate) async fn describe_state(
    client: &Client,
    driver: &Driver,
    stall: Option<&str>,
) -> (&'static str, String) {
    if is_stopped(driver) {
        let name = driver.spec.as_ref().map_or("", |spec| spec.name());
        return ("STOPPED", describe_resumption(client, name).await);
    }
    if is_caught_up(driver) {
        return ("CAUGHT_UP", format!("caught up; {NEXT_RUN}"));
    }
    describe_activity(driver, stall)
}

fn describe_activity(driver: &Driver, stall: Option<&str>) -> (&'static str, String) {
    match stall {
        Some(reason) => ("STALLED", format!("waiting for {}", escape_controls(reason))),
        None => (drivers::state_name(driver), drivers::describe(driver).unwrap_or_default()),
    }
}

async fn describe_stops(client: &Client, streams: &[StreamReport]) -> String {
    let mut text = String::new();
    for StreamReport { name, .. } in streams.iter().filter(|stream| stream.is_stopped) {
        let remedy = describe_resumption(client, name).await;
        text.push_str(&format!("\n{name} was stopped on request; {remedy}\n"));
    }
    text
}

fn render_overview(streams: &[StreamReport]) -> String {
    let headings = [
        "NAME",
        "STATE",
        "GENERATION",
        "BATCH",
        "RECORDS",
        "RECORDS/S",
        "BATCH TIME",
        "COMMIT TIME",
        "LAST COMMIT",
        "BACKLOG",
        "WATERMARK",
        "LATE",
        "BAD",
    ];
    let mut table = Table::new(headings, "no streams");
    let time = |ms: Option<u64>| ms.map(format_duration_ms).unwrap_or_default();
    for stream in streams {
        let summary = &stream.summary;
        table.row([
            stream.name.clone(),
            stream.state.to_owned(),
            stream.generation.to_string(),
            summary.batch.to_string(),
            summary.records.to_string(),
            summary.records_per_second.map(|rate| quantity(rate.round())).unwrap_or_default(),
            time(summary.processing_ms),
            time(summary.commit_ms),
            summary.idle_ms.map(|ms| format!("{} ago", format_duration_ms(ms))).unwrap_or_default(),
            match format_backlog(summary.backlog) {
                // The backlog was measured at the last commit and may have grown since.
                backlog if !backlog.is_empty() && stream.waits_for.is_some() => format!("{backlog} or more"),
                backlog => backlog,
            },
            format_watermark(summary.watermark_lag_ms, unix_time_ms()),
            summary.late.to_string(),
            summary.bad.to_string(),
        ]);
    }

    let mut text = table.render();
    for stream in streams {
        if !stream.receivers.is_empty() {
            let urls: Vec<&str> = stream.receivers.iter().map(|receiver| receiver.url.as_str()).collect();
            text.push_str(&format!("\n{} receives at {}\n", stream.name, escape_controls(&urls.join(", "))));
        }
        if stream.is_caught_up {
            text.push_str(&format!("\n{} has caught up; {NEXT_RUN}\n", stream.name));
        }
        if let Some(error) = &stream.summary.last_error {
            text.push_str(&format!("\n{} stopped: {}\n", stream.name, format_last_error(error)));
        }
        if let Some(reason) = &stream.waits_for {
            text.push_str(&format!("\n{} is waiting for {}\n", stream.name, escape_controls(reason)));
        }
        if let Some(warning) = &stream.summary.warning {
            text.push_str(&format!("\n{} is still running, but {}\n", stream.name, escape_controls(warning)));
        }
        for problem in &stream.summary.problems {
            text.push_str(&format!("\n{} reports {}\n", stream.name, escape_controls(&problem.to_string())));
        }
        for table in &stream.summary.tables {
            text.push_str(&format!("\n{}: {}\n", stream.name, describe_table(table)));
        }
        for note in &stream.summary.notes {
            text.push_str(&format!("\n{}: {}\n", stream.name, escape_controls(note)));
        }
    }
    text
}

fn describe_table(table: &TableSummary) -> String {
    format!(
        "lookup table `{}` has {} in {}, read {} ago",
        escape_controls(&table.name),
        format_count(table.rows, "row"),
        format_size(Some(table.bytes)),
        format_duration_ms(table.age_ms)
    )
}

/// Keeps the lines of a traceback. They are indented, so that none can pass for a line of the status.
fn format_last_error(error: &str) -> String {
    Vec::from_iter(error.lines().map(escape_controls)).join("\n  ")
}

fn format_backlog(backlog: Backlog) -> String {
    backlog.records.map_or_else(|| format_size(backlog.bytes), |records| records.to_string())
}

fn format_size(bytes: Option<u64>) -> String {
    bytes.map(|bytes| format!("{} KiB", quantity(bytes.div_ceil(1024) as f64))).unwrap_or_default()
}

fn format_watermark(lag_ms: Option<u64>, at_ms: u64) -> String {
    match lag_ms {
        None => String::new(),
        Some(lag_ms) if lag_ms <= MAX_SHOWN_LAG_MS => format!("{} behind", format_duration_ms(lag_ms)),
        Some(lag_ms) => at_ms.checked_sub(lag_ms).map_or_else(|| "before 1970".to_owned(), format_utc),
    }
}

/// A stream that has ended has no executors.
fn render_scaling(scaling: &StreamScaling, is_active: bool) -> String {
    let StreamScaling { executors, min, max, unplaced, .. } = *scaling;
    let mut text = String::new();
    if is_active && !scaling.is_empty() {
        let wanted = format_count(executors, "executor");
        let detail = match (executors, unplaced) {
            (0, _) => "; the driver runs the batches itself".to_owned(),
            (_, 0) => String::new(),
            _ => {
                format!("; it runs without {unplaced} of them until an agent and its role's quota have room")
            }
        };
        text = format!("\nits load needs {wanted}, within the bounds of {min} and {max}{detail}\n");
    }
    if scaling.recent.is_empty() {
        return text;
    }

    let mut table = Table::new(["SCALED AT", "FROM", "TO", "REASON"], "");
    for decision in &scaling.recent {
        let reason = decision.reason.describe().to_owned();
        table.row([format_utc(decision.at_ms), decision.from.to_string(), decision.to.to_string(), reason]);
    }
    format!("{text}\n{}", table.render())
}

fn render_pauses(pauses: &StreamPauses) -> String {
    if pauses.is_empty() {
        return String::new();
    }

    let mut table = Table::new(["PAUSED AT", "LOST", "PAUSE"], "");
    for pause in &pauses.recent {
        let duration = format_duration_ms(pause.duration_ms);
        table.row([format_utc(pause.started_at_ms), pause.cause.to_string(), duration]);
    }

    let total = format_duration_ms(pauses.total_ms);
    format!("\nrecoveries have paused it for {total} in total\n\n{}", table.render())
}

fn render_batches(stream: &StreamReport, count: usize) -> String {
    let headings = [
        "BATCH",
        "RECORDS",
        "START DELAY",
        "BATCH TIME",
        "COMMIT TIME",
        "BACKLOG",
        "WATERMARK",
        "STATE SIZE",
        "GENERATION",
    ];
    let mut table = Table::new(headings, "no batches to show");
    let all = &stream.summary.batches;
    for batch in &all[all.len().saturating_sub(count)..] {
        table.row([
            batch.batch.to_string(),
            batch.records.to_string(),
            format_duration_ms(batch.delay_ms),
            format_duration_ms(batch.ms),
            Some(batch.commit_ms).filter(|ms| *ms > 0).map(format_duration_ms).unwrap_or_default(),
            format_backlog(batch.backlog),
            format_watermark(batch.watermark_lag_ms, batch.at),
            format_size(batch.state_bytes),
            batch.generation.to_string(),
        ]);
    }

    let guarantee = stream.summary.guarantee.as_deref().unwrap_or("delivery guarantee not reported yet");
    let state = stream.summary.state_bytes.unwrap_or_default().div_ceil(1024);
    let causes: Vec<String> =
        stream.restarts_by_cause.iter().map(|(cause, count)| format!("{count} × {cause}")).collect();
    let restarts = match causes.as_slice() {
        [] => String::new(),
        causes => format!("; restarted after {}", causes.join(", ")),
    };
    format!("\n{guarantee}; {state} KiB of state{restarts}\n\n{}", table.render())
}

#[cfg(test)]
mod tests {
    use tepui_proto::stream_status::StallNote;
    use tepui_sdk::tepui::operator::DriverState;

    use super::*;

    #[test]
    fn an_error_keeps_its_lines_but_no_other_control_characters() {
        assert_eq!(format_last_error("KeyError\nTraceback\ra\n"), "KeyError\n  Traceback\\ra");
    }

    #[test]
    fn the_watermark_of_old_input_is_shown_as_a_time() {
        let now_ms = 499_662 * 3_600_000;
        assert!(format_watermark(Some(5_000), now_ms).ends_with("s behind"));
        assert!(format_watermark(Some(now_ms - 30_000), now_ms).starts_with("1970-01-01"));
        assert_eq!(format_watermark(Some(now_ms + 1), now_ms), "before 1970");
    }

    #[test]
    fn a_stream_is_stalled_only_while_the_driver_that_said_so_runs() {
        let stall: StallNote = serde_json::from_str(r#"{"generation":0,"for":"its sink"}"#).unwrap();
        let driver = |state: DriverState| Driver { state: Some(state as i32), ..Default::default() };

        let describe = |driver: &Driver, note: &StallNote| {
            describe_activity(driver, note.current_reason(driver.state(), 0))
        };

        let running = driver(DriverState::DriverRunning);
        assert_eq!(describe(&running, &stall), ("STALLED", "waiting for its sink".to_owned()));
        assert_eq!(describe(&running, &StallNote::default()).0, "RUNNING");
        assert_eq!(describe(&driver(DriverState::DriverFinished), &stall).0, "FINISHED");
    }
}
