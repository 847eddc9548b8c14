//! The containerizer: launches, monitors and kills the containers of tasks and executors, and orders these steps.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tepui_agent_core::{
    CheckResult, ExecutorKey, Exit, ExposeVolumes, Input, Probe, ResourceLimits, VolumeName,
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::isolators::{self, Isolator};
use super::live::Live;
use super::nameless::Nameless;
use super::nursery::{End, Failure, Nursery, Supervisor};
use super::ports::{Claims, Listeners};
use super::recovery::Adopted;
use super::spares::{self, Kind, Spare, Spares};
use super::start::{Owner, Start, wanted_image};
use super::watched::Watched;
use super::{Cgroups, launcher, output, probes, watch};
use crate::Error;
use crate::config::Timers;
use crate::executor_tokens::Tokens;
use crate::fail_point;
use crate::fetcher::Fetcher;
use crate::images::{self, Images};
use crate::isolation::Isolation;
use crate::layout::Layout;
use crate::runtime::Handle;
use crate::supervise::processes;
use crate::supervise::records::{self, Excess, Kill, Spec, Started};
use crate::volumes;

/// Maximum number of concurrent launches; more would only compete for the disk. The same number of containers is
/// cleaned up concurrently, because cleanup falls behind with fewer.
const STARTS_MAX: usize = 16;
const UNRECORDED: &str = "the shim exited without writing an exit record";

/// The agent settings that containers need.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) layout: Layout,
    /// `ip:port` of the agent.
    pub(crate) endpoint: String,
    /// Path of the agent's executable, passed to tasks.
    pub(crate) executable: String,
    pub(crate) supervisor_command: Vec<OsString>,
    pub(crate) timers: Timers,
    /// Signs executor authentication tokens, if they are enabled.
    pub(crate) tokens: Option<Tokens>,
}

/// Launches and kills containers.
pub(crate) struct Containerizer {
    shared: Arc<Shared>,
}

struct Shared {
    settings: Settings,
    isolators: Vec<Box<dyn Isolator>>,
    handle: Handle,
    tracker: TaskTracker,
    /// Cancelled when the agent stops. Containers keep running.
    stop: CancellationToken,
    starts: Semaphore,
    removals: Semaphore,
    live: Mutex<BTreeMap<Owner, Live>>,
    /// Cancellation tokens of the launches in progress, by container ID.
    starting: Mutex<BTreeMap<String, CancellationToken>>,
    fetcher: Fetcher,
    /// `None` disables container images.
    images: Option<Images>,
    looks: probes::Looks,
    nursery: Nursery,
    spares: Mutex<Spares>,
}

impl Containerizer {
    /// Creates the containerizer and starts its background tasks.
    ///
    /// # Errors
    /// The isolation settings name something that does not exist.
    pub(crate) fn new(
        settings: Settings,
        isolation: &Isolation,
        cgroups: Option<Cgroups>,
        fetcher: Fetcher,
        images: Option<Images>,
        handle: Handle,
        tracker: TaskTracker,
        stop: CancellationToken,
    ) -> Result<Self, Error> {
        let (nursery, work) = Nursery::new(&settings, stop.clone());
        tracker.spawn(work);
        let shared = Shared {
            nursery,
            settings,
            isolators: isolators::all(isolation, cgroups)?,
            handle,
            tracker,
            stop,
            starts: Semaphore::new(STARTS_MAX),
            removals: Semaphore::new(STARTS_MAX),
            live: Mutex::default(),
            starting: Mutex::default(),
            spares: Mutex::default(),
            fetcher,
            images,
            looks: probes::Looks::new()?,
        };
        let shared = Arc::new(shared);
        shared.tracker.spawn(shared.clone().expire_spares());
        let timers = &shared.settings.timers;
        if isolation.enforce_disk {
            let look = || {
                let nameless = Nameless::look();
                move |owner: &Owner, live: &Live, spec: &Spec| live.end_if_too_large(owner, spec, &nameless)
            };
            shared.tracker.spawn(shared.clone().watch_all(timers.disk_watch, look));
        }
        if isolation.own_ports {
            shared.tracker.spawn(shared.clone().watch_ports());
        }
        if let Some(bytes_max) = isolation.output_bytes_max {
            let look = move || {
                let nameless = Nameless::look();
                move |_: &Owner, live: &Live, spec: &Spec| {
                    output::bound(Path::new(&spec.sandbox), bytes_max);
                    for file in nameless.outputs(live.started.pid, spec) {
                        output::bound_removed(&file, bytes_max);
                    }
                }
            };
            shared.tracker.spawn(shared.clone().watch_all(timers.output_watch, look));
        }
        Ok(Self { shared })
    }

