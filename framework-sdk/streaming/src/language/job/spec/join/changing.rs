//! Lookup tables that change: their keys, and the one form in which the driver reads each for all of its joins.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use tepui_job_file::keys::{Key, KeyGroup};

use super::{Join, LookupTable};
use crate::language::digest::hex_sha256;
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::DAY;
use crate::language::job::{
    Job, JobError, KafkaTopic, Notation, Operator, PostgresTable, SchemaRegistry, SslMode,
};
use crate::language::value::Column;

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "Tables that change",
    keys: &[
        Key::duration("wait", Duration::ZERO, Duration::from_secs(3600))
            .default("0s")
            .about("How long input waits before the table is read for it, up to {max}"),
        Key::duration("max_age", Duration::ZERO, DAY)
            .default("0s")
            .about("Input may use a version that was read this long before it arrived, up to {max}"),
    ],
    includes: &[],
};

/// The keys of a table and of its `registry` that only say how to reach a server. A reader notices another server by
/// itself. `url` may also hold a password, whose digest must not be stored.
const ACCESS_KEYS: [&str; 15] = [
    "url",
    "brokers",
    "tls",
    "ca_file",
    "tls_cert_file",
    "tls_cert_secret",
    "tls_key_file",
    "tls_key_secret",
    "user",
    "mechanism",
    "password_file",
    "password_secret",
    "token_file",
    "token_secret",
    "oauth",
];

#[derive(Clone, Debug)]
pub(crate) enum TableKind {
    /// Only the connection and the name are used.
    Postgres(Box<PostgresTable>),
    /// Its columns are those that the table declares.
    Kafka(Box<KafkaTopic>),
}

/// Where the rows of a table in PostgreSQL or Kafka come from, and how fresh they must be.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TableFeed {
    pub(crate) kind: TableKind,
    pub(crate) wait: Duration,
    pub(crate) max_age: Duration,
    declares_key_format: bool,
}

/// A table that changes, as all of its joins see it.
///
/// A join that matches `n` columns of the key takes the first `n` of `keys`, and then `columns`.
#[derive(Clone, Debug)]
pub(crate) struct ChangingTable {
    pub(crate) name: String,
    pub(crate) kind: TableKind,
    /// The whole key. A column has the type of the stream columns that are matched with it, or else its declared one.
    pub(crate) keys: Vec<Column>,
    /// The declared columns, which may repeat columns of the key.
    pub(crate) columns: Vec<Column>,
    /// How long after input was found the read for it may begin.
    pub(crate) wait: Duration,
    /// How much earlier than that it may have begun.
    pub(crate) max_age: Duration,
    pub(crate) declares_key_format: bool,
    pub(crate) null_values: Vec<String>,
    pub(crate) notation: Notation,
    pub(crate) optional_columns: BTreeSet<String>,
    /// A digest of the settings that determine the rows. Stored rows with another one must be read again.
    pub(crate) definition: String,
}

impl TableKind {
    pub(super) fn check(&self, section: &mut Section<'_>, keys: &[String], columns: &[Column]) {
        match self {
            Self::Postgres(server) => {
                if let Some(name) = &server.overlong_name {
                    section.report("table", format!("`{name}` is longer than any name in PostgreSQL"));
                }
            }
            Self::Kafka(topic) => {
                topic.decoding.check_numbers(section, columns, &topic.taken);
                if keys.len() > 1 && topic.decoding.key_format.is_none() {
                    let message = "several columns need a `key_format` such as `json`, for the message's key";
                    section.report("key", message);
                }
            }
        }
    }

    /// Returns the table's name in the plan, which shows no password.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Postgres(server) => server.describe_table(),
            Self::Kafka(topic) => format!("Kafka topic {} ({})", topic.topic, topic.cluster.describe()),
        }
    }

    pub(crate) fn kafka(&self) -> Option<&KafkaTopic> {
        match self {
            Self::Postgres(_) => None,
            Self::Kafka(topic) => Some(topic),
        }
    }

    /// Returns the files and secrets that a reader needs, each with the key that names it as a file.
    fn list_files(&self) -> Vec<(String, &Path)> {
        let mut files = Vec::new();
        match self {
            Self::Postgres(server) => {
                files.extend(server.password_file.as_deref().map(|path| ("password_file".to_owned(), path)));
                files.extend(server.ca_file.as_deref().map(|path| ("ca_file".to_owned(), path)));
            }
            Self::Kafka(topic) => {
                let of_cluster = topic.cluster.list_keyed_files().into_iter();
                files.extend(of_cluster.map(|(key, path)| (key.to_owned(), path)));
                let of_registry = topic.decoding.registry.iter().flat_map(SchemaRegistry::list_files);
                files.extend(of_registry.map(|(key, path)| (format!("registry.{key}"), path)));
            }
        }
        files
    }
}

