//! Life cycle of nested containers, which clients launch inside the container of a task or executor through the
//! operator API.
//!
//! The state of a nested container is stored in its runtime directory, inside that of its parent, so a restarted agent
//! knows all of them. Each has its own shim, which kills it as soon as the parent terminates. A nested container shares
//! its parent's limits, user and namespaces, and has its sandbox inside the parent's. It can instead request its own
//! limits (within the parent's) or an image.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::signal::Signal;
use tepui_agent_core::{CheckResult, Exit, ResourceLimits};
use tepui_proto::v1;
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::cgroups::{self, Cgroups};
use super::inner::{LaidOut, inner_sandbox, is_taken, lay_out, seen};
use super::isolators::ROOT;
use super::lineage::{self, Lineage};
use super::session::{Line, Piece, Session};
use super::start::wanted_image;
use super::{Settings, launcher, probes, signal_container, watch};
use crate::fetcher::Fetcher;
use crate::images::{self, Image, Images};
use crate::supervise::processes;
use crate::supervise::records::{self, Spec};
use crate::supervise::streams::Streams;
use crate::supervise::view;

/// Time that a session has to exit by itself after its output has ended.
const PARTING: Duration = Duration::from_secs(1);
const STOPPING: &str = "the agent is stopping";
const GIVEN_UP: &str = "killed before it was started";

/// A request to launch a nested container.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    pub(crate) id: Lineage,
    pub(crate) command: v1::CommandInfo,
    pub(crate) container: Option<v1::ContainerInfo>,
    /// Its own limits within the parent's; `None` shares the parent's limits.
    pub(crate) allowance: Option<ResourceLimits>,
}

/// Launches, monitors and removes nested containers.
pub(crate) struct NestedContainers {
    settings: Settings,
    /// `None` disables resource limits.
    cgroups: Option<Cgroups>,
    fetcher: Fetcher,
    /// `None` disables container images.
    images: Option<Images>,
    tracker: TaskTracker,
    stop: CancellationToken,
    starting: Mutex<Starting>,
    /// Running sessions, by runtime directory.
    sessions: Mutex<BTreeMap<PathBuf, Arc<Session>>>,
}

/// Launches in progress, by runtime directory. Cancelling a token aborts the launch.
type Starting = BTreeMap<PathBuf, CancellationToken>;

/// State of a nested container.
enum Standing {
    Unknown,
    Running,
    Ended(Exit),
}

/// Exclusive right to launch a container; released on drop.
struct Claim<'a> {
    starting: &'a Mutex<Starting>,
    folder: PathBuf,
    given_up: CancellationToken,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        lock(self.starting).remove(&self.folder);
    }
}

impl NestedContainers {
    pub(crate) fn new(
        settings: Settings,
        cgroups: Option<Cgroups>,
        images: Option<Images>,
        tracker: TaskTracker,
        stop: CancellationToken,
    ) -> Arc<Self> {
        // Fetched files count towards the parent container's disk quota.
        let fetcher = Fetcher {
            cache: None,
            stall_timeout: settings.timers.fetcher_stall,
            frameworks_home: None,
            limits_disk: false,
        };
        let (starting, sessions) = (Mutex::default(), Mutex::default());
        Arc::new(Self { settings, cgroups, fetcher, images, tracker, stop, starting, sessions })
    }

    /// Launches a nested container. Returns `false` if one with this ID already exists.
    ///
    /// # Errors
    /// Returns the reason why the launch failed. Nothing of the container is left.
    pub(crate) async fn launch(self: &Arc<Self>, wanted: Wanted) -> Result<bool, String> {
        let this = self.clone();
        // Spawned, so that the launch continues if the caller stops waiting.
        let started = self.tracker.spawn(async move {
            let streams = Streams::wanted(wanted.container.as_ref());
            let Some((claim, spec)) = this.prepare(&wanted, streams).await? else { return Ok(false) };
            let mut child = this.start(&wanted, &spec, &claim).await?;
            let (keeper, id) = (this.clone(), wanted.id.clone());
            this.tracker.spawn(async move {
                tokio::select! { _ended = child.wait() => {}, () = keeper.stop.cancelled() => return }
                // Deletes its changes to its image, even if no client ever waits for it.
                keeper.look(&id).await;
            });
            Ok(true)
        });
        started.await.unwrap_or_else(|_| Err(STOPPING.to_owned()))
    }