    /// Launches a command or an executor and reports the outcome to the event loop.
    pub(crate) fn launch(&self, start: impl Into<Start>) {
        let (shared, start) = (self.shared.clone(), start.into());
        // Register the token now, because the launch may be cancelled before the spawned task runs.
        let given_up = CancellationToken::new();
        shared.starting().insert(start.container_id.clone(), given_up.clone());
        self.shared.tracker.spawn(Box::pin(shared.run(start, given_up)));
    }

    /// Monitors containers that an earlier run of the agent started.
    pub(crate) fn adopt(&self, adopted: Vec<Adopted>) {
        for one in adopted {
            let shared = self.shared.clone();
            shared.remember(&one.owner, &one.container_id, one.started);
            self.shared.tracker.spawn(async move { shared.watch_adopted(one).await });
        }
    }

    /// Cancels the slow steps of a launch: unpacking the image and fetching files.
    pub(crate) fn give_up(&self, container_id: &str) {
        if let Some(start) = self.shared.starting().get(container_id) {
            start.cancel();
        }
    }

    /// Changes the resource limits of an executor's container.
    pub(crate) fn resize(&self, executor: &ExecutorKey, allowance: &ResourceLimits) {
        let owner = Owner::Executor(executor.clone());
        let Some(live) = self.shared.live().get_mut(&owner).map(|live| {
            live.disk_bytes = allowance.disk_bytes;
            live.clone()
        }) else {
            return;
        };
        let Some(container_id) = live.folder.file_name().and_then(|name| name.to_str()) else { return };
        for isolator in &self.shared.isolators {
            if let Err(error) = isolator.resize(container_id, allowance) {
                tracing::warn!(%owner, %error, "failed to resize the executor; it keeps its limits");
            }
        }
    }

    /// Runs one check of a task and reports the result to the event loop, unless the container terminates first.
    pub(crate) fn probe(&self, probe: Probe) {
        let live = self.shared.live().get(&Owner::Task(probe.task.clone())).cloned();
        let Some(live) = live.filter(Live::touch) else { return };
        let shared = self.shared.clone();
        self.shared.tracker.spawn(async move {
            let enter = || launcher::program(&shared.settings, &probe.container_id);
            let seen = tokio::select! {
                seen = shared.looks.look(&probe.method, probe.timeout_ms, &live.folder, enter) => seen,
                () = live.ended.cancelled() => return,
            };
            if let CheckResult::Failed { message } = &seen {
                tracing::debug!(task = %probe.task, message, "task check produced no result");
            }
            let Probe { task, container_id, kind, .. } = probe;
            shared.handle.input(Input::Probed { task, container_id, kind, result: seen }).await;
        });
    }

    /// Terminates a command, with SIGKILL after the grace period.
    pub(crate) fn kill(&self, owner: &Owner, grace_ms: u64) {
        let Some(live) = self.shared.live().get(owner).cloned() else {
            tracing::debug!(%owner, "no running container to kill");
            return;
        };
        live.end(owner, Kill { grace_ms, excess: None });
    }

    /// Destroys and creates persistent volumes. Destroying only renames; the contents are deleted in the background.
    pub(crate) fn volumes(&self, destroy: &[VolumeName], create: &[VolumeName]) {
        let layout = &self.shared.settings.layout;
        for name in destroy {
            if let Err(error) = volumes::destroy(layout, name) {
                tracing::warn!(role = name.role, id = name.id, %error, "failed to destroy a volume");
            }
        }
        for name in create {
            if let Err(error) = volumes::create(layout, name) {
                tracing::warn!(role = name.role, id = name.id, %error, "failed to create a volume");
            }
        }
        if !destroy.is_empty() {
            let layout = layout.clone();
            self.shared.tracker.spawn_blocking(move || volumes::empty_trash(&layout));
        }
    }

