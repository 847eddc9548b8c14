//! A site's name server. It knows `host-N.test`, forwards nothing, and can answer each host late.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::host::ip_of;

/// The switch's own address.
pub(super) const IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
const HEADER_BYTES: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];
const NAME_ERROR: u8 = 3;
/// A pointer to the question's name, type A, class IN, a TTL of 5 s, and the length of an address.
const ANSWER_PREFIX: [u8; 12] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4];

type Delays = Arc<Mutex<BTreeMap<IpAddr, Duration>>>;

pub(super) struct NameServer {
    delays: Delays,
    _task: JoinSet<()>,
}

impl NameServer {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let socket = UdpSocket::bind((IP, 53)).await.context("listen in the site's network")?;
        let delays = Delays::default();

        let mut task = JoinSet::new();
        task.spawn(serve(Arc::new(socket), Arc::clone(&delays)));
        Ok(Self { delays, _task: task })
    }

    pub(super) fn set_delay(&self, client: Ipv4Addr, delay: Duration) {
        self.delays.lock().unwrap().insert(client.into(), delay);
    }
}

async fn serve(socket: Arc<UdpSocket>, delays: Delays) {
    let mut replies = JoinSet::new();
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query).await {
        while replies.try_join_next().is_some() {}

        let Some(reply) = answer(&query[..length]) else { continue };
        let delay = delays.lock().unwrap().get(&client.ip()).copied().unwrap_or_default();
        let socket = Arc::clone(&socket);
        replies.spawn(async move {
            tokio::time::sleep(delay).await;
            let _lost = socket.send_to(&reply, client).await;
        });
    }
}

fn answer(query: &[u8]) -> Option<Vec<u8>> {
    let body = query.get(HEADER_BYTES..)?;
    let name_length = body.iter().position(|&byte| byte == 0)?;
    let question = body.get(..name_length + 5)?;
    let wants_address = question[name_length + 1..].starts_with(&TYPE_A);

    let (code, record) = match look_up(&question[..name_length]) {
        Some(ip) if wants_address => (0, [&ANSWER_PREFIX[..], &ip.octets()[..]].concat()),
        Some(_ip) => (0, Vec::new()),
        None => (NAME_ERROR, Vec::new()),
    };
    let header = [query[0], query[1], 0x81, 0x80 | code, 0, 1, 0, u8::from(!record.is_empty()), 0, 0, 0, 0];
    Some([&header[..], question, &record[..]].concat())
}

/// In `name`, each label follows its length.
fn look_up(name: &[u8]) -> Option<Ipv4Addr> {
    let text = std::str::from_utf8(name.get(1..)?).ok()?;
    let number = text.strip_prefix("host-")?.strip_suffix("\x04test")?;
    number.parse().ok().map(ip_of)
}
