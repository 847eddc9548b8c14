//! Semantic types: what a number, a string or bytes stand for. Avro and Kafka Connect call them logical types.

use serde::Serialize;
use tepui_job_file::keys::{Key, KeyGroup};

use crate::language::job::parse::section::Section;

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "Schemas",
    keys: &[
        Key::integer("columns[].scale", 0, 1000)
            .about("The field is an unscaled decimal in bytes or Base64, with this many places"),
        Key::choice("columns[].semantic_type", &NAMES)
            .about("Debezium's type of a field that has none: {choices}"),
    ],
    includes: &[],
};

/// The meaning of an encoded value. A number of digits is the precision of a second: 3 for milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum SemanticType {
    /// Days since 1970.
    Date,
    /// A date as text, followed by `Z`.
    IsoDate,
    TimeOfDay(u32),
    Timestamp(u32),
    /// A date and time without a zone, counted as if it were in UTC.
    LocalTimestamp(u32),
    /// RFC 3339 text.
    ZonedTimestamp,
    Duration(u32),
    /// Avro's months, days and milliseconds.
    CalendarDuration,
    /// An unscaled integer in big-endian two's complement, with this scale.
    Decimal(i32),
    /// A record of such an integer, `value`, and its `scale`.
    VariableDecimal,
    /// Avro's `big-decimal`: the same two in bytes.
    BigDecimal,
    Uuid,
    /// JSON text in a string.
    Json,
    /// Bytes, which JSON has in Base64.
    Bytes,
    /// A bit string of this length, as a little-endian number.
    Bits(u32),
    /// Text that means what it says.
    Text,
}

/// Debezium's names, without their packages.
const NAMES: [(&str, SemanticType); 15] = [
    ("Date", SemanticType::Date),
    ("IsoDate", SemanticType::IsoDate),
    ("Time", SemanticType::TimeOfDay(3)),
    ("MicroTime", SemanticType::TimeOfDay(6)),
    ("NanoTime", SemanticType::TimeOfDay(9)),
    ("Timestamp", SemanticType::LocalTimestamp(3)),
    ("MicroTimestamp", SemanticType::LocalTimestamp(6)),
    ("NanoTimestamp", SemanticType::LocalTimestamp(9)),
    ("ZonedTimestamp", SemanticType::ZonedTimestamp),
    ("IsoTimestamp", SemanticType::ZonedTimestamp),
    ("MicroDuration", SemanticType::Duration(6)),
    ("VariableScaleDecimal", SemanticType::VariableDecimal),
    ("Json", SemanticType::Json),
    ("Bytes", SemanticType::Bytes),
    ("String", SemanticType::Text),
];

impl SemanticType {
    /// Returns the type of a Kafka Connect schema with this name. `scale` is that parameter, or else `length`.
    pub(crate) fn from_connect(name: &str, scale: Option<&str>) -> Option<Self> {
        match name.rsplit_once('.')? {
            ("org.apache.kafka.connect.data", "Decimal") => scale?.parse().ok().map(Self::Decimal),
            ("io.debezium.data", "Bits") => scale?.parse().ok().map(Self::Bits),
            ("org.apache.kafka.connect.data" | "io.debezium.time" | "io.debezium.data", name) => {
                NAMES.iter().find(|(known, _)| *known == name).map(|(_, found)| *found)
            }
            _ => None,
        }
    }

    /// Returns whether values are encoded as a number of days, or of fractions of a second.
    pub(crate) fn is_count(self) -> bool {
        matches!(
            self,
            Self::Date
                | Self::TimeOfDay(_)
                | Self::Timestamp(_)
                | Self::LocalTimestamp(_)
                | Self::Duration(_)
        )
    }

    /// Reads a column's `semantic_type` or `scale`.
    pub(super) fn read(section: &mut Section<'_>) -> Option<Self> {
        let named = section.has("semantic_type").then(|| section.choice("semantic_type", &NAMES));
        if !section.has("scale") {
            return named;
        }

        if named.is_some() {
            section.report("scale", "cannot be combined with `semantic_type`");
        }
        i32::try_from(section.integer("scale")).ok().map(Self::Decimal)
    }
}
