//! Volume guard: polls the free space, applies the policy of `monitor/volume_space.rs`, and reports what it finds.
//!
//! A poll is one `statvfs`, and comes sooner the less space is left. Sandboxes are walked only during a shortage, and
//! volumes also about once a minute. A preallocated file could not replace the polls: it would lock the volume's owner
//! out as well, until a poll shrinks it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tepui_agent_core::{Agent, ResourceLimits, VolumeName, volume_of};
use tepui_proto::resources::Resources;
use tepui_proto::tepui::agent_link::VolumeAlert;
use tepui_proto::tepui::agent_link::volume_alert::Kind;
use tepui_proto::v1;

use super::Shared;
use crate::containerizer::ContainerOwner;
use crate::containerizer::monitor::deleted_files::DeletedFiles;
use crate::containerizer::monitor::disk;
use crate::containerizer::monitor::volume_space::{
    DiskSpace, DiskWriter, MIN_RECLAIM_BYTES, SpaceRemedy, choose_remedy,
};
use crate::containerizer::running::RunningContainer;
use crate::disk_health::DiskHealth;
use crate::layout::Layout;
use crate::runtime_dir::records::{self, ExceededLimitRecord, KillRecord};
use crate::{gc, volumes};

/// The polls keep up with a writer of this speed.
const MAX_BYTES_PER_MS: u64 = 2 << 20;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Without a shortage, volumes are walked at this multiple of the interval for disk quotas.
const QUOTA_CHECKS_PER_WALK: u32 = 4;
/// Nor do these walks take more than one part in this many of the time.
const WALK_PAUSE_FACTOR: u32 = 100;
const MAX_SEARCH_TIME: Duration = Duration::from_secs(5);
/// Longest pause between two measurements of a shortage, which shows who is writing.
const MAX_GROWTH_WINDOW: Duration = Duration::from_millis(250);
/// During a shortage, tasks are measured whenever one part in this many of the free space is gone.
const STEPS_PER_FREE_SPACE: u64 = 20;
/// How long a killed container may take to free its space before the guard continues.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Less growth than this between two measurements is only a log.
const MIN_GROWTH_BYTES: u64 = 1 << 20;
const KILL_ALERT_TTL: Duration = Duration::from_secs(600);
const MAX_ALERTS_PER_KIND: usize = 8;
const PRESENCE_INTERVAL: Duration = Duration::from_secs(2);

/// What the core has allocated.
#[derive(Default)]
struct DiskAllocations {
    volume_sizes: BTreeMap<VolumeName, u64>,
    /// By ID, for every container that the core knows.
    containers: BTreeMap<String, Vec<v1::Resource>>,
}

impl DiskAllocations {
    fn of(agent: &Agent) -> Self {
        let mut allocations = Self::default();
        for resource in agent.dynamic_resources() {
            let Some(name) = volume_of(resource) else { continue };
            let resources = Resources::from_proto(std::slice::from_ref(resource)).unwrap_or_default();
            allocations.volume_sizes.insert(name, (resources.scalar("disk").to_f64() * 1_048_576.0) as u64);
        }
        if allocations.volume_sizes.is_empty() {
            return allocations;
        }

        let tasks = agent.tasks().map(|task| (task.container_id, &task.info.resources));
        let executors = agent.executors().map(|executor| (executor.container_id, &executor.info.resources));
        for (id, resources) in tasks.chain(executors) {
            let disks = resources.iter().filter(|resource| resource.name() == "disk");
            allocations.containers.entry(id.to_owned()).or_default().extend(disks.cloned());
        }
        allocations
    }
}

#[derive(Clone, Copy)]
struct VolumeUsage {
    size_bytes: u64,
    used_bytes: u64,
    /// Since the previous measurement.
    grown_bytes: u64,
    /// No task but its owner can fill a volume on another file system.
    shares_disk: bool,
}

impl VolumeUsage {
    fn promised_bytes(&self) -> u64 {
        if self.shares_disk { self.size_bytes.saturating_sub(self.used_bytes) } else { 0 }
    }

    fn excess_bytes(&self) -> u64 {
        if self.shares_disk { self.used_bytes.saturating_sub(self.size_bytes) } else { 0 }
    }
}

