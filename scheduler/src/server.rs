//! The master server: assembles the components, owns their tasks, and shuts them down in order.
//!
//! ```text
//!   start   bootstrap guard → listen → security → open the log → bootstrap if requested → endpoint.json → tasks
//!           (a master that lost its Raft state rejoins, and starts again)
//!   stop    reject new work (503) → transfer leadership → close streams, drain connections → shut down Raft
//! ```

mod bootstrap_guard;
mod endpoint_file;
mod members_file;
pub(crate) mod rejoin;
mod zookeeper;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tepui_proto::{address, connections};
use tepui_raft_store::{
    BootstrapError, Expelled, FenceReason, HandOverError, JoinError, NodeId, OpenError, Peer, RaftStore,
};
use tepui_scheduler_core::{Master, MasterIdentity};
use tepui_std_ext::clock::unix_time_ms;
use tepui_tls::{Mode, Tls};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::endpoint_file::{prepare_work_dir, write_endpoint};
use self::rejoin::RejoinError;
use crate::artifacts::{ArtifactDisk, ArtifactStore};
use crate::checkpoints::CheckpointStore;
use crate::config::{Config, ConfigError, ProcessInfo};
use crate::http::access::AuditLog;
use crate::http::response::chunked_body::ChunkedBodies;
use crate::http::{self, App};
use crate::offline::RAFT_DIR;
use crate::runtime::applied_state::{AppliedState, ChangeFeed};
use crate::runtime::background::announcer::{EncodedLeaderUpdate, LeaderAnnouncer};
use crate::runtime::background::consistency_check;
use crate::runtime::background::verbosity::Verbosity;
use crate::runtime::background::{feature_level, health, regions, whitelist};
use crate::runtime::effects::EffectRunner;
use crate::runtime::event_loop::{self, EventLoop};
use crate::runtime::events;
use crate::runtime::handle::EventLoopHandle;
use crate::runtime::operator_events::{self, OperatorEvents};
use crate::runtime::registrar::Registrar;
use crate::runtime::replica::Replica;
use crate::runtime::role::Role;
use crate::runtime::streams::{QueueLimits, StreamTable};
use crate::security::{self, Reloader, Security, SecurityError};
use crate::settings;
use crate::stats::{Metrics, Stats, TransitionCounter};
use crate::view::master::MESOS_VERSION;

/// Number of large responses that are rendered concurrently.
const MAX_RENDERERS: usize = 2;
/// Timeout for a joining master to find a leader and obtain a node ID.
const JOIN_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout for shutting down Raft.
const RAFT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

const LOST_STATE_ADVICE: &str = "If the other masters have a majority, run `tepui raft rejoin` on this host. \
    Otherwise start them, or run `tepui raft recover` on another master's directory, or `tepui raft restore`";

/// Error that prevented a master from starting or made it stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    #[error("failed to {what} {}: {source}", path.display())]
    File { what: &'static str, path: PathBuf, source: std::io::Error },
    #[error("cannot listen on {address}: {source}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("failed to open the Raft store: {0}")]
    Open(OpenError),
    #[error(
        "failed to open the Raft store: {0}. Correct the flags or the release, or run `tepui raft rejoin`"
    )]
    Foreign(OpenError),
    /// The Raft store is corrupt, and the master knows no cluster to rejoin.
    #[error("{0}. {LOST_STATE_ADVICE}")]
    Corrupt(OpenError),
    #[error("{cause}. This master could not rejoin its cluster unaided: {error}. {LOST_STATE_ADVICE}")]
    UnaidedRejoin { cause: OpenError, error: Box<RejoinError> },
    #[error(
        "this master could not rejoin its cluster: {0}. Run `tepui raft rejoin` with other flags, or --cancel"
    )]
    RequestedRejoin(RejoinError),
    /// The master is fenced, and rejoins at its next start.
    #[error("{0}; start this master again, and it rejoins under a new node ID")]
    RolledBack(String),
    #[error(
        "this master holds acknowledged writes that the other masters have lost, because one of them was started \
         from an older copy of its disk. To give these writes up, run `tepui raft rejoin --work-dir {dir}`. To keep \
         them and give up what the others have written since, stop all masters and run `tepui raft recover {dir}`. \
         If the others have no leader, run `tepui raft recover` on the side that you keep",
        dir = work_dir.display()
    )]
    Diverged { work_dir: PathBuf },
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error("{0}")]
    AuditLog(std::io::Error),
    #[error("--join: {0}")]
    Join(#[from] JoinError),
    #[error("failed to bootstrap the cluster: {0}")]
    Bootstrap(#[from] BootstrapError),
    #[error(
        "--bootstrap would create a second cluster: an existing one has a master at this address. To replace that \
         master, run `tepui raft rejoin` on this host with --join (in a secure cluster, also with --token-file). To \
         create a new cluster, stop the old masters and delete {}",
        refusal_file.display()
    )]
    ClusterExists { refusal_file: PathBuf },
    /// This replica cannot continue; a restart alone does not help.
    #[error("{0}")]
    Fatal(String),
}

