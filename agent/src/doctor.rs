//! What this host offers an agent, before there is one. Owns what is looked at and what follows from it; leaves nothing behind.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::unistd::Uid;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::{Resource, getrlimit};
use serde::Serialize;
use tepui_proto::resources::Resources;

use crate::containerizer::{Bounds, Cgroups};
use crate::resources;
use crate::supervise::view;

/// Fewer open files than that, and an agent turns connections away early.
const FILES_WANTED: u64 = 8192;

/// How well something is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fitness {
    Good,
    /// An agent runs, but lacks something.
    Less,
    /// No agent can run.
    Bad,
}

/// One thing that was looked at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub what: &'static str,
    pub fitness: Fitness,
    pub found: String,
    /// What is not possible, and what would help. Empty if all is well.
    pub advice: String,
}

impl Finding {
    fn good(what: &'static str, found: impl Into<String>) -> Self {
        Self { what, fitness: Fitness::Good, found: found.into(), advice: String::new() }
    }

    fn less(what: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { what, fitness: Fitness::Less, found: found.into(), advice: advice.into() }
    }
}

/// Looks at this host as an agent with this work folder would. Blocking.
#[must_use]
pub fn examine(work_dir: &Path) -> Vec<Finding> {
    let mut findings = vec![user(), folder(work_dir), output(work_dir), offer(work_dir), files()];
    findings.extend(limits(work_dir));
    findings.push(views());
    findings
}

fn user() -> Finding {
    match nix::unistd::User::from_uid(Uid::effective()).ok().flatten() {
        Some(user) if !user.uid.is_root() => {
            let advice =
                "all tasks run as this user, whatever they ask for; run the agent as root to change that";
            Finding::less("user", user.name, advice)
        }
        Some(user) => Finding::good("user", user.name),
        None => Finding::less("user", Uid::effective().to_string(), "it has no name on this host"),
    }
}

/// Tries something with a new file in the nearest folder that exists, as the rest would be made in it. The error names that folder.
fn try_file(work_dir: &Path, work: impl FnOnce(File) -> io::Result<()>) -> Result<(), String> {
    let parent = work_dir.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("/"));
    let probe = parent.join(format!(".tepui-doctor-{}", std::process::id()));
    let tried = File::create(&probe).and_then(work);
    let _gone = fs::remove_file(&probe);
    tried.map_err(|error| format!("{}: {error}", parent.display()))
}

fn folder(work_dir: &Path) -> Finding {
    let tried = try_file(work_dir, |file| {
        file.try_lock()?;
        file.sync_all()
    });
    let shown = work_dir.display().to_string();
    match tried {
        Ok(()) => Finding::good("work folder", shown),
        Err(error) => Finding {
            what: "work folder",
            fitness: Fitness::Bad,
            found: shown,
            advice: format!("write in {error}; choose another with --work-dir"),
        },
    }
}

/// Long output of tasks is bounded by giving the room of its beginning back.
fn output(work_dir: &Path) -> Finding {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match try_file(work_dir, |file| Ok(fallocate(file, hole, 0, 4096)?)) {
        Ok(()) => Finding::good("output limits", "by holes in files"),
        Err(error) => {
            let advice = format!("a task can fill the disk with its output: no holes in files of {error}");
            Finding::less("output limits", "none", advice)
        }
    }
}

fn offer(work_dir: &Path) -> Finding {
    let parent = work_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    match resources::resources(None, None, parent).map(|all| Resources::from_proto(&all)) {
        Ok(Ok(resources)) => Finding::good("offer", resources.to_string()),
        Ok(Err(error)) => Finding::less("offer", "nothing", error.to_string()),
        Err(error) => Finding::less("offer", "nothing", error.to_string()),
    }
}

fn files() -> Finding {
    let allowed = getrlimit(Resource::Nofile).current;
    let found = allowed.map_or_else(|| "unlimited".to_owned(), |number| number.to_string());
    match allowed {
        Some(number) if number < FILES_WANTED => {
            let advice = format!(
                "half of them are for connections; `ulimit -n {FILES_WANTED}` or LimitNOFILE= allows more"
            );
            Finding::less("open files", found, advice)
        }
        _ => Finding::good("open files", found),
    }
}

fn views() -> Finding {
    let what = "mounts";
    if view::is_possible() {
        return Finding::good(what, "of containers' own");
    }
    let advice = "no images, no volumes of the host, and no filesystem/linux and namespaces/pid: they take root and CAP_SYS_ADMIN";
    Finding::less(what, "none", advice)
}

/// One finding for each controller, with the isolator that needs it.
fn limits(work_dir: &Path) -> Vec<Finding> {
    let bounds = Bounds { hard_cpus: false, pids_max: 0 };
    // Under a name of its own: an agent may run here already, and its groups are not ours to remove.
    let own = work_dir.join(format!("doctor-{}", std::process::id()));
    let (cgroups, missing) = Cgroups::open(&own, bounds);
    let kinds = [
        ("cpu", "cpu limits", "cgroups/cpu", "a busy task takes processor time from others"),
        ("memory", "memory limits", "cgroups/mem", "a task can take the memory of the host"),
        ("pids", "process limits", "cgroups/pids", "a task can start processes without end"),
    ];
    let found = kinds.map(|(controller, what, isolator, danger)| {
        let reason = missing.iter().find_map(|reason| reason.strip_prefix(controller)?.strip_prefix(": "));
        match reason {
            None => Finding::good(what, cgroups.place_of(controller)),
            Some(reason) => Finding::less(what, "none", format!("no {isolator}, so {danger}: {reason}")),
        }
    });
    cgroups.leave();
    found.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_looked_at_and_left_as_it_was() {
        let folder = tempfile::tempdir().unwrap();
        let findings = examine(&folder.path().join("new/work"));
        let of = |what: &str| findings.iter().find(|finding| finding.what == what).unwrap();
        assert_eq!(of("work folder").fitness, Fitness::Good, "{findings:?}");
        assert!(of("offer").found.contains("cpus"), "{findings:?}");
        assert_eq!(findings.len(), 9);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_folder_that_cannot_be_written_is_bad() {
        let finding = super::folder(Path::new("/proc/self/work"));
        assert_eq!(finding.fitness, Fitness::Bad);
        assert!(finding.advice.contains("/proc/self"), "{finding:?}");
        assert_eq!(output(Path::new("/proc/self/work")).fitness, Fitness::Less);
    }
}
