//! Tests of the `tepui` executable.

mod cluster_setup;
mod commands;
mod local_cluster;
mod maintenance;
mod stream;
mod version;
mod views;

use tepui_testkit::{CommandOutput, run_command};

/// Runs `tepui` against these masters, whatever its exit status.
async fn tepui(masters: &str, arguments: &[&str]) -> CommandOutput {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_tepui"));
    command.args(arguments).env("TEPUI_MASTERS", masters).env("NO_COLOR", "1");
    command.env_remove("TEPUI_LOG").env_remove("TEPUI_CONFIG").stdin(std::process::Stdio::null());
    run_command(&mut command).await.expect("the executable runs")
}
