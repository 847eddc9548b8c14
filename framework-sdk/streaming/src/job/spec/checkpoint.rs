//! The `[checkpoint]` section of a job file: where state is stored. Parsing accesses neither the directory nor the
//! bucket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use reqwest::Url;

use super::source::Input;
use crate::job::parse::section::Section;
use crate::job::parse::validate::{parse_local_path, read_path};
use crate::storage::{Bucket, BucketConfig, Storage, StorageLocation};

/// Where state is stored: an S3 bucket, or a directory that every agent of the job mounts at the same path.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// The directory, or `s3://bucket/prefix`.
    pub path: PathBuf,
    /// Number of keyed state shards, 1 to 32, each with its own base file. May change between driver generations.
    pub shards: usize,
    pub(crate) storage: Storage,
}

impl Checkpoint {
    pub(crate) fn read(section: &mut Section<'_>, input: &Input) -> Self {
        let text = section.text("path");
        let shards = usize::try_from(section.integer("shards", 8, 1, 32)).unwrap_or(1);
        let Some(rest) = text.strip_prefix("s3://") else {
            let path = parse_local_path(section, "path", &text, "local paths, file:// URIs and s3:// URIs");
            return Self { path, shards, storage: Storage::Directory };
        };
        if matches!(input, Input::Received(_)) {
            section.report(
                "path",
                "must be a shared directory, not a bucket, for http and tcp sources: \
                 receivers discover each other through it",
            );
        }
        let storage = Storage::Bucket(Arc::new(Bucket::new(read_bucket_access(section, rest))));
        Self { path: text.into(), shards, storage }
    }

    /// Returns the local paths in this section, each with its job file key.
    pub(crate) fn paths(&self) -> Vec<(&'static str, &Path)> {
        let Storage::Bucket(bucket) = &self.storage else { return vec![("checkpoint.path", &self.path)] };
        let BucketConfig { credentials_file, ca_file, .. } = &bucket.config;
        let files = [("checkpoint.credentials_file", credentials_file), ("checkpoint.ca_file", ca_file)];
        files.into_iter().filter_map(|(key, file)| Some((key, file.as_deref()?))).collect()
    }

    pub(crate) fn location(&self) -> StorageLocation {
        StorageLocation { path: self.path.clone(), storage: self.storage.clone() }
    }

    pub(crate) fn state_dir(&self) -> StorageLocation {
        self.location().join("state")
    }

    pub(crate) fn dead_letter_dir(&self) -> StorageLocation {
        self.location().join("dead-letters")
    }
}

/// Reads the S3 settings. `rest` is the path after `s3://`.
fn read_bucket_access(section: &mut Section<'_>, rest: &str) -> BucketConfig {
    let is_name = |part: &str| {
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.=".contains(letter);
        !matches!(part, "" | "." | "..") && part.chars().all(is_allowed)
    };
    if !rest.strip_suffix('/').unwrap_or(rest).split('/').all(is_name) {
        section.report("path", "expected s3://bucket/prefix, using only letters, digits and `-_.=`");
    }
    let endpoint = section.optional_text("endpoint").and_then(|text| {
        let is_server = |url: &Url| {
            let is_origin = url.as_str().strip_suffix('/') == Some(&url.origin().ascii_serialization());
            is_origin && matches!(url.scheme(), "http" | "https")
        };
        let url = Url::parse(&text).ok().filter(is_server);
        if url.is_none() {
            section.report("endpoint", "expected http(s)://host:port, without credentials, path or query");
        }
        url
    });
    let region = section.optional_text("region");
    if !region.as_deref().is_none_or(is_name) {
        section.report("region", "expected a region name such as `eu-west-1`");
    }
    let [credentials_file, ca_file] =
        ["credentials_file", "ca_file"].map(|key| section.has(key).then(|| read_path(section, key)));
    let bucket = rest.split('/').next().unwrap_or_default().to_owned();
    let instance_role = section.has("instance_role").then(|| section.boolean("instance_role", false));
    if instance_role == Some(true) && credentials_file.is_some() {
        section.report("instance_role", "cannot be combined with `credentials_file`");
    }
    BucketConfig { bucket, endpoint, region, credentials_file, ca_file, instance_role }
}
