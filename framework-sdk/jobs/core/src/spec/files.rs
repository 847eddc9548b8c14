//! The files of a job: configuration files, and the uploads of `--file` that later submissions keep.

use serde::{Deserialize, Serialize};
use tepui_jobs_status::UploadedFile;
use tepui_proto::artifact::DIRECTORY_SUFFIX;
use tepui_proto::template::{self, TemplateError};

use super::{FetchUri, JobSpec};
use crate::task_info::list_variables;

/// A file that the agent writes before the task starts. It has either `content` or `source`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ConfigFile {
    /// A path relative to the sandbox, or an absolute path in the image.
    pub path: String,
    pub content: Option<String>,
    /// The URI of the uploaded content.
    pub source: Option<String>,
    /// Whether variables are substituted.
    pub template: bool,
    pub mode: Option<u32>,
    /// Whether the content of `source`, which only the client reads, mentions the cluster's DNS names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub source_uses_names: bool,
}

impl FetchUri {
    /// Returns the name under which the agent stores the file.
    pub fn file_name(&self) -> &str {
        let path = self.uri.trim().split(['?', '#']).next().unwrap_or_default();
        self.output_file.as_deref().unwrap_or_else(|| path.rsplit('/').next().unwrap_or_default())
    }

    /// Returns whether an upload is one of `--archive`. A directory is unpacked too, but is replaced like a file.
    fn is_archive(&self) -> bool {
        self.extract && !self.file_name().ends_with(DIRECTORY_SUFFIX)
    }
}

impl JobSpec {
    /// Checks that a template uses only variables that every task of the job has.
    ///
    /// # Errors
    /// The first mistake, with its line in the template and its remedy.
    pub fn check_template(&self, content: &[u8]) -> Result<(), String> {
        let variables = list_variables(self);
        let Err(error) = template::render(content, |name| variables.contains(name).then_some("")) else {
            return Ok(());
        };

        let remedy = match &error {
            TemplateError::Unknown { name, .. } => {
                let similar = variables.iter().find(|known| known.eq_ignore_ascii_case(name.trim()));
                match similar {
                    Some(known) => format!("did you mean `{known}`?"),
                    None => "set it in `env` or `secrets`, write `$${` for a literal `${`, or set template = false"
                        .to_owned(),
                }
            }
            TemplateError::Unclosed { .. } => "write `$${` for a literal `${`".to_owned(),
            TemplateError::NotText { .. } => "save it as UTF-8, or set template = false".to_owned(),
            _ => "deliver it with `fetch`".to_owned(),
        };
        Err(format!("{error}; {remedy}"))
    }

    pub(crate) fn list_uploads(&self) -> Vec<UploadedFile> {
        let describe =
            |file: &FetchUri| UploadedFile { name: file.file_name().to_owned(), uri: file.uri.clone() };
        self.task.uploads.iter().map(describe).collect()
    }

    /// Adds the uploads of the current version that this submission neither replaces nor clears.
    pub(crate) fn inherit_uploads(&mut self, current: Option<&Self>) {
        let clears = std::mem::take(&mut self.clear_uploads);
        let task = &mut self.task;
        if !clears && let Some(current) = current {
            // A new release has another name, and must not be mixed with the previous one.
            let has_archive = task.uploads.iter().any(FetchUri::is_archive);
            let is_replaced = |old: &FetchUri| {
                (old.is_archive() && has_archive)
                    || task.uploads.iter().chain(&task.fetch).any(|new| new.file_name() == old.file_name())
            };
            let kept: Vec<_> = current.task.uploads.iter().filter(|old| !is_replaced(old)).cloned().collect();
            task.uploads.extend(kept);
        }

        // Archives are unpacked in the order of their flags. The order of other files must not make a new version.
        task.uploads.sort_by_cached_key(|file| {
            (!file.is_archive()).then(|| (!file.extract, file.file_name().to_owned()))
        });
    }
}
