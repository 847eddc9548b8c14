//! In-process TCP proxies that inject network faults without root privileges.
//!
//! Each server is advertised under the address of its proxy, which forwards bytes subject to the faults configured for
//! the link. The origin of a connection is looked up in the kernel, so the proxy does not need to parse the traffic.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::network::{LinkFault, NetworkFaults, Site};
use super::origin;

/// Work directories of all servers, used to identify the origin of a connection. Any other origin counts as a client.
type WorkDirs = Arc<Vec<(Site, String)>>;

/// Delay of a chunk that emulates a lost packet: roughly TCP's retransmission timeout.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);
/// One in this many emulated losses closes the connection.
const LOSSES_PER_RESET: u32 = 20;
/// Bytes per write under [`LinkFault::Throttle`].
const DRIP_BYTES: usize = 16;

#[derive(Clone, Copy, Debug)]
pub(crate) struct ProxyRoute {
    pub(crate) listen: SocketAddr,
    pub(crate) target: SocketAddr,
}

#[derive(Debug, Default)]
pub(crate) struct Proxies {
    listeners: Vec<TcpListener>,
    work_dirs: WorkDirs,
    faults: watch::Sender<NetworkFaults>,
    work: JoinSet<()>,
}

impl Proxies {
    /// Binds one proxy port per master, for peer traffic only. Clients and agents do not use these ports.
    pub(crate) async fn listen(masters: usize) -> anyhow::Result<Self> {
        let mut proxies = Proxies::default();
        for _ in 0..masters {
            let listener = TcpListener::bind("127.0.0.1:0").await.context("bind a peer proxy")?;
            proxies.listeners.push(listener);
        }
        Ok(proxies)
    }

    /// Returns the proxy ports, in the order of the masters.
    pub(crate) fn ports(&self) -> anyhow::Result<Vec<u16>> {
        self.listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
    }

    /// Starts forwarding to the `targets` ports. The masters' work directories identify the origin of each connection.
    pub(crate) fn open(&mut self, targets: &[u16], work_dirs: &[&Path]) {
        let named = work_dirs.iter().enumerate();
        self.set_work_dirs(
            named.map(|(index, dir)| (Site::Master(index), dir.display().to_string())).collect(),
        );
        let listeners: Vec<TcpListener> = self.listeners.drain(..).collect();
        for (to, (listener, target)) in listeners.into_iter().zip(targets).enumerate() {
            self.serve(listener, ([127, 0, 0, 1], *target).into(), Site::Master(to));
        }
    }

    /// Sets the work directory of each server. Applies only to proxies that are added later.
    pub(crate) fn set_work_dirs(&mut self, work_dirs: Vec<(Site, String)>) {
        self.work_dirs = Arc::new(work_dirs);
    }

    /// Adds a proxy in front of a site.
    pub(crate) async fn add_proxy(&mut self, route: ProxyRoute, to: Site) -> anyhow::Result<()> {
        let listener =
            TcpListener::bind(route.listen).await.with_context(|| format!("listen on {}", route.listen))?;
        self.serve(listener, route.target, to);
        Ok(())
    }

    fn serve(&mut self, listener: TcpListener, target: SocketAddr, to: Site) {
        let (work_dirs, faults) = (self.work_dirs.clone(), self.faults.subscribe());
        self.work.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => if let Ok((stream, _)) = accepted {
                        connections.spawn(connect(stream, to, target, work_dirs.clone(), faults.clone()));
                    },
                    Some(_ended) = connections.join_next() => {}
                }
            }
        });
    }

    pub(crate) fn set(&self, faults: NetworkFaults) {
        self.faults.send_replace(faults);
    }

    /// Cuts exactly these directed links between masters.
    pub(crate) fn cut(&self, links: impl IntoIterator<Item = (usize, usize)>) {
        let link = |(from, to)| ((Site::Master(from), Site::Master(to)), LinkFault::Cut);
        self.set(links.into_iter().map(link).collect());
    }

    /// Removes all faults. Data that was held back is delivered first.
    pub(crate) fn heal(&self) {
        self.set(NetworkFaults::new());
    }
}

