//! POSIX isolator: only creates the sandbox directory and its `latest` symlink. It works for any user on any host and
//! enforces no limits.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::Isolator;
use crate::containerizer::launch::request::LaunchRequest;
use crate::layout::Layout;
use crate::runtime_dir::spec::ContainerSpec;

pub(super) struct PosixIsolator;

impl Isolator for PosixIsolator {
    fn prepare(&self, layout: &Layout, request: &LaunchRequest, spec: &mut ContainerSpec) -> io::Result<()> {
        let runs = layout.runs(&request.agent_id, &request.framework_id, &request.executor_id);
        let sandbox = runs.join(&request.container_id);

        // Keep the garbage collector from removing a still empty parent directory or the new symlink.
        let _guards = (layout.lock_parents_shared(), layout.lock_runs(&runs));
        // Create top-down: most commands need all three, and bottom-up would try each `mkdir` twice.
        for dir in [runs.parent().unwrap_or(&runs), &runs, &sandbox] {
            fs::create_dir_all(dir)?;
        }
        update_latest_link(&runs, &request.container_id)?;

        spec.sandbox = sandbox.display().to_string();
        Ok(())
    }
}

/// Points the `latest` symlink to the newest sandbox. An existing link is replaced atomically.
fn update_latest_link(runs: &Path, container_id: &str) -> io::Result<()> {
    // Most commands have only one sandbox.
    match symlink(container_id, runs.join("latest")) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => return created,
    }

    let temp = runs.join(format!(".latest-{container_id}"));
    symlink(container_id, &temp)?;
    fs::rename(temp, runs.join("latest"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use tepui_agent_core::{Launch, TaskKey};

    use super::*;
    use crate::gc;

    #[test]
    fn sandbox_creation_survives_concurrent_garbage_collection() {
        let dir = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(dir.path()).unwrap();
        let runs = layout.runs("a", "f", "t");
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let known = (0..1000).map(|number| number.to_string()).collect::<BTreeSet<_>>();
                while !done.load(Ordering::Relaxed) {
                    gc::sweep(&layout, &known, tokio::time::Instant::now(), Duration::ZERO);
                }
            });
            let failed = (0..1000).find_map(|number| {
                let container_id = number.to_string();
                let launch = Launch {
                    task: TaskKey::new("f", "t"),
                    container_id: container_id.clone(),
                    executor_id: "t".to_owned(),
                    agent_id: "a".to_owned(),
                    framework: Default::default(),
                    info: Default::default(),
                    grace_ms: 0,
                    limits: Default::default(),
                };
                let mut spec = ContainerSpec { container_id, ..ContainerSpec::default() };
                let prepared = PosixIsolator.prepare(&layout, &LaunchRequest::from(launch), &mut spec);
                let failed = match prepared.and_then(|()| fs::metadata(runs.join("latest"))) {
                    Ok(_) => None,
                    Err(error) => Some((number, error)),
                };
                // Leave the parent directories to the garbage collector.
                let _gone = fs::remove_dir(&spec.sandbox);
                failed
            });
            done.store(true, Ordering::Relaxed);
            assert!(failed.is_none(), "{failed:?}");
        });
    }
}
