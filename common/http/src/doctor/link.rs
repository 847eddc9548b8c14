//! Link probe: the name, round trip, large packets and ports of another server.
//!
//! It requests `/health`, which every release serves without TLS or credentials. A TLS handshake would itself need
//! large packets. Only the direction to the other server is tested with those; that server tests the way back.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tepui_tls::resolver;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::{ClusterServer, LinkFault, LinkReport, PROBE_PORT_HEADER, ServerKind, to_millis};

/// Leaves time for two retransmissions of a SYN.
const STEP_TIMEOUT: Duration = Duration::from_millis(3_500);
/// Below the timeout of a request that a master forwards to an agent.
const TOTAL_TIMEOUT: Duration = Duration::from_millis(8_500);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const ROUND_TRIP_SAMPLES: usize = 8;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
const SAMPLING_TIME: Duration = Duration::from_secs(2);
/// More than a jumbo frame.
const LARGE_REQUEST_BYTES: usize = 12_000;
const MAX_RESPONSE_BYTES: u64 = 4_096;

pub(super) async fn probe(own_kind: ServerKind, server: ClusterServer) -> LinkReport {
    let mut report = LinkReport { to: server.id.clone(), ..LinkReport::default() };
    let probing = Box::pin(timeout(TOTAL_TIMEOUT, probe_path(own_kind, &server, &mut report)));
    let (path, name_fault) = tokio::join!(probing, check_name(server.address.clone()));

    match path {
        Ok(Ok(())) => {}
        // The name explains these.
        Ok(Err(LinkFault::Name { .. })) | Err(_) if name_fault.is_some() => {}
        Ok(Err(fault)) => report.faults.push(fault),
        Err(_) => report.faults.push(LinkFault::Silent),
    }
    report.faults.extend(name_fault);
    report
}

/// Bypasses the cache, which hides a broken name server until the process restarts.
async fn check_name(address: String) -> Option<LinkFault> {
    let lookup = tokio::task::spawn_blocking(move || resolver::query_uncached(&address));
    let reason = match timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(result) => result.ok()?.err()?.to_string(),
        Err(_) => format!("the lookup of its name takes more than {LOOKUP_TIMEOUT:?}"),
    };
    Some(LinkFault::Name { reason })
}

/// Fills in the report. Returns a fault that prevents the remaining checks.
async fn probe_path(
    own_kind: ServerKind,
    server: &ClusterServer,
    report: &mut LinkReport,
) -> Result<(), LinkFault> {
    let resolved = resolver::resolve_address(&server.address).await;
    let addresses = resolved.map_err(|error| LinkFault::Name { reason: error.to_string() })?;
    let stream = connect(&addresses).await?;
    let address = stream.peer_addr().map_err(|_| LinkFault::Silent)?;
    let probe_port = request_health(stream, 0).await?;

    let ports = async {
        match (own_kind, server.kind) {
            (ServerKind::Master, ServerKind::Master) => Vec::from_iter(check_peer_port(server).await),
            (ServerKind::Agent, ServerKind::Agent) => {
                check_ranges(address, probe_port, server.task_port).await
            }
            _ => Vec::new(),
        }
    };
    let (round_trip, large_packets, blocked_ports) =
        tokio::join!(measure_round_trip(address), check_large_packets(address), ports);

    report.round_trip_ms = round_trip.map(to_millis);
    report.faults.extend(large_packets.err());
    report.faults.extend(blocked_ports.into_iter().map(|port| LinkFault::Port { port }));
    Ok(())
}

