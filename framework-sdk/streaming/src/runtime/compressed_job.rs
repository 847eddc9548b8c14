//! The form in which a large job file fits in an environment variable.
//!
//! Its long lists move into the key `compressed`, as TOML in Zstandard and base64. The rest stays plain TOML, in which
//! the masters redact the credentials of URLs. A release that does not know the key refuses the job. The masters store
//! this form.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use toml::{Table, Value};

use crate::language::job::MAX_TEXT_BYTES;

/// A file of up to this size stays as it is, so that every release reads it.
const MAX_PLAIN_BYTES: usize = 48 * 1024;
const KEY: &str = "compressed";
const LEVEL: i32 = 9;
/// The keys that move, besides `source.columns`. None of them holds a credential.
const LONG_KEYS: [&str; 4] = ["operators", "deduplicate", "aggregate", "order"];

/// Returns the compressed form of a valid job file, which has no comments. Returns `None` if the file needs none.
pub(super) fn compress(text: &str) -> Option<String> {
    if text.len() <= MAX_PLAIN_BYTES {
        return None;
    }

    let mut job: Table = toml::from_str(text).ok()?;
    let mut lists: Table =
        LONG_KEYS.into_iter().filter_map(|key| Some((key.to_owned(), job.remove(key)?))).collect();
    if let Some(columns) = job.get_mut("source")?.as_table_mut()?.remove("columns") {
        lists.insert("columns".to_owned(), columns);
    }

    let bytes = zstd::bulk::compress(toml::to_string(&lists).ok()?.as_bytes(), LEVEL).ok()?;
    job.insert(KEY.to_owned(), STANDARD_NO_PAD.encode(bytes).into());
    toml::to_string(&job).ok()
}

/// Reverses [`compress`]. Any other text is returned as it is.
pub(super) fn expand(text: String) -> anyhow::Result<String> {
    let mut job: Table = toml::from_str(&text).unwrap_or_default();
    let Some(Value::String(encoded)) = job.remove(KEY) else { return Ok(text) };

    let bytes = zstd::bulk::decompress(&STANDARD_NO_PAD.decode(encoded)?, MAX_TEXT_BYTES)?;
    let mut lists: Table = toml::from_str(str::from_utf8(&bytes)?)?;
    if let Some(columns) = lists.remove("columns") {
        let source = job.get_mut("source").and_then(Value::as_table_mut).context("the job has no source")?;
        source.insert("columns".to_owned(), columns);
    }

    job.extend(lists);
    Ok(toml::to_string(&job)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::Job;

    #[test]
    fn the_stored_form_is_read() {
        let stored = include_str!("../../../../tests/fixtures/compressed-job-1/job.txt");
        let job = Job::from_toml_str(&expand(stored.to_owned()).unwrap()).unwrap();
        let names: Vec<String> = job.output_columns().into_iter().map(|column| column.name).collect();
        assert_eq!(names, ["n", "twice"]);

        assert!(Job::from_toml_str(stored).unwrap_err().to_string().contains("compressed: unknown key"));
    }

    #[test]
    fn the_expanded_size_is_bounded() {
        let bytes = zstd::bulk::compress(" ".repeat(MAX_TEXT_BYTES + 1).as_bytes(), LEVEL).unwrap();
        assert!(expand(format!("{KEY} = '{}'", STANDARD_NO_PAD.encode(bytes))).is_err());
    }
}
