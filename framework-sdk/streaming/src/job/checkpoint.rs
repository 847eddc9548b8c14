//! The section `checkpoint`: where state lives. Looks into no folder and no bucket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use reqwest::Url;

use super::check::{folder, path};
use super::section::Section;
use super::source::Input;
use crate::bucket::{Access, Bucket};
use crate::place::Place;

/// Where state lives: a folder that every agent of this job sees under the same path, or a bucket.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// The folder, or `s3://bucket/prefix`.
    pub path: PathBuf,
    /// Parts of the keyed state, 1 to 32, each with a base of its own. May change from one driver to the next.
    pub shards: usize,
    pub(crate) bucket: Option<Arc<Bucket>>,
}

impl Checkpoint {
    pub(super) fn read(section: &mut Section<'_>, input: &Input) -> Self {
        let text = section.text("path");
        let shards = usize::try_from(section.integer("shards", 8, 1, 32)).unwrap_or(1);
        let Some(rest) = text.strip_prefix("s3://") else {
            let path = folder(section, "path", &text, "folders, file:// and s3:// URIs");
            return Self { path, shards, bucket: None };
        };
        if matches!(input, Input::Received(_)) {
            section.problem("path", "receivers find each other in a shared folder, and cannot in a bucket");
        }
        let bucket = Some(Arc::new(Bucket::new(access(section, rest))));
        Self { path: text.into(), shards, bucket }
    }

    /// Folders and files of the hosts, with their keys.
    pub(super) fn paths(&self) -> Vec<(&'static str, &Path)> {
        let Some(bucket) = &self.bucket else { return vec![("checkpoint.path", &self.path)] };
        let Access { credentials_file, ca_file, .. } = &bucket.access;
        let files = [("checkpoint.credentials_file", credentials_file), ("checkpoint.ca_file", ca_file)];
        files.into_iter().filter_map(|(key, file)| Some((key, file.as_deref()?))).collect()
    }

    pub(crate) fn place(&self) -> Place {
        Place { path: self.path.clone(), bucket: self.bucket.clone() }
    }

    pub(crate) fn state_folder(&self) -> Place {
        self.place().below("state")
    }

    pub(crate) fn dead_letter_folder(&self) -> Place {
        self.place().below("dead-letters")
    }
}

/// `rest` is what follows `s3://`.
fn access(section: &mut Section<'_>, rest: &str) -> Access {
    let is_name = |part: &str| {
        let fits = |letter: char| letter.is_ascii_alphanumeric() || "-_.=".contains(letter);
        !matches!(part, "" | "." | "..") && part.chars().all(fits)
    };
    if !rest.strip_suffix('/').unwrap_or(rest).split('/').all(is_name) {
        section.problem("path", "expected s3://bucket/prefix, of letters, digits and `-_.=`");
    }
    let endpoint = section.optional_text("endpoint").and_then(|text| {
        let is_server = |url: &Url| {
            let alone = url.as_str().strip_suffix('/') == Some(&url.origin().ascii_serialization());
            alone && matches!(url.scheme(), "http" | "https")
        };
        let url = Url::parse(&text).ok().filter(is_server);
        if url.is_none() {
            section.problem("endpoint", "expected http(s)://host:port, and nothing else");
        }
        url
    });
    let region = section.optional_text("region").unwrap_or_else(|| "us-east-1".to_owned());
    if !is_name(&region) {
        section.problem("region", "expected a name like `eu-west-1`");
    }
    let [credentials_file, ca_file] =
        ["credentials_file", "ca_file"].map(|key| section.has(key).then(|| path(section, key)));
    let bucket = rest.split('/').next().unwrap_or_default().to_owned();
    Access { bucket, endpoint, region, credentials_file, ca_file }
}
