//! The files on the client's host that a job names. The job refers to each by its SHA-256, so a changed file is a
//! changed job, and nothing has to be uploaded to validate or plan it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use tepui_job_file::Problem;
use tepui_jobs_core::spec::{FetchUri, JobSpec, mentions_names};
use tepui_proto::artifact::{ArtifactHasher, ArtifactId};
use tepui_proto::task_setup::MAX_FILE_BYTES;
use tepui_sdk::artifacts::{ArtifactError, LocalFile};

const CHUNK_BYTES: usize = 256 << 10;
/// The ends of the names that an agent unpacks.
const ARCHIVE_EXTENSIONS: [&str; 10] =
    [".tar", ".tgz", ".tbz2", ".txz", ".gz", ".tar.bz2", ".tar.xz", ".tar.zst", ".tzst", ".zip"];

/// A file that must be uploaded before its job is submitted.
#[derive(Debug)]
pub struct Upload {
    pub file: LocalFile,
    /// What the content was when the job was read.
    pub id: ArtifactId,
}

impl Upload {
    /// Hashes a file.
    pub fn new(file: LocalFile) -> Result<Self, ArtifactError> {
        match hash_file(&file.path) {
            Ok(id) => Ok(Self { file, id }),
            Err(cause) => Err(ArtifactError::Read { path: file.path, cause }),
        }
    }

    /// Returns whether an agent can unpack the file.
    pub fn is_archive(&self) -> bool {
        ARCHIVE_EXTENSIONS.iter().any(|extension| self.file.name.ends_with(extension))
    }

    /// Returns the entry that puts the file into the sandbox.
    pub fn to_fetch(&self, extract: bool) -> FetchUri {
        // An agent unpacks no executable file, and some file systems call every file executable.
        let extract = self.file.is_packed_directory() || (extract && self.is_archive());
        let executable = self.file.executable && !extract;
        let uri = self.id.to_uri(&self.file.name, executable).value.unwrap_or_default();
        FetchUri { uri, extract, executable, cache: true, output_file: Some(self.file.name.clone()) }
    }
}

fn hash_file(path: &Path) -> io::Result<ArtifactId> {
    let mut file = File::open(path)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut hasher = ArtifactHasher::default();
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(hasher.finish()),
            length => hasher.update(&chunk[..length]),
        }
    }
}

/// Replaces the paths in a job with the URIs that they will have, and returns the files. A file with a problem gets a
/// valid URI too, so that validation adds no second problem.
pub(super) fn resolve(spec: &mut JobSpec, dir: &Path, problems: &mut Vec<Problem>) -> Vec<Upload> {
    let placeholder = ArtifactId::from_content(b"").to_uri("missing", false).value.unwrap_or_default();
    let mut uploads = Vec::new();

    for (index, entry) in spec.task.fetch.iter_mut().enumerate() {
        if !is_local(&entry.uri) {
            continue;
        }
        match resolve_fetch(entry, dir) {
            Ok(upload) => uploads.push(upload),
            Err(error) => {
                entry.uri.clone_from(&placeholder);
                problems.push(Problem::new(format!("fetch[{index}].uri"), &describe(&error)));
            }
        }
    }

    for index in 0..spec.task.files.len() {
        let entry = &spec.task.files[index];
        let Some(source) = &entry.source else { continue };
        let uri = match read_source(spec, &dir.join(source), entry.template) {
            Ok((upload, content)) => {
                spec.task.files[index].source_uses_names = mentions_names(&String::from_utf8_lossy(&content));
                let uri = upload.to_fetch(false).uri;
                uploads.push(upload);
                uri
            }
            Err(message) => {
                problems.push(Problem::new(format!("files[{index}].source"), &message));
                placeholder.clone()
            }
        };
        spec.task.files[index].source = Some(uri);
    }
    uploads
}

/// Returns whether a `fetch` entry names a file beside the job file.
pub(super) fn is_local(uri: &str) -> bool {
    uri.starts_with("./") || uri.starts_with("../")
}

fn resolve_fetch(entry: &mut FetchUri, dir: &Path) -> Result<Upload, ArtifactError> {
    let whole_path = dir.join(&entry.uri);
    if whole_path.is_dir() {
        let upload = Upload::new(LocalFile::pack(&whole_path, entry.output_file.as_deref())?)?;
        *entry = upload.to_fetch(true);
        return Ok(upload);
    }

    let mut file = LocalFile::new(dir.join(entry.uri.trim_start_matches("./")))?;
    if let Some(name) = &entry.output_file {
        file.name.clone_from(name);
    }
    file.executable |= entry.executable;

    let upload = Upload::new(file)?;
    *entry = upload.to_fetch(entry.extract && !entry.executable);
    Ok(upload)
}

fn read_source(spec: &JobSpec, path: &Path, is_template: bool) -> Result<(Upload, Vec<u8>), String> {
    let file = LocalFile::new(path).map_err(|error| describe(&error))?;
    let mut content = Vec::new();
    File::open(path)
        .and_then(|opened| opened.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut content))
        .map_err(|cause| describe(&ArtifactError::Read { path: path.to_owned(), cause }))?;

    let name = path.display();
    if content.len() > MAX_FILE_BYTES {
        return Err(format!("{name} is larger than {} MiB; deliver it with `fetch`", MAX_FILE_BYTES >> 20));
    }
    if is_template {
        spec.check_template(&content).map_err(|mistake| format!("{name}: {mistake}"))?;
    }
    Ok((Upload { file, id: ArtifactId::from_content(&content) }, content))
}

fn describe(error: &ArtifactError) -> String {
    match error {
        ArtifactError::Read { cause, .. } if cause.kind() == io::ErrorKind::NotFound => {
            format!("{error}; the path is relative to the job file")
        }
        ArtifactError::Name { name, reason } => {
            format!("{name:?} cannot be uploaded: {reason}; rename the file")
        }
        _ => error.to_string(),
    }
}
