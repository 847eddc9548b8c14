//! The `tepui` command line, as a library so that tests can build the same binary. The servers and API clients live in
//! the other packages.
//!
//! ```text
//! args, settings   command-line definition; environment and settings file
//! help             the groups of `tepui --help`
//! commands/        one module per command, grouped by task
//! output/          table and JSON output
//! cluster/, live   local clusters of child processes; a live view of a cluster
//! demo/            the end-to-end demo
//! jvm/             building the plugins of Spark and Flink, and submitting their drivers
//! rest/            the resource routes of jobs and streams, which a master serves with the commands' functions
//! resolve, fit     names and ID prefixes; checks of resource requests
//! the others       helpers of the commands: container and sandbox access, exit codes, logging, signals, terminals
//! ```

mod agent_client;
mod api;
pub mod args;
mod build_info;
pub mod cluster;
pub mod commands;
mod container;
pub mod demo;
mod exit;
mod files;
mod fit;
pub mod live;
pub mod logging;
pub mod output;
mod program;
mod refusal;
mod resolve;
mod rest;
mod sandbox;
pub(crate) mod signals;
mod terminal;
mod watch;

use std::process::ExitCode;

pub use build_info::BuildInfo;
use program::settings;
pub use program::settings::command_line;
pub use tepui_build_info::build_info;

/// Parses this process's command line and runs the command.
pub fn main(build: BuildInfo) -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|command| command == commands::servers::shim::NAME) {
        return commands::servers::shim::run_raw(arguments);
    }

    build.install();
    tepui_std_ext::clock::follow_leader();
    let cli = match settings::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(settings::ParseError::Usage(error)) => {
            // `--help` and `--version` also arrive here and exit with 0. A closed pipe is ignored.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(exit::USAGE));
        }
        Err(settings::ParseError::File(error)) => {
            exit::report(&error);
            return ExitCode::from(exit::USAGE);
        }
    };

    let is_daemon = cli.command.is_daemon();
    let code = match program::dispatch(cli) {
        Ok(code) => code,
        Err(error) if is_daemon => exit::handle_error(&error, output::queue_status),
        Err(error) => exit::handle_error(&error, output::print_status),
    };

    tepui_std_ext::log_queue::flush();
    code
}
