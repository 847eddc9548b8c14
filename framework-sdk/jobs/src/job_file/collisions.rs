//! Fetched files that collide with a volume.
//!
//! Only the client checks these, because earlier releases accepted them and a driver must keep such jobs.

use std::path::Path;

use tepui_job_file::Problem;
use tepui_jobs_core::spec::{FetchUri, TaskTemplate};
use tepui_proto::artifact::{ArtifactId, DIRECTORY_SUFFIX};

use super::{JobFile, Upload};

const REMEDY: &str = "choose another name, and copy or link to it in an `init` step";

/// A mistake under its key.
pub(super) enum Collision {
    Refused(Problem),
    /// Earlier releases ran such a job.
    Tolerated(Problem),
}

/// Returns the collisions of `fetch`, whose local files are `uploads`.
pub(super) fn find_in_fetch(task: &TaskTemplate, uploads: &[Upload]) -> Vec<Collision> {
    let check = |(index, file): (usize, &FetchUri)| {
        let id = ArtifactId::from_uri(&file.uri);
        let is_local = uploads.iter().any(|upload| Some(upload.id) == id);
        find_collision(task, file, format!("fetch[{index}].output_file"), is_local)
    };
    task.fetch.iter().enumerate().filter_map(check).collect()
}

fn find_collision(task: &TaskTemplate, file: &FetchUri, key: String, is_local: bool) -> Option<Collision> {
    let name = file.file_name().trim_end_matches(DIRECTORY_SUFFIX);
    let is_below = |volume: &str| Path::new(name).starts_with(volume.trim_start_matches("./"));
    let is_above = |volume: &str| Path::new(volume.trim_start_matches("./")).starts_with(name);
    let overlaps = |volume: &&String| is_below(volume) || is_above(volume);

    let persistent = task.persistent_volumes.iter().map(|volume| &volume.path).find(overlaps);
    let volume = persistent.or_else(|| task.volumes.iter().map(|volume| &volume.path).find(overlaps))?;
    let message = if persistent.is_some() && !is_above(volume) {
        format!("{name:?} is in the volume {volume:?}, where it is overwritten at every start; {REMEDY}")
    } else {
        format!("{name:?} collides with the volume {volume:?}; {REMEDY}")
    };

    // No agent can write a file in the place of a persistent volume.
    let is_refused = is_local || (persistent.is_some() && is_above(volume));
    let problem = Problem::new(key, &message);
    Some(if is_refused { Collision::Refused(problem) } else { Collision::Tolerated(problem) })
}

impl JobFile {
    /// Checks that a file of the command line's `flag` collides with no volume.
    pub fn check_upload(&self, flag: &str, file: &FetchUri) -> Result<(), String> {
        match find_collision(&self.spec.task, file, flag.to_owned(), true) {
            Some(Collision::Refused(problem)) => Err(problem.to_string()),
            _ => Ok(()),
        }
    }
}
