//! The `[sink]` section of a job file: its types and validation.
//!
//! Every sink first stages its output as files. The kind determines where a committed batch is published from there.

mod rolling;
mod ssl_mode;

use std::path::{Path, PathBuf};
use std::str::FromStr as _;

use serde::{Deserialize, Serialize};

use super::bucket::{BucketAccess, BucketUse, read_files_path};
use super::kafka::{KafkaCluster, KafkaCompression, read_topic};
use super::registry::AvroOutput;
use super::secrets::{read_password_path, sink_password_key};
use crate::language::job::expr;
use crate::language::job::parse::section::Section;
use crate::language::value::{Column, Type};

pub use rolling::Rolling;
use rolling::read_rolling;
pub use ssl_mode::SslMode;
use ssl_mode::{read_tls, split_tls_parameters};

const MAX_KEY_COLUMNS: usize = 32;
/// PostgreSQL truncates longer identifiers, so that two names could mean the same table or column.
const MAX_IDENTIFIER_BYTES: usize = 63;

/// Where output goes once its batch is committed.
#[derive(Clone, Debug)]
pub struct Sink {
    /// Directory or S3 URI in which output is staged. The file sink also publishes there.
    pub path: PathBuf,
    pub format: SinkFormat,
    pub target: SinkTarget,
    /// Compression of published files. For Parquet, the codec of the pages.
    pub compression: SinkCompression,
    /// Escape CSV and TSV fields that a spreadsheet would evaluate as formulas.
    pub escape_formulas: bool,
    /// Set if the file sink writes to S3.
    pub bucket: Option<BucketAccess>,
    /// Set if the file sink partitions or rolls its files. Otherwise each batch gets a directory.
    pub rolling: Option<Rolling>,
}

/// Compression of the file sink's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SinkCompression {
    #[default]
    None,
    Gzip,
    Zstd,
}

impl SinkCompression {
    /// Returns what follows the extension of a text file.
    fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Gzip => ".gz",
            Self::Zstd => ".zst",
        }
    }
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

/// A Kafka topic that receives rows as JSON or Avro, one transaction per batch.
#[derive(Clone, Debug)]
pub struct KafkaTarget {
    pub cluster: KafkaCluster,
    pub topic: String,
    /// Columns that form the message key: a single value as is, several as a JSON array.
    pub key: Vec<String>,
    /// Size limit of a message, in addition to the topic's own.
    pub max_message_bytes: Option<u64>,
    pub compression: KafkaCompression,
    /// `None` if rows are written as JSON.
    pub avro: Option<AvroOutput>,
}

/// A PostgreSQL table and its connection settings.
#[derive(Clone, Debug)]
pub struct PostgresTable {
    pub server: tokio_postgres::Config,
    /// Read on every connect, so the password can be rotated while the job runs.
    pub password_file: Option<PathBuf>,
    /// Whether `ssl_mode` requires TLS.
    pub tls: bool,
    pub ssl_mode: SslMode,
    /// PEM file with the CA certificates to trust. Defaults to the host's and the public web CAs.
    pub ca_file: Option<PathBuf>,
    /// The table name, optionally preceded by the schema.
    pub table: Vec<String>,
    /// Upsert key: a later row with the same key replaces the earlier one. If empty, rows are appended.
    pub key: Vec<String>,
    /// A `bool` column that is not written. Where it is true, the row with the same key is deleted.
    pub delete_when: Option<String>,
    /// Create the table if it does not exist.
    pub create: bool,
    /// The first schema, table or column name that the server would truncate.
    pub overlong_name: Option<String>,
}

/// A URL that receives each part of a batch as JSON lines.
#[derive(Clone, Debug)]
pub struct Webhook {
    pub url: reqwest::Url,
    /// The password of the URL's user, for Basic authentication. Read for every request.
    pub password_file: Option<PathBuf>,
}

/// How rows are written to staged files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SinkFormat {
    Csv,
    Jsonl,
    /// The text format of PostgreSQL's COPY.
    Copy,
    Tsv,
    Parquet,
    /// The value of the only column, one per line.
    Lines,
}

impl SinkFormat {
    /// Returns the extension with the suffix of the compression. Parquet compresses its pages, not the file.
    pub(crate) fn full_extension(self, compression: SinkCompression) -> String {
        let suffix = if self == Self::Parquet { "" } else { compression.suffix() };
        format!("{}{suffix}", self.extension())
    }