    /// Launches an interactive session, which terminates when the returned output receiver is dropped. Returns `None`
    /// if a container with this ID already exists.
    ///
    /// # Errors
    /// Returns the reason why the launch failed. Nothing of the container is left.
    pub(crate) async fn open(
        self: &Arc<Self>,
        wanted: Wanted,
    ) -> Result<Option<mpsc::Receiver<Piece>>, String> {
        let this = self.clone();
        let started = self.tracker.spawn(async move {
            let line = |error: io::Error| format!("failed to connect the session: {error}");
            let size = wanted.container.as_ref().and_then(|container| container.tty_info.as_ref());
            let terminal = size.map(Line::terminal).transpose().map_err(line)?;
            let streams =
                terminal.as_ref().map_or(Streams::Pipes, |(_, path)| Streams::Terminal(path.clone()));
            let Some((claim, spec)) = this.prepare(&wanted, Some(streams)).await? else { return Ok(None) };
            let folder = wanted.id.folder(&this.settings.layout);
            let connected = match terminal {
                Some((terminal, _)) => Ok(terminal),
                None => Line::pipes(&folder),
            };
            let connected = match connected {
                Ok(connected) => connected,
                Err(error) => {
                    this.discard(&wanted.id, "its session was not connected").await;
                    return Err(line(error));
                }
            };
            let child = this.start(&wanted, &spec, &claim).await?;
            let (session, output) = Session::new(connected);
            let (first, pieces) = mpsc::channel(1);
            lock(&this.sessions).insert(folder.clone(), session.clone());
            let keeper = this.clone();
            this.tracker.spawn(async move {
                tokio::select! {
                    () = session.relay(output, &first) => {}
                    () = first.closed() => {}
                    () = keeper.stop.cancelled() => {}
                }
                lock(&keeper.sessions).remove(&folder);
                session.end();
                drop(first);
                end(child).await;
            });
            Ok(Some(pieces))
        });
        started.await.unwrap_or_else(|_| Err(STOPPING.to_owned()))
    }

    /// Returns the session that is running in a container, if any.
    pub(crate) fn session(&self, id: &Lineage) -> Option<Arc<Session>> {
        lock(&self.sessions).get(&id.folder(&self.settings.layout)).cloned()
    }

    /// Waits without a timeout for a container to terminate. Returns `None` if it is unknown.
    pub(crate) async fn wait(&self, id: &Lineage) -> Option<Exit> {
        loop {
            match self.look(id).await {
                Standing::Unknown => return None,
                Standing::Ended(exit) => return Some(exit),
                Standing::Running => tokio::time::sleep(watch::LOOK_INTERVAL).await,
            }
        }
    }

    /// Returns the sandboxes of the top-level container and of this one.
    pub(crate) async fn sandboxes(&self, id: &Lineage) -> Option<(PathBuf, PathBuf)> {
        let (root, own) = (self.settings.layout.container(id.outermost()), id.folder(&self.settings.layout));
        let sandbox = |folder: &Path| Some(PathBuf::from(records::read_spec(folder).ok()?.sandbox));
        self.blocking(move || sandbox(&root).zip(sandbox(&own))).await?
    }

    /// Returns whether a container is running, or `None` if it is unknown.
    pub(crate) async fn is_running(&self, id: &Lineage) -> Option<bool> {
        match self.look(id).await {
            Standing::Unknown => None,
            Standing::Running => Some(true),
            Standing::Ended(_) => Some(false),
        }
    }

    /// Signals all processes of a container, or aborts its launch if that is still in progress. Returns whether the
    /// container exists.
    pub(crate) async fn signal(&self, id: &Lineage, signal: Signal) -> bool {
        match self.look(id).await {
            Standing::Unknown => return false,
            Standing::Ended(_) => return true,
            Standing::Running => {}
        }
        let folder = id.folder(&self.settings.layout);
        if let Some(given_up) = lock(&self.starting).get(&folder) {
            given_up.cancel();
        }
        self.blocking(move || signal_container(&folder, signal)).await.is_some()
    }

    /// Removes a terminated container and its sandbox. Returns whether it existed.
    ///
    /// # Errors
    /// The container is still running.
    pub(crate) async fn remove(&self, id: &Lineage) -> Result<bool, String> {
        match self.look(id).await {
            Standing::Unknown => return Ok(false),
            Standing::Running => return Err(format!("container '{id}' has not terminated yet")),
            Standing::Ended(_) => {}
        }
        // Delete as the parent container's user, because the path may contain symlinks. If the parent has terminated,
        // its whole sandbox is garbage-collected later.
        let (outer, own) = (id.outer().folder(&self.settings.layout), id.own().to_owned());
        let place =
            move || records::read_spec(&outer).map(|around| seen(&around, &inner_sandbox(&around, &own)));
        if let Some(Ok(place)) = self.blocking(place).await
            && let Err(reason) = self.inside(&id.outer(), &["rm", "-rf", "--", &place]).await
        {
            tracing::debug!(container = %id, reason, "failed to remove the sandbox of a nested container");
        }
        let folder = id.folder(&self.settings.layout);
        self.blocking(move || fs::remove_dir_all(folder)).await;
        Ok(true)
    }

