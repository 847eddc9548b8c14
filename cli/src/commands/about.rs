//! `tepui version`, `tepui completions` and `tepui man`: the commands that describe the program itself.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use serde_json::json;
use tepui_proto::v1::VersionInfo;
use tepui_sdk::transport::Request;

use crate::api;
use crate::args::ClientArgs;
use crate::output::{self, Table};

#[derive(Debug, clap::Args)]
pub(crate) struct VersionArgs {
    /// Show only this program's version, and contact no cluster.
    #[arg(long = "client")]
    client_only: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui completions bash > ~/.local/share/bash-completion/completions/tepui
  tepui completions fish > ~/.config/fish/completions/tepui.fish")]
pub(crate) struct CompletionsArgs {
    /// Shell to print the script for.
    shell: clap_complete::Shell,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui man ~/.local/share/man/man1")]
pub(crate) struct ManArgs {
    /// Directory for the pages. It is created if needed.
    dir: PathBuf,
}

pub(crate) async fn print_versions(args: VersionArgs) -> anyhow::Result<ExitCode> {
    let build = crate::build_info::BuildInfo::current();
    let version = env!("CARGO_PKG_VERSION");
    let own = json!({"version": version, "git_sha": build.git_sha, "build_date": build.date});

    let mut table = Table::new(["COMPONENT", "VERSION", "COMMIT", "BUILT"], "");
    let mut add_row = |name: String, version: String, git_sha: &str, date: &str| {
        table.row([name, version, git_sha.chars().take(12).collect(), date.to_owned()]);
    };
    add_row("client".to_owned(), format!("tepui {version}"), build.git_sha.unwrap_or_default(), build.date);

    let mut masters = Vec::new();
    if !args.client_only {
        let client = args.client.client()?;
        let request = Request::get("/version");
        let fetch = async |address: String| {
            let response =
                tokio::time::timeout_at(client.deadline(), client.caller().call_at(&address, &request)).await;
            (
                address,
                response.context("no response").and_then(|response| api::decode::<VersionInfo>(&response?)),
            )
        };

        for (address, response) in
            futures::future::join_all(args.client.masters().into_iter().map(fetch)).await
        {
            let name = format!("master {address}");
            match response {
                Ok(build) => {
                    add_row(
                        name,
                        format!("Mesos API {}", build.version()),
                        build.git_sha(),
                        build.build_date(),
                    );
                    masters.push(json!({
                        "address": address,
                        "mesos_version": build.version,
                        "git_sha": build.git_sha,
                        "build_date": build.build_date,
                    }));
                }
                Err(error) => {
                    add_row(name, "unreachable".to_owned(), "", "");
                    masters.push(json!({"address": address, "error": error.to_string()}));
                }
            }
        }
    }

    output::print(args.client.output, &json!({"client": own, "masters": masters}), || table.render())?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn print_completions(args: &CompletionsArgs, all: &clap::Command) -> anyhow::Result<ExitCode> {
    // The generator would offer hidden commands, and panics if it cannot write.
    let mut visible = clap::Command::new("tepui")
        .version(env!("CARGO_PKG_VERSION"))
        .args(all.get_arguments())
        .subcommands(all.get_subcommands().filter(|command| !command.is_hide_set()));

    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut visible, "tepui", &mut script);
    output::print_text(&String::from_utf8_lossy(&script))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn write_man_pages(ManArgs { dir }: &ManArgs, all: clap::Command) -> anyhow::Result<ExitCode> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(all, dir))
        .with_context(|| format!("write the man pages to {}", dir.display()))?;
    output::print_status(&format!("wrote the man pages to {}", dir.display()));
    Ok(ExitCode::SUCCESS)
}
