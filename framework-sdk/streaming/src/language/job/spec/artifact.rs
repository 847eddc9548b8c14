//! The `[[artifacts]]` of a submitted job: uploaded files that its driver and executors get in their sandboxes.
//!
//! They are part of the job's text, so they follow it through scaling and stopping, and new content replaces the
//! executors. The job's settings keep the submitter's paths, and each process redirects them to its own sandbox.

use std::path::{Path, PathBuf};

use tepui_job_file::keys::{Key, KeyGroup};
use tepui_proto::artifact::DIRECTORY_SUFFIX;
use tepui_sdk::artifacts::{ArtifactId, check_names};
use tepui_sdk::v1;
use toml::{Table, Value};

use crate::language::job::parse::section::Section;
use crate::language::job::{Job, JobError, edit};

pub(crate) const KEYS: KeyGroup = KeyGroup {
    reference: "Top level",
    keys: &[
        Key::tables("artifacts", 64)
            .about("[Uploaded files](../operations/artifacts.md#streaming-jobs). `--file` writes this key"),
        Key::text("artifacts[].name").required().about("Name of the file"),
        Key::text("artifacts[].sha256").required().about("SHA-256 of its content, in hexadecimal"),
        Key::boolean("artifacts[].executable").about("Make it executable"),
        Key::texts("artifacts[].paths", 64).about("The paths that it stands for"),
    ],
    includes: &[],
};

/// An uploaded file of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JobArtifact {
    pub(crate) id: ArtifactId,
    /// Its path relative to the sandbox. The archive of a directory has a suffix besides, and no `paths`.
    pub(crate) name: String,
    pub(crate) executable: bool,
    /// Its absolute path on the submitter's host, followed by other spellings that the job's settings use.
    pub(crate) paths: Vec<PathBuf>,
}

impl JobArtifact {
    pub(crate) fn read_all(root: &mut Section<'_>) -> Vec<Self> {
        let all: Vec<Self> = root.sections("artifacts", Self::read).into_iter().flatten().collect();
        if let Err(error) = check_names(all.iter().map(|artifact| artifact.name.as_str())) {
            root.report("artifacts", error.to_string());
        }
        all
    }

    fn read(section: &mut Section<'_>) -> Option<Self> {
        let name = section.text("name");
        let executable = section.boolean("executable");
        let paths = section.texts("paths").into_iter().flatten().map(PathBuf::from).collect();
        let id = ArtifactId::parse(&section.text("sha256"));
        if id.is_none() {
            section.report("sha256", "must have 64 lowercase hexadecimal digits");
        }
        Some(Self { id: id?, name, executable, paths })
    }

    pub(crate) fn to_toml(&self) -> Value {
        let paths: Vec<String> = self.paths.iter().map(|path| path.display().to_string()).collect();
        Value::Table(Table::from_iter([
            ("name".to_owned(), self.name.as_str().into()),
            ("sha256".to_owned(), self.id.to_string().into()),
            ("executable".to_owned(), self.executable.into()),
            ("paths".to_owned(), paths.into()),
        ]))
    }

    pub(crate) fn to_uri(&self) -> v1::command_info::Uri {
        v1::command_info::Uri {
            extract: Some(self.is_directory()),
            ..self.id.to_uri(&self.name, self.executable)
        }
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.name.ends_with(DIRECTORY_SUFFIX)
    }

    /// Returns the name in the sandbox of the upload `name`.
    pub(crate) fn to_unpacked_name(name: &str) -> &str {
        name.strip_suffix(DIRECTORY_SUFFIX).unwrap_or(name)
    }

    /// Returns whether the upload `name` takes its place, or that of a directory above it.
    pub(crate) fn is_replaced_by(&self, name: &str) -> bool {
        Path::new(Self::to_unpacked_name(&self.name)).starts_with(Self::to_unpacked_name(name))
    }

    pub(crate) fn has_path(&self, path: &Path) -> bool {
        self.paths.iter().any(|own| own == path)
    }
}

impl Job {
    /// Returns whether the job's processes download anything from the masters, including their program.
    pub(crate) fn has_artifacts(&self) -> bool {
        !self.artifacts.is_empty() || self.binary.as_deref().and_then(ArtifactId::from_uri).is_some()
    }

    /// Redirects the settings that name uploaded files to the copies in `sandbox`. The text stays as submitted, because
    /// a driver and its executors compare it.
    pub(crate) fn with_sandbox(self, sandbox: &Path) -> Result<Self, JobError> {
        let redirect = |(key, path): (String, &Path)| {
            let artifact = self.artifacts.iter().find(|artifact| artifact.has_path(path))?;
            Some((key, Value::String(sandbox.join(&artifact.name).display().to_string())))
        };
        let changes: Vec<_> = self.paths().filter_map(redirect).collect();
        let mut changes: Vec<_> = changes.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();
        // Makes room for the longer paths within the size limit of a job.
        changes.push(("artifacts", Value::Array(Vec::new())));

        let mut redirected = Self::from_toml_str(&edit(&self.text, &changes)?)?;
        // The original of an uploaded table may be in the source directory.
        if let Some((dir, submitted)) = redirected.source.directory_mut().zip(self.source.directory()) {
            dir.tables.clone_from(&submitted.tables);
        }
        Ok(Self { text: self.text, functions: self.functions, artifacts: self.artifacts, ..redirected })
    }
}