impl From<OpenError> for ServerError {
    fn from(error: OpenError) -> ServerError {
        match error {
            OpenError::Damaged { .. } => ServerError::Corrupt(error),
            OpenError::Foreign { .. } => ServerError::Foreign(error),
            _ => ServerError::Open(error),
        }
    }
}

/// The addresses of a running master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The bound address of the public API.
    pub api: SocketAddr,
    /// The bound address of the peer listener.
    pub peer: SocketAddr,
    /// The `host:port` that is advertised to clients.
    pub advertised: String,
}

/// A running master.
pub struct Server {
    config: Config,
    addresses: Addresses,
    reloader: Reloader,
    store: RaftStore,
    handle: EventLoopHandle,
    role: watch::Receiver<Role>,
    applied_state: Arc<AppliedState>,
    event_loop: JoinHandle<()>,
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Server {
    /// Starts a master. It participates in its cluster as soon as this returns.
    ///
    /// # Errors
    /// If the configuration is invalid, or the files or addresses cannot be used.
    // Not an `async fn`, because its body would then be compiled in every crate that awaits it.
    #[inline(never)]
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, ServerError>> {
        Box::pin(Self::open_or_rejoin(config))
    }

    async fn open_or_rejoin(config: Config) -> Result<Self, ServerError> {
        config.validate()?;
        for finding in config.diagnose_addresses() {
            tracing::warn!("{finding}");
        }
        prepare_work_dir(&config)?;
        Box::pin(rejoin::rejoin_if_requested(&config)).await?;

        match Box::pin(Self::open(config.clone())).await {
            Err(ServerError::Corrupt(cause)) => Box::pin(rejoin::rejoin_unaided(&config, cause)).await?,
            result => return result,
        }
        Box::pin(Self::open(config)).await
    }

    async fn open(mut config: Config) -> Result<Self, ServerError> {
        rejoin::check_store(&config)?;
        bootstrap_guard::ensure_no_existing_cluster(&config).await?;

        let listener = listen(SocketAddr::new(config.ip, config.port))?;
        let api = listener.local_addr().map_err(|source| ServerError::Listen {
            address: SocketAddr::new(config.ip, config.port),
            source,
        })?;
        let zookeeper = config.zk_port.map(|port| listen(SocketAddr::new(config.ip, port))).transpose()?;
        let host = config.advertised_host();
        let advertised = address::join(&host, api.port());

        let security = Security::open(&config, &advertised).await?;
        let tls = security.tls().clone();
        if !config.join.is_empty() && !security.peers().is_empty() {
            config.join = security.peers();
        }
        if rejoin::has_rejoined(&config) {
            rejoin::configure_join(&mut config);
        }

        let event_feed = Arc::new(ChangeFeed::default());
        let operator_feed = Arc::new(ChangeFeed::default());
        let stats_feed = Arc::new(ChangeFeed::default());
        let applied_state =
            AppliedState::new(vec![event_feed.clone(), operator_feed.clone(), stats_feed.clone()]);

        let me = Peer { peer_addr: peer_address(&config, config.peer_port), api_addr: advertised.clone() };
        if !config.join.is_empty() {
            claim_node_id(&mut config, me.clone(), tls.clone()).await?;
        }

        let registrar = Registrar::new(
            config.node_id,
            config.feature_level,
            applied_state.clone(),
            config.inject_divergence.clone(),
        );
        let check_results = registrar.check_results();
        let store = RaftStore::open_with_tls(settings::store_config(&config, me), registrar, tls).await?;
        security.refresh(&applied_state.latest().registry)?;
        warn_if_exposed(&config, security.tls().mode());

        // Only now is it certain that no other master uses this directory.
        let work_dir = &config.work_dir;
        let unreadable = |what| move |source| ServerError::File { what, path: work_dir.clone(), source };
        let artifact_disk = ArtifactDisk::open(&config).map_err(unreadable("read the artifacts in"))?;
        let tls = security.tls().clone();
        let checkpoints = CheckpointStore::open(&config, Arc::new(store.clone()), applied_state.clone(), tls)
            .map_err(unreadable("read the checkpoints in"))?;
        let audit = AuditLog::open(&config, security.clone()).map_err(ServerError::AuditLog)?;

        let addresses = Addresses { api, peer: store.peer_listen_addr(), advertised };
        let members = members(&config, &addresses);
        bootstrap(&config, &store, members.clone()).await?;
        write_endpoint(&config, &addresses)?;
        let comparison =
            config.clone().compare_with_membership(store.clone(), members[&config.node_id].clone());

        // The membership in the log is more recent than the flags.
        let known = store.members().borrow().list.clone();
        let known = known.into_values().map(|member| member.peer.api_addr);
        let listed = members.into_values().map(|peer| peer.api_addr);
        let masters: Vec<String> = if known.len() > 0 { known.collect() } else { listed.collect() };

        let whitelist = match &config.whitelist {
            Some(path) => Some(whitelist::read(path).map_err(|source| ServerError::File {
                what: "read",
                path: path.clone(),
                source,
            })?),
            None => None,
        };

        let masters = masters.join(",");
        let parts = Assembly {
            applied_state,
            check_results,
            event_feed,
            operator_feed,
            stats_feed,
            masters,
            whitelist,
            security,
            audit,
        };
        let server = assemble(config, addresses, store, artifact_disk, checkpoints, listener, parts);
        server.tracker.spawn(server.stop.clone().run_until_cancelled_owned(comparison));
        let recording = members_file::maintain(
            server.config.work_dir.clone(),
            server.config.node_id,
            server.store.clone(),
        );
        server.tracker.spawn(server.stop.clone().run_until_cancelled_owned(recording));
        if let Some(listener) = zookeeper {
            zookeeper::start(listener, &server);
        }

        tracing::info!(api = %server.addresses.api, peer = %server.addresses.peer, "master started");
        Ok(server)
    }

    /// Returns this master's addresses.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns the handle that replaces settings at runtime.
    pub fn reloader(&self) -> Reloader {
        self.reloader.clone()
    }

    /// Returns whether this master is the leader and is serving requests.
    pub fn is_serving(&self) -> bool {
        matches!(*self.role.borrow(), Role::Serving { .. })
    }

    /// Runs until `signal` resolves, then shuts down gracefully.
    ///
    /// # Errors
    /// [`ServerError::Fatal`] if the replica cannot continue. The process must then print the error and exit with a
    /// non-zero status.
    pub async fn run_until(mut self, signal: impl Future<Output = ()>) -> Result<(), ServerError> {
        let mut store_fatal = self.store.fatal();
        let mut state_fatal = self.applied_state.fatal();
        let result = tokio::select! {
            () = signal => Ok(()),
            reason = wait_for_fatal(&mut store_fatal) => Err(self.explain_store_failure(reason)),
            reason = wait_for_fatal(&mut state_fatal) => Err(ServerError::Fatal(reason)),
            _ = &mut self.event_loop => Err(ServerError::Fatal("the event loop exited unexpectedly".to_owned())),
        };

        // Transfer leadership even after a fatal error, as long as the log still works.
        let log_works = self.store.fatal().borrow().is_none();
        if log_works && self.role.borrow().is_leader() {
            self.step_down().await;
        }
        self.stop().await;
        result
    }

    /// Appends recovery instructions to the store's fatal error, where any are known.
    fn explain_store_failure(&self, reason: String) -> ServerError {
        let work_dir = self.config.work_dir.clone();
        let id = self.config.node_id;
        let rejoin = format!(
            "run `tepui raft rejoin --work-dir {}` and start it again. Add --join if it knows no other master",
            work_dir.display()
        );

        match (FenceReason::read(&work_dir.join(RAFT_DIR)), self.store.expelled()) {
            (Some(FenceReason::RolledBack), _) => ServerError::RolledBack(reason),
            (Some(_), _) => ServerError::Diverged { work_dir },
            (None, Some(Expelled::Removed)) => {
                ServerError::Fatal(format!("{reason}; to use this host for a master again, {rejoin}"))
            }
            (None, Some(_)) => {
                ServerError::Fatal(format!("{reason}; retire it with `tepui raft remove {id}`, or {rejoin}"))
            }
            (None, None) => ServerError::Fatal(reason),
        }
    }

    /// Transfers leadership, so that the other masters need not wait to detect a dead leader.
    async fn step_down(&self) {
        self.handle.drain().await;
        match self.store.hand_over(self.config.timers.leadership_transfer_timeout).await {
            Ok(to) => tracing::info!(to, "transferred leadership"),
            Err(HandOverError::NoCandidate) => tracing::info!("no other master could take over"),
            Err(error) => tracing::warn!(%error, "failed to transfer leadership"),
        }
    }

    async fn stop(self) {
        self.stop.cancel();
        self.tracker.close();
        if tokio::time::timeout(self.config.timers.drain_timeout, self.tracker.wait()).await.is_err() {
            tracing::info!(
                open = self.tracker.len(),
                "some connections were still open after the drain timeout"
            );
        }

        if tokio::time::timeout(RAFT_SHUTDOWN_TIMEOUT, self.store.shutdown()).await.is_err() {
            tracing::warn!("timed out shutting down Raft");
        }
        tracing::info!("master stopped");
    }
}

/// Components that are created before the log is opened.
struct Assembly {
    applied_state: Arc<AppliedState>,
    check_results: Arc<consistency_check::CheckResults>,
    event_feed: Arc<ChangeFeed>,
    operator_feed: Arc<ChangeFeed>,
    stats_feed: Arc<ChangeFeed>,
    masters: String,
    whitelist: Option<BTreeSet<String>>,
    security: Arc<Security>,
    audit: Arc<AuditLog>,
}

fn assemble(
    config: Config,
    addresses: Addresses,
    store: RaftStore,
    artifact_disk: Arc<ArtifactDisk>,
    checkpoints: Arc<CheckpointStore>,
    listener: TcpListener,
    parts: Assembly,
) -> Server {
    let Assembly {
        applied_state,
        check_results,
        event_feed,
        operator_feed,
        stats_feed,
        masters,
        whitelist,
        security,
        audit,
    } = parts;
    let stop = CancellationToken::new();
    let tracker = TaskTracker::new();
    let metrics = Arc::new(Metrics::new());
    let stats = Arc::new(Stats::new(config.per_framework_metrics));
    let verbosity = Verbosity::new(config.log.set_verbosity.clone());
    let replica: Arc<dyn Replica> = Arc::new(store.clone());
    let (role_sender, role) = watch::channel(Role::Following { leader: None });
    let limits = config.limits.clone();
    let bounds = QueueLimits { records: limits.stream_records, bytes: limits.stream_bytes };

    let (updates, updates_rx) = watch::channel(EncodedLeaderUpdate::empty());
    let (handle, messages) = EventLoopHandle::new(limits.queued_inputs);
    let (streams, closed) = StreamTable::new(bounds);
    let info = info(&config, &addresses);
    let event_loop = EventLoop::new(event_loop::Parts {
        master: Master::new(settings::core_config(&config, masters)),
        identity: MasterIdentity { domain: config.domain.clone(), ..identity(&info) },
        node_id: config.node_id,
        replica: replica.clone(),
        applied_state: applied_state.clone(),
        runner: EffectRunner::new(replica.clone(), applied_state.clone(), streams, stats.clone())
            .with_audit(audit.clone()),
        messages,
        closed,
        role: role_sender,
        metrics: metrics.clone(),
        proposals_in_flight: limits.proposals_in_flight,
        whitelist: whitelist.clone(),
        stop: stop.clone(),
    });

    let (streams, closed) = StreamTable::new(bounds);
    let (operator_handle, operator_events) = OperatorEvents::new(operator_events::Parts {
        applied_state: applied_state.clone(),
        feed: operator_feed,
        role: role.clone(),
        streams,
        closed,
        heartbeat_interval: config.timers.heartbeat_interval,
        subscribers: limits.operator_subscribers,
    });

    let hub = Arc::new(events::EventHub::new(events::Parts {
        node_id: config.node_id,
        cluster_name: config.cluster.clone(),
        applied_state: applied_state.clone(),
        feed: event_feed,
        replica: replica.clone(),
        role: role.clone(),
        coalescing: config.timers.event_coalescing,
        heartbeat_interval: config.timers.event_heartbeat_interval,
        subscribers: limits.event_subscribers,
        tasks: limits.event_tasks,
    }));

    let tls = security.tls().clone();
    let artifacts = ArtifactStore::new(
        &config,
        artifact_disk,
        replica.clone(),
        tls.clone(),
        tracker.clone(),
        stop.clone(),
    );
    artifacts.start_maintenance(applied_state.clone());
    tracker.spawn(stop.clone().run_until_cancelled_owned(Box::pin(checkpoints.clone().maintain())));

    let app = Arc::new(App {
        checkpoints,
        artifacts,
        security,
        audit,
        info,
        handle: handle.clone(),
        role: role.clone(),
        applied_state: applied_state.clone(),
        replica,
        operator_events: operator_handle,
        events: hub.clone(),
        dns: Arc::default(),
        masters: updates_rx,
        leader_subscribers: Arc::new(Semaphore::new(limits.connections)),
        role_changes: tokio::sync::Mutex::default(),
        metrics: metrics.clone(),
        stats: stats.clone(),
        consistency_checks: check_results.clone(),
        verbosity: verbosity.clone(),
        secret: config.secret.clone(),
        authentication: config.authentication.clone(),
        rate_limiter: http::middleware::rate_limit::CallLimiter::new(&config.rate_limits),
        limits: limits.clone(),
        chunked_bodies: ChunkedBodies::new(MAX_RENDERERS, limits.large_responses, stop.clone()),
        render_permits: Arc::new(Semaphore::new(MAX_RENDERERS)),
        backup_permits: Arc::new(Semaphore::new(http::api::backup::MAX_CONCURRENT)),
        relay: Default::default(),
        forwarder: Default::default(),
        gateway: config.gateway.clone(),
        proxy_permits: Arc::new(Semaphore::new(http::api::sandbox::MAX_CONCURRENT)),
        stop: stop.clone(),
    });

    // The event loop gets its own thread; as a task it would queue behind thousands of busy connections.
    let runtime = tokio::runtime::Handle::current();
    let event_loop = tracker.spawn_blocking(move || runtime.block_on(event_loop.run()));

    if let (Some(path), Some(hosts)) = (config.whitelist.clone(), whitelist) {
        tracker.spawn(whitelist::watch(path, hosts, handle.clone(), stop.clone()));
    }

    let coordinator = consistency_check::CheckCoordinator {
        node_id: config.node_id,
        applied_state: applied_state.clone(),
        replica: app.replica.clone(),
        results: check_results.clone(),
        handle: handle.clone(),
        role: role.clone(),
        interval: config.timers.consistency_check_interval,
    };
    tracker.spawn(consistency_check::coordinate(coordinator, stop.clone()));

    let announcer = LeaderAnnouncer {
        api_address: addresses.advertised.clone(),
        applied_state: applied_state.clone(),
        members: app.replica.members(),
        role: role.clone(),
        handle: handle.clone(),
        updates,
    };

    tracker.spawn(Box::pin(crate::monitor::run(app.clone(), config.work_dir.clone())));
    tracker.spawn(announcer.run(stop.clone()));
    if let Some(schedule) = config.backups.clone() {
        let backups = Box::pin(crate::backup::follow_schedule(app.clone(), schedule));
        tracker.spawn(stop.clone().run_until_cancelled_owned(backups));
    }
    let zone_feed = app.dns.clone().run(applied_state.clone(), role.clone());
    tracker.spawn(stop.clone().run_until_cancelled_owned(zone_feed));
    tracker.spawn(operator_events.run(stop.clone()));
    tracker.spawn(
        TransitionCounter::new(applied_state.clone(), stats_feed, role.clone(), stats).run(stop.clone()),
    );
    tracker.spawn(regions::watch(
        config.domain.clone(),
        applied_state.clone(),
        app.replica.clone(),
        stop.clone(),
    ));
    let level_watcher =
        feature_level::watch(applied_state.clone(), app.replica.clone(), handle.clone(), stop.clone());
    tracker.spawn(level_watcher);
    tracker.spawn(stop.clone().run_until_cancelled_owned(health::feed_judge(app.clone())));
    tracker.spawn(verbosity.run(stop.clone()));
    let hub_stop = stop.clone();
    tracker.spawn(async move { hub.run(hub_stop).await });
    tracker.spawn(stop.clone().run_until_cancelled_owned(Box::pin(crate::clock::keep_time(app.clone()))));
    tracker.spawn(security::maintain(app.clone()));
    crate::copy_check::start(&app, &config, &store, &tracker);

    let reloader = Reloader(app.clone());
    let router = http::router::router(app);
    let connection_bounds = connections::Bounds::new(limits.connections);
    let serving = http::listener::serve(
        listener,
        router,
        connection_bounds,
        tls,
        metrics,
        tracker.clone(),
        stop.clone(),
    );
    tracker.spawn(serving);
    Server { config, addresses, reloader, store, handle, role, applied_state, event_loop, tracker, stop }
}

fn info(config: &Config, addresses: &Addresses) -> ProcessInfo {
    ProcessInfo {
        node_id: config.node_id,
        hostname: config.advertised_host(),
        ip: addresses.api.ip().to_string(),
        port: addresses.api.port(),
        api_address: addresses.advertised.clone(),
        cluster: config.cluster.clone(),
        origin: config.origin,
        started_wall_ms: unix_time_ms(),
        log_file: config.log.file.clone(),
        flags: settings::flags(config),
    }
}

/// Returns the fixed part of the master's identity. The rest is filled in for each leadership.
fn identity(info: &ProcessInfo) -> MasterIdentity {
    MasterIdentity {
        master_id: String::new(),
        node_id: info.node_id,
        hostname: info.hostname.clone(),
        ip: info.ip.clone(),
        advertised_ip: None,
        port: info.port,
        version: MESOS_VERSION.to_owned(),
        cluster_id: String::new(),
        domain: None,
        term: 0,
    }
}

/// Returns the peer address to advertise: the one in the list of masters, which may point to a gateway, or else the
/// advertised host with `port`.
fn peer_address(config: &Config, port: u16) -> String {
    let listed = config.masters.iter().find(|master| master.node_id == config.node_id);
    match listed.filter(|master| master.peer_port != 0) {
        Some(master) => master.peer().peer_addr,
        None => address::join(&config.advertised_host(), port),
    }
}

/// Returns all masters, with the actually bound ports for this one.
fn members(config: &Config, addresses: &Addresses) -> BTreeMap<NodeId, Peer> {
    let mut members: BTreeMap<NodeId, Peer> =
        config.masters.iter().map(|master| (master.node_id, master.peer())).collect();
    let me = Peer {
        peer_addr: peer_address(config, addresses.peer.port()),
        api_addr: addresses.advertised.clone(),
    };
    members.insert(config.node_id, me);
    members
}

/// Sets a joining master's node ID, from its working directory or else from the cluster.
async fn claim_node_id(config: &mut Config, me: Peer, tls: Tls) -> Result<(), ServerError> {
    let dir = config.work_dir.join(RAFT_DIR);
    let secret = config.secret.as_ref().map(|secret| secret.expose().to_owned());
    let node_id = match RaftStore::claim_with_tls(&dir, me, &config.join, secret, JOIN_TIMEOUT, tls).await {
        Err(JoinError::Folder(error)) => return Err(error.into()), // released
        claimed => claimed?,
    };

    // After a rejoin, the entry in --masters still gives the advertised addresses.
    let former = std::mem::replace(&mut config.node_id, node_id);
    if let Some(own) = config.masters.iter_mut().find(|master| master.node_id == former) {
        own.node_id = node_id;
    }
    Ok(())
}

/// Bootstraps the cluster if that was requested and has not been done yet.
async fn bootstrap(
    config: &Config,
    store: &RaftStore,
    members: BTreeMap<NodeId, Peer>,
) -> Result<(), ServerError> {
    if !config.bootstrap {
        return Ok(());
    }

    // Try even if a cluster ID exists: an earlier start may have been interrupted right after writing it.
    match store.bootstrap(members).await {
        Ok(cluster_id) => tracing::info!(cluster_id, "created the cluster"),
        Err(BootstrapError::AlreadyBootstrapped { cluster_id }) => {
            tracing::info!(cluster_id, "already part of a cluster; nothing to bootstrap");
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

fn warn_if_exposed(config: &Config, mode: Mode) {
    if !config.ip.is_loopback() && mode != Mode::Strict {
        let step = if mode == Mode::Off { "enable" } else { "strict" };
        let secret = config.secret.is_some();
        let authentication = config.authentication.readwrite && config.authentication.frameworks;
        tracing::warn!(
            ip = %config.ip, %mode, secret, authentication,
            "listening on a non-loopback address without TLS required; see `tepui security {step} --help`"
        );
    }
}

fn listen(address: SocketAddr) -> Result<TcpListener, ServerError> {
    http::listener::bind(address).map_err(|source| ServerError::Listen { address, source })
}

async fn wait_for_fatal(fatal: &mut watch::Receiver<Option<String>>) -> String {
    let reason = fatal.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
    match reason {
        Some(reason) => reason,
        // The sender is gone, so no failure can be reported.
        None => std::future::pending().await,
    }
}