impl TableFeed {
    pub(super) fn read(section: &mut Section<'_>, kind: TableKind, declares_key_format: bool) -> Self {
        Self {
            kind,
            wait: section.duration("wait"),
            max_age: section.duration("max_age"),
            declares_key_format,
        }
    }
}

impl Job {
    pub(crate) fn joins(&self) -> impl Iterator<Item = &Join> {
        self.operators.iter().filter_map(|operator| match operator {
            Operator::Join(join) => Some(&**join),
            _ => None,
        })
    }

    /// Returns each table that changes and that an operator joins, in the order of their first joins.
    pub(crate) fn list_changing_tables(&self) -> Vec<ChangingTable> {
        let mut tables: Vec<ChangingTable> = Vec::new();
        for Join { table, .. } in self.joins() {
            let Some(feed) = &table.feed else { continue };
            if tables.iter().any(|known| known.name == table.name) {
                continue;
            }

            let keys = self.type_whole_key(table);
            let columns = if table.has_only_key { Vec::new() } else { table.columns.clone() };
            let definition = self.digest_table(&table.name, &keys);
            tables.push(ChangingTable {
                name: table.name.clone(),
                kind: feed.kind.clone(),
                keys,
                columns,
                wait: feed.wait,
                max_age: feed.max_age,
                declares_key_format: feed.declares_key_format,
                null_values: table.null_values.clone(),
                notation: table.notation.clone(),
                optional_columns: table.optional_columns.clone(),
                definition,
            });
        }
        tables
    }

    /// Returns the files and secrets of the tables that are joined, each with the key that names it as a file.
    pub(crate) fn list_table_files(&self) -> Vec<(String, &Path)> {
        let mut files = Vec::new();
        for Join { table, .. } in self.joins() {
            let own = match &table.feed {
                Some(feed) => feed.kind.list_files(),
                None => vec![("path".to_owned(), table.path.as_path())],
            };
            files.extend(own.into_iter().map(|(key, path)| (format!("tables.{}.{key}", table.name), path)));
        }
        files
    }

    pub(crate) fn table_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for ChangingTable { name, kind, .. } in self.list_changing_tables() {
            if matches!(kind, TableKind::Postgres(server) if server.ssl_mode == SslMode::Require) {
                warnings.push(format!(
                    "tables.{name}.url: `sslmode=require` encrypts the connection but does not verify the server; \
                     set `ca_file` or `sslmode=verify-full`"
                ));
            }
        }
        warnings
    }

    /// Refuses joins that read the key of one table as different types, since its rows are stored once.
    pub(crate) fn check_table_keys(&self) -> Result<(), JobError> {
        for join in self.joins().filter(|join| join.table.feed.is_some()) {
            let keys = self.type_whole_key(&join.table);
            let mut pairs = keys.iter().zip(join.matched_columns());
            if let Some((key, column)) = pairs.find(|(key, column)| key.kind != column.kind) {
                let message = format!(
                    "one join matches `{}` with a column of type {}, and another with `{}` of type {}; cast one of \
                     them before its join",
                    key.name, key.kind, column.name, column.kind
                );
                return Err(JobError::single(format!("tables.{}.key", join.table.name), message));
            }
        }
        Ok(())
    }

    fn type_whole_key(&self, table: &LookupTable) -> Vec<Column> {
        let joins = self.joins().filter(|join| join.table.name == table.name);
        let widest = joins.max_by_key(|join| join.further_on.len());
        let mut keys = table.type_keys(widest.into_iter().flat_map(Join::matched_columns).map(|on| on.kind));

        let unmatched = table.list_keys().into_iter().skip(keys.len());
        keys.extend(unmatched.filter_map(|key| Some(table.columns[table.find_column(key)?].clone())));
        keys
    }

    fn digest_table(&self, name: &str, keys: &[Column]) -> String {
        // The text has been parsed before, so this cannot fail.
        let root: toml::Table = toml::from_str(&self.text).unwrap_or_default();
        let section = root.get("tables").and_then(|tables| tables.get(name)?.as_table());
        let mut section = section.cloned().unwrap_or_default();
        section
            .retain(|key, _| !ACCESS_KEYS.contains(&key) && !matches!(key, "wait" | "max_age" | "missing"));
        if let Some(toml::Value::Table(registry)) = section.get_mut("registry") {
            registry.retain(|key, _| !ACCESS_KEYS.contains(&key));
        }

        let types: Vec<String> = keys.iter().map(|key| key.kind.to_string()).collect();
        hex_sha256(format!("{section}\n{}\n{:?}", types.join(","), root.get("zone")).as_bytes())
    }
}
