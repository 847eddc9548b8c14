//! Host checks for `tepui doctor`: tests which agent features this host supports, without starting an agent, and gives
//! advice. The checks leave nothing behind.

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

/// Identifies the check of the work directory in JSON output.
pub const WORK_DIR_CHECK: &str = "work folder"; // released

/// Recommended file descriptor limit. Below it, the agent accepts fewer connections than its default.
const FILES_WANTED: u64 = 8192;

/// Result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fitness {
    Good,
    /// An agent can run, but with reduced functionality.
    Less,
    /// An agent cannot run.
    Bad,
}

/// One check and its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub what: &'static str,
    pub fitness: Fitness,
    pub found: String,
    /// What does not work and how to fix it. Empty if the check passed.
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

/// Checks this host for an agent with this work directory. Blocking.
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
            let advice = "all tasks run as this user; run the agent as root to use the users they request";
            Finding::less("user", user.name, advice)
        }
        Some(user) => Finding::good("user", user.name),
        None => Finding::less("user", Uid::effective().to_string(), "this UID has no user name on this host"),
    }
}

/// Runs `work` on a temporary file in the nearest existing ancestor of the work directory, where the rest would be
/// created. The error names that directory.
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
        Ok(()) => Finding::good(WORK_DIR_CHECK, shown),
        Err(error) => Finding {
            what: WORK_DIR_CHECK,
            fitness: Fitness::Bad,
            found: shown,
            advice: format!("failed to write in {error}; choose another directory with --work-dir"),
        },
    }
}

/// Checks for hole punching, which is how task output is limited.
fn output(work_dir: &Path) -> Finding {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match try_file(work_dir, |file| Ok(fallocate(file, hole, 0, 4096)?)) {
        Ok(()) => Finding::good("output limits", "hole punching"),
        Err(error) => {
            let advice =
                format!("a task can fill the disk with its output: failed to punch a hole in {error}");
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
                "connections get half of this; raise it with `ulimit -n {FILES_WANTED}` or LimitNOFILE="
            );
            Finding::less("open files", found, advice)
        }
        _ => Finding::good("open files", found),
    }
}

fn views() -> Finding {
    let what = "mounts";
    if view::is_possible() {
        return Finding::good(what, "mount namespaces");
    }
    let advice = "images, host volumes, filesystem/linux and namespaces/pid are unavailable: \
                  they require root and CAP_SYS_ADMIN";
    Finding::less(what, "none", advice)
}

/// Returns one finding per cgroup controller, naming the isolator that needs it.
fn limits(work_dir: &Path) -> Vec<Finding> {
    let bounds = Bounds { hard_cpus: false, pids_max: 0 };
    // Use a unique name: an agent may already be running here, and its cgroups must not be removed.
    let own = work_dir.join(format!("doctor-{}", std::process::id()));
    let (cgroups, missing) = Cgroups::open(&own, bounds);
    let kinds = [
        ("cpu", "cpu limits", "cgroups/cpu", "a busy task can starve others of CPU time"),
        ("memory", "memory limits", "cgroups/mem", "a task can exhaust the host's memory"),
        ("pids", "process limits", "cgroups/pids", "a task can start unlimited processes"),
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
    fn the_checks_leave_the_host_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let findings = examine(&folder.path().join("new/work"));
        let of = |what: &str| findings.iter().find(|finding| finding.what == what).unwrap();
        assert_eq!(of(WORK_DIR_CHECK).fitness, Fitness::Good, "{findings:?}");
        assert!(of("offer").found.contains("cpus"), "{findings:?}");
        assert_eq!(findings.len(), 9);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_unwritable_work_directory_fails_the_check() {
        let finding = super::folder(Path::new("/proc/self/work"));
        assert_eq!(finding.fitness, Fitness::Bad);
        assert!(finding.advice.contains("/proc/self"), "{finding:?}");
        assert_eq!(output(Path::new("/proc/self/work")).fitness, Fitness::Less);
    }
}
