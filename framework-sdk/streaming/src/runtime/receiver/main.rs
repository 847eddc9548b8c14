//! Entry point of an agent's receiver, which runs inside an executor. Opens the WAL store and supervises the WAL server
//! and the ingestion endpoint.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tepui_std_ext::sync::lock;
use tepui_tls::{Tls, server};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tracing::{debug, info, warn};

use super::admission::{Admission, Announcer, follow_roster};
use super::check::RecordChecker;
use super::disk_monitor::DiskMonitor;
use super::supervision::{Component, ComponentError, supervise};
use super::takeover::{OpenStoreError, open_store, take_over_all};
use super::wal_server::{self, CurrentWal};
use super::wal_writer::WalWriter;
use super::{WalDirFault, http, scrubber, tcp, wal_dir};
use crate::language::job::{Job, Protocol, Receiver};
use crate::runtime::environment::listen_for_peers;
use crate::storage::Disk;
use crate::storage::job_key::JobKey;
use crate::storage::register::StoreError;
use crate::storage::wal::client::WalClient;
use crate::storage::wal::endpoint::{REVISION, WalEndpoint};
use crate::storage::wal::feed::derive_token;

/// Retry interval while the job key is unreadable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same while another process holds the port, which may be a predecessor that is just exiting.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_ERROR_CHARS: usize = 200;

/// Where a receiver runs.
pub(crate) struct ReceiverHost {
    pub(crate) agent: String,
    pub(crate) agent_address: Option<SocketAddr>,
    pub(crate) task: String,
    pub(crate) own_ip: IpAddr,
    /// Whether the job's other processes must use TLS.
    pub(crate) uses_tls: bool,
    pub(crate) disk: Disk,
    pub(crate) zone: Option<String>,
    /// Where the agent keeps the WALs of jobs without `source.wal`.
    pub(crate) provided_dir: Option<PathBuf>,
}

/// Why a receiver's executor must exit.
#[derive(Debug, thiserror::Error)]
#[error("the receiver of this agent has failed: {reason}")]
pub(crate) struct ReceiverExit {
    reason: String,
    pub(crate) fault: Option<WalDirFault>,
}

/// State shared by the receiver's components.
#[derive(Clone)]
struct ReceiverContext {
    job: Arc<Job>,
    receiver: Receiver,
    checker: RecordChecker,
    disk: Arc<DiskMonitor>,
    client: WalClient,
    current: CurrentWal,
    endpoint: watch::Sender<WalEndpoint>,
    admission: watch::Receiver<Admission>,
    own_ip: IpAddr,
    uses_tls: bool,
}

