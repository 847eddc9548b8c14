//! The end of a simulated agent's connection, told apart from its burial.
//!
//! When a master dies, each host clears away its one connection on its own processors, unseen by any master. Ten thousand in two processes
//! would do it on those of the masters, at the moment that is measured: closing streams, and giving buffers back to one allocator, took a
//! large part of the time until all were back. So the end is told at once, and the connection itself learns of it later.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// See the module.
pub(super) struct Wire {
    stream: TcpStream,
    /// Dropped to tell that the other side is gone; what is written after that goes nowhere.
    tell: Option<oneshot::Sender<Infallible>>,
    /// The connection learns of its end when this ends.
    burial: Option<oneshot::Receiver<Infallible>>,
}

impl Wire {
    pub(super) fn new(
        stream: TcpStream,
        tell: oneshot::Sender<Infallible>,
        burial: oneshot::Receiver<Infallible>,
    ) -> Self {
        Self { stream, tell: Some(tell), burial: Some(burial) }
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.tell.is_some() {
            let before = buffer.filled().len();
            let read = ready!(Pin::new(&mut this.stream).poll_read(context, buffer));
            if read.is_ok() && buffer.filled().len() > before {
                return Poll::Ready(Ok(()));
            }
            this.tell = None;
        }
        if let Some(burial) = &mut this.burial {
            let _ = ready!(Pin::new(burial).poll(context));
            this.burial = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Wire {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        match this.tell {
            Some(_) => Pin::new(&mut this.stream).poll_write(context, bytes),
            None => Poll::Ready(Ok(bytes.len())),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        match this.tell {
            Some(_) => Pin::new(&mut this.stream).poll_write_vectored(context, parts),
            None => Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum())),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}