    /// Returns the running descendants of a top-level container, each with the PID of its shim. Blocking.
    pub(crate) fn running(&self, outermost: &str) -> Vec<(Lineage, i32)> {
        let id = v1::ContainerId { value: Some(outermost.to_owned()), parent: None };
        let (mut found, mut open) = (Vec::new(), Vec::from_iter(Lineage::new(&id)));
        while let Some(outer) = open.pop() {
            for folder in lineage::inner_folders(&outer.folder(&self.settings.layout)) {
                let Some(name) = folder.file_name().and_then(|name| name.to_str()) else { continue };
                if let Ok(Some(started)) = records::read_started(&folder)
                    && processes::is_alive(started)
                {
                    found.push((outer.with(name), started.pid));
                    open.push(outer.with(name));
                }
            }
        }
        found
    }

    async fn look(&self, id: &Lineage) -> Standing {
        let folder = id.folder(&self.settings.layout);
        // Check this before the directory: the claim may be released in between, but then the directory is up to date.
        if lock(&self.starting).contains_key(&folder) {
            return Standing::Running;
        }
        let name = id.to_string();
        self.blocking(move || standing(&folder, &name)).await.unwrap_or(Standing::Running)
    }

    /// Claims a container ID, first waiting for any concurrent launch with that ID to succeed or fail.
    async fn claim(&self, folder: PathBuf) -> Claim<'_> {
        let given_up = CancellationToken::new();
        loop {
            if let Entry::Vacant(vacant) = lock(&self.starting).entry(folder.clone()) {
                vacant.insert(given_up.clone());
                break;
            }
            tokio::time::sleep(watch::LOOK_INTERVAL).await;
        }
        Claim { starting: &self.starting, folder, given_up }
    }

    /// Returns the image that a container requests, unpacking it if necessary.
    async fn image(&self, wanted: &Wanted, claim: &Claim<'_>) -> Result<Option<Image>, String> {
        let Some(name) = wanted_image(wanted.container.as_ref()) else { return Ok(None) };
        let images = self.images.as_ref().ok_or(images::MISSING)?;
        if !self.blocking(view::is_possible).await.ok_or(STOPPING)? {
            return Err("images require an agent that runs as root and is allowed to mount".to_owned());
        }
        tokio::select! {
            got = images.get(name) => got.map(Some),
            () = claim.given_up.cancelled() => Err(GIVEN_UP.to_owned()),
            () = self.stop.cancelled() => Err(STOPPING.to_owned()),
        }
    }

    /// Creates the runtime directory and the sandbox. Returns `None` if a container with this ID already exists.
    async fn prepare(
        &self,
        wanted: &Wanted,
        streams: Option<Streams>,
    ) -> Result<Option<(Claim<'_>, Spec)>, String> {
        let folder = wanted.id.folder(&self.settings.layout);
        let claim = self.claim(folder.clone()).await;
        let taken = self.blocking(move || is_taken(&folder)).await.ok_or(STOPPING)?;
        if taken.map_err(|error| error.to_string())? {
            return Ok(None);
        }
        let image = self.image(wanted, &claim).await?;
        let in_sandbox = !streams.as_ref().is_some_and(Streams::is_session);
        let (settings, cgroups, own) = (self.settings.clone(), self.cgroups.clone(), wanted.clone());
        let work = move || lay_out(&settings, cgroups.as_ref(), &own, image.as_ref(), streams);
        let laid_out = self.blocking(work).await;
        let laid_out = laid_out.ok_or(STOPPING)?.map_err(|error| error.to_string())?;
        let Some(LaidOut { spec, give, places, links }) = laid_out else { return Ok(None) };
        if in_sandbox {
            let line: Vec<&str> =
                ["mkdir", "-p", "--"].into_iter().chain(places.iter().map(String::as_str)).collect();
            let mut made = self.inside(&wanted.id.outer(), &line).await;
            for (from, at) in &links {
                if made.is_ok() {
                    made = self.inside(&wanted.id.outer(), &["ln", "-sfnT", "--", from, at]).await;
                }
            }
            let made = made.and_then(|()| match give {
                true => spec.confinement.give(Path::new(&spec.sandbox)).map_err(|error| error.to_string()),
                false => Ok(()),
            });
            if let Err(reason) = made {
                self.discard(&wanted.id, "failed to create its sandbox").await;
                return Err(format!("failed to create the sandbox: {reason}"));
            }
        }
        Ok(Some((claim, spec)))
    }

    /// Runs a program in a running container, as its user and in its sandbox.
    async fn inside(&self, id: &Lineage, line: &[&str]) -> Result<(), String> {
        let command = v1::CommandInfo {
            shell: Some(false),
            value: line.first().map(|name| (*name).to_owned()),
            arguments: line.iter().map(|word| (*word).to_owned()).collect(),
            ..Default::default()
        };
        let folder = id.folder(&self.settings.layout);
        let enter = launcher::program(&self.settings, &id.to_string());
        // The program may never run in a container that is frozen or out of memory.
        let timeout = self.settings.timers.launch_timeout;
        let line = line.join(" ");
        match tokio::time::timeout(timeout, probes::run(&command, &folder, enter)).await {
            Ok(Ok(CheckResult::Exited(0))) => Ok(()),
            Ok(seen) => Err(format!("{line}: {seen:?}")),
            Err(_) => Err(format!("{line}: timed out after {timeout:?}")),
        }
    }

    async fn start(&self, wanted: &Wanted, spec: &Spec, claim: &Claim<'_>) -> Result<Child, String> {
        let helper = || {
            let mut command = self.program(&wanted.id);
            command.arg("fetch");
            command
        };
        let fetched = tokio::select! {
            biased;
            () = claim.given_up.cancelled() => Err(GIVEN_UP.to_owned()),
            fetched = self.fetcher.fetch(&wanted.command.uris, spec, helper) => fetched,
        };
        let started = match fetched {
            Err(reason) => Err((reason, None)),
            Ok(()) => {
                let mut command = self.program(&wanted.id);
                command.arg(wanted.id.folder(&self.settings.layout));
                let timeout = self.settings.timers.launch_timeout;
                match launcher::attend(command, spec.ends_with_agent, timeout).await {
                    // The caller that cancelled the launch may not have found any process to signal yet.
                    Ok(child) if claim.given_up.is_cancelled() => Err((GIVEN_UP.to_owned(), Some(child))),
                    attended => attended,
                }
            }
        };
        match started {
            Ok(child) => Ok(child),
            Err((reason, child)) => {
                if let Some(mut child) = child {
                    let _gone = child.kill().await;
                }
                self.discard(&wanted.id, &reason).await;
                Err(reason)
            }
        }
    }

    fn program(&self, id: &Lineage) -> Command {
        launcher::program(&self.settings, &id.to_string())
    }

    /// Removes a container that failed to start, so that the launch can be retried.
    async fn discard(&self, id: &Lineage, what: &str) {
        let (folder, name, what) = (id.folder(&self.settings.layout), id.to_string(), what.to_owned());
        self.blocking(move || {
            watch::conclude(&folder, &name, &what);
            leave_groups(&folder);
            fs::remove_dir_all(folder)
        })
        .await;
    }

    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        self.tracker.spawn_blocking(work).await.ok()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics while these locks are held, and the data would be consistent even then.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Terminates a session whose connection has closed.
