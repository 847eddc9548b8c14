//! The files that `tepui job run` stores on the masters: those of its flags, and those that the job file names.

use anyhow::{anyhow, ensure};
use tepui_jobs::job_file::{JobFile, Upload};
use tepui_jobs_core::UploadedFile;
use tepui_jobs_core::spec::JobSpec;
use tepui_proto::artifact::ArtifactId;
use tepui_sdk::artifacts::{self, ArtifactError};
use tepui_sdk::operator::Client;
use tepui_sdk::v1::command_info::Uri;

use crate::files::{self, LocalFile};
use crate::refusal::Refusal;

const SHOWN_DIGEST_DIGITS: usize = 12;

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct UploadFlags {
    /// Upload a file into the sandbox of every task. Later runs of the job keep it. May be repeated.
    #[arg(long = "file", value_name = "PATH[#NAME]")]
    files: Vec<String>,
    /// Like --file, for a tar or zip archive that is unpacked in the sandbox. May be repeated.
    #[arg(long = "archive", value_name = "PATH[#NAME]")]
    archives: Vec<String>,
    /// Drop the files that earlier runs uploaded with --file and --archive.
    #[arg(long)]
    pub(super) clear_files: bool,
}

impl UploadFlags {
    /// Adds the files to a job, without contacting a master.
    pub(super) fn add_to_job(&self, job: &mut JobFile) -> anyhow::Result<()> {
        let all = files::parse_all(&[self.files.as_slice(), self.archives.as_slice()].concat())?;
        for (index, file) in all.into_iter().enumerate() {
            let upload = Upload::new(file)?;
            let extract = index >= self.files.len();
            ensure!(
                !extract || upload.is_archive(),
                "--archive: {:?} does not end in .tar, .tgz, .tar.gz, .tar.bz2, .tar.xz, .tar.zst or .zip; \
                 rename it with PATH#NAME, or use --file",
                upload.file.name
            );

            let entry = upload.to_fetch(extract);
            job.check_upload(if extract { "--archive" } else { "--file" }, &entry)
                .map_err(anyhow::Error::msg)?;
            job.spec.task.uploads.push(entry);
            job.uploads.push(upload);
        }

        job.spec.clear_uploads = self.clear_files;
        Ok(job.spec.validate()?)
    }

    /// Returns the files for a stream.
    pub(super) fn parse_for_stream(&self) -> anyhow::Result<Vec<LocalFile>> {
        ensure!(
            self.archives.is_empty(),
            "--archive does not apply to a stream; upload each file with --file"
        );
        files::parse_all(&self.files)
    }
}

/// Returns a line that names those of a job's uploads that `submitted` does not bring, if there are any.
pub(super) fn describe_kept(uploads: &[UploadedFile], submitted: &JobSpec) -> Option<String> {
    let kept = uploads.iter().filter(|file| submitted.task.uploads.iter().all(|new| new.uri != file.uri));
    let kept = format_list(kept)?;
    Some(format!(
        "kept from an earlier run: {kept}; --file and --archive replace them, --clear-files drops them"
    ))
}

/// Lists files with the start of their SHA-256, which tells two builds of one name apart.
pub(super) fn format_list<'a>(files: impl Iterator<Item = &'a UploadedFile>) -> Option<String> {
    let describe = |file: &UploadedFile| {
        let digest = ArtifactId::from_uri(&file.uri).map(|id| id.to_string()).unwrap_or_default();
        format!("{} (sha256 {digest:.SHOWN_DIGEST_DIGITS$})", file.name)
    };
    let names: Vec<_> = files.map(describe).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Stores a job's files, and confirms that the masters have every uploaded file that it names.
pub(super) async fn store(client: &Client, job: &JobFile) -> anyhow::Result<()> {
    // One at a time, because two sources may have the same name.
    for upload in &job.uploads {
        let uris = files::upload(client, std::slice::from_ref(&upload.file)).await?;
        ensure!(
            uris.iter().all(|uri| ArtifactId::from_uri(uri.value()) == Some(upload.id)),
            "{} changed while it was read; run the command again",
            upload.file.path.display()
        );
    }

    let fetched = job.spec.task.fetch.iter().enumerate();
    let mut named: Vec<_> =
        fetched.map(|(index, entry)| (format!("fetch[{index}].uri"), &entry.uri)).collect();
    for (index, entry) in job.spec.task.files.iter().enumerate() {
        named.extend(entry.source.iter().map(|uri| (format!("files[{index}].source"), uri)));
    }

    for (key, uri) in named {
        let uri = Uri { value: Some(uri.clone()), ..Uri::default() };
        artifacts::renew(client, &[uri]).await.map_err(|error| match error {
            ArtifactError::Missing(_) => {
                let message = format!(
                    "{key}: the masters do not have this file; write \"./NAME\" to upload it with the job, or \
                     PUT it to /tepui/v1/artifacts/SHA256"
                );
                anyhow!(Refusal::invalid(job.add_line(&message)).with_key(key))
            }
            other => other.into(),
        })?;
    }
    Ok(())
}
