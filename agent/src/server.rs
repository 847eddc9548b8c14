//! Agent startup and shutdown: wires the components together, owns all async tasks, and stops them in order.
//!
//! On shutdown the agent stops accepting HTTP requests, closes the master link, stops the event loop and flushes the
//! journal. Tasks keep running under their shims.

use std::ffi::OsString;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use rand::Rng;
use tepui_agent_core::checkpoint::State;
use tepui_agent_core::{Agent, Input};
use tepui_http::critical::CriticalTasks;
use tepui_proto::release::Release;
use tepui_proto::resources::{Ranges, Resources};
use tepui_proto::v1;
use tepui_std_ext::fs::AtomicWrite;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::checkpoint::{Journal, JournalFile};
use crate::config::{Config, Timers};
use crate::containerizer::{
    self, Cgroups, Containerizer, ContainerizerSettings, NestedContainers, Networks, RecoveredContainers,
};
use crate::disk_health::DiskMonitor;
use crate::dns::{DNS_PORT, DnsService, ZoneSource};
use crate::error::Error;
use crate::fetcher::Fetcher;
use crate::fetcher::artifacts::ArtifactResolver;
use crate::fetcher::cache::FetcherCache;
use crate::images::ImageStore;
use crate::isolation::CgroupMode;
use crate::layout::{Layout, WorkDirLock, is_disk_full};
use crate::loop_handle::{LoopHandle, LoopReceivers};
use crate::master_addresses::merge_addresses;
use crate::master_link::{MasterLink, load_known_hosts};
use crate::pressure::HostPressure;
use crate::runtime::{EventLoop, EventLoopParts, FileRuntime};
use crate::secrets::SecretResolver;
use crate::security::Security;
use crate::shim::namespaces;
use crate::stats::AgentStats;
use crate::{addresses, fail_point, flags, gc, http, resources, tails, volumes};

pub struct Server {
    address: SocketAddr,
    timers: Timers,
    masters: watch::Sender<Vec<String>>,
    event_loop: JoinHandle<Result<Option<String>, Error>>,
    journal: JoinHandle<()>,
    tracker: CriticalTasks,
    /// Stops the external interfaces: HTTP and the master link.
    stop_external: CancellationToken,
    stop: CancellationToken,
    file_runtime: FileRuntime,
    _lock: WorkDirLock,
}

