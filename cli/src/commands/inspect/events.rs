//! `tepui events`: prints or follows the timeline of cluster events.

use std::process::ExitCode;

use tepui_jobs_core::schedule::format_utc;
use tepui_proto::text::escape_control;
use tepui_views::Verbatim;
use tepui_views::cluster::{EventPage, EventRow};

use crate::api;
use crate::args::ClientArgs;
use crate::output::{self, Format, print_status};
use crate::{resolve, watch};

const KINDS: [&str; 8] = ["master", "agent", "framework", "role", "job", "driver", "stream", "task"];
const MAX_EVENTS: i64 = 1000;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui events --watch
  tepui events --severity warning
  tepui events agent node-3")]
pub(crate) struct EventsArgs {
    /// Only events about this kind of object.
    #[arg(value_parser = KINDS)]
    kind: Option<String>,
    /// Only events about the object with this name or ID.
    name: Option<String>,
    /// Only events of at least this severity.
    #[arg(long, value_parser = ["info", "warning", "critical"])]
    severity: Option<String>,
    /// Only events that contain this text.
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Number of past events to print, up to 1000.
    #[arg(long, short = 'n', default_value_t = 50, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(i64).range(1..=MAX_EVENTS))]
    limit: i64,
    /// Print new events until Ctrl-C. JSON output then has one event on each line.
    #[arg(long, short, alias = "follow", short_alias = 'f')]
    watch: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: EventsArgs) -> anyhow::Result<ExitCode> {
    tokio::select! {
        result = Box::pin(print_events(&args)) => result?,
        () = crate::signals::interrupted(), if args.watch => {}
    }
    Ok(ExitCode::SUCCESS)
}

async fn print_events(args: &EventsArgs) -> anyhow::Result<()> {
    let client = args.client.client()?;
    let [kind, name, severity, search] = [&args.kind, &args.name, &args.severity, &args.search]
        .map(|value| value.as_deref().unwrap_or_default());
    let id = match kind {
        _ if name.is_empty() => String::new(),
        "agent" => resolve::find_agent(&client, name, false).await?,
        "framework" => resolve::find_framework(&client, name).await?,
        "task" => output::task::task_id(&resolve::find_task(&client, name, None).await?).to_owned(),
        _ => name.to_owned(),
    };
    let path = api::with_query(
        "/tepui/v1/view/events",
        &[("kind", kind), ("id", &id), ("severity", severity), ("q", search)],
    );

    let mut cursor = None::<String>;
    let mut is_stale = false;
    loop {
        let limit = if cursor.is_some() { MAX_EVENTS } else { args.limit }.to_string();
        let path =
            api::with_query(&path, &[("limit", &limit), ("after", cursor.as_deref().unwrap_or_default())]);
        let page = api::read_from_any::<EventPage<Verbatim<EventRow>>>(&args.client, &client, &path).await;

        let is_empty = page.as_ref().is_ok_and(|events| events.page.items.is_empty());
        // A task has been found by now, and another filter may be what hides the events.
        let is_only_filter = !name.is_empty() && severity.is_empty() && search.is_empty();
        if is_empty && cursor.is_none() && is_only_filter && kind != "task" {
            print_status(&format!(
                "warning: no {kind} {name:?} is known to the timeline, which keeps only recent events; check the name"
            ));
        }

        match page {
            Ok(EventPage { page, .. }) if !args.watch => {
                let events: Vec<_> = page.items.into_iter().rev().collect();
                return output::print(args.client.output, &events, || match events.as_slice() {
                    [] => "no events".to_owned(),
                    events => events.iter().map(format_event).collect(),
                });
            }
            Ok(EventPage { page, cursor: next, missed }) => {
                if missed {
                    print_status("warning: the master discarded some events before they were read");
                }
                for event in page.items.iter().rev() {
                    let is_json = args.client.output == Format::Json;
                    output::print_text(&if is_json { event.json.to_string() } else { format_event(event) })?;
                }
                cursor = Some(next);
                is_stale = false;
            }
            Err(error) if cursor.is_none() => return Err(api::explain_if_too_old(&client, error).await),
            Err(error) => watch::report_outage(error, &mut is_stale)?,
        }

        tokio::time::sleep(watch::REFRESH_INTERVAL).await;
    }
}

fn format_event(event: &Verbatim<EventRow>) -> String {
    let EventRow { at_ms, severity, message, .. } = &event.view;
    let line = format!("{}  {severity:<8}  {message}", format_utc(*at_ms));
    format!("{}\n", escape_control(&line))
}