/// Proxies one connection until it closes. Any error closes it, as it would a direct connection.
async fn connect(
    stream: TcpStream,
    to: Site,
    target: SocketAddr,
    work_dirs: WorkDirs,
    faults: watch::Receiver<NetworkFaults>,
) {
    let (Ok(peer), Ok(proxy)) = (stream.peer_addr(), stream.local_addr()) else { return };
    let origin = tokio::task::spawn_blocking(move || origin::find(peer, proxy, &work_dirs)).await;
    let Ok(from) = origin else { return };
    let (outbound, inbound) = ((from, to), (to, from));
    let has_fault = |faults: &NetworkFaults, fault| {
        [outbound, inbound].iter().any(|link| faults.get(link) == Some(&fault))
    };
    if has_fault(&faults.borrow(), LinkFault::Broken) {
        return;
    }
    // The TCP handshake needs both directions.
    let mut waiting = faults.clone();
    if waiting.wait_for(|faults| !has_fault(faults, LinkFault::Cut)).await.is_err() {
        return;
    }
    let Ok(upstream) = TcpStream::connect(target).await else { return };
    let _plain = (stream.set_nodelay(true), upstream.set_nodelay(true));
    let ((near_in, near_out), (far_in, far_out)) = (stream.into_split(), upstream.into_split());
    let both = async {
        // A broken connection closes both directions at once; a normal shutdown closes each independently.
        let outbound = forward(near_in, far_out, outbound, faults.clone());
        let inbound = forward(far_in, near_out, inbound, faults.clone());
        let _broken = tokio::try_join!(outbound, inbound);
    };
    let mut changes = faults.clone();
    let broken = async {
        // An error means that the campaign is over.
        let _over = changes.wait_for(|faults| has_fault(faults, LinkFault::Broken)).await.is_err();
    };
    tokio::select! {
        () = both => {}
        () = broken => {}
    }
}

/// Signals that the connection must close in both directions.
struct ConnectionReset;

/// Forwards one direction. While it is cut, data and EOF are held back.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: (Site, Site),
    mut faults: watch::Receiver<NetworkFaults>,
) -> Result<(), ConnectionReset> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut buffer).await.unwrap_or(0);
        let fault = match faults.wait_for(|faults| faults.get(&link) != Some(&LinkFault::Cut)).await {
            Ok(faults) => faults.get(&link).copied(),
            Err(_over) => return Err(ConnectionReset),
        };
        if count == 0 {
            // If the shutdown fails, the peer has already seen the connection close.
            let _ignored = to.shutdown().await;
            return Ok(());
        }
        match fault {
            Some(LinkFault::Slow(delay)) => tokio::time::sleep(delay).await,
            Some(LinkFault::Loss(per_thousand)) => {
                let (lost, fatal) = {
                    let mut rng = rand::rng();
                    (rng.random_range(0..1_000) < per_thousand, rng.random_range(0..LOSSES_PER_RESET) == 0)
                };
                if lost && fatal {
                    return Err(ConnectionReset);
                }
                if lost {
                    tokio::time::sleep(RETRANSMIT_DELAY).await;
                }
            }
            Some(LinkFault::Broken) => return Err(ConnectionReset),
            Some(LinkFault::Throttle(rate)) => {
                if drip(&mut to, &buffer[..count], rate, &mut faults).await.is_err() {
                    return Ok(());
                }
                continue;
            }
            Some(LinkFault::Cut) | None => {}
        }
        if to.write_all(&buffer[..count]).await.is_err() {
            return Ok(());
        }
    }
}

