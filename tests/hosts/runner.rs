//! Runs a scenario inside the network of a site.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use nix::sched::{CloneFlags, setns};
use tepui_testkit::Wait;
use tepui_testkit::hosts::Site;

use crate::harness::WAIT_TIMEOUT;

/// Names another `tepui` executable to run, such as a release build.
pub const EXECUTABLE_VARIABLE: &str = "TEPUI_UNDER_TEST";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the executable that [`EXECUTABLE_VARIABLE`] names, or else `default`.
pub fn select_executable(default: impl Into<PathBuf>) -> PathBuf {
    std::env::var_os(EXECUTABLE_VARIABLE).map_or_else(|| default.into(), PathBuf::from)
}

/// Runs `scenario` on a runtime whose threads reach the hosts of a new site, and no other network. The scenario has a
/// thread to itself, so it may block while the tasks that it spawned continue.
///
/// # Errors
/// If the scenario fails or panics. The logs and disks are then kept, as they are with `TEPUI_TEST_KEEP`.
pub fn run_in_site<T: Send>(
    executable: &Path,
    scenario: impl AsyncFnOnce(Arc<Site>) -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let site = Arc::new(
        Site::create(executable).with_context(|| format!("create a site for {}", executable.display()))?,
    );
    let enter_and_run = || {
        setns(File::open(site.network())?, CloneFlags::CLONE_NEWNET)?;
        tokio::runtime::Runtime::new()?.block_on(scenario(Arc::clone(&site)))
    };
    let outcome = std::thread::scope(|scope| scope.spawn(enter_and_run).join());
    let result = outcome.unwrap_or_else(|_panic| Err(anyhow::anyhow!("the scenario panicked")));

    if result.is_err() || std::env::var_os("TEPUI_TEST_KEEP").is_some() {
        site.keep_dir()?;
        eprintln!("logs and disks are in {}", site.dir().display());
    }
    result
}

/// Polls `check` until it succeeds.
///
/// # Errors
/// Its last error, after [`WAIT_TIMEOUT`].
pub async fn wait_for<T>(what: &str, mut check: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let wait = Wait::up_to(WAIT_TIMEOUT).every(POLL_INTERVAL);
    loop {
        match Box::pin(check()).await {
            Ok(value) => return Ok(value),
            Err(error) => wait.retry(|| format!("waiting for {what}: {error:#}")).await?,
        }
    }
}
