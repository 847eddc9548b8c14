//! The files of a job on the masters: those that its submitter adds, and those that the job file names.

use tepui_jobs::job_file::{JobFile, Upload};
use tepui_jobs_core::UploadedFile;
use tepui_jobs_core::spec::JobSpec;
use tepui_proto::artifact::ArtifactId;
use tepui_proto::task_setup::MAX_FILE_BYTES;
use tepui_sdk::artifacts::{self, ArtifactError, LocalFile};
use tepui_sdk::leader_call::CallError;
use tepui_sdk::transport::Request;
use tepui_sdk::v1::command_info::Uri;

use crate::error::{Result, WorkloadError, require};
use crate::files;
use crate::requester::Requester;

const SHOWN_DIGEST_DIGITS: usize = 12;

/// Adds local files to a job, and archives that are unpacked in its sandboxes. Contacts no master.
pub fn add_uploads(job: &mut JobFile, files: Vec<LocalFile>, archives: Vec<LocalFile>) -> Result<()> {
    let file_count = files.len();
    for (index, file) in files.into_iter().chain(archives).enumerate() {
        let upload = Upload::new(file)?;
        let extract = index >= file_count;
        require!(
            !extract || upload.is_archive(),
            Invalid,
            "--archive: {:?} does not end in .tar, .tgz, .tar.gz, .tar.bz2, .tar.xz, .tar.zst or .zip; \
                 rename it with PATH#NAME, or use --file",
            upload.file.name
        );

        let entry = upload.to_fetch(extract);
        job.check_upload(if extract { "--archive" } else { "--file" }, &entry)
            .map_err(WorkloadError::invalid)?;
        job.spec.task.uploads.push(entry);
        job.uploads.push(upload);
    }
    job.spec.validate().map_err(|error| WorkloadError::invalid(error.to_string()))
}

/// Returns a line that names those of a job's uploads that `submitted` does not bring, if there are any.
pub fn describe_kept(uploads: &[UploadedFile], submitted: &JobSpec) -> Option<String> {
    let kept = uploads.iter().filter(|file| submitted.task.uploads.iter().all(|new| new.uri != file.uri));
    let kept = format_uploads(kept)?;
    Some(format!(
        "kept from an earlier run: {kept}; --file and --archive replace them, --clear-files drops them"
    ))
}

/// Lists files with the start of their SHA-256, which tells two builds of one name apart.
pub fn format_uploads<'a>(files: impl Iterator<Item = &'a UploadedFile>) -> Option<String> {
    let describe = |file: &UploadedFile| {
        let digest = ArtifactId::from_uri(&file.uri).map(|id| id.to_string()).unwrap_or_default();
        format!("{} (sha256 {digest:.SHOWN_DIGEST_DIGITS$})", file.name)
    };
    let names: Vec<_> = files.map(describe).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Stores a job's files, and confirms that the masters have every uploaded file that it names.
pub(crate) async fn store(requester: &Requester, job: &JobFile) -> Result<()> {
    // One at a time, because two sources may have the same name.
    for upload in &job.uploads {
        let uris = files::upload(requester, std::slice::from_ref(&upload.file)).await?;
        require!(
            uris.iter().all(|uri| ArtifactId::from_uri(uri.value()) == Some(upload.id)),
            Invalid,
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
        artifacts::renew(&requester.client, &[uri]).await.map_err(|error| match error {
            ArtifactError::Missing(_) => {
                let message = format!(
                    "{key}: the masters do not have this file; write \"./NAME\" to upload it with the job, or \
                     PUT it to /tepui/v1/artifacts/SHA256"
                );
                WorkloadError::invalid(job.add_line(&message)).with_key(key)
            }
            other => other.into(),
        })?;
    }
    Ok(())
}

/// Returns the content of a configuration file, unless the caller may not download artifacts.
pub async fn download_source(
    requester: &Requester,
    id: ArtifactId,
    key: &str,
) -> Result<Option<bytes::Bytes>> {
    let Requester { client, notices } = requester;
    // Only a majority of the masters has a copy. With this header, a leader without one relays another's.
    let request = Request::get(id.to_path()).header("tepui-standby", "forward");
    let response = match client.caller().open(&request, client.deadline()).await {
        Ok(response) => response,
        Err(CallError::Refused { status: 403, .. }) => {
            notices.inform(&format!(
                "{key}: you may not download artifacts, so only the agent checks this file"
            ));
            return Ok(None);
        }
        Err(CallError::Refused { status: 404 | 410, .. }) => {
            return Err(WorkloadError::invalid_key(
                key,
                format!("the masters do not have this file; PUT it to {}", id.to_path()),
            ));
        }
        Err(error) => return Err(error.into()),
    };

    if response.content_length().is_none_or(|length| length > MAX_FILE_BYTES as u64) {
        return Err(WorkloadError::invalid_key(
            key,
            format!("is larger than {} MiB; deliver it with `fetch`", MAX_FILE_BYTES >> 20),
        ));
    }
    Ok(Some(response.bytes().await.map_err(anyhow::Error::from)?))
}
