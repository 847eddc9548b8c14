//! `tepui usage`: shows the CPU-, memory- and GPU-hours of each role.

use std::process::ExitCode;

use tepui_jobs_core::schedule::format_utc;
use tepui_sdk::operator::Client;
use tepui_views::Verbatim;
use tepui_views::roles::RoleUsagePage;

use super::queue::format_omitted;
use crate::api;
use crate::args::ClientArgs;
use crate::output::{self, Table};
use crate::watch::WatchFlag;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui usage
  tepui usage --role ml --sort gpus --output json

It counts what tasks, executors and drivers hold, whether or not they use it; `tepui top` measures their use.
Offers and idle reservations do not count, and a role does not include its descendants.")]
pub(crate) struct UsageArgs {
    /// Only this role and its descendants.
    #[arg(long)]
    role: Option<String>,
    /// Put the highest usage of this resource first, or order by role.
    #[arg(long, default_value = "cpus", value_parser = ["cpus", "mem", "gpus", "role"])]
    sort: String,
    /// Maximum number of rows, up to 1000.
    #[arg(long, short = 'n', default_value_t = 1000, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    /// Skip this many rows.
    #[arg(long, default_value_t = 0, value_name = "N")]
    offset: u32,
    #[command(flatten)]
    watch: WatchFlag,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: UsageArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let (sort, order) = match args.sort.as_str() {
        "cpus" => ("cpu_hours", "desc"),
        "mem" => ("mem_gib_hours", "desc"),
        "gpus" => ("gpu_hours", "desc"),
        _ => ("role", "asc"),
    };
    let path = format!("/tepui/v1/view/role-usage?limit={}&offset={}", args.limit, args.offset);
    let role = args.role.as_deref().unwrap_or_default();
    let path = api::with_query(&path, &[("role", role), ("sort", sort), ("order", order)]);

    args.watch.print(args.client.output, &|| Box::pin(render(&args, &client, &path))).await
}

async fn render(args: &UsageArgs, client: &Client, path: &str) -> anyhow::Result<String> {
    let page: Verbatim<RoleUsagePage> = api::read_list(client, path).await?;
    anyhow::ensure!(
        page.view.counted,
        "usage is not counted until all masters are upgraded (`tepui version` shows their builds)"
    );
    output::render(args.client.output, &page, || format_page(&page.view))
}

fn format_page(RoleUsagePage { page, as_of_ms, .. }: &RoleUsagePage) -> String {
    let format_hours = |hours: f64| format!("{hours:.3}");

    let mut table = Table::new(["ROLE", "CPU-HOURS", "GIB-HOURS", "GPU-HOURS", "SINCE"], "no usage");
    for row in &page.items {
        table.row([
            row.role.clone(),
            format_hours(row.cpu_hours),
            format_hours(row.mem_gib_hours),
            format_hours(row.gpu_hours),
            format_utc(row.since_ms),
        ]);
    }

    let mut text = table.render();
    if !table.is_empty() {
        text += &format!("\ncounted until {}\n", format_utc(*as_of_ms));
    }
    text + &format_omitted(page)
}
