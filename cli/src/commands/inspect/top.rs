//! `tepui top`: shows the CPU and memory that tasks use, as the agents measure it.

use std::process::ExitCode;

use serde_json::Value;
use tepui_sdk::operator::Client;
use tepui_std_ext::text::format_count;

use crate::api::{self, items, to_text};
use crate::args::ClientArgs;
use crate::output::{self, Table, megabytes, quantity};
use crate::resolve;
use crate::watch::WatchFlag;

const MIB: f64 = 1024.0 * 1024.0;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui top --watch
  tepui top --agent node-3 --sort mem
  tepui top agents

LIMIT is the container's. It includes the executor's share, which for a command task is 0.1 CPUs and 32 MiB:
a request of 0.5 CPUs and 64 MiB shows as 0.6 and 96 MiB.")]
pub(crate) struct TopArgs {
    /// Show each task, or the sum of the tasks on each agent.
    #[arg(default_value = "tasks", value_parser = ["tasks", "agents"])]
    kind: String,
    /// Only the tasks of the framework with this ID, ID prefix or name.
    #[arg(long)]
    framework: Option<String>,
    /// Only the tasks on the agent with this ID, ID prefix or host name.
    #[arg(long)]
    agent: Option<String>,
    /// Put the highest use of this resource first.
    #[arg(long, default_value = "cpus", value_parser = ["cpus", "mem"])]
    sort: String,
    /// Maximum number of rows, up to 1000.
    #[arg(long, short = 'n', default_value_t = 50, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    #[command(flatten)]
    watch: WatchFlag,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: TopArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let sort = if args.sort == "mem" { "mem_bytes" } else { "cpus_used" };
    let mut path = format!("/tepui/v1/view/top?sort={sort}&order=desc&limit={}", args.limit);
    if let Some(wanted) = &args.agent {
        path = api::with_query(&path, &[("agent_id", &resolve::find_agent(&client, wanted, false).await?)]);
    }
    if let Some(wanted) = &args.framework {
        path = api::with_query(&path, &[("framework_id", &resolve::find_framework(&client, wanted).await?)]);
    }

    args.watch.print(args.client.output, &|| Box::pin(render(&args, &client, &path, sort))).await
}

async fn render(args: &TopArgs, client: &Client, path: &str, sort: &str) -> anyhow::Result<String> {
    let top = match api::read(client, path).await {
        Ok(top) => top,
        Err(error) => return Err(api::explain_if_too_old(client, error).await),
    };

    let cpus = |value: &Value| value.as_f64().map_or("-".to_owned(), quantity);
    let mem =
        |value: &Value, per_mib: f64| value.as_f64().map_or("-".to_owned(), |mem| megabytes(mem / per_mib));
    let (table, total) = if args.kind == "agents" {
        let mut table = Table::new(
            ["AGENT", "HOST", "CPUS", "ALLOCATED", "TOTAL", "MEM", "ALLOCATED", "TOTAL"],
            "no agents",
        );
        let mut agents: Vec<_> = items(&top["agents"]).iter().collect();
        agents.sort_by(|a, b| b[sort].as_f64().unwrap_or(-1.0).total_cmp(&a[sort].as_f64().unwrap_or(-1.0)));
        for agent in agents.iter().take(args.limit.into()) {
            table.row([
                to_text(&agent["agent_id"]),
                to_text(&agent["hostname"]),
                cpus(&agent["cpus_used"]),
                cpus(&agent["allocated"]["cpus"]),
                cpus(&agent["total"]["cpus"]),
                mem(&agent["mem_bytes"], MIB),
                mem(&agent["allocated"]["mem"], 1.0),
                mem(&agent["total"]["mem"], 1.0),
            ]);
        }
        (table, agents.len())
    } else {
        let mut table =
            Table::new(["TASK", "HOST", "CPUS", "LIMIT", "MEM", "LIMIT", "NOTE"], "no running tasks");
        for task in items(&top["items"]) {
            table.row([
                to_text(&task["task_id"]),
                to_text(&task["hostname"]),
                cpus(&task["cpus_used"]),
                cpus(&task["cpus_limit"]),
                mem(&task["mem_bytes"], MIB),
                mem(&task["mem_limit_bytes"], MIB),
                if task["shared"] == true { "whole executor" } else { "" }.to_owned(),
            ]);
        }
        (table, top["total"].as_u64().unwrap_or_default() as usize)
    };

    let mut notes: Vec<_> = items(&top["errors"]).iter().map(|error| ("warning:", to_text(error))).collect();
    if let Some(omitted @ 1..) = top["agents_omitted"].as_u64() {
        let agents = format_count(omitted, "agent");
        notes.push(("warning:", format!("the sample omits {agents}; use --agent or --framework")));
    }
    if total > table.len() {
        notes.push(("note:", format!("{} of {total} are shown; see --limit", table.len())));
    }
    output::render(args.client.output, &top, || table.render() + &output::format_fields(&notes))
}
