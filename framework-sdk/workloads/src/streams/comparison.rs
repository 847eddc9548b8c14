//! The comparison of a stream file with the stream of its name on the cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tepui_proto::redact::{REDACTED, Redact};
use tepui_streaming::submit::{is_publish_only, job_text_of};
use toml::{Table, Value};

use super::submission::{PreparedStream, Replacement, StreamSource, prepare};
use crate::error::Result;
use crate::requester::Requester;
use crate::{api, drivers};

/// What a submission would change.
#[derive(Serialize)]
pub struct StreamComparison {
    pub name: String,
    pub role: String,
    pub exists: bool,
    /// `stopped`, `finished`, `failed` or `killed`, if the stream no longer runs.
    pub ended: Option<String>,
    /// The keys whose values differ.
    pub changes: Vec<String>,
    /// Whether the file has a password, which only the masters can compare.
    #[serde(skip)]
    pub has_password: bool,
}

/// Makes all checks of a submission, and uploads its files. Changes no stream.
pub async fn compare(
    requester: &Requester,
    source: StreamSource<'_>,
    replacement: Replacement,
) -> Result<StreamComparison> {
    let PreparedStream { job, spec, previous, .. } =
        Box::pin(prepare(requester, source, replacement)).await?;
    let user = spec.command.as_ref().and_then(|command| command.user.as_deref());
    api::ensure_may_submit(&requester.client, spec.role(), user).await?;

    let ended = match &previous.spec {
        Some(stored) if is_publish_only(stored) => Some("stopped".to_owned()),
        Some(_) if drivers::is_terminal(&previous) => Some(drivers::state_name(&previous).to_lowercase()),
        _ => None,
    };

    let text = job_text_of(&spec.to_redacted()).unwrap_or_default();
    let stored = previous.spec.as_ref().and_then(job_text_of);
    Ok(StreamComparison {
        name: job.name,
        role: spec.role().to_owned(),
        exists: stored.is_some(),
        ended,
        changes: stored.map(|stored| list_changed_keys(&stored, &text)).unwrap_or_default(),
        has_password: text.contains(REDACTED),
    })
}

fn list_changed_keys(before: &str, after: &str) -> Vec<String> {
    let [before, after] = [before, after].map(|text| {
        let mut table: Table = text.parse().unwrap_or_default();
        let uploads = take_upload_paths(&mut table);

        let mut values = BTreeMap::new();
        for (key, value) in table {
            flatten(key, value, &uploads, &mut values);
        }
        values
    });

    let changed = before.keys().chain(after.keys()).filter(|key| before.get(*key) != after.get(*key));
    let keys: BTreeSet<_> = changed.filter_map(|key| key.split('[').next()).collect();
    keys.into_iter().map(str::to_owned).collect()
}

/// Returns the names of the uploads by their paths on the submitter's host, which differ between checkouts.
fn take_upload_paths(table: &mut Table) -> BTreeMap<String, Value> {
    let mut names = BTreeMap::new();
    let artifacts = table.get_mut("artifacts").and_then(Value::as_array_mut).into_iter().flatten();
    for artifact in artifacts.filter_map(Value::as_table_mut) {
        if let Some(Value::Array(paths)) = artifact.remove("paths")
            && let Some(name) = artifact.get("name")
        {
            names.extend(paths.iter().filter_map(Value::as_str).map(|path| (path.to_owned(), name.clone())));
        }
    }
    names
}

fn flatten(
    key: String,
    value: Value,
    uploads: &BTreeMap<String, Value>,
    values: &mut BTreeMap<String, String>,
) {
    match value {
        Value::Table(table) if !table.is_empty() => {
            for (name, inner) in table {
                flatten(format!("{key}.{name}"), inner, uploads, values);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (index, item) in items.into_iter().enumerate() {
                flatten(format!("{key}[{index}]"), item, uploads, values);
            }
        }
        value => {
            let upload = value.as_str().and_then(|path| uploads.get(path));
            values.insert(key, upload.unwrap_or(&value).to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_place_of_a_checkout_matters_only_for_paths_that_are_not_uploaded() {
        let text = "tables.t.path = '/a/t.csv'\nsink.path = '/a/out'\n\
                    artifacts = [{ name = 't.csv', sha256 = '1', paths = ['/a/t.csv'] }]";
        assert!(list_changed_keys(text, &format!("# A comment.\n{text}")).is_empty());
        assert_eq!(list_changed_keys(text, &text.replace("/a/", "/b/")), ["sink.path"]);
        assert_eq!(list_changed_keys(text, &text.replace("'1'", "'2'")), ["artifacts"]);
    }
}