    /// Links volumes into the sandbox of a running executor and reports the outcome to the event loop.
    pub(crate) fn show_volumes(&self, show: ExposeVolumes) {
        let shared = self.shared.clone();
        self.shared.tracker.spawn(async move {
            let ExposeVolumes { executor, container_id, agent_id, tasks, requested: wanted, in_use: held } =
                show;
            let layout = shared.settings.layout.clone();
            let runs = layout.runs(&agent_id, &executor.framework_id, &executor.executor_id);
            let sandbox = runs.join(&container_id);
            let work = move || volumes::show(&layout, &wanted, &held, &sandbox);
            let Some(shown) = shared.blocking(work).await else { return };
            let failure = shown.err().map(|error| format!("failed to link the task's volumes: {error}"));
            shared.handle.input(Input::VolumesExposed { executor, container_id, tasks, failure }).await;
        });
    }

    /// Releases the runtime state of a container that the core has forgotten.
    pub(crate) fn forget(&self, container_id: String) {
        if !self.shared.spares().forgotten(&container_id) {
            self.shared.remove(container_id);
        }
    }
}

impl Shared {
    fn remove(self: &Arc<Self>, container_id: String) {
        let shared = self.clone();
        self.tracker.spawn(async move {
            let _permit = shared.removals.acquire().await;
            let own = shared.clone();
            shared
                .blocking(move || launcher::remove(&own.settings.layout, &own.isolators, &container_id))
                .await;
        });
    }

    /// Removes expired containers from the warm pool, and all of them when the agent stops.
    async fn expire_spares(self: Arc<Self>) {
        let mut goes_on = true;
        while goes_on {
            goes_on = self.stop.run_until_cancelled(tokio::time::sleep(spares::KEPT / 2)).await.is_some();
            let by = Instant::now() + if goes_on { Duration::ZERO } else { spares::KEPT };
            let old = self.spares().expire(by);
            old.into_iter().for_each(|container_id| self.remove(container_id));
        }
    }