async fn end(mut child: Child) {
    let tie = child.stdin.take();
    if tokio::time::timeout(PARTING, child.wait()).await.is_err() {
        // Closing its stdin makes the shim kill the command.
        drop(tie);
        let _ended = child.wait().await;
    }
}

/// Returns a container's state from its records, and cleans up after it if it has terminated. Blocking.
fn standing(folder: &Path, name: &str) -> Standing {
    if !folder.join("spec").exists() {
        return Standing::Unknown;
    }
    // It is being prepared, or an earlier agent run never started it. It has not terminated and can still be launched.
    if matches!((records::read_started(folder), records::read_exit(folder)), (Ok(None), Ok(None))) {
        return Standing::Unknown;
    }
    // Holding the lock prevents a shim from starting now, and the exit record prevents it later.
    let locked = match records::try_lock(folder) {
        // If there is an exit record, it has terminated and the lock holder is just another reader.
        Ok(None) if !matches!(records::read_exit(folder), Ok(Some(_))) => return Standing::Running,
        Ok(locked) => locked,
        Err(error) => return Standing::Ended(Exit::Unknown { message: error.to_string() }),
    };
    let exit = watch::conclude(folder, name, "the shim exited without writing an exit record");
    let _none = fs::remove_dir_all(folder.join(ROOT));
    leave_groups(folder);
    drop(locked);
    Standing::Ended(exit)
}

/// Removes the container's own cgroups, if it has any. Blocking.
fn leave_groups(folder: &Path) {
    if let Ok(spec) = records::read_spec(folder) {
        cgroups::leave(&spec.confinement.groups);
    }
}
