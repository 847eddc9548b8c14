//! In-process TCP proxies ("gateways") that inject network faults without root privileges.
//!
//! Each server is advertised under the address of its proxy, which forwards bytes subject to the faults configured for
//! the link. The origin of a connection is looked up in the kernel, so the proxy does not need to parse the traffic.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rand::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::network::{Site, Trouble, Weather};
use super::origin;

/// Work directories of all servers, used to identify the origin of a connection. Any other origin counts as a client.
type Folders = Arc<Vec<(Site, String)>>;

/// Delay of a chunk that emulates a lost packet: roughly TCP's retransmission timeout.
const RESENT: Duration = Duration::from_millis(200);
/// One in this many emulated losses closes the connection.
const FATAL: u32 = 20;
/// Bytes per write under [`Trouble::Drip`].
const DROP: usize = 16;

/// Listen address and target of a proxy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spot {
    pub(crate) front: SocketAddr,
    pub(crate) target: SocketAddr,
}

/// All proxies of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Gateways {
    listeners: Vec<TcpListener>,
    folders: Folders,
    weather: watch::Sender<Weather>,
    work: JoinSet<()>,
}

impl Gateways {
    /// Binds one proxy port per master, for peer traffic only. Clients and agents do not use these ports.
    ///
    /// # Errors
    /// When there are no free ports.
    pub(crate) async fn listen(masters: usize) -> anyhow::Result<Self> {
        let mut gateways = Gateways::default();
        for _ in 0..masters {
            let listener = TcpListener::bind("127.0.0.1:0").await.context("bind a peer proxy")?;
            gateways.listeners.push(listener);
        }
        Ok(gateways)
    }

    /// Returns the proxy ports, in the order of the masters.
    ///
    /// # Errors
    /// When a listener's address cannot be read.
    pub(crate) fn ports(&self) -> anyhow::Result<Vec<u16>> {
        self.listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
    }

    /// Starts forwarding to the `targets` ports. The masters' work directories identify the origin of each connection.
    pub(crate) fn open(&mut self, targets: &[u16], folders: &[&Path]) {
        let named = folders.iter().enumerate();
        self.known(
            named.map(|(index, folder)| (Site::Master(index), folder.display().to_string())).collect(),
        );
        let listeners: Vec<TcpListener> = self.listeners.drain(..).collect();
        for (to, (listener, target)) in listeners.into_iter().zip(targets).enumerate() {
            self.serve(listener, ([127, 0, 0, 1], *target).into(), Site::Master(to));
        }
    }

    /// Sets the work directory of each server. Applies only to proxies that are added later.
    pub(crate) fn known(&mut self, folders: Vec<(Site, String)>) {
        self.folders = Arc::new(folders);
    }

    /// Adds a proxy in front of a site.
    ///
    /// # Errors
    /// When its address is in use.
    pub(crate) async fn stand(&mut self, spot: Spot, to: Site) -> anyhow::Result<()> {
        let listener =
            TcpListener::bind(spot.front).await.with_context(|| format!("listen on {}", spot.front))?;
        self.serve(listener, spot.target, to);
        Ok(())
    }

    fn serve(&mut self, listener: TcpListener, target: SocketAddr, to: Site) {
        let (folders, weather) = (self.folders.clone(), self.weather.subscribe());
        self.work.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => if let Ok((stream, _)) = accepted {
                        connections.spawn(connect(stream, to, target, folders.clone(), weather.clone()));
                    },
                    Some(_ended) = connections.join_next() => {}
                }
            }
        });
    }

    /// Replaces all network faults with `weather`.
    pub(crate) fn set(&self, weather: Weather) {
        self.weather.send_replace(weather);
    }

    /// Cuts exactly these directed links between masters.
    pub(crate) fn cut(&self, ways: impl IntoIterator<Item = (usize, usize)>) {
        let way = |(from, to)| ((Site::Master(from), Site::Master(to)), Trouble::Cut);
        self.set(ways.into_iter().map(way).collect());
    }

    /// Removes all faults. Data that was held back is delivered first.
    pub(crate) fn heal(&self) {
        self.set(Weather::new());
    }
}

/// Proxies one connection until it closes. Any error closes it, as it would a direct connection.
async fn connect(
    stream: TcpStream,
    to: Site,
    target: SocketAddr,
    folders: Folders,
    weather: watch::Receiver<Weather>,
) {
    let (Ok(peer), Ok(gateway)) = (stream.peer_addr(), stream.local_addr()) else { return };
    let found = tokio::task::spawn_blocking(move || origin::find(peer, gateway, &folders)).await;
    let Ok(from) = found else { return };
    let (there, back) = ((from, to), (to, from));
    let is = |weather: &Weather, trouble| [there, back].iter().any(|way| weather.get(way) == Some(&trouble));
    if is(&weather.borrow(), Trouble::Broken) {
        return;
    }
    // The TCP handshake needs both directions.
    let mut waiting = weather.clone();
    if waiting.wait_for(|weather| !is(weather, Trouble::Cut)).await.is_err() {
        return;
    }
    let Ok(onward) = TcpStream::connect(target).await else { return };
    let _plain = (stream.set_nodelay(true), onward.set_nodelay(true));
    let ((near_in, near_out), (far_in, far_out)) = (stream.into_split(), onward.into_split());
    let both = async {
        // A broken connection closes both directions at once; a normal shutdown closes each independently.
        let there = carry(near_in, far_out, there, weather.clone());
        let back = carry(far_in, near_out, back, weather.clone());
        let _broken = tokio::try_join!(there, back);
    };
    let mut storm = weather.clone();
    let broken = async {
        // An error means that the campaign is over.
        let _over = storm.wait_for(|weather| is(weather, Trouble::Broken)).await.is_err();
    };
    tokio::select! {
        () = both => {}
        () = broken => {}
    }
}

