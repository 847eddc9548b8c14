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
use rand::Rng;
use tepui_proto::MediaType;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::agent::Simulated;
use crate::talk::Records;
use crate::{Address, Fleet};

/// Retry delay for connecting to a master that is down.
const KNOCK: Duration = Duration::from_millis(50);
/// HTTP/2 window size, the same as a real agent's.
const WINDOW_BYTES: u32 = 4 << 20;

/// Maintains the connection to one master and processes its data.
pub(crate) async fn keep(fleet: Rc<Fleet>, agent: Rc<RefCell<Simulated>>, master: usize) {
    let address = &fleet.masters[master];
    let mut left = None;
    let mut stream = reach(address).await;
    loop {
        drop(left.take());
        if let Ok((mut link, sender)) = Link::open(address, stream).await {
            agent.borrow_mut().connected(master, sender);
            poll_fn(|context| link.poll(context, &agent, master)).await;
            left = Some((link, agent.borrow_mut().lost(master)));
        }
        stream = reach(address).await;
        // The master may accept connections but reject the subscription.
        tokio::time::sleep(KNOCK.mul_f64(rand::rng().random())).await;
    }
}

/// Connects as soon as the master is up. Until then, only one agent per process retries: real agents have their own
/// hosts, and thousands retrying here would take CPU time from the system under test.
async fn reach(address: &Address) -> TcpStream {
    let _turn = address.door.lock().await;
    loop {
        match TcpStream::connect(&address.host).await {
            Ok(stream) => return stream,
            Err(_) => tokio::time::sleep(KNOCK).await,
        }
    }
}

/// A connection and the master's stream of leader updates on it.
struct Link {
    connection: Connection<Wire>,
    news: Records,
    lost: Rc<Cell<bool>>,
}

impl Link {
    async fn open(address: &Address, stream: TcpStream) -> anyhow::Result<(Self, SendRequest<Bytes>)> {
        stream.set_nodelay(true)?;
        let lost = Rc::new(Cell::new(false));
        let mut builder = Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(2 * WINDOW_BYTES);
        let (mut sender, connection) = builder.handshake(Wire { stream, lost: lost.clone() }).await?;
        let request = Request::get(format!("http://{}/tepui/v1/masters", address.host));
        let request = request.header("accept", MediaType::Protobuf.as_str()).body(())?;
        let news = Records::new(sender.send_request(request, true)?.0);
        Ok((Self { connection, news, lost }, sender))
    }

    /// Passes received data to the agent. Returns `Ready` when the connection is lost.
    fn poll(&mut self, context: &mut Context<'_>, agent: &RefCell<Simulated>, master: usize) -> Poll<()> {
        if Pin::new(&mut self.connection).poll(context).is_ready() || self.lost.get() {
            return Poll::Ready(());
        }
        let mut agent = agent.borrow_mut();
        loop {
            match self.news.next() {
                Ok(Some(news)) => agent.hear_news(master, &news),
                Ok(None) => break,
                Err(_) => return Poll::Ready(()),
            }
        }
        agent.hear(master);
        Poll::Pending
    }
}

/// A socket that hides EOF and read errors from the HTTP/2 layer and sets `lost` instead.
struct Wire {
    stream: TcpStream,
    lost: Rc<Cell<bool>>,
}

impl AsyncRead for Wire {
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

impl AsyncWrite for Wire {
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
