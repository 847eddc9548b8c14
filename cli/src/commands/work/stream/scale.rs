//! `tepui stream scale`: changes the number of executors of a running job.

use std::process::ExitCode;

use tepui_workloads::streams;

use crate::args::ClientArgs;
use crate::output;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream scale clicks 8

Equivalent to `tepui job run` with a different `executors.count`. The next `job run` overrides it.")]
pub(super) struct ScaleArgs {
    /// Job name.
    name: String,
    /// New number of executors.
    executors: u32,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: ScaleArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = args.name.as_str();
    let (_, before) = streams::scale(&client, name, args.executors).await?;

    let executors = if args.executors == 1 { "executor" } else { "executors" };
    if before == Some(args.executors) {
        output::print_status(&format!("{name} is already set to {} {executors}", args.executors));
        return Ok(ExitCode::SUCCESS);
    }

    let before = before.map_or("they followed its load".to_owned(), |count| format!("was {count}"));
    output::print_status(&format!("scaling {name} to {} {executors} ({before})", args.executors));
    Ok(ExitCode::SUCCESS)
}
