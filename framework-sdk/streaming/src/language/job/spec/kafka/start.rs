//! The key `source.from` of a Kafka source: where a job without a position starts.

use std::collections::BTreeMap;

use tepui_job_file::keys::{Key, KeyGroup, ValueType};
use toml::Value;

use super::{Begin, read_group};
use crate::language::job::parse::section::Section;
use crate::language::time::{format_rfc3339_ms, parse_rfc3339_ms};

const START: ValueType = ValueType::AnyOf(&[ValueType::Choice(&ENDS), ValueType::Text, ValueType::Table]);

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "Kafka source",
    keys: &[
        Key::new("from", START).default("earliest").about(
            "[Where a new job starts](../streaming/kafka.md#where-a-job-starts): `\"earliest\"`, \
             `\"latest\"` (not with `finite`), a time, or a table with one of the next three keys",
        ),
        Key::text("from.time").about("RFC 3339 time with its offset"),
        Key::table("from.offsets").about("First offset by partition, such as `{ 0 = 120, 1 = 98 }`"),
        Key::integer("from.offsets.*", 0, i64::MAX.unsigned_abs()),
        Key::text("from.group").about("Consumer group whose committed offsets are the start"),
        Key::choice("from.otherwise", &ENDS)
            .default_note("an error")
            .about("{choices}, for partitions that `offsets` or `group` lacks"),
    ],
    includes: &[],
};

/// A start inside a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KafkaStart {
    pub point: StartPoint,
    /// The start of a partition for which `point` has no offset. If `None`, that partition must be empty.
    pub otherwise: Option<Begin>,
}

/// What selects the first offset of each partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartPoint {
    /// The first message whose timestamp is at least this, in milliseconds since the Unix epoch.
    Time(i64),
    /// The first offset to read, by partition.
    Offsets(BTreeMap<i32, u64>),
    /// The committed offsets of this consumer group.
    Group(String),
}

impl StartPoint {
    /// Completes "the job reads from …".
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Time(ms) => format_rfc3339_ms(*ms),
            Self::Offsets(_) => "the given offsets".to_owned(),
            Self::Group(group) => format!("the offsets of consumer group {group}"),
        }
    }
}

const ENDS: [(&str, Begin); 2] = [("earliest", Begin::Earliest), ("latest", Begin::Latest)];
const FORMS: &str = "expected \"earliest\", \"latest\", a time such as \"2024-03-01T00:00:00Z\", \
                     or a table with one of `time`, `offsets` and `group`";

/// Reads `from`. A start inside the topic takes precedence over the end that is returned with it.
pub(super) fn read_from(section: &mut Section<'_>) -> (Begin, Option<KafkaStart>) {
    let start = match section.peek("from") {
        Some(Value::Table(_)) => section.section("from", read_start),
        Some(Value::Datetime(_)) => read_time_start(section),
        Some(Value::String(text)) if text.starts_with(|first: char| first.is_ascii_digit()) => {
            read_time_start(section)
        }
        Some(Value::String(_)) | None => return (section.choice("from", &ENDS), None),
        Some(_) => {
            section.reject("from", FORMS);
            None
        }
    };
    (Begin::Earliest, start)
}

fn read_time_start(section: &mut Section<'_>) -> Option<KafkaStart> {
    Some(KafkaStart { point: StartPoint::Time(read_time(section, "from")?), otherwise: None })
}

fn read_start(section: &mut Section<'_>) -> Option<KafkaStart> {
    let given = ["time", "offsets", "group"].into_iter().filter(|key| section.has(key)).count();
    if given != 1 {
        section.report("", FORMS);
    }

    let time = read_time(section, "time").map(StartPoint::Time);
    let offsets = section.has("offsets").then(|| section.section("offsets", read_offsets));
    let group = read_group(section, "group").map(StartPoint::Group);

    let otherwise = section.has("otherwise").then(|| section.choice("otherwise", &ENDS));
    if otherwise.is_some() && time.is_some() {
        section.report("otherwise", "applies only to `offsets` and `group`");
    }

    let point = time.or(offsets.map(StartPoint::Offsets)).or(group)?;
    Some(KafkaStart { point, otherwise })
}

fn read_time(section: &mut Section<'_>, key: &str) -> Option<i64> {
    if let Some(Value::Datetime(_)) = section.peek(key) {
        section.reject(key, "put the time in quotes, such as \"2024-03-01T00:00:00Z\"");
        return None;
    }

    // To Kafka, a negative time means one of the ends of a partition.
    let ms = parse_rfc3339_ms(&section.optional_text(key)?).filter(|ms| *ms >= 0);
    if ms.is_none() {
        section
            .report(key, "expected a time since 1970 with its UTC offset, such as \"2024-03-01T00:00:00Z\"");
    }
    ms
}

fn read_offsets(section: &mut Section<'_>) -> BTreeMap<i32, u64> {
    let mut offsets = BTreeMap::new();
    for key in section.unread_keys() {
        // Only one spelling counts, so that no partition has two offsets.
        match key.parse::<i32>() {
            Ok(partition) if partition >= 0 && partition.to_string() == key => {
                offsets.insert(partition, section.integer(&key));
            }
            _ => section.reject(&key, "expected the number of a partition, as in { 0 = 120, 1 = 98 }"),
        }
    }

    if offsets.is_empty() {
        section.report("", "must list at least one partition, as in { 0 = 120, 1 = 98 }");
    }
    offsets
}