/// Writes a few bytes at a time until the network faults change, then writes the rest at once.
async fn drip(
    to: &mut OwnedWriteHalf,
    bytes: &[u8],
    rate: u32,
    faults: &mut watch::Receiver<NetworkFaults>,
) -> io::Result<()> {
    let pause = Duration::from_secs_f64(DRIP_BYTES as f64 / f64::from(rate.max(1)));
    let mut rest = bytes;
    faults.mark_unchanged();
    while rest.len() > DRIP_BYTES {
        let (chunk, later) = rest.split_at(DRIP_BYTES);
        to.write_all(chunk).await?;
        rest = later;
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _other = faults.changed() => break,
        }
    }
    to.write_all(rest).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns both ends of a connection proxied from master 0 to master 1, without the origin lookup.
    async fn proxied_pair(faults: &watch::Sender<NetworkFaults>) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (near, proxy) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (upstream, far) = tokio::join!(TcpStream::connect(address), listener.accept());
        let ((near_in, near_out), (far_in, far_out)) =
            (proxy.unwrap().0.into_split(), upstream.unwrap().into_split());
        let (outbound, inbound) = (faults.subscribe(), faults.subscribe());
        let mut work = JoinSet::new();
        let link = (Site::Master(0), Site::Master(1));
        work.spawn(forward(near_in, far_out, link, outbound));
        work.spawn(forward(far_in, near_out, (link.1, link.0), inbound));
        work.detach_all();
        (near.unwrap(), far.unwrap().0)
    }

    async fn arrives(to: &mut TcpStream) -> bool {
        let mut byte = [0];
        tokio::time::timeout(Duration::from_millis(100), to.read_exact(&mut byte))
            .await
            .is_ok_and(|read| read.is_ok())
    }

    fn forward_fault(fault: LinkFault) -> NetworkFaults {
        NetworkFaults::from([((Site::Master(0), Site::Master(1)), fault)])
    }

    #[tokio::test]
    async fn a_cut_holds_back_one_direction_until_it_heals() {
        let faults = watch::Sender::default();
        let (mut near, mut far) = proxied_pair(&faults).await;
        near.write_all(b"a").await.unwrap();
        assert!(arrives(&mut far).await);
        faults.send_replace(forward_fault(LinkFault::Cut));
        near.write_all(b"b").await.unwrap();
        assert!(!arrives(&mut far).await, "the forward direction is cut");
        far.write_all(b"c").await.unwrap();
        assert!(arrives(&mut near).await, "the reverse direction is not cut");
        faults.send_replace(NetworkFaults::new());
        assert!(arrives(&mut far).await, "held data must arrive after healing");
    }

    #[tokio::test]
    async fn a_throttled_link_delivers_small_chunks_until_it_heals() {
        let faults = watch::Sender::new(forward_fault(LinkFault::Throttle(1)));
        let (mut near, mut far) = proxied_pair(&faults).await;
        near.write_all(&[7; 4 * DRIP_BYTES]).await.unwrap();
        let mut first = [0; DRIP_BYTES];
        far.read_exact(&mut first).await.unwrap();
        assert!(!arrives(&mut far).await, "the second chunk must take seconds");
        faults.send_replace(NetworkFaults::new());
        let mut rest = [0; 3 * DRIP_BYTES];
        far.read_exact(&mut rest).await.unwrap();
        assert_eq!(rest, [7; 3 * DRIP_BYTES]);
    }

    #[tokio::test]
    async fn packet_loss_affects_one_direction_and_can_close_the_connection() {
        let faults = watch::Sender::new(forward_fault(LinkFault::Loss(1_000)));
        let (near, mut far) = proxied_pair(&faults).await;
        let (mut near_in, mut near_out) = near.into_split();
        far.write_all(b"x").await.unwrap();
        let mut byte = [0];
        near_in.read_exact(&mut byte).await.unwrap();
        // Every chunk is lost, and one in twenty losses closes the connection.
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        loop {
            let wrote = near_out.write_all(b"y").await.is_ok();
            let got = tokio::time::timeout(Duration::from_secs(5), far.read(&mut byte)).await.unwrap();
            if !wrote || !matches!(got, Ok(1)) {
                break;
            }
            assert!(std::time::Instant::now() < deadline, "the connection was never closed");
        }
    }
}
