//! The formats of a Kafka message's key, among them the numbers that the serializers of Kafka's Java client write.

use serde::{Deserialize, Serialize};

use super::MessageFormat;

/// A value of `key_format`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyFormat {
    Text,
    Record(MessageFormat),
    Number(NumberFormat),
}

/// A big-endian number, named after its Java serializer. A job's signature stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NumberFormat {
    Short,
    Integer,
    Long,
    Float,
    Double,
}

impl KeyFormat {
    pub(crate) const OF_SOURCE: [(&str, Self); 10] = [
        ("text", Self::Text),
        ("json", Self::Record(MessageFormat::Json)),
        ("avro", Self::Record(MessageFormat::Avro)),
        ("protobuf", Self::Record(MessageFormat::Protobuf)),
        ("json_schema", Self::Record(MessageFormat::JsonSchema)),
        ("short", Self::Number(NumberFormat::Short)),
        ("integer", Self::Number(NumberFormat::Integer)),
        ("long", Self::Number(NumberFormat::Long)),
        ("float", Self::Number(NumberFormat::Float)),
        ("double", Self::Number(NumberFormat::Double)),
    ];

    /// A sink writes no other record than Avro.
    pub(crate) const OF_SINK: [(&str, Self); 7] = {
        let [text, _, avro, _, _, short, integer, long, float, double] = Self::OF_SOURCE;
        [text, avro, short, integer, long, float, double]
    };

    pub(crate) fn to_record(self) -> Option<MessageFormat> {
        if let Self::Record(format) = self { Some(format) } else { None }
    }

    pub(crate) fn to_number(self) -> Option<NumberFormat> {
        if let Self::Number(format) = self { Some(format) } else { None }
    }
}

impl NumberFormat {
    /// Returns the name in a job file.
    pub(crate) fn name(self) -> &'static str {
        let found = KeyFormat::OF_SOURCE.iter().find(|(_, format)| *format == KeyFormat::Number(self));
        found.map_or("", |(name, _)| name)
    }

    /// Returns the values of `key_format` that may read `key`, if it is no text.
    pub(crate) fn suggest(key: &[u8]) -> Option<&'static str> {
        let is_text = str::from_utf8(key).is_ok_and(|text| !text.contains(char::is_control));
        match key.len() {
            _ if is_text => None,
            2 => Some("`short`"),
            4 => Some("`integer` or `float`"),
            8 => Some("`long` or `double`"),
            _ => None,
        }
    }

    /// Returns a key as a JSON number, unless it has another length or is not finite.
    pub(crate) fn decode(self, key: &[u8]) -> Option<String> {
        match self {
            Self::Short => Some(i16::from_be_bytes(key.try_into().ok()?).to_string()),
            Self::Integer => Some(i32::from_be_bytes(key.try_into().ok()?).to_string()),
            Self::Long => Some(i64::from_be_bytes(key.try_into().ok()?).to_string()),
            Self::Float => {
                let number = f32::from_be_bytes(key.try_into().ok()?);
                number.is_finite().then(|| format!("{number:?}"))
            }
            Self::Double => {
                let number = f64::from_be_bytes(key.try_into().ok()?);
                number.is_finite().then(|| format!("{number:?}"))
            }
        }
    }

    /// Returns a JSON number as a key, unless it is out of range.
    pub(crate) fn encode(self, json: &str) -> Option<Vec<u8>> {
        Some(match self {
            Self::Short => json.parse::<i16>().ok()?.to_be_bytes().into(),
            Self::Integer => json.parse::<i32>().ok()?.to_be_bytes().into(),
            Self::Long => json.parse::<i64>().ok()?.to_be_bytes().into(),
            Self::Float => json.parse::<f32>().ok().filter(|number| number.is_finite())?.to_be_bytes().into(),
            Self::Double => json.parse::<f64>().ok()?.to_be_bytes().into(),
        })
    }
}
