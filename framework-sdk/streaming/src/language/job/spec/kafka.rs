//! Kafka settings of a job file, shared by source and sink: clusters, credentials and topics.

use std::path::{Path, PathBuf};

use serde::Serialize;

use super::secrets::read_password_path;
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::read_path;

/// Connection settings of a Kafka cluster.
#[derive(Clone, Debug)]
pub struct KafkaCluster {
    /// Comma-separated list of `host:port`.
    pub brokers: String,
    pub tls: bool,
    /// PEM file with the CA certificates to trust. Defaults to the host's and the public web CAs.
    pub ca_file: Option<PathBuf>,
    pub login: Option<KafkaLogin>,
}

/// SASL credentials.
#[derive(Clone, Debug)]
pub struct KafkaLogin {
    pub mechanism: KafkaMechanism,
    pub user: String,
    /// Read on every connect, so the password can be rotated while the job runs.
    pub password_file: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KafkaMechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

/// A source topic, read from its earliest offset or from its end at the time the job first starts.
#[derive(Clone, Debug)]
pub struct KafkaTopic {
    pub cluster: KafkaCluster,
    pub topic: String,
    pub format: MessageFormat,
    /// The message part that each declared column is read from.
    pub taken: Vec<Taken>,
    pub from: Begin,
    pub on_gap: OnGap,
    /// Filter out messages without a value, instead of reading their value columns as null.
    pub skip_tombstones: bool,
}

/// Encoding of a message's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageFormat {
    /// A JSON object whose members are the columns.
    Json,
    /// One CSV record. Its fields map, in order, to the columns that are read from the value.
    Csv,
}

/// The part of a message that a column is read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Taken {
    Value,
    Key,
    Partition,
    Offset,
    Timestamp,
}

/// Start position of a job that has never run. Partitions added later are read from their beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    Earliest,
    Latest,
}

/// What happens if messages were deleted before they were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnGap {
    /// The job fails, naming the missing range.
    Fail,
    /// The range is skipped with a warning.
    Skip,
}

impl KafkaCluster {
    pub(crate) fn read(section: &mut Section<'_>) -> Self {
        let brokers = section.text("brokers");
        let is_address = |text: &str| {
            let parts = text.trim().rsplit_once(':');
            parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p > 0))
        };
        if !brokers.is_empty() && !brokers.split(',').all(is_address) {
            section.report("brokers", "expected `host:port`, or a comma-separated list of them");
        }

        let ca_file = section.has("ca_file").then(|| read_path(section, "ca_file"));
        let tls = section.boolean("tls", ca_file.is_some());
        if ca_file.is_some() && !tls {
            section.report("ca_file", "cannot be combined with `tls = false`");
        }

        let login = section.has("user").then(|| KafkaLogin {
            mechanism: section.choice(
                "mechanism",
                &[
                    ("plain", KafkaMechanism::Plain),
                    ("scram-sha-256", KafkaMechanism::ScramSha256),
                    ("scram-sha-512", KafkaMechanism::ScramSha512),
                ],
                Some(KafkaMechanism::ScramSha512),
            ),
            user: section.text("user"),
            password_file: read_password_path(section).unwrap_or_else(|| read_path(section, "password_file")),
        });
        Self { brokers, tls, ca_file, login }
    }

    /// Returns the configured file paths, each with its key under `source` or `sink`.
    pub(crate) fn paths(&self, [ca_file, password_file]: [&'static str; 2]) -> Vec<(&'static str, &Path)> {
        let ca = self.ca_file.as_deref().map(|path| (ca_file, path));
        let password = self.login.as_ref().map(|login| (password_file, login.password_file.as_path()));
        ca.into_iter().chain(password).collect()
    }
}

impl KafkaTopic {
    /// Reads every setting except the columns.
    pub(crate) fn read(section: &mut Section<'_>) -> Self {
        Self {
            cluster: KafkaCluster::read(section),
            topic: read_topic(section),
            format: section.choice(
                "format",
                &[("json", MessageFormat::Json), ("csv", MessageFormat::Csv)],
                Some(MessageFormat::Json),
            ),
            taken: Vec::new(),
            skip_tombstones: section.boolean("skip_tombstones", false),
            from: section.choice(
                "from",
                &[("earliest", Begin::Earliest), ("latest", Begin::Latest)],
                Some(Begin::Earliest),
            ),
            on_gap: section.choice(
                "on_gap",
                &[("fail", OnGap::Fail), ("skip", OnGap::Skip)],
                Some(OnGap::Fail),
            ),
        }
    }
}

/// Reads a topic name and validates it by Kafka's rules.
pub(crate) fn read_topic(section: &mut Section<'_>) -> String {
    let topic = section.text("topic");
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if topic.len() > 249 || !topic.bytes().all(allowed) || topic == "." || topic == ".." {
        section.report("topic", "must be 1 to 249 characters from a-z, A-Z, 0-9, `.`, `_` and `-`");
    }
    topic
}
