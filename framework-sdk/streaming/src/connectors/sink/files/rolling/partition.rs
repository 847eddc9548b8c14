//! Partitioner: names the directory of a row in Hive's layout, `name=value/`, so that Spark and DuckDB read it back.

use crate::language::job::{Job, Rolling};
use crate::language::value::Value;

/// Stands for null, and for empty text, since Spark refuses to read a directory without a value.
const NULL_VALUE: &str = "__HIVE_DEFAULT_PARTITION__";
/// The limit of common file systems.
const MAX_NAME_BYTES: usize = 255;
/// S3's limit for a key, less the name of a file.
const MAX_PATH_BYTES: usize = 980;
/// The partition of the rows that have no directory, because its name would be too long.
pub(super) const OVERLONG: &str = "/";

/// Names the directories of one job's rows.
#[derive(Clone, Debug)]
pub(crate) struct Partitioner {
    /// The name of each partition column, and its index in a row.
    columns: Vec<(String, usize)>,
    max_path_bytes: usize,
}

impl Partitioner {
    pub(crate) fn new(job: &Job, rolling: &Rolling) -> Self {
        let output = job.output_columns();
        let find =
            |name: &String| Some((name.clone(), output.iter().position(|column| column.name == *name)?));
        let prefix_bytes = if job.sink.bucket.is_some() { job.sink.path.as_os_str().len() } else { 0 };
        Self {
            columns: rolling.partition_by.iter().filter_map(find).collect(),
            max_path_bytes: MAX_PATH_BYTES.saturating_sub(prefix_bytes),
        }
    }

    /// Sets `path` to the row's directory, in which each level ends with `/`, or to [`OVERLONG`]. Returns the number of
    /// empty texts that stand there as null.
    pub(super) fn write_path(&self, row: &[Value], path: &mut String) -> u64 {
        path.clear();
        let mut empty_values = 0;
        for (name, index) in &self.columns {
            let start = path.len();
            path.push_str(name);
            path.push('=');

            let text = row[*index].to_text();
            if text.is_empty() {
                empty_values += u64::from(!row[*index].is_null());
                path.push_str(NULL_VALUE);
            } else {
                escape(&text, path);
            }

            if path.len() - start > MAX_NAME_BYTES || path.len() >= self.max_path_bytes {
                OVERLONG.clone_into(path);
                return 0;
            }
            path.push('/');
        }
        empty_values
    }
}

/// Appends `text` with `%XX` for special ASCII characters. Others stay as they are: Spark would decode the bytes of
/// their UTF-8 one by one.
fn escape(text: &str, path: &mut String) {
    // Readers compare with their spellings of null before they unescape.
    let looks_null = text == NULL_VALUE || text.eq_ignore_ascii_case("null");
    for (at, character) in text.char_indices() {
        let is_special = character.is_ascii_control() || "\"#%'*/:<=>?[\\]^{|}".contains(character);
        if is_special || (looks_null && at == 0) {
            path.push('%');
            path.push_str(&hex::encode_upper([character as u8]));
        } else {
            path.push(character);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path_of(values: &[Value]) -> (String, u64) {
        let columns = (0..values.len()).map(|index| ("k".to_owned(), index)).collect();
        let mut path = "old".to_owned();
        let empty_values =
            Partitioner { columns, max_path_bytes: MAX_PATH_BYTES }.write_path(values, &mut path);
        (path, empty_values)
    }

    #[test]
    fn a_value_stays_one_directory_and_keeps_its_meaning() {
        for (text, expected) in [
            ("a b+é,~", "a b+é,~"),
            ("../x", "..%2Fx"),
            ("..", ".."),
            ("50%=a:b\\*", "50%25%3Da%3Ab%5C%2A"),
            ("\0\n", "%00%0A"),
            ("Null", "%4Eull"),
            (NULL_VALUE, "%5F_HIVE_DEFAULT_PARTITION__"),
        ] {
            assert_eq!(path_of(&[Value::Text(text.into())]), (format!("k={expected}/"), 0));
        }

        let null = format!("k={NULL_VALUE}/");
        let row = [Value::Null, Value::Text(String::new()), Value::Int(-1)];
        assert_eq!(path_of(&row), (format!("{null}{null}k=-1/"), 1));
    }

    #[test]
    fn names_are_measured_after_escaping() {
        let is_overlong = |text: String, levels| path_of(&vec![Value::Text(text); levels]).0 == OVERLONG;
        assert!(!is_overlong("a".repeat(253), 3));
        assert!(is_overlong("a".repeat(254), 1) && is_overlong("/".repeat(85), 1));
        assert!(is_overlong("a".repeat(253), 4));
    }
}