/// Signals that the connection must close in both directions.
struct Break;

/// Forwards one direction. While it is cut, data and EOF are held back.
async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    way: (Site, Site),
    mut weather: watch::Receiver<Weather>,
) -> Result<(), Break> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut buffer).await.unwrap_or(0);
        let trouble = match weather.wait_for(|weather| weather.get(&way) != Some(&Trouble::Cut)).await {
            Ok(weather) => weather.get(&way).copied(),
            Err(_over) => return Err(Break),
        };
        if count == 0 {
            // If the shutdown fails, the peer has already seen the connection close.
            let _told = to.shutdown().await;
            return Ok(());
        }
        match trouble {
            Some(Trouble::Slow(delay)) => tokio::time::sleep(delay).await,
            Some(Trouble::Loss(of_thousand)) => {
                let (lost, fatal) = {
                    let mut random = rand::rng();
                    (random.random_range(0..1_000) < of_thousand, random.random_range(0..FATAL) == 0)
                };
                if lost && fatal {
                    return Err(Break);
                }
                if lost {
                    tokio::time::sleep(RESENT).await;
                }
            }
            Some(Trouble::Broken) => return Err(Break),
            Some(Trouble::Drip(rate)) => {
                if drip(&mut to, &buffer[..count], rate, &mut weather).await.is_err() {
                    return Ok(());
                }
                continue;
            }
            Some(Trouble::Cut) | None => {}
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
    weather: &mut watch::Receiver<Weather>,
) -> io::Result<()> {
    let pause = Duration::from_secs_f64(DROP as f64 / f64::from(rate.max(1)));
    let mut rest = bytes;
    weather.mark_unchanged();
    while rest.len() > DROP {
        let (drop, later) = rest.split_at(DROP);
        to.write_all(drop).await?;
        rest = later;
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _other = weather.changed() => break,
        }
    }
    to.write_all(rest).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns both ends of a connection proxied from master 0 to master 1, without the origin lookup.
    async fn carried(weather: &watch::Sender<Weather>) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (near, gateway) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (onward, far) = tokio::join!(TcpStream::connect(address), listener.accept());
        let ((near_in, near_out), (far_in, far_out)) =
            (gateway.unwrap().0.into_split(), onward.unwrap().into_split());
        let (there, back) = (weather.subscribe(), weather.subscribe());
        let mut work = JoinSet::new();
        let way = (Site::Master(0), Site::Master(1));
        work.spawn(carry(near_in, far_out, way, there));
        work.spawn(carry(far_in, near_out, (way.1, way.0), back));
        work.detach_all();
        (near.unwrap(), far.unwrap().0)
    }

    async fn arrives(to: &mut TcpStream) -> bool {
        let mut byte = [0];
        tokio::time::timeout(Duration::from_millis(100), to.read_exact(&mut byte))
            .await
            .is_ok_and(|read| read.is_ok())
    }

    fn on_the_way_there(trouble: Trouble) -> Weather {
        Weather::from([((Site::Master(0), Site::Master(1)), trouble)])
    }

    #[tokio::test]
    async fn a_cut_holds_back_one_direction_until_it_heals() {
        let weather = watch::Sender::default();
        let (mut near, mut far) = carried(&weather).await;
        near.write_all(b"a").await.unwrap();
        assert!(arrives(&mut far).await);
        weather.send_replace(on_the_way_there(Trouble::Cut));
        near.write_all(b"b").await.unwrap();
        assert!(!arrives(&mut far).await, "the forward direction is cut");
        far.write_all(b"c").await.unwrap();
        assert!(arrives(&mut near).await, "the reverse direction is not cut");
        weather.send_replace(Weather::new());
        assert!(arrives(&mut far).await, "held data must arrive after healing");
    }

    #[tokio::test]
    async fn a_throttled_link_delivers_small_chunks_until_it_heals() {
        let weather = watch::Sender::new(on_the_way_there(Trouble::Drip(1)));
        let (mut near, mut far) = carried(&weather).await;
        near.write_all(&[7; 4 * DROP]).await.unwrap();
        let mut first = [0; DROP];
        far.read_exact(&mut first).await.unwrap();
        assert!(!arrives(&mut far).await, "the second chunk must take seconds");
        weather.send_replace(Weather::new());
        let mut rest = [0; 3 * DROP];
        far.read_exact(&mut rest).await.unwrap();
        assert_eq!(rest, [7; 3 * DROP]);
    }

    #[tokio::test]
    async fn packet_loss_affects_one_direction_and_can_close_the_connection() {
        let weather = watch::Sender::new(on_the_way_there(Trouble::Loss(1_000)));
        let (near, mut far) = carried(&weather).await;
        let (mut near_in, mut near_out) = near.into_split();
        far.write_all(b"x").await.unwrap();
        let mut byte = [0];
        near_in.read_exact(&mut byte).await.unwrap();
        // Every chunk is lost, and one in twenty losses closes the connection.
        let until = std::time::Instant::now() + Duration::from_secs(60);
        loop {
            let wrote = near_out.write_all(b"y").await.is_ok();
            let got = tokio::time::timeout(Duration::from_secs(5), far.read(&mut byte)).await.unwrap();
            if !wrote || !matches!(got, Ok(1)) {
                break;
            }
            assert!(std::time::Instant::now() < until, "the connection was never closed");
        }
    }
}