    /// Periodically inspects all containers in turn. `begin` is called once per round and returns the function to run
    /// on each container; both may block.
    async fn watch_all<L: Fn(&Owner, &Live, &Spec) + 'static>(
        self: Arc<Self>,
        pause: Duration,
        begin: impl Fn() -> L + Clone + Send + 'static,
    ) {
        loop {
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.stop.cancelled() => return,
            }
            let (all, begin) = (self.live().clone(), begin.clone());
            let look_at_all = move || {
                let look = begin();
                for (owner, live) in all {
                    if let Ok(spec) = records::read_spec(&live.folder) {
                        look(&owner, &live, &spec);
                    }
                }
            };
            if self.blocking(look_at_all).await.is_none() {
                return;
            }
        }
    }

    /// Periodically kills the containers that listen on a port that may be allocated to another container.
    async fn watch_ports(self: Arc<Self>) -> Option<()> {
        loop {
            tokio::select! {
                () = tokio::time::sleep(self.settings.timers.ports_watch) => {}
                () = self.stop.cancelled() => return None,
            }
            // Tasks start and stop during the scan, so a port must be forbidden both before and after it.
            let (before, all) = (self.handle.look(Claims::of).await?, self.live().clone());
            let look = move || {
                let listeners = Listeners::look();
                all.into_iter().map(|(owner, live)| (live.ports(&listeners), owner, live)).collect::<Vec<_>>()
            };
            let seen = self.blocking(look).await?;
            let after = self.handle.look(Claims::of).await?;
            for (ports, owner, live) in seen {
                let id = live.folder.file_name().unwrap_or_default().to_string_lossy();
                let port =
                    ports.into_iter().find(|port| before.forbid(&id, *port) && after.forbid(&id, *port));
                if port.is_some() {
                    tracing::info!(%owner, port, "killing a container that listens on an unallocated port");
                    let excess = Excess { port, disk: false, used_bytes: 0, allowed_bytes: 0 };
                    live.end(&owner, Kill { grace_ms: 0, excess: Some(excess) });
                }
            }
        }
    }

    fn live(&self) -> std::sync::MutexGuard<'_, BTreeMap<Owner, Live>> {
        // Nothing panics while the lock is held, and the map would be consistent even then.
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn spares(&self) -> std::sync::MutexGuard<'_, Spares> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn starting(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, CancellationToken>> {
        self.starting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remember(&self, owner: &Owner, container_id: &str, started: Started) {
        let folder = self.settings.layout.container(container_id);
        let (ended, tracker) = (self.stop.child_token(), self.tracker.clone());
        self.live().insert(owner.clone(), Live::new(folder, started, ended, tracker));
    }

    async fn run(self: Arc<Self>, start: Start, given_up: CancellationToken) {
        let (owner, container_id) = (start.owner.clone(), start.container_id.clone());
        let user = start.user().to_owned();
        let kind = Kind { framework_id: start.framework_id.clone(), user, allowance: start.allowance };
        let started = self.start(start, &kind, given_up).await;
        self.starting().remove(&container_id);
        let supervisor = match started {
            Ok(supervisor) => supervisor,
            Err(Stopped::Failed(message)) => {
                self.handle.input(owner.launch_failed(message)).await;
                return;
            }
            Err(Stopped::AgentLeaves) => return,
        };
        let started = supervisor.started;
        self.remember(&owner, &container_id, started);
        self.handle.input(owner.clone().launched(started.pid.cast_unsigned())).await;
        let ended = tokio::select! {
            biased;
            () = self.stop.cancelled() => return,
            ended = supervisor.ended => ended,
        };
        match ended {
            Ok(End::Gone) => self.conclude(owner, container_id, UNRECORDED.to_owned()).await,
            Ok(End::Waits(supervisor, status)) => {
                if self.live().get(&owner).is_some_and(Live::spare) {
                    self.spares().ended(Spare { container_id, kind, supervisor, ended_at: Instant::now() });
                }
                self.report_end(owner, Exit::Status { status, kill_requested: false }).await;
            }
            // The zygote that forked the shim is gone.
            Err(_) => self.watch_adopted(Adopted { owner, container_id, started }).await,
        }
    }

    /// Launches the container and returns its shim once the command is running.
    async fn start(
        self: &Arc<Self>,
        mut start: Start,
        kind: &Kind,
        given_up: CancellationToken,
    ) -> Result<Supervisor, Stopped> {
        if let Some(name) = wanted_image(start.container.as_ref()) {
            let missing = || Stopped::Failed(images::MISSING.to_owned());
            let images = self.images.as_ref().ok_or_else(missing)?;
            let got = tokio::select! {
                got = images.get(name) => got,
                () = given_up.cancelled() => Err("killed while its image was being unpacked".to_owned()),
                () = self.stop.cancelled() => return Err(Stopped::AgentLeaves),
            };
            start.image = Some(got.map_err(Stopped::Failed)?);
        }
        let container_id = start.container_id.clone();
        let uris = start.command.uris.clone();
        let mut permit = self.permit().await?;
        let (shared, timeout) = (self.clone(), self.settings.timers.launch_timeout);
        let mut spare = None;
        if matches!(start.owner, Owner::Task(_)) {
            (spare, start.is_wanted_again) = self.spares().start(kind, Instant::now());
        }
        let preparing = self.blocking(move || {
            let Shared { settings, isolators, .. } = &*shared;
            let spare =
                spare.filter(|one| launcher::inherit(settings, isolators, &one.container_id, &mut start));
            launcher::prepare(settings, isolators, &start).map(|spec| (spec, spare.map(|one| one.supervisor)))
        });
        let (spec, waiting) = match tokio::time::timeout(timeout, preparing).await {
            Ok(Some(Ok(prepared))) => {
                fail_point::pass("container-prepared");
                prepared
            }
            Ok(Some(Err(error))) => {
                return Err(Stopped::Failed(format!("failed to prepare the container: {error}")));
            }
            Ok(None) => return Err(Stopped::AgentLeaves),
            // Preparation may hang on an unresponsive file system. Other launches continue meanwhile.
            Err(_) => {
                return Err(Stopped::Failed(format!("the container was not prepared within {timeout:?}")));
            }
        };
        if !uris.is_empty() {
            // Fetching can be slow and does not count towards the limit on concurrent launches.
            drop(permit);
            let helper = || {
                let mut command = launcher::program(&self.settings, &container_id);
                command.arg("fetch");
                command
            };
            let fetched = tokio::select! {
                fetched = self.fetcher.fetch(&uris, &spec, helper) => fetched,
                () = given_up.cancelled() => Err("killed while its files were being fetched".to_owned()),
                () = self.stop.cancelled() => return Err(Stopped::AgentLeaves),
            };
            fetched.map_err(Stopped::Failed)?;
            permit = self.permit().await?;
        }
        let folder = self.settings.layout.container(&container_id);
        let started = tokio::select! {
            // The zygote client stops with the agent; that must not be reported as a launch failure.
            biased;
            () = self.stop.cancelled() => return Err(Stopped::AgentLeaves),
            started = self.nursery.start(&folder, waiting, timeout) => started,
        };
        drop(permit);
        let Failure { message, pid } = match started {
            Ok(supervisor) => {
                fail_point::pass("command-started");
                return Ok(supervisor);
            }
            Err(failed) => failed,
        };
        if let Some(pid) = pid {
            // The shim may hang mid-launch. Nothing may be left running when the task is reported as failed.
            processes::signal(pid, Signal::SIGKILL);
        }
        let what = message.clone();
        self.blocking(move || watch::break_off(&folder, &container_id, &what)).await;
        Err(Stopped::Failed(message))
    }

    async fn permit(&self) -> Result<SemaphorePermit<'_>, Stopped> {
        tokio::select! {
            permit = self.starts.acquire() => permit.map_err(|_| Stopped::AgentLeaves),
            () = self.stop.cancelled() => Err(Stopped::AgentLeaves),
        }
    }

    async fn watch_adopted(self: Arc<Self>, adopted: Adopted) {
        let folder = self.settings.layout.container(&adopted.container_id);
        // Many long-running containers may be adopted after an upgrade, so wait on a pidfd before polling the lock.
        if let Ok(watched) = Watched::new(adopted.started.pid)
            && processes::is_alive(adopted.started)
        {
            tokio::select! {
                () = watched.ended() => {}
                () = self.stop.cancelled() => return,
            }
        }
        loop {
            tokio::select! {
                () = tokio::time::sleep(watch::LOOK_INTERVAL) => {}
                () = self.stop.cancelled() => return,
            }
            match records::try_lock(&folder) {
                Ok(None) => {}
                Ok(Some(_)) => break,
                Err(error) => {
                    tracing::warn!(owner = %adopted.owner, %error, "failed to check a container's lock");
                    if !processes::is_alive(adopted.started) {
                        break;
                    }
                }
            }
        }
        self.conclude(adopted.owner, adopted.container_id, UNRECORDED.to_owned()).await;
    }

    async fn conclude(self: Arc<Self>, owner: Owner, container_id: String, what: String) {
        let folder = self.settings.layout.container(&container_id);
        let Some(exit) = self.blocking(move || watch::conclude(&folder, &container_id, &what)).await else {
            return;
        };
        self.report_end(owner, exit).await;
    }

    async fn report_end(&self, owner: Owner, exit: Exit) {
        fail_point::pass("end-seen");
        if let Some(live) = self.live().remove(&owner) {
            live.ended.cancel();
        }
        self.handle.input(owner.exited(exit)).await;
    }

    /// Runs blocking work on a thread that the tracker waits for. Returns `None` if the runtime is shutting down.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        self.tracker.spawn_blocking(work).await.ok()
    }
}

enum Stopped {
    Failed(String),
    /// The agent is stopping. Its next run finds out how far the launch got.
    AgentLeaves,
}