impl Server {
    /// Starts an agent, which then looks for the leading master in the background.
    // Not an `async fn`: its body would be compiled in every crate that awaits it.
    #[inline(never)]
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(Self::open(config))
    }

    async fn open(config: Config) -> Result<Self, Error> {
        fail_point::validate()?;
        load_known_hosts(&config.work_dir.join(crate::layout::KNOWN_HOSTS_PATH));
        let foreign_disk_mb = resources::find_foreign_disk_mb(&config.work_dir)?;
        let resources = offered_resources(&config, foreign_disk_mb)?;
        let attributes = resources::attributes(config.attributes.as_deref())?;

        let (layout, lock) = Layout::open(&config.work_dir)?;
        check_isolation(&config, &layout)?;
        // Before the journal exists, which would make this look like the directory of an earlier release.
        resources::record_foreign_disk_mb(&layout, foreign_disk_mb)?;
        let file = JournalFile::open_with_copy(&layout.journal())?;

        addresses::check_masters(&config.masters, &file.state().masters)?;
        let host = addresses::advertised_ip(&config);
        addresses::warn_if_unreachable(&config.masters, host);
        let info = agent_info(&config, host, resources, attributes);
        let rebooted = containerizer::has_rebooted(&layout)?;
        config.reconfiguration.check(file.state(), &info, rebooted).map_err(Error::Reconfigured)?;

        let masters = watch::Sender::new(file.state().masters.clone());
        let security = Security::open(&config, masters.subscribe())?;
        let (listener, address) = listen(&config).await?;
        security.log_warnings();

        let (handle, receivers) = LoopHandle::new();
        let tracker = CriticalTasks::default();
        let internal_ports = crate::internal_ports::select(config.internal_ports, host, &info.resources)?;
        let config = Config { internal_ports, ..config };
        let startup = Startup {
            advertised: SocketAddr::new(host, address.port()),
            images: ImageStore::new(
                config.image_dir.clone(),
                config.pull.clone(),
                layout.clone(),
                shim_command(&config)?,
                tracker.clone(),
            )?,
            config,
            layout,
            security,
            handle,
            masters,
            stats: AgentStats::new(),
            file_runtime: FileRuntime::start()
                .map_err(|error| Error::Config(format!("failed to start threads: {error}")))?,
            tracker,
            stop_external: CancellationToken::new(),
            stop: CancellationToken::new(),
        };

        // If anything fails from here on, these guards stop what has been started.
        let guards = (startup.stop_external.clone().drop_guard(), startup.stop.clone().drop_guard());

        // Serve before recovery, so that clients get a retryable 503 instead of a refused connection.
        let app = startup.serve_http(listener, address);
        write_endpoint(&startup.layout, startup.advertised, address, startup.security.is_joining())?;

        // Before recovery, because running tasks are waiting for it.
        let dns = startup.start_dns(&info, shim_command(&startup.config)?).await;
        let version = format_version(dns.as_deref());

        let RecoveredContainers { processes, executors, adopted, networks: mut recovered } =
            startup.recover(file.state().clone()).await?;
        let containers = {
            let _entered = startup.file_runtime.handle.enter();
            let containers = startup.start_containerizer(&app, dns)?;
            containers.adopt(adopted);
            containers.guard_reserves(startup.stats.disk.clone());
            containers
        };
        recovered.push(Input::Recovered { processes, executors });

        // After the containerizer, which may move the agent to another cgroup.
        startup.start_pressure_sampler()?;
        startup.start_disk_monitor().await;
        let CoreTasks { event_loop, journal } =
            startup.start_core(info, version, file, containers, receivers, recovered)?;
        startup.start_garbage_collector();
        startup.start_tails();
        drop((guards.0.disarm(), guards.1.disarm()));

        let Startup { config, masters, tracker, stop_external, stop, file_runtime, .. } = startup;
        tracing::info!(%address, work_dir = %config.work_dir.display(), "agent started");
        Ok(Self {
            address,
            timers: config.timers,
            masters,
            event_loop,
            journal,
            tracker,
            stop_external,
            stop,
            file_runtime,
            _lock: lock,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a function that adds addresses at which the running agent looks for masters, unless none is valid.
    pub fn master_adder(&self) -> impl Fn(&[String]) -> Result<(), Error> + use<> {
        let masters = self.masters.clone();
        move |added| {
            addresses::check_masters(added, &[])?;
            masters.send_modify(|known| *known = merge_addresses(known, added));
            Ok(())
        }
    }

    /// Runs until `shutdown` completes or a master tells the agent to shut down. Tasks keep running in the first case
    /// and are killed in the second.
    pub async fn run_until(mut self, shutdown: impl Future<Output = ()>) -> Result<(), Error> {
        let result = tokio::select! {
            () = shutdown => {
                tracing::info!("agent stopping; its tasks keep running");
                None
            }
            result = &mut self.event_loop => Some(result),
        };

        self.stop_external.cancel();
        self.stop.cancel();
        let result = match result {
            Some(result) => result,
            None => self.event_loop.await,
        };

        // The event loop has dropped the journal handle, so the writer flushes its queue and returns.
        let written = self.journal.await.map_err(|_| Error::ComponentStopped("journal"));
        if tokio::time::timeout(self.timers.drain_timeout, self.tracker.drain()).await.is_err() {
            tracing::debug!("some connections did not finish before the drain timeout");
        }
        self.file_runtime.shut_down().await;

        match (result, written) {
            (_, Err(error)) => Err(Error::Checkpoint(Box::new(error))),
            (Err(_), _) => Err(Error::ComponentStopped("event loop")),
            (Ok(Err(error)), _) => Err(error),
            (Ok(Ok(Some(message))), _) => {
                tracing::info!(reason = message, "agent shutting down at the master's request");
                Ok(())
            }
            (Ok(Ok(None)), _) => Ok(()),
        }
    }
}

struct Startup {
    config: Config,
    layout: Layout,
    advertised: SocketAddr,
    security: Arc<Security>,
    images: ImageStore,
    /// Master addresses as last reported by a master.
    masters: watch::Sender<Vec<String>>,
    handle: LoopHandle,
    stats: Arc<AgentStats>,
    file_runtime: FileRuntime,
    tracker: CriticalTasks,
    stop_external: CancellationToken,
    stop: CancellationToken,
}

struct CoreTasks {
    event_loop: JoinHandle<Result<Option<String>, Error>>,
    journal: JoinHandle<()>,
}

impl Startup {
    fn serve_http(&self, listener: TcpListener, address: SocketAddr) -> http::App {
        let Self { config, handle, stats, tracker, stop_external, .. } = self;
        let listen =
            |range| crate::internal_ports::start_probe_listener(range, config.ip, tracker, stop_external);
        let settings = http::HttpSettings {
            probe_port: config.internal_ports.and_then(listen),
            layout: self.layout.clone(),
            address: self.advertised,
            flags: flags::flags(config, address),
            origin: config.origin,
            log_file: config.log_file.clone(),
            log_level: config.log_level.clone(),
            gc_delay: config.timers.gc_delay,
            body_timeout: config.timers.body_timeout,
            security: self.security.clone(),
            requires_executor_tokens: config.authenticate_http_executors,
        };

        let app = http::App::new(
            settings,
            handle.clone(),
            stats.clone(),
            tracker.for_clients(),
            stop_external.clone(),
        );
        let serving = http::serve(listener, app.clone(), config.connection_limits(), stop_external.clone());
        tracker.spawn_on(serving, &self.file_runtime.handle);
        app
    }

    async fn start_dns(&self, info: &v1::AgentInfo, shim: Vec<OsString>) -> Option<Arc<DnsService>> {
        if !self.config.network.serves_dns {
            return None;
        }

        let source = ZoneSource {
            master: self.stats.watch_master(),
            security: self.security.clone(),
            secret: self.config.secret.clone(),
        };
        let ports = Resources::from_proto(&info.resources).unwrap_or_default().ports();
        let offers_port = ports.contains(&Ranges::new([(DNS_PORT.into(), DNS_PORT.into())]));
        DnsService::start(
            &self.layout,
            self.advertised.ip(),
            offers_port,
            source,
            shim,
            &self.tracker,
            &self.stop,
        )
        .await
    }

    async fn recover(&self, state: State) -> Result<RecoveredContainers, Error> {
        let layout = self.layout.clone();
        let recovery = tokio::task::spawn_blocking(move || {
            let recovered = containerizer::recover(&layout, &state);
            // Do this before a master can request a volume with the same name.
            volumes::remove_unrecorded(&layout, &state.volumes());
            volumes::discard_imports(&layout);
            recovered
        });
        let recovered = recovery.await.map_err(|_| Error::ComponentStopped("recovery"))??;
        fail_point::hit("containers-recovered");

        let layout = self.layout.clone();
        self.tracker.spawn_blocking(move || volumes::empty_trash(&layout));
        Ok(recovered)
    }

    /// Starts the containerizer and enables the nested container calls of the operator API.
    fn start_containerizer(
        &self,
        app: &http::App,
        dns: Option<Arc<DnsService>>,
    ) -> Result<Containerizer, Error> {
        let Self { config, layout, images, handle, tracker, stop, .. } = self;
        let secrets = SecretResolver::new(
            self.security.tls().clone(),
            config.masters.clone(),
            self.masters.subscribe(),
        );
        let refresher = Box::pin(secrets.clone().refresh_periodically(layout.containers()));
        tracker.spawn(self.stop_external.clone().run_until_cancelled_owned(refresher));

        let settings = containerizer_settings(
            config,
            layout.clone(),
            self.advertised,
            self.security.clone(),
            secrets,
            dns,
            self.stats.pressure.clone(),
        )?;

        let cgroups = open_cgroups(config, layout)?;
        let has_cpu_cgroup = cgroups.as_ref().is_some_and(|opened| opened.controllers().contains(&"cpu"));
        if config.oversubscribed_cpus.is_some() && !has_cpu_cgroup {
            tracing::warn!("without the cpu cgroup, tasks on revocable CPUs get as much CPU time as others");
        }

        let artifacts = ArtifactResolver {
            configured: config.masters.clone(),
            reported: self.masters.subscribe(),
            secret: config.secret.clone(),
            security: self.security.clone(),
        };
        let fetcher = open_fetcher(config, layout, artifacts.clone())?;

        let nested = NestedContainers::new(
            settings.clone(),
            artifacts,
            cgroups.clone(),
            images.clone(),
            tracker.for_clients(),
            stop.clone(),
        );
        app.set_nested_containers(nested);

        let networks =
            Networks::new(config.network.clone(), settings.clone(), tracker.for_clients(), stop.clone())?;
        Containerizer::new(
            settings,
            &config.isolation,
            cgroups,
            fetcher,
            images.clone(),
            networks,
            handle.clone(),
            tracker.clone(),
            stop.clone(),
        )
    }

    /// Starts the journal writer, the event loop and the master link. `recovered` has the core's first inputs if the
    /// checkpoint has any tasks or executors.
    fn start_core(
        &self,
        info: v1::AgentInfo,
        version: String,
        file: JournalFile,
        containers: Containerizer,
        receivers: LoopReceivers,
        recovered: Vec<Input>,
    ) -> Result<CoreTasks, Error> {
        let Self { config, advertised, handle, stats, tracker, stop_external, .. } = self;
        let state = file.state().clone();
        let info = v1::AgentInfo { port: Some(advertised.port().into()), ..info };
        let enrollment =
            self.security.clone().maintain(handle.clone(), self.layout.clone(), info.hostname().to_owned());
        let core = core_config(config, advertised.ip(), info, version);

        let masters = self.masters.clone();
        let reported = self.masters.subscribe();
        let link = MasterLink::new(
            config,
            self.security.clone(),
            core.max_tasks,
            handle.clone(),
            stats.clone(),
            reported,
        )?;

        let (journal, durable, write) = Journal::new(file, stats.disk.clone());
        let journal_task = tokio::task::spawn_blocking(write);

        let has_recovered_work = !state.tasks.is_empty() || !state.executors.is_empty();
        let initial = if has_recovered_work { recovered } else { Vec::new() };
        let streams = handle.executors().clone();
        let parts = EventLoopParts {
            agent: Agent::new(core, state),
            messages: receivers.messages,
            journal,
            durable,
            containers,
            file_runtime: self.file_runtime.handle.clone(),
            executors: streams.clone(),
            masters,
            stats: stats.clone(),
            stop: self.stop.clone(),
        };

        let event_loop = tracker.spawn(EventLoop::new(parts).run(initial));
        tracker.spawn(streams.watch(receivers.ended_streams, handle.clone(), stop_external.clone()));
        tracker.spawn(stop_external.clone().run_until_cancelled_owned(Box::pin(enrollment)));
        tracker.spawn(link.run(stop_external.clone()));
        Ok(CoreTasks { event_loop, journal: journal_task })
    }

    fn start_pressure_sampler(&self) -> Result<(), Error> {
        let stats = self.stats.clone();
        let own_address = self.advertised;
        // To resolve a name would take a port, so the agent stands in for a leader that has one.
        let find_leader =
            move || stats.master().and_then(|leader| leader.parse().ok()).unwrap_or(own_address);

        crate::pressure::start_sampler(self.stats.pressure.clone(), find_leader, self.stop_external.clone())
            .map_err(|error| Error::Config(format!("failed to start threads: {error}")))
    }

    async fn start_disk_monitor(&self) {
        let mut monitor =
            DiskMonitor::new(self.stats.disk.clone(), &self.layout, self.config.min_free_disk_bytes);
        monitor.probe().await;
        self.tracker.spawn(self.stop_external.clone().run_until_cancelled_owned(monitor.run()));
    }

    fn start_tails(&self) {
        let collector = tails::TailCollector {
            layout: self.layout.clone(),
            handle: self.handle.clone(),
            changes: self.stats.changes(),
        };
        let sender = tails::TailSender::new(&self.config, self.masters.subscribe(), self.security.clone());
        let sending = Box::pin(tails::run(collector, sender));
        self.tracker.spawn(self.stop_external.clone().run_until_cancelled_owned(sending));
    }

    fn start_garbage_collector(&self) {
        let wals = gc::WalCollector {
            root: self.layout.wal(),
            delay: self.config.timers.gc_delay,
            master: self.stats.watch_master(),
            security: self.security.clone(),
            secret: self.config.secret.clone(),
        };
        let collecting = Box::pin(wals.run(self.handle.clone()));
        self.tracker.spawn(self.stop_external.clone().run_until_cancelled_owned(collecting));

        let collector = gc::GarbageCollector {
            layout: self.layout.clone(),
            images: self.images.clone(),
            delay: self.config.timers.gc_delay,
            interval: self.config.timers.gc_interval,
            headroom: self.config.gc_disk_headroom,
        };
        self.tracker.spawn(collector.run(
            self.handle.clone(),
            self.stats.clone(),
            self.stop_external.clone(),
        ));
    }
}

/// Returns the configured or detected resources, including revocable CPUs.
fn offered_resources(config: &Config, foreign_disk_mb: u64) -> Result<Vec<v1::Resource>, Error> {
    let parent = config.work_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let mut resources = resources::agent_resources(
        config.resources.as_deref(),
        config.host_reserve.as_deref(),
        parent,
        foreign_disk_mb,
    )?;
    if let Some(cpus) = config.oversubscribed_cpus {
        resources.extend(resources::oversubscribed(cpus)?);
    }
    Ok(resources)
}

/// Checks that the configured isolation is possible on this host and with this work directory.
fn check_isolation(config: &Config, layout: &Layout) -> Result<(), Error> {
    if (config.isolation.private_tmp || config.isolation.pid_namespace) && !namespaces::can_unshare() {
        let reason = "isolation filesystem/linux and namespaces/pid require root and permission to mount";
        return Err(Error::Config(reason.to_owned()));
    }
    if config.isolation.private_tmp && layout.work_dir().starts_with("/tmp") {
        let reason = "isolation filesystem/linux hides /tmp from tasks; use a work directory outside /tmp";
        return Err(Error::Config(reason.to_owned()));
    }
    Ok(())
}

/// Writes the agent's address and PID to the work directory, and whether it starts by joining with a token.
fn write_endpoint(
    layout: &Layout,
    advertised: SocketAddr,
    bound: SocketAddr,
    joins: bool,
) -> Result<(), Error> {
    let pid = std::process::id();
    let endpoint =
        format!("{{\"api\":\"{advertised}\",\"listen\":\"{bound}\",\"pid\":{pid},\"joins\":{joins}}}\n");
    AtomicWrite::new(&layout.endpoint())
        .write(endpoint.as_bytes())
        .or_else(|error| {
            if is_disk_full(&error) {
                // Overwriting the old file in place needs no free space, unless it is truncated first.
                let mut file = std::fs::File::options()
                    .write(true)
                    .create(true)
                    .truncate(false)
                    .open(layout.endpoint())?;
                std::io::Write::write_all(&mut file, endpoint.as_bytes())?;
                file.set_len(endpoint.len() as u64)
            } else {
                Err(error)
            }
        })
        .map_err(Error::file("write", &layout.endpoint()))
}

async fn listen(config: &Config) -> Result<(TcpListener, SocketAddr), Error> {
    let requested = SocketAddr::new(config.ip, config.port);
    let failed = |source| Error::Listen { address: requested.to_string(), source };
    let listener = TcpListener::bind(requested).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    Ok((listener, address))
}

fn executable(config: &Config) -> Result<PathBuf, Error> {
    match &config.executable {
        Some(path) => Ok(path.clone()),
        None => std::env::current_exe().map_err(Error::file("find", Path::new("/proc/self/exe"))),
    }
}

fn shim_command(config: &Config) -> Result<Vec<OsString>, Error> {
    match &config.shim_command {
        Some(command) => Ok(command.clone()),
        None => Ok(vec![executable(config)?.into_os_string(), "supervise".into()]),
    }
}

fn containerizer_settings(
    config: &Config,
    layout: Layout,
    advertised: SocketAddr,
    security: Arc<Security>,
    secrets: SecretResolver,
    dns: Option<Arc<DnsService>>,
    pressure: Arc<HostPressure>,
) -> Result<ContainerizerSettings, Error> {
    Ok(ContainerizerSettings {
        layout,
        endpoint: advertised.to_string(),
        internal_ports: config.internal_ports,
        executable: executable(config)?.display().to_string(),
        shim_command: shim_command(config)?,
        timers: config.timers.clone(),
        security,
        secrets,
        dns,
        pressure,
    })
}

/// Sets up cgroups for containers and removes stale ones. Returns `None` if cgroups are disabled.
fn open_cgroups(config: &Config, layout: &Layout) -> Result<Option<Cgroups>, Error> {
    let mode = config.isolation.cgroup_mode;
    if mode == CgroupMode::Off {
        return Ok(None);
    }

    let (cgroups, missing) = Cgroups::open(layout.work_dir(), config.isolation.cgroup_options);
    let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
    if mode == CgroupMode::Required && !missing.is_empty() {
        return Err(Error::Config(format!("isolation by cgroups is not possible: {}", missing.join("; "))));
    }
    for reason in missing {
        tracing::warn!(reason, "a cgroup controller is unavailable; its limit is not enforced");
    }
    tracing::info!(limits = cgroups.controllers().join(","), "containers are limited by cgroups");

    let containers =
        std::fs::read_dir(layout.containers()).map_err(Error::file("read", &layout.containers()))?;
    // The sweep kills what is missing here, so an entry that cannot be read must not be skipped.
    let names = containers.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let known = names.collect::<std::io::Result<_>>().map_err(Error::file("read", &layout.containers()))?;
    cgroups.sweep(&known);
    Ok(Some(cgroups))
}

fn open_fetcher(config: &Config, layout: &Layout, artifacts: ArtifactResolver) -> Result<Fetcher, Error> {
    let cache = FetcherCache::open(layout.cache(), config.fetcher_cache_bytes);
    Ok(Fetcher {
        cache: Some(Arc::new(cache.map_err(Error::file("empty", &layout.cache()))?)),
        stall_timeout: config.timers.fetcher_stall_timeout,
        artifacts: Some(artifacts),
        frameworks_home: config.frameworks_home.clone(),
        enforces_disk_quota: config.isolation.enforce_disk,
    })
}

/// Returns the `AgentInfo` to register with, without the port.
fn agent_info(
    config: &Config,
    host: IpAddr,
    resources: Vec<v1::Resource>,
    attributes: Vec<v1::Attribute>,
) -> v1::AgentInfo {
    v1::AgentInfo {
        hostname: Some(config.hostname.clone().unwrap_or_else(|| host.to_string())),
        resources,
        attributes,
        domain: config.domain.clone(),
        ..Default::default()
    }
}

/// Returns the version to register with. Its build metadata has the agent's limits, as `tepui_jobs_status::needs`
/// reads them.
fn format_version(dns: Option<&DnsService>) -> String {
    let release = Release::current();
    match dns.map(DnsService::host_address) {
        None => format!("{release}+no-dns"),
        Some(None) => format!("{release}+no-host-dns"),
        Some(Some(_)) => release.to_string(),
    }
}

fn core_config(
    config: &Config,
    host: IpAddr,
    info: v1::AgentInfo,
    version: String,
) -> tepui_agent_core::Config {
    use crate::clock::milliseconds;
    let mut seed = [0; 32];
    rand::rng().fill_bytes(&mut seed);

    let timers = &config.timers;
    let mut core = tepui_agent_core::Config::new(info, host.to_string(), seed);
    core.version = version;
    core.has_namespaces = namespaces::can_unshare();
    if let Ok(devices) = std::env::var(tepui_agent_core::GPU_VARIABLE) {
        core.gpu_devices = devices.split_terminator(',').map(|id| id.trim().to_owned()).collect();
    }
    core.boot_id = uuid::Uuid::new_v4().to_string();

    core.default_grace_ms = milliseconds(timers.kill_grace);
    core.update_retry_min_ms = milliseconds(timers.update_retry_min);
    core.update_retry_max_ms = milliseconds(timers.update_retry_max);
    core.register_timeout_ms = milliseconds(timers.register_timeout);
    core.executor_registration_timeout_ms = milliseconds(timers.executor_registration_timeout);
    core.executor_reregistration_timeout_ms = milliseconds(timers.executor_reregistration_timeout);
    core.executor_shutdown_grace_ms = milliseconds(timers.executor_shutdown_grace);
    core.executor_heartbeat_ms = milliseconds(timers.executor_heartbeat_interval);
    core
}