/// Returns the fastest of a few TCP handshakes, which do not depend on the other server's load. They are timed on a
/// thread, because a task would also count its wait for this server's busy runtime.
async fn measure_round_trip(address: SocketAddr) -> Option<Duration> {
    let measuring = tokio::task::spawn_blocking(move || {
        let deadline = Instant::now() + SAMPLING_TIME;
        let mut samples = Vec::new();
        while samples.len() < ROUND_TRIP_SAMPLES && Instant::now() < deadline {
            let started_at = Instant::now();
            let Ok(_stream) = std::net::TcpStream::connect_timeout(&address, STEP_TIMEOUT) else { break };
            samples.push(started_at.elapsed());
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        samples.into_iter().min()
    });
    measuring.await.ok()?
}

async fn check_large_packets(address: SocketAddr) -> Result<(), LinkFault> {
    if request_health(connect(&[address]).await?, LARGE_REQUEST_BYTES).await.is_ok() {
        return Ok(());
    }

    // The server may have stopped responding altogether.
    request_health(connect(&[address]).await?, 0).await?;
    Err(LinkFault::LargePackets)
}

/// Returns the port if it is blocked.
async fn check_peer_port(master: &ClusterServer) -> Option<u16> {
    let address = master.peer_address.as_deref()?;
    let (_, port) = tepui_proto::address::split(address)?;
    let addresses = resolver::resolve_address(address).await.unwrap_or_default();
    connect(&addresses).await.is_err().then_some(port)
}

/// Tries one internal and one offered port of an agent, and returns those that are blocked.
async fn check_ranges(agent: SocketAddr, probe_port: Option<u16>, task_port: Option<u16>) -> Vec<u16> {
    let internal = async {
        let port = probe_port?;
        connect(&[SocketAddr::new(agent.ip(), port)]).await.is_err().then_some(port)
    };
    let offered = async {
        if agent.ip().is_loopback() {
            return None;
        }

        // Usually nothing listens there, and a refusal shows that the packet has arrived.
        let port = task_port?;
        let connected = connect(&[SocketAddr::new(agent.ip(), port)]).await;
        matches!(connected, Err(LinkFault::Unreachable)).then_some(port)
    };

    let (internal, offered) = tokio::join!(internal, offered);
    offered.into_iter().chain(internal).collect()
}

async fn connect(addresses: &[SocketAddr]) -> Result<TcpStream, LinkFault> {
    match timeout(STEP_TIMEOUT, resolver::connect_to_any(addresses)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Err(LinkFault::Refused),
        Ok(Err(_)) | Err(_) => Err(LinkFault::Unreachable),
    }
}

/// Sends a padded request, and returns the probe port that the response names.
async fn request_health(stream: TcpStream, padding_bytes: usize) -> Result<Option<u16>, LinkFault> {
    match timeout(STEP_TIMEOUT, exchange(stream, padding_bytes)).await {
        Ok(Ok(probe_port)) => Ok(probe_port),
        Ok(Err(_)) | Err(_) => Err(LinkFault::Silent),
    }
}

async fn exchange(mut stream: TcpStream, padding_bytes: usize) -> io::Result<Option<u16>> {
    let host = stream.peer_addr()?;
    let padding = "x".repeat(padding_bytes);
    let request = format!("GET /health HTTP/1.1\r\nHost: {host}\r\nX-Padding: {padding}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;

    let mut lines = BufReader::new(stream.take(MAX_RESPONSE_BYTES)).lines();
    let mut probe_port = None;
    while let Some(line) = lines.next_line().await? {
        if line.is_empty() {
            return Ok(probe_port);
        }
        if let Some((PROBE_PORT_HEADER, port)) = line.split_once(": ") {
            probe_port = port.parse().ok();
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Responds to requests of at most `max_bytes`.
    async fn serve(listener: TcpListener, max_bytes: usize, probe_port: u16) {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut request = String::new();
            while stream.read_line(&mut request).await.unwrap() > 2 {}

            if (1..=max_bytes).contains(&request.len()) {
                let response = format!("HTTP/1.1 200 OK\r\n{PROBE_PORT_HEADER}: {probe_port}\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    }

    fn agent_at(address: SocketAddr) -> ClusterServer {
        let address = address.to_string();
        ClusterServer {
            id: "a".to_owned(),
            kind: ServerKind::Agent,
            address,
            peer_address: None,
            task_port: None,
        }
    }

    #[tokio::test]
    async fn each_fault_is_told_from_the_others() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = socket.local_addr().unwrap();
        assert_eq!(probe(ServerKind::Master, agent_at(closed)).await.faults, [LinkFault::Refused]);

        let cases = [
            (ServerKind::Master, usize::MAX, None),
            (ServerKind::Master, 9_000, Some(LinkFault::LargePackets)),
            (ServerKind::Master, 0, Some(LinkFault::Silent)),
            (ServerKind::Agent, usize::MAX, Some(LinkFault::Port { port: closed.port() })),
        ];
        for (own_kind, max_bytes, fault) in cases {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let agent = agent_at(listener.local_addr().unwrap());
            tokio::select! {
                report = probe(own_kind, agent) => assert_eq!(report.faults, Vec::from_iter(fault)),
                () = serve(listener, max_bytes, closed.port()) => unreachable!(),
            }
        }
    }
}
