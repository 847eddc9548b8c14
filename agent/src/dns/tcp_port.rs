//! The TCP port of the DNS server, which listens only for a moment after a truncated response.
//!
//! A listener on one address keeps any other server from binding port 53 on all addresses. A socket that is only bound
//! does not, and it stays in its network namespace.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tepui_std_ext::sync::lock;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

const BACKLOG: i32 = 128;

/// A bound TCP socket that can start and stop listening.
pub(super) struct TcpPort {
    socket: Socket,
    /// Set while the socket listens.
    open_until: Mutex<Option<Instant>>,
    opened: Notify,
}

impl TcpPort {
    /// Binds an address, whose port must not be 0.
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        // A server of root that sets this too, such as CoreDNS, can even listen at the same time.
        socket.set_reuse_port(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        Ok(Self { socket, open_until: Mutex::new(None), opened: Notify::new() })
    }

    /// Listens for at least this long. Returns `false` if another server listens on all addresses.
    pub(super) fn open_for(&self, duration: Duration) -> bool {
        let mut open_until = lock(&self.open_until);
        if open_until.is_none() {
            if self.socket.listen(BACKLOG).is_err() {
                return false;
            }
            self.opened.notify_one();
        }

        *open_until = (*open_until).max(Some(Instant::now() + duration));
        true
    }

    /// Returns a listener that is valid until [`Self::close_when_due`] returns.
    pub(super) async fn wait_until_open(&self) -> io::Result<TcpListener> {
        self.opened.notified().await;
        TcpListener::from_std(self.socket.try_clone()?.into())
    }

    pub(super) async fn close_when_due(&self) {
        while let Some(until) = self.close_if_due(Instant::now()) {
            sleep_until(until).await;
        }
    }

    /// Returns the time until which the port stays open, if it does.
    pub(super) fn close_if_due(&self, now: Instant) -> Option<Instant> {
        let mut open_until = lock(&self.open_until);
        if open_until.take_if(|until| *until <= now).is_some() {
            // On Linux this ends the listening, and keeps the address and the accepted connections.
            let _not_listening = self.socket.shutdown(Shutdown::Read);
        }
        *open_until
    }
}