    pub(crate) fn extension(self) -> &'static str {
        match self {
            Self::Csv => "csv",
            Self::Jsonl => "jsonl",
            Self::Copy => "copy",
            Self::Tsv => "tsv",
            Self::Parquet => "parquet",
            Self::Lines => "txt",
        }
    }
}

impl Sink {
    /// Returns warnings about settings that do not do what they seem to.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.new_job_error());
        if matches!(&self.target, SinkTarget::Postgres(table) if table.ssl_mode == SslMode::Require) {
            let warning = "sink.url: `sslmode=require` encrypts the connection but does not verify the server; \
                           set `sink.ca_file` or `sslmode=verify-full`";
            warnings.push(warning.to_owned());
        }
        warnings
    }

    /// Returns why a new job cannot use this sink. A job begun by release 0.1.0 may still resume with it.
    pub(crate) fn new_job_error(&self) -> Option<String> {
        let SinkTarget::Postgres(table) = &self.target else { return None };
        let name = table.overlong_name.as_ref()?;
        Some(format!(
            "sink.table: `{name}` exceeds PostgreSQL's limit of {MAX_IDENTIFIER_BYTES} bytes; use a shorter name"
        ))
    }

    /// Returns the paths that the job file sets explicitly, each with its key.
    pub(crate) fn paths(&self) -> Vec<(&'static str, &Path)> {
        match &self.target {
            SinkTarget::Files => match &self.bucket {
                Some(bucket) => bucket.config.paths(),
                None => vec![("sink.path", &self.path)],
            },
            SinkTarget::Postgres(table) => {
                let files = [("sink.password_file", &table.password_file), ("sink.ca_file", &table.ca_file)];
                files.into_iter().filter_map(|(key, path)| Some((key, path.as_deref()?))).collect()
            }
            SinkTarget::Webhook(webhook) => {
                Vec::from_iter(webhook.password_file.as_deref().map(|path| ("sink.password_file", path)))
            }
            SinkTarget::Table(_) | SinkTarget::Stdout => Vec::new(),
            SinkTarget::Kafka(target) => target.cluster.sink_paths(),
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
    let target = match section.choice("kind", &kinds, None) {
        SinkKind::Files => return read_files(section, columns),
        SinkKind::Postgres => SinkTarget::Postgres(Box::new(read_postgres(section, columns))),
        SinkKind::Webhook => SinkTarget::Webhook(read_webhook(section)),
        SinkKind::Table => {
            let key = read_key(section, columns);
            if key.is_empty() {
                section.report("key", "missing: list the columns that identify a row");
            }
            SinkTarget::Table(key)
        }
        SinkKind::Stdout => SinkTarget::Stdout,
        SinkKind::Kafka => SinkTarget::Kafka(Box::new(read_kafka(section, columns))),
    };

    Sink {
        path: checkpoint.join("output"),
        format: if matches!(target, SinkTarget::Postgres(_)) { SinkFormat::Copy } else { SinkFormat::Jsonl },
        target,
        compression: SinkCompression::None,
        escape_formulas: false,
        bucket: None,
        rolling: None,
    }
}

fn read_kafka(section: &mut Section<'_>, columns: &[Column]) -> KafkaTarget {
    let cluster = KafkaCluster::read(section);
    let topic = read_topic(section);
    let key = read_key(section, columns);
    KafkaTarget {
        avro: AvroOutput::read(section, &topic, columns, &key),
        cluster,
        topic,
        key,
        max_message_bytes: section
            .has("max_message_bytes")
            .then(|| section.bytes("max_message_bytes", 1 << 20, 1 << 10, 1 << 30)),
        compression: KafkaCompression::read(section),
    }
}

fn read_files(section: &mut Section<'_>, columns: &[Column]) -> Sink {
    let (path, bucket) = read_files_path(section, BucketUse::Sink);
    let formats = [
        ("csv", SinkFormat::Csv),
        ("tsv", SinkFormat::Tsv),
        ("jsonl", SinkFormat::Jsonl),
        ("lines", SinkFormat::Lines),
        ("parquet", SinkFormat::Parquet),
    ];
    let format = section.choice("format", &formats, Some(SinkFormat::Csv));
    let rolling = read_rolling(section, columns);
    let count =
        columns.len().saturating_sub(rolling.as_ref().map_or(0, |rolling| rolling.partition_by.len()));
    if format == SinkFormat::Lines && count > 1 {
        section.report(
            "format",
            format!("`lines` writes one column, but the output has {count}; select one with `project`"),
        );
    }

    let codecs =
        [("none", SinkCompression::None), ("gzip", SinkCompression::Gzip), ("zstd", SinkCompression::Zstd)];
    let default = if format == SinkFormat::Parquet { SinkCompression::Zstd } else { SinkCompression::None };
    let compression = section.choice("compression", &codecs, Some(default));

    let escape_formulas = section.boolean("escape_formulas", false);
    if escape_formulas && !matches!(format, SinkFormat::Csv | SinkFormat::Tsv) {
        section.report("escape_formulas", "applies only to the formats `csv` and `tsv`");
    }
    Sink { path, format, target: SinkTarget::Files, compression, escape_formulas, bucket, rolling }
}

fn read_postgres(section: &mut Section<'_>, columns: &[Column]) -> PostgresTable {
    let password_file = read_password_path(section);
    let (url, parameters) = split_tls_parameters(&section.text("url"));
    let mut server = parse_postgres_url(section, &url, password_file.as_deref());
    let (ssl_mode, ca_file) = read_tls(section, parameters);
    server.ssl_mode(ssl_mode.attempts().0);

    let table: Vec<String> = section.text("table").split('.').map(str::to_owned).collect();
    if table.len() > 2 || table.iter().any(|name| name.contains('\0') || (table.len() > 1 && name.is_empty()))
    {
        section.report("table", "expected `table` or `schema.table`");
    }
    if matches!(table.last().map(String::as_str), Some("tepui_stream_rows" | "tepui_stream_commit")) {
        section.report("table", "this name is reserved for an internal table of the sink");
    }

    let mut names = table.iter().chain(columns.iter().map(|column| &column.name));
    let overlong_name = names.find(|name| name.len() > MAX_IDENTIFIER_BYTES).cloned();
    let key = read_key(section, columns);
    let delete_when = read_delete_when(section, columns, &key);
    PostgresTable {
        server,
        password_file,
        tls: ssl_mode.requires_tls(),
        ssl_mode,
        overlong_name,
        ca_file,
        table,
        key,
        delete_when,
        create: section.boolean("create", false),
    }
}

fn read_delete_when(section: &mut Section<'_>, columns: &[Column], key: &[String]) -> Option<String> {
    let name = section.optional_text("delete_when")?;
    let problem = match columns.iter().find(|column| column.name == name) {
        None => format!("unknown column `{name}`{}", expr::available_columns(columns)),
        Some(Column { kind, .. }) if *kind != Type::Bool => {
            format!("column `{name}` is {kind}, not bool; compute a condition with `map`")
        }
        Some(_) if key.is_empty() => {
            "needs `sink.key`, the columns that identify the row to delete".to_owned()
        }
        Some(_) if key.contains(&name) => {
            format!("column `{name}` is not written, so remove it from `sink.key`")
        }
        Some(_) => return Some(name),
    };
    section.report("delete_when", problem);
    None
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

fn parse_postgres_url(
    section: &mut Section<'_>,
    text: &str,
    password_file: Option<&Path>,
) -> tokio_postgres::Config {
    if text.is_empty() {
        return tokio_postgres::Config::new();
    }

    let server = match tokio_postgres::Config::from_str(text) {
        Ok(server) => server,
        Err(error) => {
            // The cause may quote a part of a password that lacks its quotes or escapes.
            let has_password = text.contains("password")
                || text.rsplit_once('@').is_some_and(|(login, _)| login.matches(':').count() > 1);
            let cause = match std::error::Error::source(&error) {
                _ if has_password => "; check the options, and the quoting of the password".to_owned(),
                cause => cause.map(|cause| format!(": {cause}")).unwrap_or_default(),
            };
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
    if let Some(path) = password_file
        && server.get_password().is_some()
    {
        section.report(
            sink_password_key(path).trim_start_matches("sink."),
            "cannot be combined with a password in `url`",
        );
    }
    server
}

fn read_webhook(section: &mut Section<'_>) -> Webhook {
    let text = section.text("url");
    let password_file = read_password_path(section);
    let parsed = reqwest::Url::parse(&text).ok();
    match parsed.filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host()) {
        Some(url) => {
            if password_file.is_some() && (url.username().is_empty() || url.password().is_some()) {
                section.report("url", "with a separate password, expected the form https://user@host/path");
            }
            Webhook { url, password_file }
        }
        None => {
            if !text.is_empty() {
                section.report("url", "expected a URL that starts with http:// or https://");
            }
            Webhook {
                url: reqwest::Url::parse("http://localhost").expect("the literal is a valid URL"),
                password_file,
            }
        }
    }
}
