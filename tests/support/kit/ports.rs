//! TCP ports that stay reserved while their server is not running.

use std::net::Ipv4Addr;

use tokio::net::TcpSocket;

/// Reserves a TCP port until this process exits.
///
/// The port is held by a socket that is bound but does not listen. Linux then gives it to no other `bind` to port 0 and
/// to no outgoing connection, and refuses connections to it. A server that sets `SO_REUSEADDR`, as Rust, Java, Go and
/// PostgreSQL do, can still listen on it.
pub fn reserve_port() -> u16 {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    std::mem::forget(socket);
    port
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_reserved_port_can_be_listened_on_repeatedly_and_refuses_connections_in_between() {
        let address = (Ipv4Addr::LOCALHOST, reserve_port());
        for _ in 0..2 {
            let listener = TcpListener::bind(address).unwrap();
            TcpStream::connect(address).unwrap();
            // Stops listening even if another test's child process still has a copy of the descriptor.
            TcpStream::from(std::os::fd::OwnedFd::from(listener)).shutdown(std::net::Shutdown::Both).unwrap();
            assert_eq!(TcpStream::connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        }
    }

    /// Without the reservation, about 70 of these listeners would get one of the ports.
    #[test]
    fn the_kernel_does_not_assign_a_reserved_port() {
        let reserved: Vec<u16> = (0..100).map(|_| reserve_port()).collect();
        for _ in 0..5_000 {
            let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
            assert!(!reserved.contains(&port), "{port} was assigned again");
        }
    }
}
