//! Rules for what precedes a task's command: fetched files, configuration files and init steps.

use std::path::Path;

use tepui_proto::artifact::ArtifactId;
use tepui_proto::secret::{self, FILE_PREFIX};
use tepui_proto::task_setup::{MAX_FILES, MAX_INIT_STEPS};

use super::{Validator, is_command};
use crate::spec::{ConfigFile, FetchUri, JobSpec, TaskTemplate};

const MAX_UPLOADS: usize = 64;
const MAX_NAME_BYTES: usize = 255;
/// The agent mounts these in every container.
const RESERVED_DIRS: [&str; 4] = ["/proc", "/sys", "/dev", "/mnt/mesos"];

impl Validator {
    pub(super) fn check_fetch(&mut self, task: &TaskTemplate) {
        for (index, file) in task.fetch.iter().enumerate() {
            self.check_uri(&format!("fetch[{index}]"), file);
        }
        for file in &task.uploads {
            self.check_uri("uploads", file);
        }

        self.require(
            task.uploads.len() <= MAX_UPLOADS,
            "uploads",
            &format!("a job keeps at most {MAX_UPLOADS}; drop the earlier ones with --clear-files"),
        );
    }

    fn check_uri(&mut self, key: &str, file: &FetchUri) {
        let uri = file.uri.trim();
        let (address, digest) =
            uri.split_once("#sha256=").map_or((uri, None), |(start, end)| (start, Some(end)));
        let mistake = match address.split_once("://") {
            _ if digest.is_some_and(|digest| ArtifactId::parse(&digest.to_ascii_lowercase()).is_none()) => {
                Some("expected 64 hexadecimal digits after #sha256=")
            }
            Some(("tepui", _)) if ArtifactId::from_uri(address).is_none() => {
                Some("expected tepui://artifacts/SHA256/NAME; to upload a file, write \"./NAME\"")
            }
            Some(("http" | "https" | "file" | "tepui", _)) => None,
            Some(_) => Some("unsupported scheme; use http, https or file"),
            None if address.starts_with('/') || address.contains(':') => None,
            None => Some("expected a URL, an absolute path on the agents, or \"./NAME\" to upload a file"),
        };
        self.require(mistake.is_none(), &format!("{key}.uri"), mistake.unwrap_or_default());

        let name = file.file_name();
        let is_inside = secret::is_file_path(name) && !name.starts_with('/') && !name.starts_with("./");
        let remedy = match file.output_file {
            Some(_) => "expected a relative path without `.` or `..`, such as \"lib/app.jar\"",
            None => "the URI ends in no file name; set this key",
        };
        self.require(is_inside, &format!("{key}.output_file"), remedy);
    }

    pub(super) fn check_init(&mut self, task: &TaskTemplate) {
        self.require(
            task.init.len() <= MAX_INIT_STEPS,
            "init",
            &format!(
                "has {} steps, at most {MAX_INIT_STEPS} are allowed; join some with `&&`",
                task.init.len()
            ),
        );
        for (index, step) in task.init.iter().enumerate() {
            self.require(is_command(step), &format!("init[{index}]"), "expected a shell command without NUL");
        }
    }

    /// A secret must not outlive its task, so agents write none into a volume.
    fn check_secret_files(&mut self, task: &TaskTemplate) {
        for (index, binding) in task.secrets.iter().enumerate() {
            let Ok(variable) = secret::parse_binding(binding) else { continue };
            let Some(path) = variable.name().strip_prefix(FILE_PREFIX) else { continue };
            let path = Path::new(path.trim_start_matches("./"));
            let mut volumes = task.persistent_volumes.iter().map(|volume| &volume.path);
            if let Some(volume) = volumes.find(|volume| path.starts_with(volume)) {
                let mistake = format!(
                    "its file is in the volume {volume:?}; choose another path, and link to it in an `init` step"
                );
                self.require(false, &format!("secrets[{index}]"), &mistake);
            }
        }
    }

    pub(super) fn check_files(&mut self, job: &JobSpec) {
        let files = &job.task.files;
        self.require(
            files.len() <= MAX_FILES,
            "files",
            &format!("has {} entries, at most {MAX_FILES} are allowed; put some in an archive", files.len()),
        );

        self.check_secret_files(&job.task);

        for (index, file) in files.iter().enumerate().take(MAX_FILES) {
            let key = |name| format!("files[{index}]{name}");
            if let Some(mistake) = find_path_mistake(&job.task, &file.path, &files[..index]) {
                self.require(false, &key(".path"), &mistake);
            }
            self.require(
                file.mode.is_none_or(|mode| mode <= 0o777),
                &key(".mode"),
                "must be at most \"0777\"",
            );

            match (&file.content, &file.source) {
                (Some(content), None) if file.template => {
                    if let Err(mistake) = job.check_template(content.as_bytes()) {
                        self.require(false, &key(".content"), &mistake);
                    }
                }
                (Some(_), None) => {}
                (None, Some(uri)) => {
                    let is_uploaded = ArtifactId::from_uri(uri).is_some();
                    self.require(is_uploaded, &key(".source"), "expected the URI of an uploaded file");
                }
                _ => self.require(false, &key(""), "set either `source` or `content`"),
            }
        }
    }
}

fn find_path_mistake(task: &TaskTemplate, path: &str, earlier: &[ConfigFile]) -> Option<String> {
    let is_absolute = path.starts_with('/');
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.len() <= MAX_NAME_BYTES;
    if !path.strip_prefix('/').unwrap_or(path).split('/').all(is_name) || path.contains(char::is_control) {
        return Some("expected the path of a file without `.` or `..`, such as \"conf/app.conf\"".to_owned());
    }
    if is_absolute && task.image.is_none() {
        return Some(
            "an absolute path needs `image`; write a path in the sandbox, such as \"app.conf\"".to_owned(),
        );
    }

    let is_below = |dir: &str| Path::new(path).starts_with(dir.trim_start_matches("./"));
    let is_above = |other: &str| Path::new(other.trim_start_matches("./")).starts_with(path);
    if let Some(reserved) = ["stdout", "stderr"].into_iter().chain(RESERVED_DIRS).find(|dir| is_below(dir)) {
        return Some(format!("Tepui uses {reserved}; choose another path"));
    }

    let bindings: Vec<_> =
        task.secrets.iter().filter_map(|binding| secret::parse_binding(binding).ok()).collect();
    let secret_files = bindings.iter().filter_map(|variable| variable.name().strip_prefix(FILE_PREFIX));
    let mut others = earlier.iter().map(|file| file.path.as_str()).chain(secret_files);
    if let Some(other) = others.find(|other| is_below(other) || is_above(other)) {
        return Some(format!("it collides with the file {other:?}; choose another path"));
    }

    // A volume would hide a file in the sandbox, and keep the empty mount point of a file at an absolute path.
    let persistent =
        task.persistent_volumes.iter().flat_map(|volume| volume.mount.iter().chain([&volume.path]));
    let mut volumes = task.volumes.iter().map(|volume| &volume.path).chain(persistent);
    let volume = volumes.find(|volume| is_above(volume) || is_below(volume))?;
    Some(format!(
        "it collides with the volume {volume:?}; choose another path, and link to it in an `init` step"
    ))
}
