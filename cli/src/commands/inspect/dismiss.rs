//! `tepui dismiss`: takes past failures off the list of problems. It changes neither the work nor its data.

use std::process::ExitCode;

use serde_json::json;
use tepui_sdk::operator::Client;
use tepui_views::actions::{ACTIONS_PATH, ActionRequest, ActionResult};
use tepui_views::cluster::{Cluster, ObjectRef};

use crate::api;
use crate::args::ClientArgs;
use crate::output;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui dismiss nightly
  tepui dismiss --all

The next failure is listed again. For a problem that a running stream reports, use `tepui stream dismiss`.")]
pub(crate) struct DismissArgs {
    /// Name of the job, stream or driver.
    #[arg(required_unless_present = "all", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Driver that runs the work; required if several have a failure of that name.
    #[arg(long, value_name = "NAME")]
    driver: Option<String>,
    /// Dismiss every failure of the work that you may manage.
    #[arg(long, conflicts_with_all = ["name", "driver"])]
    all: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: DismissArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let mut failed = list_failed(&client, &args).await?;
    if let Some(name) = &args.name {
        let drivers: Vec<_> = failed.iter().map(get_driver).collect();
        anyhow::ensure!(
            !drivers.is_empty(),
            "{name} has no failure that you may dismiss; other problems end with their cause (see `tepui status`)"
        );
        anyhow::ensure!(
            drivers.len() == 1,
            "{name} is ambiguous; add --driver {}",
            drivers.join(" or --driver ")
        );
    }

    let mut dismissed = Vec::new();
    while !failed.is_empty() {
        for object in failed {
            let action = ActionRequest::new("dismiss", &object.kind, &object.id, object.parent.as_deref());
            api::post::<ActionResult>(&args.client, ACTIONS_PATH, &action).await?;
            dismissed.push(object);
        }

        // The masters list only some problems of each kind at a time.
        failed = if args.all { list_failed(&client, &args).await? } else { Vec::new() };
        failed.retain(|object| !dismissed.contains(object));
    }

    let names: Vec<_> = dismissed.iter().map(|object| object.name.as_str()).collect();
    let message = if names.is_empty() {
        "there is no failure to dismiss".to_owned()
    } else {
        format!("dismissed the failure of {}", names.join(", "))
    };
    output::confirm(args.client.output, &json!({ "dismissed": dismissed }), &message)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the selected objects that have a failure.
async fn list_failed(client: &Client, args: &DismissArgs) -> anyhow::Result<Vec<ObjectRef>> {
    let path = api::with_query(api::CLUSTER_PATH, &[("id", args.name.as_deref().unwrap_or_default())]);
    let cluster: Cluster = api::read(client, &path).await?;

    let mut objects = Vec::new();
    for problem in cluster.problems.iter().filter(|problem| problem.dismissible == Some(true)) {
        let object = &problem.object;
        let is_selected = args.driver.as_ref().is_none_or(|driver| *driver == get_driver(object));
        if is_selected && !objects.contains(object) {
            objects.push(object.clone());
        }
    }
    Ok(objects)
}

fn get_driver(object: &ObjectRef) -> &str {
    object.parent.as_ref().unwrap_or(&object.id)
}
