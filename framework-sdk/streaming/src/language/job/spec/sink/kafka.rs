//! The keys of the Kafka sink.

use std::path::Path;

use tepui_job_file::keys::{Key, KeyGroup};

use super::{MAX_KEY_COLUMNS, Sink, SinkCapability, SinkProperties, SinkSpec, SinkTarget, read_key};
use crate::language::job::parse::section::Section;
use crate::language::job::spec::kafka::{
    COMPRESSIONS, CONNECTION_KEYS, KafkaCluster, KafkaCompression, OutputHeader, headers, read_topic,
};
use crate::language::job::spec::registry::AVRO_OUTPUT_KEYS;
use crate::language::job::{AvroOutput, Guarantee};
use crate::language::value::Column;

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "sink",
    keys: &[
        Key::texts("key", MAX_KEY_COLUMNS).about("Message key: one column as is, several as a JSON array"),
        Key::bytes("max_message_bytes", 1 << 10, 1 << 30)
            .about("A limit in addition to the topic's, {min} to {max}"),
        Key::choice("compression", &COMPRESSIONS)
            .default("none")
            .about("`\"gzip\"`, `\"snappy\"`, `\"lz4\"` or `\"zstd\"`"),
    ],
    includes: &[CONNECTION_KEYS, headers::OUTPUT_KEYS, AVRO_OUTPUT_KEYS],
};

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
    pub headers: Vec<OutputHeader>,
}

impl SinkSpec for KafkaTarget {
    fn properties(&self) -> SinkProperties {
        SinkProperties {
            kind: "kafka",
            guarantee: Guarantee::ExactlyOnce,
            capabilities: &[
                SinkCapability::CommitMarker,
                SinkCapability::SmallBatches,
                SinkCapability::ParsesRows,
                SinkCapability::RowLimits,
            ],
        }
    }

    fn describe(&self, _: &Sink) -> String {
        format!("Kafka topic {}, {}", self.topic, self.cluster.describe())
    }

    fn key(&self) -> &[String] {
        &self.key
    }

    fn paths(&self) -> Vec<(&'static str, &Path)> {
        self.cluster.sink_paths()
    }

    fn secret_paths(&self) -> Vec<&Path> {
        self.cluster.secret_paths()
    }

    fn appends_to(&self, other: &SinkTarget) -> bool {
        let SinkTarget::Kafka(other) = other else { return false };
        self.topic == other.topic && self.cluster.brokers == other.cluster.brokers
    }
}

pub(super) fn read(section: &mut Section<'_>, columns: &[Column], checkpoint: &Path) -> Sink {
    Sink::staged(SinkTarget::Kafka(Box::new(read_kafka(section, columns))), checkpoint)
}

fn read_kafka(section: &mut Section<'_>, columns: &[Column]) -> KafkaTarget {
    let cluster = KafkaCluster::read(section);
    let topic = read_topic(section);
    let key = read_key(section, columns);
    let headers = OutputHeader::read_all(section, columns, &key);
    KafkaTarget {
        avro: AvroOutput::read(section, &topic, &OutputHeader::list_value_columns(&headers, columns), &key),
        headers,
        cluster,
        topic,
        key,
        max_message_bytes: section.has("max_message_bytes").then(|| section.bytes("max_message_bytes")),
        compression: KafkaCompression::read(section),
    }
}
