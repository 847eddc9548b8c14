//! Garbage collection of the WAL directories that the agent provides.
//!
//! A stopped stream needs its directory for as long as it exists, so only the leader can tell that one is obsolete.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nix::fcntl::OFlag;
use reqwest::{Method, StatusCode};
use tepui_http::critical::spawn_blocking;
use tepui_proto::stream_status::WalLocations;
use tepui_std_ext::clock::to_agreed_time;
use tepui_std_ext::tree::remove_tree;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{entries, last_modified};
use crate::config::Secret;
use crate::file_lock::FileLock;
use crate::loop_handle::LoopHandle;
use crate::security::Security;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The leader is asked about each directory this many times within the delay.
const ROUNDS_PER_DELAY: u32 = 8;
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_DIRS_PER_USER: usize = 2_000;

pub(crate) struct WalCollector {
    /// Has a directory for each Unix user.
    pub(crate) root: PathBuf,
    /// How long an obsolete directory stays.
    pub(crate) delay: Duration,
    /// The master that the agent is registered with.
    pub(crate) master: watch::Receiver<Option<Arc<String>>>,
    pub(crate) security: Arc<Security>,
    pub(crate) secret: Option<Secret>,
}

/// A directory that no receiver has locked. A receiver that opens it changes the time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct IdleDir {
    path: PathBuf,
    modified: SystemTime,
}

impl WalCollector {
    /// Runs until it is dropped, or the agent stops.
    pub(crate) async fn run(self, handle: LoopHandle) {
        let mut obsolete_since: BTreeMap<IdleDir, Instant> = BTreeMap::new();
        loop {
            sleep((self.delay / ROUNDS_PER_DELAY).max(MIN_INTERVAL)).await;
            let Some(agent) = handle.query(|agent| agent.agent_id().to_owned()).await else { return };

            let root = self.root.clone();
            let before = std::mem::take(&mut obsolete_since);
            for dir in spawn_blocking(move || list_idle(&root)).await.unwrap_or_default() {
                let status = self.ask_leader(&agent, &dir).await;
                if status != Some(StatusCode::GONE) {
                    // An election does not restart the delay.
                    if !status.is_some_and(|status| status.is_success()) {
                        obsolete_since.extend(before.get(&dir).map(|since| (dir.clone(), *since)));
                    }
                    continue;
                }

                let since = before.get(&dir).copied().unwrap_or_else(Instant::now);
                obsolete_since.insert(dir.clone(), since);
                if since.elapsed() >= self.delay {
                    drop(spawn_blocking(move || remove_if_idle(&dir)).await);
                }
            }
        }
    }

    async fn ask_leader(&self, agent: &str, dir: &IdleDir) -> Option<StatusCode> {
        let is_plain =
            |name: &&str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        let name = dir.path.file_name()?.to_str().filter(is_plain)?;

        // A date from a fast clock could pass for one after a restore.
        let modified = dir.modified.min(to_agreed_time(dir.modified));
        if modified > to_agreed_time(SystemTime::now()) {
            return None;
        }

        let modified_ms = modified.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis();
        let path = format!("{}?agent={agent}&name={name}&modified_ms={modified_ms}", WalLocations::PATH);

        let master = self.master.borrow().clone()?;
        let client = self.security.client();
        let secret = if client.is_tls { None } else { self.secret.as_ref() };
        let request = client.request(Method::GET, &master, &path, secret).timeout(REQUEST_TIMEOUT);
        Some(request.send().await.ok()?.status())
    }
}

/// Blocking.
fn list_idle(root: &Path) -> Vec<IdleDir> {
    let dirs = entries(root).flat_map(|user| entries(&user).take(MAX_DIRS_PER_USER));
    let idle = dirs.filter(|path| try_lock(path).is_some());
    idle.filter_map(|path| Some(IdleDir { modified: last_modified(&path)?, path })).collect()
}

/// Takes the lock that a receiver holds. The directory's owner may have put anything in its place.
fn try_lock(dir: &Path) -> Option<FileLock> {
    if !fs::symlink_metadata(dir).ok()?.is_dir() {
        return None;
    }

    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags.bits()).open(dir.join("lock")).ok()?;
    FileLock::try_acquire(file).ok()?
}

/// Blocking.
fn remove_if_idle(IdleDir { path, modified }: &IdleDir) {
    let Some(_lock) = try_lock(path) else { return };
    if last_modified(path) != Some(*modified) {
        return;
    }

    match remove_tree(path) {
        Ok(()) => tracing::info!(path = %path.display(), "removed the WAL directory of a removed stream"),
        Err(error) => tracing::warn!(path = %path.display(), %error, "failed to remove a WAL directory"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_stays_if_it_is_locked_or_has_been_used_since_the_question() {
        let root = tempfile::tempdir().unwrap();
        let [locked, used, idle] = ["locked", "used", "idle"].map(|name| {
            let path = root.path().join("1000").join(name);
            fs::create_dir_all(&path).unwrap();
            fs::write(path.join("lock"), "").unwrap();
            IdleDir { modified: last_modified(&path).unwrap(), path }
        });
        let _receiver = try_lock(&locked.path).unwrap();
        let used = IdleDir { modified: SystemTime::UNIX_EPOCH, ..used };

        for (dir, stays) in [(locked, true), (used, true), (idle, false)] {
            remove_if_idle(&dir);
            assert_eq!(dir.path.exists(), stays, "{}", dir.path.display());
        }
    }
}
