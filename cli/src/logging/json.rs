//! JSON log format: one object per line, with bounded values and without URL passwords.

use std::fmt;

use serde_json::{Map, Value};
use tepui_proto::text::{escape_control, truncate};
use tepui_workloads::text::redact_urls;
use tracing::Event;
use tracing::field::{Field, Visit};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use super::MAX_FIELDS_BYTES;

pub(super) fn write_event(mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
    let mut fields = JsonFields(Map::new());
    event.record(&mut fields);
    let message = fields.0.remove("message").unwrap_or_else(|| "".into());
    let level = event.metadata().level();
    let target = Value::from(event.metadata().target());
    let fields = Value::from(fields.0);

    writer.write_str(r#"{"timestamp":""#)?;
    SystemTime.format_time(&mut writer)?;
    writeln!(writer, r#"","level":"{level}","target":{target},"message":{message},"fields":{fields}}}"#)
}

struct JsonFields(Map<String, Value>);

impl JsonFields {
    fn insert(&mut self, field: &Field, value: Value) {
        self.0.insert(field.name().to_owned(), value);
    }
}

impl Visit for JsonFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, escape_control(&truncate(&redact_urls(value), MAX_FIELDS_BYTES)).into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value.into());
    }
}
