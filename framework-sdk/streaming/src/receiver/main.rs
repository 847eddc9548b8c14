//! Entry point of an agent's receiver, which runs inside an executor. Opens the WAL store and supervises the WAL server
//! and the ingestion endpoint.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tepui_tls::{Tls, server};
use tokio::net::TcpListener;
use tracing::{debug, info};

use super::check::RecordChecker;
use super::supervision::{Component, ComponentError, supervise};
use super::wal_client::{WalClient, WalEndpoint};
use super::wal_server::{self, CurrentWal};
use super::wal_store::WalStore;
use super::wal_writer::WalWriter;
use super::{http, tcp};
use crate::job::{Job, Protocol, Receiver};
use crate::storage::{Disk, FileFault};

/// Retry interval while another process holds the WAL directory or the port.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// State shared by the receiver's components.
#[derive(Clone)]
struct ReceiverContext {
    job_name: String,
    receiver: Receiver,
    checker: RecordChecker,
    store: Arc<WalStore>,
    client: WalClient,
    current: CurrentWal,
    endpoint: Arc<Mutex<WalEndpoint>>,
    own_ip: IpAddr,
    uses_tls: bool,
}

/// Runs the receiver while polled. Returns the reason why the executor must exit.
pub(crate) async fn run_receiver(
    job: &Job,
    receiver: &Receiver,
    agent: &str,
    own_ip: IpAddr,
    uses_tls: bool,
    disk: Disk,
) -> String {
    let dir = receiver.wal_dir(agent).join(&job.name);
    let store = match open_store(&dir, disk).await {
        Ok(store) => Arc::new(store),
        Err(error) => return error.to_string(),
    };
    let client = match WalClient::new(job) {
        Ok(client) => client,
        Err(error) => return error.to_string(),
    };
    info!(disk = store.id(), dir = %dir.display(), bytes = store.bytes(), "receiver started");
    let endpoint = WalEndpoint {
        id: store.id().to_owned(),
        address: String::new(),
        agent: agent.to_owned(),
        listens: None,
        tls: uses_tls,
    };
    let context = ReceiverContext {
        job_name: job.name.clone(),
        receiver: receiver.clone(),
        checker: RecordChecker::new(job, disk),
        store,
        client,
        current: CurrentWal::default(),
        endpoint: Arc::new(Mutex::new(endpoint)),
        own_ip,
        uses_tls,
    };
    let component =
        |run: fn(ReceiverContext) -> futures::future::BoxFuture<'static, ComponentError>| -> Component {
            let context = context.clone();
            Box::new(move || run(context.clone()))
        };
    let components = vec![
        ("logs", component(|context| Box::pin(serve_wals(context)))),
        ("senders", component(|context| Box::pin(serve_senders(context)))),
    ];
    let stopped = |_: &str, _: &str| {
        // Withdraw the ingestion address, so that senders do not try it.
        drop(context.announce(|endpoint| endpoint.listens = None));
    };
    supervise(receiver.restarts, components, stopped).await
}

/// Why the WAL store cannot be opened.
#[derive(Debug, thiserror::Error)]
enum OpenStoreError {
    #[error(transparent)]
    File(#[from] FileFault),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Opens the agent's WAL store, waiting while another executor on this agent holds its lock.
async fn open_store(dir: &Path, disk: Disk) -> Result<WalStore, OpenStoreError> {
    loop {
        let path = dir.to_owned();
        if let Some(store) = tokio::task::spawn_blocking(move || WalStore::open(&path, disk)).await?? {
            return Ok(store);
        }
        debug!("another executor on this agent holds the WAL directory");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

impl ReceiverContext {
    fn announce(&self, change: impl FnOnce(&mut WalEndpoint)) -> Result<(), ComponentError> {
        let mut endpoint = self.endpoint.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut endpoint);
        if endpoint.address.is_empty() {
            return Ok(());
        }
        self.client.announce(&endpoint).map_err(|error| ComponentError::Transient(error.to_string()))
    }
}

async fn serve_wals(context: ReceiverContext) -> ComponentError {
    let tls = match context.uses_tls.then(|| context.client.load_tls()).transpose() {
        Ok(tls) => tls.unwrap_or_default(),
        Err(error) => return ComponentError::Transient(error.to_string()),
    };
    let listener = match TcpListener::bind(SocketAddr::new(context.own_ip, 0)).await {
        Ok(listener) => listener,
        Err(error) => return ComponentError::from_io("listen for other agents", &error),
    };
    let address = match listener.local_addr() {
        Ok(address) => address.to_string(),
        Err(error) => return ComponentError::from_io("get the listen address", &error),
    };
    if let Err(error) = context.announce(|endpoint| endpoint.address.clone_from(&address)) {
        return error;
    }
    let ReceiverContext { store, client, current, receiver, .. } = &context;
    let router = wal_server::router(store, client, current, address, receiver.max_backlog, context.uses_tls);
    match server::serve(listener, router, tls, wal_server::LIMITS).await {}
}

async fn serve_senders(context: ReceiverContext) -> ComponentError {
    let receiver = &context.receiver;
    // After a restart, the previous WAL has no writer.
    *context.current.lock().unwrap_or_else(PoisonError::into_inner) = None;
    let token = match receiver.token_file.as_ref().map(std::fs::read_to_string).transpose() {
        Ok(token) => token.map(|token| token.trim().to_owned()),
        Err(error) => return ComponentError::from_io("read `source.token_file`", &error),
    };
    let listener = loop {
        match TcpListener::bind(receiver.listen).await {
            Ok(listener) => break listener,
            // Another receiver on this host has the port. This one takes over if that one exits.
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                debug!(address = %receiver.listen, "address is in use; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => return ComponentError::from_io(&format!("listen on {}", receiver.listen), &error),
        }
    };
    let address =
        listener.local_addr().map_or_else(|_| receiver.listen.to_string(), |address| address.to_string());
    info!(address, "listening for senders");
    if let Err(error) = context.announce(|endpoint| endpoint.listens = Some(address)) {
        return error;
    }
    let (writer, wal) = WalWriter::new(
        &context.store,
        &context.client,
        &context.current,
        receiver.copies,
        receiver.max_backlog,
    );
    let served = async {
        match receiver.protocol {
            Protocol::Http => {
                let router = http::router(&context.job_name, wal, context.checker.clone(), receiver, token);
                match server::serve(listener, router, Tls::new(), http::LIMITS).await {}
            }
            Protocol::Tcp => ComponentError::from_io(
                "accept senders",
                &tcp::serve(&listener, &wal, &context.checker).await,
            ),
        }
    };
    tokio::select! {
        error = served => error,
        () = writer.run() => ComponentError::Transient("the WAL writer stopped".to_owned()),
    }
}
