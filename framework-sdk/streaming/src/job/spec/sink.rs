//! The `[sink]` section of a job file: its types and validation.
//!
//! Every sink first stages its output as files. The kind determines where a committed batch is published from there.

use std::path::{Path, PathBuf};
use std::str::FromStr as _;

use serde::Serialize;
use tokio_postgres::config::SslMode;

use super::kafka::{KafkaCluster, read_topic};
use crate::job::expr;
use crate::job::parse::section::Section;
use crate::job::parse::validate::read_path;
use crate::value::Column;

const MAX_KEY_COLUMNS: usize = 32;

/// Where output goes once its batch is committed.
#[derive(Clone, Debug)]
pub struct Sink {
    /// Directory in which output is staged. The file sink also publishes there.
    pub path: PathBuf,
    pub format: SinkFormat,
    pub target: SinkTarget,
}

#[derive(Clone, Debug)]
pub enum SinkTarget {
    /// The directory itself. A file becomes visible only after its batch is committed.
    Files,
    Postgres(Box<PostgresTable>),
    Webhook(Webhook),
    Kafka(Box<KafkaTarget>),
    /// A table in the masters' registers, with its key columns.
    Table(Vec<String>),
    /// The driver's standard output.
    Stdout,
}

/// A Kafka topic that receives rows as JSON, one transaction per batch.
#[derive(Clone, Debug)]
pub struct KafkaTarget {
    pub cluster: KafkaCluster,
    pub topic: String,
    /// Columns that form the message key: a single value as is, several as a JSON array.
    pub key: Vec<String>,
}

/// A PostgreSQL table and its connection settings.
#[derive(Clone, Debug)]
pub struct PostgresTable {
    pub server: tokio_postgres::Config,
    /// Read on every connect, so the password can be rotated while the job runs.
    pub password_file: Option<PathBuf>,
    pub tls: bool,
    /// PEM file with the CA certificates to trust. Defaults to the public web CAs.
    pub ca_file: Option<PathBuf>,
    /// The table name, optionally preceded by the schema.
    pub table: Vec<String>,
    /// Upsert key: a later row with the same key replaces the earlier one. If empty, rows are appended.
    pub key: Vec<String>,
    /// Create the table if it does not exist.
    pub create: bool,
}

/// A URL that receives each part of a batch as JSON lines.
#[derive(Clone, Debug)]
pub struct Webhook {
    pub url: reqwest::Url,
}

/// How rows are written to staged files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SinkFormat {
    Csv,
    Jsonl,
    /// The text format of PostgreSQL's COPY.
    Copy,
}

impl SinkFormat {
    pub(crate) fn extension(self) -> &'static str {
        match self {
            Self::Csv => "csv",
            Self::Jsonl => "jsonl",
            Self::Copy => "copy",
        }
    }
}

impl Sink {
    /// Returns the paths that the job file sets explicitly, each with its key.
    pub(crate) fn paths(&self) -> Vec<(&'static str, &Path)> {
        match &self.target {
            SinkTarget::Files => vec![("sink.path", &self.path)],
            SinkTarget::Postgres(table) => {
                let files = [("sink.password_file", &table.password_file), ("sink.ca_file", &table.ca_file)];
                files.into_iter().filter_map(|(key, path)| Some((key, path.as_deref()?))).collect()
            }
            SinkTarget::Webhook(_) | SinkTarget::Table(_) | SinkTarget::Stdout => Vec::new(),
            SinkTarget::Kafka(target) => target.cluster.paths(["sink.ca_file", "sink.password_file"]),
        }
    }
}

#[derive(Clone, Copy)]
enum SinkKind {
    Files,
    Postgres,
    Webhook,
    Kafka,
    Table,
    Stdout,
}

