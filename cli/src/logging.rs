//! Logging setup: the log filter, the destination and runtime verbosity changes.

mod json;

use std::fs::File;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use tepui_proto::text::{escape_control, truncate};
use tepui_std_ext::log_queue;
use tepui_workloads::text::redact_urls;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{DefaultFields, Format, FormatEvent, FormatFields, Writer};
use tracing_subscriber::{EnvFilter, Registry};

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

/// Format of a log line.
#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl FormatEvent<Registry, SanitizedFields> for LogFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, SanitizedFields>,
        writer: Writer<'_>,
        event: &tracing::Event<'_>,
    ) -> std::fmt::Result {
        match self {
            Self::Text => Format::default().format_event(context, writer, event),
            Self::Json => json::write_event(writer, event),
        }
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
    /// Append the log to this file instead of writing it to standard error. Servers reopen it on SIGHUP.
    #[arg(long, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
    /// Format of the log.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t)]
    pub log_format: LogFormat,
}

impl LogArgs {
    /// Initializes logging. `default` applies if no filter is given.
    ///
    /// # Errors
    /// Fails if the filter is invalid or the file cannot be opened.
    pub(crate) fn start(&self, default: &str) -> anyhow::Result<SetVerbosity> {
        let text = self.log.as_deref().unwrap_or(default);
        let filter = EnvFilter::try_new(text).with_context(|| format!("parse the log filter {text:?}"))?;
        log_queue::start(|lines| tracing::warn!(lines, "dropped log lines, because the log was too slow"))
            .context("start the log's thread")?;
        self.open_file()?;

        let is_colored =
            self.log_file.is_none() && std::io::stderr().is_terminal() && !crate::output::no_color();
        let builder = tracing_subscriber::fmt()
            .with_ansi(is_colored)
            .fmt_fields(SanitizedFields)
            .event_format(self.log_format)
            .with_writer(|| log_queue::LogWriter)
            .with_env_filter(filter)
            .with_filter_reloading();

        let handle = builder.reload_handle();
        let text = text.to_owned();
        // Fails if a subscriber is already installed, as in a test that runs several commands in one process.
        let _ = builder.try_init();
        Ok(Arc::new(move |level| drop(handle.reload(filter_for_level(&text, level)))))
    }

    /// Opens or reopens the log file, if there is one. After an error, the log keeps its destination.
    pub(crate) fn open_file(&self) -> anyhow::Result<()> {
        let Some(path) = &self.log_file else { return Ok(()) };
        let file = File::options().create(true).append(true).open(path);
        log_queue::set_file(file.with_context(|| format!("open the log file {}", path.display()))?);
        Ok(())
    }

    /// Logs the error that ends a server, unless the log is the same text stream on which the caller prints it.
    pub(crate) fn log_fatal(&self, error: &anyhow::Error) {
        if self.log_file.is_some() || self.is_json() {
            tracing::error!("{error:#}");
        }
    }

    pub(crate) fn is_json(&self) -> bool {
        matches!(self.log_format, LogFormat::Json)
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