/// Runs the receiver while polled, and returns the reason why the executor must exit. `read_roster` reads that
/// register, and `wait_for_roster` returns once it may have changed since. The caller must have checked that this agent
/// shares the driver's directories.
pub(crate) async fn run_receiver<F, W>(
    job: &Job,
    receiver: &Receiver,
    host: ReceiverHost,
    read_roster: impl Fn() -> F,
    wait_for_roster: impl Fn() -> W,
) -> ReceiverExit
where
    F: Future<Output = Result<Vec<u8>, StoreError>>,
    W: Future<Output = ()>,
{
    let client = WalClient::of(job);
    let key = loop {
        match client.load_key().await {
            Ok(key) => break key,
            Err(error) => warn!(%error, "failed to read the job key; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };

    let result = tokio::select! {
        never = follow_roster(&client, read_roster, wait_for_roster) => match never {},
        () = wait_for_new_key(job, &client, key) => Ok("the job key has changed".to_owned()),
        result = Box::pin(serve(job, receiver, &client, host, key)) => result,
    };
    match result {
        Ok(reason) => ReceiverExit { reason, fault: None },
        Err(error) => ReceiverExit { reason: error.to_string(), fault: error.to_fault() },
    }
}

/// Returns once a driver has created another key, because the checkpoint was emptied.
async fn wait_for_new_key(job: &Job, client: &WalClient, key: &JobKey) {
    let mut rosters = client.roster().subscribe();
    let mut checked = 0;
    loop {
        drop(rosters.wait_for(|roster| roster.generation != checked).await);
        let generation = rosters.borrow().generation;

        match job.checkpoint.location().run_blocking(JobKey::load).await {
            Ok(stored) if stored.mac(&[]) != key.mac(&[]) => return,
            Ok(_) => checked = generation,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn serve(
    job: &Job,
    receiver: &Receiver,
    client: &WalClient,
    host: ReceiverHost,
    key: &JobKey,
) -> Result<String, OpenStoreError> {
    let dir = wal_dir::locate(job, receiver, &host, key).ok_or(OpenStoreError::NotProvided)?;
    let ReceiverHost { agent, agent_address, task, own_ip, uses_tls, disk, zone, .. } = host;
    client.refresh().await;

    let store = Arc::new(open_store(&dir, disk).await?);
    info!(disk = store.id(), dir = %dir.display(), bytes = store.bytes(), "receiver started");

    let mut endpoint = WalEndpoint {
        id: store.id().to_owned(),
        agent,
        tls: uses_tls,
        agent_address,
        dir: Some(dir),
        task: Some(task),
        revision: REVISION,
        zone,
        ..WalEndpoint::default()
    };

    // The WALs move before the announcement, which removes their old disks from the roster.
    let known = client.load_endpoints().await.map_err(OpenStoreError::Endpoints)?;
    endpoint.lacks = take_over_all(&store, &endpoint, &known, disk).await?;

    let endpoint = watch::Sender::new(endpoint);
    let current = CurrentWal::default();
    let announcer = Announcer {
        client: client.clone(),
        work_hash: job.work_hash(),
        endpoint: endpoint.subscribe(),
        store: Arc::clone(&store),
        current: current.clone(),
        admission: watch::Sender::default(),
        disk,
    };
    let context = ReceiverContext {
        job: Arc::new(job.clone()),
        receiver: receiver.clone(),
        checker: RecordChecker::new(job, disk),
        disk: Arc::new(DiskMonitor::new(store)),
        client: client.clone(),
        current,
        endpoint,
        admission: announcer.admission.subscribe(),
        own_ip,
        uses_tls,
    };

    tokio::select! {
        never = announcer.run() => match never {},
        never = Box::pin(context.disk.run(client, receiver.copies)) => match never {},
        never = scrubber::run(&context.disk.store, &context.endpoint) => match never {},
        reason = supervise_components(&context) => Ok(reason),
    }
}

async fn supervise_components(context: &ReceiverContext) -> String {
    let component =
        |run: fn(ReceiverContext) -> futures::future::BoxFuture<'static, ComponentError>| -> Component {
            let context = context.clone();
            Box::new(move || run(context.clone()))
        };
    let components = vec![
        ("logs", component(|context| Box::pin(serve_wals(context)))),
        ("senders", component(|context| Box::pin(serve_senders(context)))),
    ];

    let stopped = |_: &str, reason: &str| {
        // Withdraw the ingestion address, so that senders do not try it.
        context.endpoint.send_modify(|endpoint| {
            endpoint.listens = None;
            endpoint.error = Some(reason.chars().take(MAX_ERROR_CHARS).collect());
        });
    };
    supervise(context.receiver.restarts, components, stopped).await
}

async fn serve_wals(context: ReceiverContext) -> ComponentError {
    let tls = match context.client.load_tls().await {
        Ok(tls) if context.uses_tls => tls,
        Ok(_) => Tls::new(),
        Err(error) => return ComponentError::Transient(error.to_string()),
    };

    let listener = match listen_for_peers(context.own_ip).await {
        Ok(listener) => listener,
        Err(error) => return ComponentError::from_io("listen for other agents", &error),
    };
    let address = match listener.local_addr() {
        Ok(address) => address.to_string(),
        Err(error) => return ComponentError::from_io("get the listen address", &error),
    };
    context.endpoint.send_modify(|endpoint| endpoint.address.clone_from(&address));

    let ReceiverContext { disk, client, current, checker, receiver, .. } = &context;
    let router =
        wal_server::router(disk, client, current, checker, address, receiver.max_backlog, context.uses_tls);
    match server::serve(listener, router, tls, wal_server::LIMITS).await {}
}

async fn load_sender_tls(context: &ReceiverContext) -> Result<Tls, ComponentError> {
    let receiver = &context.receiver;
    if receiver.protocol == Protocol::Stream {
        let key =
            context.client.load_key().await.map_err(|error| ComponentError::Transient(error.to_string()))?;
        let tls = Tls::new();
        tls.set_shared_secret(derive_token(&context.job, key).as_bytes())
            .expect("every secret yields a certificate");
        return Ok(tls);
    }

    let Some(files) = &receiver.tls else { return Ok(Tls::new()) };
    let load = || Tls::serving(&tepui_tls::read_text(&files.cert)?, &tepui_tls::read_text(&files.key)?);

    load().map_err(|error| {
        ComponentError::Permanent(format!(
            "failed to load the TLS certificate and key of `[source]`: {error}"
        ))
    })
}

async fn serve_senders(context: ReceiverContext) -> ComponentError {
    let receiver = &context.receiver;
    // After a restart, the previous WAL has no writer.
    *lock(&context.current.name) = None;

    let token = match receiver.token_file.as_ref().map(std::fs::read_to_string).transpose() {
        Ok(token) => token.map(|token| token.trim().to_owned()),
        Err(error) => return ComponentError::from_io("read `source.token_file`", &error),
    };
    let tls = match load_sender_tls(&context).await {
        Ok(tls) => tls,
        Err(error) => return error,
    };

    let listener = loop {
        let bound = match receiver.protocol {
            Protocol::Http | Protocol::Tcp => TcpListener::bind(receiver.listen).await,
            Protocol::Stream => listen_for_peers(context.own_ip).await,
        };
        match bound {
            Ok(listener) => break listener,
            // Another receiver on this host has the port. This one takes over if that one exits.
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                debug!(address = %receiver.listen, "address is in use; retrying");
                tokio::time::sleep(BIND_RETRY_INTERVAL).await;
            }
            Err(error) => return ComponentError::from_io(&format!("listen on {}", receiver.listen), &error),
        }
    };

    let address =
        listener.local_addr().map_or_else(|_| receiver.listen.to_string(), |address| address.to_string());
    info!(address, "listening for senders");
    context.endpoint.send_modify(|endpoint| endpoint.listens = Some(address));

    let (writer, wal) = WalWriter::new(
        &context.disk,
        &context.client,
        &context.current,
        context.admission.clone(),
        context.endpoint.clone(),
        receiver.copies,
        receiver.max_backlog,
    );
    let served = async {
        match receiver.protocol {
            Protocol::Http | Protocol::Stream => {
                let router = http::router(&context.job, wal, context.checker.clone(), receiver, token);
                match server::serve(listener, router, tls, http::LIMITS).await {}
            }
            Protocol::Tcp => ComponentError::from_io(
                "accept senders",
                &tcp::serve(&listener, &tls, &wal, &context.checker).await,
            ),
        }
    };

    tokio::select! {
        error = served => error,
        () = writer.run() => ComponentError::Transient("the WAL writer stopped".to_owned()),
    }
}