/// Reads the section. `columns` are the output columns. Sinks without their own directory stage under `checkpoint`.
pub(crate) fn read_sink(section: &mut Section<'_>, columns: &[Column], checkpoint: &Path) -> Sink {
    let kinds = [
        ("files", SinkKind::Files),
        ("postgres", SinkKind::Postgres),
        ("kafka", SinkKind::Kafka),
        ("webhook", SinkKind::Webhook),
        ("register", SinkKind::Table),
        ("stdout", SinkKind::Stdout),
    ];
    let staged = checkpoint.join("output");
    match section.choice("kind", &kinds, None) {
        SinkKind::Files => Sink {
            path: read_path(section, "path"),
            format: section.choice(
                "format",
                &[("csv", SinkFormat::Csv), ("jsonl", SinkFormat::Jsonl)],
                Some(SinkFormat::Csv),
            ),
            target: SinkTarget::Files,
        },
        SinkKind::Postgres => Sink {
            path: staged,
            format: SinkFormat::Copy,
            target: SinkTarget::Postgres(Box::new(read_postgres(section, columns))),
        },
        SinkKind::Webhook => Sink {
            path: staged,
            format: SinkFormat::Jsonl,
            target: SinkTarget::Webhook(read_webhook(section)),
        },
        SinkKind::Table => {
            let key = read_key(section, columns);
            if key.is_empty() {
                section.report("key", "missing: list the columns that identify a row");
            }
            Sink { path: staged, format: SinkFormat::Jsonl, target: SinkTarget::Table(key) }
        }
        SinkKind::Stdout => Sink { path: staged, format: SinkFormat::Jsonl, target: SinkTarget::Stdout },
        SinkKind::Kafka => {
            let target = KafkaTarget {
                cluster: KafkaCluster::read(section),
                topic: read_topic(section),
                key: read_key(section, columns),
            };
            Sink { path: staged, format: SinkFormat::Jsonl, target: SinkTarget::Kafka(Box::new(target)) }
        }
    }
}

fn read_postgres(section: &mut Section<'_>, columns: &[Column]) -> PostgresTable {
    let password_file = section.has("password_file").then(|| read_path(section, "password_file"));
    let mut server = read_postgres_url(section, password_file.is_some());
    let ca_file = section.has("ca_file").then(|| read_path(section, "ca_file"));
    let needs_tls = ca_file.is_some() || server.get_ssl_mode() == SslMode::Require;
    let tls = section.boolean("tls", needs_tls);
    if needs_tls && !tls {
        section.report("tls", "cannot be false with `ca_file`, or with `sslmode=require` in `url`");
    }
    server.ssl_mode(if tls { SslMode::Require } else { SslMode::Disable });
    let table: Vec<String> = section.text("table").split('.').map(str::to_owned).collect();
    if table.len() > 2 || table.iter().any(|name| name.contains('\0') || (table.len() > 1 && name.is_empty()))
    {
        section.report("table", "expected `table` or `schema.table`");
    }
    if matches!(table.last().map(String::as_str), Some("tepui_stream_rows" | "tepui_stream_commit")) {
        section.report("table", "this name is reserved for an internal table of the sink");
    }
    let key = read_key(section, columns);
    PostgresTable {
        server,
        password_file,
        tls,
        ca_file,
        table,
        key,
        create: section.boolean("create", false),
    }
}

fn read_key(section: &mut Section<'_>, columns: &[Column]) -> Vec<String> {
    let key = section.texts("key", MAX_KEY_COLUMNS).unwrap_or_default();
    for (index, name) in key.iter().enumerate() {
        if !columns.iter().any(|column| column.name == *name) {
            let message = format!("unknown column `{name}`{}", expr::available_columns(columns));
            section.report(&format!("key[{index}]"), message);
        }
    }
    key
}

fn read_postgres_url(section: &mut Section<'_>, has_password_file: bool) -> tokio_postgres::Config {
    let text = section.text("url");
    if text.is_empty() {
        return tokio_postgres::Config::new();
    }
    let server = match tokio_postgres::Config::from_str(&text) {
        Ok(server) => server,
        Err(error) => {
            let cause =
                std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
            section.report(
                "url",
                format!("expected `host=… user=… dbname=…` or postgres://user@host/dbname{cause}"),
            );
            return tokio_postgres::Config::new();
        }
    };
    // Require these in the URL: libpq's defaults come from the environment, which differs between agents.
    for (missing, part) in [
        (server.get_hosts().is_empty() && server.get_hostaddrs().is_empty(), "host"),
        (server.get_user().is_none(), "user"),
        (server.get_dbname().is_none(), "database"),
    ] {
        if missing {
            section.report("url", format!("does not specify a {part}"));
        }
    }
    if has_password_file && server.get_password().is_some() {
        section.report("password_file", "cannot be combined with a password in `url`");
    }
    server
}

fn read_webhook(section: &mut Section<'_>) -> Webhook {
    let text = section.text("url");
    let parsed = reqwest::Url::parse(&text).ok();
    match parsed.filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host()) {
        Some(url) => Webhook { url },
        None => {
            if !text.is_empty() {
                section.report("url", "expected a URL that starts with http:// or https://");
            }
            Webhook { url: reqwest::Url::parse("http://localhost").expect("the literal is a valid URL") }
        }
    }
}