/// A running container that has been measured.
struct MeasuredContainer {
    owner: ContainerOwner,
    running: RunningContainer,
    sandbox: String,
    usage: DiskWriter,
}

/// What the guard remembers while the space is short.
#[derive(Default)]
struct Shortage {
    /// The usage outside of volumes at the last measurement, by container ID.
    container_bytes: Option<BTreeMap<String, u64>>,
    /// The sandboxes that were cleared, so that one that cannot be freed does not keep a writer alive.
    cleared: BTreeSet<PathBuf>,
    has_emptied_caches: bool,
}

pub(super) struct VolumeGuard {
    shared: Arc<Shared>,
    health: Arc<DiskHealth>,
    volumes: BTreeMap<VolumeName, VolumeUsage>,
    missing: Vec<VolumeName>,
    shortage: Shortage,
    kills: VecDeque<(Instant, VolumeAlert)>,
}

impl VolumeGuard {
    pub(super) fn new(shared: Arc<Shared>, health: Arc<DiskHealth>) -> Self {
        Self {
            shared,
            health,
            volumes: BTreeMap::new(),
            missing: Vec::new(),
            shortage: Shortage::default(),
            kills: VecDeque::new(),
        }
    }

    /// Runs until the agent stops.
    pub(super) async fn run(mut self) -> Option<()> {
        let shared = self.shared.clone();
        loop {
            let started = Instant::now();
            let allocations = shared.handle.query(DiskAllocations::of).await?;
            let free_before = self.read_space().await?.map_or(0, |space| space.free_bytes);
            self.measure_volumes(&allocations).await?;
            let pause = (shared.settings.timers.disk_watch_interval * QUOTA_CHECKS_PER_WALK)
                .max(started.elapsed() * WALK_PAUSE_FACTOR);

            // What a volume gained during the walk must not count as both used and still promised.
            let space = self.read_space().await?;
            let space =
                space.map(|space| DiskSpace { free_bytes: space.free_bytes.max(free_before), ..space });
            let has_acted = match space.filter(|space| space.deficit_bytes() > 0) {
                Some(space) => self.relieve(space, allocations).await?,
                None => {
                    self.shortage = Shortage::default();
                    false
                }
            };
            if has_acted {
                // Measured again at once, a writer would look idle, and an idle task could be killed in its place.
                tokio::time::sleep(space.map_or(Duration::ZERO, find_growth_window)).await;
                continue;
            }

            self.missing = self.find_missing().await?;
            self.publish_alerts(space);
            tokio::select! {
                _ = self.poll_until_shorter(space) => {}
                _ = self.poll_presence(), if !self.volumes.is_empty() => {}
                () = shared.volumes_changed.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn find_missing(&self) -> Option<Vec<VolumeName>> {
        if !self.shared.handle.query(|agent| agent.has_durable_resources()).await? {
            return Some(self.missing.clone());
        }

        let layout = self.shared.settings.layout.clone();
        let names: Vec<VolumeName> = self.volumes.keys().cloned().collect();
        let is_missing = move |name: &VolumeName| {
            volumes::check_present(&layout, name).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        self.shared.run_blocking(move || names.into_iter().filter(is_missing).collect()).await
    }

    /// Returns when a volume has disappeared or returned.
    async fn poll_presence(&self) -> Option<()> {
        loop {
            tokio::time::sleep(PRESENCE_INTERVAL).await;
            if self.find_missing().await? != self.missing {
                return Some(());
            }
        }
    }

    /// Returns when the volumes seem to lack space, and enough has been written since `measured` to measure again.
    async fn poll_until_shorter(&self, measured: Option<DiskSpace>) -> Option<()> {
        let Some(measured) = measured else { return std::future::pending().await };
        let step_bytes = (measured.free_bytes / STEPS_PER_FREE_SPACE).max(MIN_GROWTH_BYTES);

        let mut space = measured;
        let mut most_free_bytes = measured.free_bytes;
        while space.deficit_bytes() == 0 || space.free_bytes + step_bytes > most_free_bytes {
            let spare_bytes = space.free_bytes.saturating_sub(space.promised_bytes).max(step_bytes);
            let interval = Duration::from_millis(spare_bytes / MAX_BYTES_PER_MS);
            tokio::time::sleep(interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;

            space = self.read_space().await?.unwrap_or(space);
            most_free_bytes = most_free_bytes.max(space.free_bytes);
        }
        Some(())
    }

    /// Returns `Some(None)` if no volume shares the disk, or if the disk has no known size.
    async fn read_space(&self) -> Option<Option<DiskSpace>> {
        if !self.volumes.values().any(|volume| volume.shares_disk) {
            return Some(None);
        }

        let promised_bytes =
            self.volumes.values().map(VolumeUsage::promised_bytes).fold(0, u64::saturating_add);
        let dir = self.shared.settings.layout.sandboxes();
        let stat = self.shared.run_blocking(move || rustix::fs::statvfs(&dir)).await?;
        Some(stat.ok().filter(|stat| stat.f_blocks > 0).map(|stat| DiskSpace {
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            promised_bytes,
        }))
    }

    async fn measure_volumes(&mut self, allocations: &DiskAllocations) -> Option<()> {
        let previous = std::mem::take(&mut self.volumes);
        if allocations.volume_sizes.is_empty() {
            return Some(());
        }

        let layout = self.shared.settings.layout.clone();
        let sizes = allocations.volume_sizes.clone();
        let measure = move || {
            let find_device = |dir: &Path| fs::metadata(dir).ok().map(|metadata| metadata.dev());
            let device = find_device(&layout.sandboxes());

            let mut volumes = BTreeMap::new();
            for (name, size_bytes) in sizes {
                // The path of an enclosed volume is a symlink.
                let path = layout.volume(&name);
                let dir = fs::canonicalize(&path).unwrap_or(path);
                let used_bytes =
                    disk::used_bytes(&dir).saturating_add(disk::used_bytes(&layout.incoming_volume(&name)));
                let grown_bytes =
                    previous.get(&name).map_or(0, |before| used_bytes.saturating_sub(before.used_bytes));
                let shares_disk = find_device(&dir) == device;
                volumes.insert(name, VolumeUsage { size_bytes, used_bytes, grown_bytes, shares_disk });
            }
            volumes
        };
        self.volumes = self.shared.run_blocking(measure).await?;
        Some(())
    }

    /// Takes one step against a shortage. Returns whether there was one to take.
    async fn relieve(&mut self, space: DiskSpace, allocations: DiskAllocations) -> Option<bool> {
        if self.shortage.container_bytes.is_none() {
            self.measure_containers(&allocations, space).await?;
            tokio::time::sleep(find_growth_window(space)).await;
        }
        let containers = self.measure_containers(&allocations, space).await?;

        // The search must end long before a writer can fill the disk.
        let search_time = Duration::from_millis(space.free_bytes / MAX_BYTES_PER_MS / 2).min(MAX_SEARCH_TIME);
        let layout = self.shared.settings.layout.clone();
        let cleared = self.shortage.cleared.clone();
        let search =
            move || measure_terminated(&layout, &allocations, &cleared, Instant::now() + search_time);
        let (sandboxes, sizes) = self.shared.run_blocking(search).await?;

        let writers: Vec<DiskWriter> = containers.iter().map(|container| container.usage).collect();
        let mut remedy = choose_remedy(space, &sizes, &writers);
        if remedy != SpaceRemedy::None && !self.shortage.has_emptied_caches {
            self.empty_caches().await?;
            let free_bytes = self.read_space().await?.map_or(0, |now| now.free_bytes).max(space.free_bytes);
            remedy = choose_remedy(DiskSpace { free_bytes, ..space }, &sizes, &writers);
        }

        match remedy {
            SpaceRemedy::None => return Some(false),
            SpaceRemedy::ClearSandboxes(indexes) => {
                self.clear(indexes.into_iter().map(|index| sandboxes[index].clone()).collect()).await?;
            }
            SpaceRemedy::Kill(index) => self.kill(&containers[index]).await,
        }
        Some(true)
    }

    async fn measure_containers(
        &mut self,
        allocations: &DiskAllocations,
        space: DiskSpace,
    ) -> Option<Vec<MeasuredContainer>> {
        let running = self.shared.running().clone();
        let measure = move || {
            let deleted = DeletedFiles::scan();
            let measured = running.into_iter().filter_map(|(owner, running)| {
                let spec = records::read_spec(&running.dir).ok()?;
                Some((running.measure_disk(&spec, &deleted), owner, running, spec))
            });
            measured.collect::<Vec<_>>()
        };

        let mut containers = Vec::new();
        let mut container_bytes = BTreeMap::new();
        for (bytes, owner, running, spec) in self.shared.run_blocking(measure).await? {
            // It was launched after the query, so its volumes are unknown.
            let Some(resources) = allocations.containers.get(&spec.container_id) else { continue };
            // One that hangs after its kill must not shield the next writer.
            if self.kills.iter().any(|(_, alert)| alert.path() == spec.sandbox) {
                continue;
            }

            let previous = self.shortage.container_bytes.as_ref();
            let before =
                previous.map_or(bytes, |previous| previous.get(&spec.container_id).copied().unwrap_or(0));

            let usage = self.describe_writer(resources, bytes, bytes.saturating_sub(before), space);
            container_bytes.insert(spec.container_id, bytes);
            containers.push(MeasuredContainer { owner, running, sandbox: spec.sandbox, usage });
        }

        self.shortage.container_bytes = Some(container_bytes);
        Some(containers)
    }

    /// Adds a container's volumes to the `bytes` that it has outside of them.
    fn describe_writer(
        &self,
        resources: &[v1::Resource],
        bytes: u64,
        mut grown_bytes: u64,
        space: DiskSpace,
    ) -> DiskWriter {
        let allowed_bytes =
            ResourceLimits::from_resources(resources, &BTreeMap::new()).disk_bytes.unwrap_or(0);
        let excess_bytes = bytes.saturating_sub(allowed_bytes);
        let mut writer = DiskWriter { used_bytes: bytes, excess_bytes, ..DiskWriter::default() };

        let names: BTreeSet<VolumeName> = resources.iter().filter_map(volume_of).collect();
        for volume in names.iter().filter_map(|name| self.volumes.get(name)) {
            let promised_bytes = writer.promised_bytes.unwrap_or(0);
            writer.promised_bytes = Some(promised_bytes.saturating_add(volume.promised_bytes()));
            writer.used_bytes = writer.used_bytes.saturating_add(volume.excess_bytes());
            writer.excess_bytes = writer.excess_bytes.saturating_add(volume.excess_bytes());
            grown_bytes = grown_bytes.saturating_add(volume.grown_bytes.min(volume.excess_bytes()));
        }

        // The owner of a volume is not killed for its log, only for writing half of a step.
        let half_step_bytes = space.free_bytes / STEPS_PER_FREE_SPACE / 2;
        let min_bytes = if writer.promised_bytes.is_some() { half_step_bytes } else { 0 };
        DiskWriter { is_growing: grown_bytes >= min_bytes.max(MIN_GROWTH_BYTES), ..writer }
    }

    /// Deletes unused images and destroyed volumes, which cost no task anything.
    async fn empty_caches(&mut self) -> Option<()> {
        self.shortage.has_emptied_caches = true;
        let shared = self.shared.clone();
        let empty = move || {
            volumes::empty_trash(&shared.settings.layout);
            shared.images.sweep(Duration::ZERO);
        };
        self.shared.run_blocking(empty).await
    }

    async fn clear(&mut self, mut sandboxes: Vec<PathBuf>) -> Option<()> {
        // A container may have been launched during the search.
        let allocations = self.shared.handle.query(DiskAllocations::of).await?;
        sandboxes.retain(|sandbox| !allocations.volume_sizes.is_empty() && !is_known(&allocations, sandbox));
        self.shortage.cleared.extend(sandboxes.iter().cloned());

        let clear = move || {
            for sandbox in sandboxes {
                tracing::info!(path = %sandbox.display(), "clearing an old sandbox, because volumes need the space");
                disk::clear_sandbox(&sandbox);
            }
        };
        self.shared.run_blocking(clear).await
    }

    async fn kill(&mut self, container: &MeasuredContainer) {
        let MeasuredContainer { owner, running, sandbox, usage } = container;
        let used_bytes = usage.used_bytes;
        let allowed_bytes = used_bytes - usage.excess_bytes;
        tracing::warn!(%owner, used_bytes, "killing a container, because its files take the space of volumes");

        let exceeded = ExceededLimitRecord {
            port: None,
            disk: true,
            threatens_volumes: true,
            used_bytes,
            allowed_bytes,
        };
        running.kill(owner, KillRecord { grace_ms: 0, exceeded: Some(exceeded) });

        let (framework_id, task_id) = match owner {
            ContainerOwner::Task(key) => (&key.framework_id, &key.task_id),
            ContainerOwner::Executor(key) => (&key.framework_id, &key.executor_id),
        };
        let alert = VolumeAlert {
            framework_id: Some(framework_id.clone()),
            task_id: Some(task_id.clone()),
            ..build_alert(Kind::WriterKilled, Path::new(sandbox), used_bytes, allowed_bytes)
        };
        self.kills.truncate(MAX_ALERTS_PER_KIND - 1);
        self.kills.push_front((Instant::now(), alert));

        // Its files are deleted by then. Measuring any sooner would blame the next task for them.
        let _hung = tokio::time::timeout(EXIT_TIMEOUT, running.exited.cancelled()).await;
    }

    fn publish_alerts(&mut self, space: Option<DiskSpace>) {
        let layout = &self.shared.settings.layout;
        self.kills.retain(|(killed_at, _)| killed_at.elapsed() < KILL_ALERT_TTL);
        let mut alerts: Vec<VolumeAlert> = self.kills.iter().map(|(_, alert)| alert.clone()).collect();

        for name in self.missing.iter().take(MAX_ALERTS_PER_KIND) {
            alerts.push(VolumeAlert {
                role: Some(name.role.clone()),
                persistence_id: Some(name.id.clone()),
                ..build_alert(Kind::Missing, &layout.volume(name), 0, 0)
            });
        }

        let oversized = self.volumes.iter().filter(|(_, volume)| volume.used_bytes > volume.size_bytes);
        for (name, volume) in oversized.take(MAX_ALERTS_PER_KIND) {
            alerts.push(VolumeAlert {
                role: Some(name.role.clone()),
                persistence_id: Some(name.id.clone()),
                ..build_alert(Kind::OverSize, &layout.volume(name), volume.used_bytes, volume.size_bytes)
            });
        }

        if let Some(space) = space.filter(|space| space.free_bytes < space.promised_bytes) {
            let alert = build_alert(Kind::SpaceShort, &layout.volumes(), 0, space.promised_bytes);
            alerts.push(VolumeAlert { used_bytes: None, free_bytes: Some(space.free_bytes), ..alert });
        }
        self.health.set_volume_alerts(alerts);
    }
}

/// Returns a pause in which even a fast writer takes only a quarter of the free space.
fn find_growth_window(space: DiskSpace) -> Duration {
    Duration::from_millis(space.free_bytes / MAX_BYTES_PER_MS / 4).min(MAX_GROWTH_WINDOW)
}

fn is_known(allocations: &DiskAllocations, sandbox: &Path) -> bool {
    let id = sandbox.file_name().and_then(|name| name.to_str());
    id.is_none_or(|id| allocations.containers.contains_key(id))
}

/// Returns the large sandboxes of terminated containers that are found before the deadline, and their sizes. Blocking.
fn measure_terminated(
    layout: &Layout,
    allocations: &DiskAllocations,
    cleared: &BTreeSet<PathBuf>,
    deadline: Instant,
) -> (Vec<PathBuf>, Vec<u64>) {
    gc::list_sandboxes(layout)
        .take_while(|_| Instant::now() < deadline)
        .filter(|sandbox| !is_known(allocations, sandbox) && !cleared.contains(sandbox))
        .map(|sandbox| {
            let bytes = disk::used_bytes(&sandbox);
            (sandbox, bytes)
        })
        .filter(|(_, bytes)| *bytes >= MIN_RECLAIM_BYTES)
        .unzip()
}

fn build_alert(kind: Kind, path: &Path, used_bytes: u64, limit_bytes: u64) -> VolumeAlert {
    VolumeAlert {
        kind: Some(kind.into()),
        path: Some(path.display().to_string()),
        used_bytes: Some(used_bytes),
        limit_bytes: Some(limit_bytes),
        since_wall_ms: Some(tepui_tls::unix_now() * 1000),
        ..VolumeAlert::default()
    }
}
