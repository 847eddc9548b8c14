//! Entry point of an agent's receiver, which runs inside an executor. Opens the WAL store and supervises the WAL server
//! and the ingestion endpoint.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::net::TcpListener;
use tracing::{debug, info};

use super::depot::{self, Current};
use super::depots::{Depot, Depots};
use super::journal::Writer;
use super::shelf::Shelf;
use super::supervision::{Fault, Part, supervise};
use super::{http, tcp};
use crate::files::Disk;
use crate::job::{Job, Protocol, Receiver};

/// Retry interval while another process holds the WAL directory or the port.
const LOOK: Duration = Duration::from_secs(1);

/// State shared by the receiver's components.
#[derive(Clone)]
struct Place {
    receiver: Receiver,
    shelf: Arc<Shelf>,
    depots: Depots,
    current: Current,
    card: Arc<Mutex<Depot>>,
    own: IpAddr,
}

/// Runs the receiver while polled. Returns the reason why the executor must exit.
pub(crate) async fn receive(job: &Job, receiver: &Receiver, agent: &str, own: IpAddr, disk: Disk) -> String {
    let folder = receiver.wal_of(agent).join(&job.name);
    let shelf = match open(&folder, disk).await {
        Ok(shelf) => Arc::new(shelf),
        Err(reason) => return reason,
    };
    let depots = match Depots::new(job) {
        Ok(depots) => depots,
        Err(error) => return error.to_string(),
    };
    info!(disk = shelf.id(), folder = %folder.display(), bytes = shelf.bytes(), "receiver started");
    let card =
        Depot { id: shelf.id().to_owned(), address: String::new(), agent: agent.to_owned(), listens: None };
    let place = Place {
        receiver: receiver.clone(),
        shelf,
        depots,
        current: Current::default(),
        card: Arc::new(Mutex::new(card)),
        own,
    };
    let part = |run: fn(Place) -> futures::future::BoxFuture<'static, Fault>| -> Part {
        let place = place.clone();
        Box::new(move || run(place.clone()))
    };
    let parts = vec![
        ("logs", part(|place| Box::pin(serve_others(place)))),
        ("senders", part(|place| Box::pin(serve_senders(place)))),
    ];
    let stopped = |_: &str, _: &str| {
        // Withdraw the ingestion address, so that senders do not try it.
        drop(place.announce(|card| card.listens = None));
    };
    supervise(receiver.restarts, parts, stopped).await
}

/// Opens the agent's WAL store, waiting while another executor on this agent holds its lock.
async fn open(folder: &Path, disk: Disk) -> Result<Shelf, String> {
    loop {
        let path = folder.to_owned();
        match tokio::task::spawn_blocking(move || Shelf::open(&path, disk)).await {
            Ok(Ok(Some(shelf))) => return Ok(shelf),
            Ok(Ok(None)) => debug!("another executor on this agent holds the WAL directory"),
            Ok(Err(error)) => return Err(error.to_string()),
            Err(error) => return Err(error.to_string()),
        }
        tokio::time::sleep(LOOK).await;
    }
}

impl Place {
    fn announce(&self, change: impl FnOnce(&mut Depot)) -> Result<(), Fault> {
        let mut card = self.card.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut card);
        if card.address.is_empty() {
            return Ok(());
        }
        self.depots.announce(&card).map_err(|error| Fault::Passing(error.to_string()))
    }
}

async fn serve_others(place: Place) -> Fault {
    let listener = match TcpListener::bind(SocketAddr::new(place.own, 0)).await {
        Ok(listener) => listener,
        Err(error) => return Fault::of("listen for other agents", &error),
    };
    let address = match listener.local_addr() {
        Ok(address) => address.to_string(),
        Err(error) => return Fault::of("get the listen address", &error),
    };
    if let Err(fault) = place.announce(|card| card.address.clone_from(&address)) {
        return fault;
    }
    let Place { shelf, depots, current, receiver, .. } = &place;
    let router = depot::router(shelf, depots, current, address, receiver.max_backlog);
    match axum::serve(listener, router).await {
        Ok(()) => Fault::Passing("the server stopped listening".to_owned()),
        Err(error) => Fault::of("serve other agents", &error),
    }
}

async fn serve_senders(place: Place) -> Fault {
    let receiver = &place.receiver;
    // After a restart, the previous WAL has no writer.
    *place.current.lock().unwrap_or_else(PoisonError::into_inner) = None;
    let token = match receiver.token_file.as_ref().map(std::fs::read_to_string).transpose() {
        Ok(token) => token.map(|token| token.trim().to_owned()),
        Err(error) => return Fault::of("read `source.token_file`", &error),
    };
    let listener = loop {
        match TcpListener::bind(receiver.listen).await {
            Ok(listener) => break listener,
            // Another receiver on this host has the port. This one takes over if that one exits.
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                debug!(address = %receiver.listen, "address is in use; retrying");
                tokio::time::sleep(LOOK).await;
            }
            Err(error) => return Fault::of(&format!("listen on {}", receiver.listen), &error),
        }
    };
    let address =
        listener.local_addr().map_or_else(|_| receiver.listen.to_string(), |address| address.to_string());
    info!(address, "listening for senders");
    if let Err(fault) = place.announce(|card| card.listens = Some(address)) {
        return fault;
    }
    let (writer, journal) =
        Writer::new(&place.shelf, &place.depots, &place.current, receiver.copies, receiver.max_backlog);
    let served = async {
        match receiver.protocol {
            Protocol::Http => {
                let router = http::router(journal, receiver.numbered, token);
                match axum::serve(listener, router).await {
                    Ok(()) => Fault::Passing("the server stopped listening".to_owned()),
                    Err(error) => Fault::of("serve senders", &error),
                }
            }
            Protocol::Tcp => Fault::of("accept senders", &tcp::serve(&listener, &journal).await),
        }
    };
    tokio::select! {
        fault = served => fault,
        () = writer.run() => Fault::Passing("the WAL writer stopped".to_owned()),
    }
}
