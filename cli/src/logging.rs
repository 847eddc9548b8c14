//! Logging setup: the log filter, the destination and runtime verbosity changes.

use std::fs::OpenOptions;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::Context;
use tepui_proto::text::{escape_control, truncate};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

use crate::output::sanitize::redact_urls;

/// Default log filter of the servers.
///
/// openraft warns about every slightly late heartbeat, which is normal on a busy host. Its `raft_inner` logs an error
/// for each call in flight when Raft stops, even on a clean shutdown; the store itself reports an unexpected stop.
pub const SERVER_LOG: &str = "info,openraft=error,openraft::raft::raft_inner=off";

/// The fields of a log line are truncated to this length.
const MAX_FIELDS_BYTES: usize = 16 << 10;

/// Field formatter that keeps each event on one bounded line, without control characters and URL passwords.
struct SanitizedFields;

impl<'writer> FormatFields<'writer> for SanitizedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_control(&truncate(&redact_urls(&text), MAX_FIELDS_BYTES)))
    }
}

/// Logging flags.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Logging")]
pub struct LogArgs {
    /// Log filter: a level, or levels per module, such as `info,tepui_scheduler=debug` [default: info, but only errors
    /// from openraft].
    #[arg(long, env = "TEPUI_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Append the log to this file instead of writing it to standard error.
    #[arg(long, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
}

impl LogArgs {
    /// Initializes logging. `default` applies if no filter is given.
    ///
    /// # Errors
    /// Fails if the filter is invalid or the file cannot be opened.
    pub(crate) fn start(&self, default: &str) -> anyhow::Result<SetVerbosity> {
        let text = self.log.as_deref().unwrap_or(default);
        let filter = EnvFilter::try_new(text).with_context(|| format!("parse the log filter {text:?}"))?;
        let builder = tracing_subscriber::fmt().fmt_fields(SanitizedFields);
        let text = text.to_owned();
        let (started, set): (_, SetVerbosity) = match &self.log_file {
            Some(path) => {
                let file = OpenOptions::new()
                    .create(true)
                    .append(true)
                    .open(path)
                    .with_context(|| format!("open the log file {}", path.display()))?;
                let builder = builder.with_ansi(false).with_writer(Mutex::new(file));
                let builder = builder.with_env_filter(filter).with_filter_reloading();
                let handle = builder.reload_handle();
                let set = move |level| drop(handle.reload(filter_for_level(&text, level)));
                (builder.try_init(), Arc::new(set))
            }
            None => {
                let is_colored = std::io::stderr().is_terminal() && !crate::output::no_color();
                let builder = builder.with_ansi(is_colored).with_writer(std::io::stderr);
                let builder = builder.with_env_filter(filter).with_filter_reloading();
                let handle = builder.reload_handle();
                let set = move |level| drop(handle.reload(filter_for_level(&text, level)));
                (builder.try_init(), Arc::new(set))
            }
        };
        // Fails if a subscriber is already installed, as in a test that runs several commands in one process.
        let _ = started;
        Ok(set)
    }
}

/// Changes the log verbosity at runtime: 0 restores the initial filter, 1 adds Tepui's debug messages, and 2 or more
/// adds its trace messages.
pub type SetVerbosity = Arc<dyn Fn(u32) + Send + Sync>;

fn filter_for_level(text: &str, level: u32) -> EnvFilter {
    let directive = match level {
        0 => return EnvFilter::new(text),
        1 => "tepui=debug",
        _ => "tepui=trace",
    };
    // `tepui` matches all our crates by prefix. A module with its own level in the filter keeps it.
    EnvFilter::new(format!("{text},{directive}"))
}
