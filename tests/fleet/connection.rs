//! The connection of one simulated agent to one master. Owns making it, again and again, and tells its end apart from its burial.
//!
//! When a master dies, each host clears away its one connection on its own processors, unseen by any master. Ten thousand in two processes
//! would do it on those of the masters, at the moment that is measured: closing streams, and giving buffers back to one allocator, took a
//! large part of the time until all were back. So the end is told at once, and what is left goes when that master is there again.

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

/// Between two attempts to reach a master that is not there.
const KNOCK: Duration = Duration::from_millis(50);
/// As real agents have it.
const WINDOW_BYTES: u32 = 4 << 20;

/// Keeps one connection to one master, and listens there.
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
        // It may be there and refuse to be listened to.
        tokio::time::sleep(KNOCK.mul_f64(rand::rng().random())).await;
    }
}

/// Connects as soon as the master is there. Until then one agent tries for all of this process: each would have a host of its own, and
/// thousands that knock at a dead master take the processors from what is measured.
async fn reach(address: &Address) -> TcpStream {
    let _turn = address.door.lock().await;
    loop {
        match TcpStream::connect(&address.host).await {
            Ok(stream) => return stream,
            Err(_) => tokio::time::sleep(KNOCK).await,
        }
    }
}

/// A connection, with what the master says on it about who leads.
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

    /// Lets the agent hear what has come; ready at the end.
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

/// A socket that keeps its end to itself.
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
