//! Tests of the readers, with schemas that need no registry, and of their keys in a job file.

mod avro;
mod debezium;
mod protobuf;
mod settings;

use super::MessageFuzzer;
use crate::language::job::Job;
use crate::language::value::Value;

fn parse_job(source: &str, rest: &str) -> Result<Job, String> {
    let sink = if rest.contains("[sink]") { "" } else { "sink.kind = 'stdout'" };
    Job::from_toml_str(&format!(
        "name = 'a'\ncheckpoint.path = '/c'\n{sink}\n[source]\nkind = 'kafka'\nbrokers = '127.0.0.1:1'\ntopic = 't'\n{source}\n{rest}"
    ))
    .map_err(|error| error.to_string())
}

/// Returns a reader of `format`, whose schema has the ID 1. `columns` has entries such as `a:int` or `a:int:scale=2`.
fn create_reader(format: &str, keys: &str, columns: &str, schema: &str) -> MessageFuzzer {
    let declare = |column: &str| {
        let mut parts = column.splitn(3, ':');
        let name = parts.next().unwrap();
        let kind = parts.next().unwrap_or("text");
        let more = parts.next().map(|more| format!(", {more}")).unwrap_or_default();
        format!("{{ name = '{name}', type = '{kind}'{more} }}")
    };
    let columns = columns.split_whitespace().map(declare).collect::<Vec<_>>().join(", ");
    let registry =
        if matches!(format, "avro" | "protobuf") { "registry.url = 'http://127.0.0.1:1'" } else { "" };
    let job =
        parse_job(&format!("format = '{format}'\n{registry}\n{keys}\ncolumns = [{columns}]"), "").unwrap();
    MessageFuzzer::new(&job, schema).unwrap()
}

/// Returns a row as its values between bars, with `-` for null, or else the error.
fn read(reader: &MessageFuzzer, key: Option<&[u8]>, value: Option<&[u8]>) -> String {
    let show = |value: &Value| if value.is_null() { "-".to_owned() } else { value.to_text().into_owned() };
    match reader.decode(key, value) {
        Ok(values) => values.iter().map(show).collect::<Vec<_>>().join("|"),
        Err(error) => error,
    }
}

#[track_caller]
fn assert_has(text: &str, expected: &str) {
    assert!(text.contains(expected), "`{expected}` is not in: {text}");
}
