//! The HTTP/2 connection from one simulated agent to one master, with reconnection and deferred cleanup.
//!
//! When a real master dies, each host tears down its one connection on its own CPUs, at no cost to the masters. Ten
//! thousand agents in two processes would do so on the masters' CPUs, during the measured interval: closing streams and
//! returning buffers to one allocator takes a large part of the re-registration time. The agent is therefore notified
//! of the loss at once, but the connection is dropped only when that master is back.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Builder, Connection, SendRequest};
use hyper::Request;
use rand::RngExt;
use tepui_proto::MediaType;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::agent::SimulatedAgent;
use crate::session::RecordStream;
use crate::{Fleet, MasterAddress};

const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// HTTP/2 window size, the same as a real agent's.
const WINDOW_BYTES: u32 = 4 << 20;

pub(crate) async fn maintain(fleet: Rc<Fleet>, agent: Rc<RefCell<SimulatedAgent>>, master: usize) {
    let address = &fleet.masters[master];
    let mut stale = None;
    let mut stream = connect(address).await;
    loop {
        drop(stale.take());
        if let Ok((mut link, sender)) = Link::open(address, stream).await {
            agent.borrow_mut().on_connected(master, sender);
            poll_fn(|context| link.poll(context, &agent, master)).await;
            stale = Some((link, agent.borrow_mut().on_disconnected(master)));
        }
        stream = connect(address).await;
        // The master may accept connections but reject the subscription.
        tokio::time::sleep(CONNECT_RETRY_DELAY.mul_f64(rand::rng().random())).await;
    }
}

/// Connects as soon as the master is up. Until then, only one agent per process retries: real agents have their own
/// hosts, and thousands retrying here would take CPU time from the system under test.
async fn connect(address: &MasterAddress) -> TcpStream {
    let _guard = address.connect_lock.lock().await;
    loop {
        match TcpStream::connect(&address.host).await {
            Ok(stream) => return stream,
            Err(_) => tokio::time::sleep(CONNECT_RETRY_DELAY).await,
        }
    }
}

struct Link {
    connection: Connection<DeferredEofStream>,
    leader_updates: RecordStream,
    lost: Rc<Cell<bool>>,
}

impl Link {
    async fn open(address: &MasterAddress, stream: TcpStream) -> anyhow::Result<(Self, SendRequest<Bytes>)> {
        stream.set_nodelay(true)?;
        let lost = Rc::new(Cell::new(false));
        let mut builder = Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(2 * WINDOW_BYTES);
        let (mut sender, connection) =
            builder.handshake(DeferredEofStream { stream, lost: lost.clone() }).await?;
        let request = Request::get(format!("http://{}/tepui/v1/masters", address.host));
        let request = request.header("accept", MediaType::Protobuf.as_str()).body(())?;
        let updates = RecordStream::new(sender.send_request(request, true)?.0);
        Ok((Self { connection, leader_updates: updates, lost }, sender))
    }

    /// Passes received data to the agent. Returns `Ready` when the connection is lost.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        agent: &RefCell<SimulatedAgent>,
        master: usize,
    ) -> Poll<()> {
        if Pin::new(&mut self.connection).poll(context).is_ready() || self.lost.get() {
            return Poll::Ready(());
        }
        let mut agent = agent.borrow_mut();
        loop {
            match self.leader_updates.next() {
                Ok(Some(update)) => agent.on_leader_update(master, &update),
                Ok(None) => break,
                Err(_) => return Poll::Ready(()),
            }
        }
        agent.on_data(master);
        Poll::Pending
    }
}

/// A socket that hides EOF and read errors from the HTTP/2 layer and sets `lost` instead.
struct DeferredEofStream {
    stream: TcpStream,
    lost: Rc<Cell<bool>>,
}

impl AsyncRead for DeferredEofStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if read.is_ok() && buffer.filled().len() > before {
            return Poll::Ready(Ok(()));
        }
        self.lost.set(true);
        Poll::Pending
    }
}

impl AsyncWrite for DeferredEofStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
