//! Observations of the executors and receivers on other agents, and the check whether one is stuck on a working host.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tepui_proto::observation::{Cause, POLL_INTERVAL, Recorder, Subject};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::language::job::{Input, Job};
use crate::runtime::driver::pool::ConnectedExecutors;
use crate::storage::liveness::CHECK_BYTES;
use crate::storage::wal::client::{PADDING_HEADER, WalClient};
use crate::storage::wal::endpoint::WalEndpoint;
use crate::storage::wal::health::ReceiverFault;

/// A peer has been waited for at least this long when that is noticed.
const DETECTION_TIME: Duration = Duration::from_secs(1);
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A receiver that responds to nothing is stuck once its agent has passed this many checks in a row.
const FROZEN_CHECKS: u32 = 5;
/// The same for one that still serves its WALs, and so may be accepting records.
const DISCONNECTED_CHECKS: u32 = 60;

/// A running executor on another agent than the driver's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) task: String,
    pub(crate) agent: String,
    pub(crate) contact: Contact,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    Responds,
    /// It is connected, but does not respond or does not finish its slots.
    Silent,
    /// It should have connected by now.
    Absent,
}

/// What the driver knows about the WAL server of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WalContact {
    NoServer,
    Responds,
    BrokenDisk,
    Silent,
}

/// Reports the peers while polled.
pub(crate) async fn observe_peers(
    job: &Job,
    connected: &ConnectedExecutors,
    recorder: &Recorder,
) -> Infallible {
    let Input::Received(_) = &job.source.input else { return report(None, connected, recorder).await };
    let client = WalClient::of(job);

    tokio::select! {
        never = report(Some(&client), connected, recorder) => never,
        never = check_hosts(&client, connected) => never,
    }
}

async fn report(
    client: Option<&WalClient>,
    connected: &ConnectedExecutors,
    recorder: &Recorder,
) -> Infallible {
    let mut waits: BTreeMap<String, Duration> = BTreeMap::new();
    let mut changes = connected.peers.subscribe();
    loop {
        // One executor that works shows that its host does.
        let mut causes = BTreeMap::new();
        for peer in changes.borrow_and_update().iter() {
            let wal = client.map_or(WalContact::NoServer, |client| find_wal_contact(client, peer));
            let cause = find_cause(peer.contact, wal);
            let known = causes.entry(peer.agent.clone()).or_insert(cause);
            *known = known.and(cause);
        }

        // Rounds are counted, so a pause of this process adds nothing.
        let previous = std::mem::take(&mut waits);
        for (agent, cause) in causes {
            let subject = Subject::Agent(agent.clone());
            let Some(cause) = cause else {
                recorder.record_reached(&subject);
                continue;
            };

            let waited = previous.get(&agent).map_or(DETECTION_TIME, |waited| *waited + POLL_INTERVAL);
            recorder.record_wait(&subject, cause, waited);
            waits.insert(agent, waited);
        }

        if waits.is_empty() {
            let _ = timeout(DETECTION_TIME, changes.changed()).await;
        } else {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Executors connect to the driver, and the driver to WAL servers. If only one of these fails, a port is closed.
fn find_cause(contact: Contact, wal: WalContact) -> Option<Cause> {
    match (contact, wal) {
        (_, WalContact::BrokenDisk) => Some(Cause::Disk),
        (Contact::Responds, WalContact::Silent) | (Contact::Absent, WalContact::Responds) => {
            Some(Cause::Port)
        }
        (Contact::Responds, _) => None,
        (Contact::Silent | Contact::Absent, _) => Some(Cause::Link),
    }
}

fn find_disk(client: &WalClient, peer: &Peer) -> Option<WalEndpoint> {
    client.roster().borrow().disks.iter().find(|disk| disk.task.as_ref() == Some(&peer.task)).cloned()
}

fn find_wal_contact(client: &WalClient, peer: &Peer) -> WalContact {
    let Some(disk) = find_disk(client, peer) else {
        let is_unreachable = client.custody().unadmitted_tasks.borrow().get(&peer.agent) == Some(&peer.task);
        return if is_unreachable { WalContact::Silent } else { WalContact::NoServer };
    };
    if client.is_suspect(&disk) || !client.roster().borrow().live.contains(&disk.address) {
        return WalContact::Silent;
    }

    let faults = client.custody().faults.borrow();
    let is_broken =
        faults.iter().any(|(faulty, fault)| faulty.id == disk.id && *fault != ReceiverFault::Isolated);
    if is_broken { WalContact::BrokenDisk } else { WalContact::Responds }
}

/// Finds the absent receivers whose agents respond. Only these would be helped by a restart.
async fn check_hosts(client: &WalClient, connected: &ConnectedExecutors) -> Infallible {
    let mut passed: BTreeMap<String, u32> = BTreeMap::new();
    loop {
        let mut peers = connected.peers.borrow().clone();
        let is_isolated = peers.iter().all(|peer| peer.contact != Contact::Responds);
        peers.retain(|peer| peer.contact != Contact::Responds);
        let results = join_all(peers.iter().map(|peer| is_agent_reachable(client, peer))).await;

        let previous = std::mem::take(&mut passed);
        let mut stuck = BTreeSet::new();
        for (peer, _) in peers.iter().zip(results).filter(|(_, is_reachable)| *is_reachable) {
            let checks = previous.get(&peer.task).unwrap_or(&0) + 1;
            passed.insert(peer.task.clone(), checks);

            let is_frozen = find_wal_contact(client, peer) == WalContact::Silent;
            let required = if is_frozen { FROZEN_CHECKS } else { DISCONNECTED_CHECKS };
            if checks >= required {
                stuck.insert(peer.task.clone());
            }
        }

        // Several receivers do not freeze at once, so it is the ports of this host that are closed.
        if is_isolated && passed.len() > 1 {
            stuck.clear();
        }
        connected.stuck_receivers.send_replace(stuck);
        sleep(HOST_CHECK_INTERVAL).await;
    }
}

async fn is_agent_reachable(client: &WalClient, peer: &Peer) -> bool {
    let Some(address) = find_disk(client, peer).and_then(|disk| disk.agent_address) else { return false };
    matches!(timeout(HOST_CHECK_INTERVAL, request_health(address)).await, Ok(Ok(_)))
}

/// Any response will do, so this needs no credentials.
async fn request_health(agent: SocketAddr) -> std::io::Result<u8> {
    let padding = "0".repeat(CHECK_BYTES);
    let request = format!("GET /health HTTP/1.1\r\nhost: {agent}\r\n{PADDING_HEADER}: {padding}\r\n\r\n");

    let mut stream = TcpStream::connect(agent).await?;
    stream.write_all(request.as_bytes()).await?;
    stream.read_u8().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_agent_is_waited_for_unless_one_of_its_executors_responds() {
        let peer = |agent: &str, contact| Peer { task: String::new(), agent: agent.to_owned(), contact };
        let connected = ConnectedExecutors::default();
        connected.peers.send_replace(vec![
            peer("a1", Contact::Absent),
            peer("a2", Contact::Responds),
            peer("a2", Contact::Silent),
        ]);

        let recorder = Recorder::new(|| tokio::time::Instant::now().into_std());
        timeout(Duration::from_millis(2_100), report(None, &connected, &recorder)).await.unwrap_err();

        let observation = recorder.observe();
        assert_eq!(observation.waits, [Subject::Agent("a1".into()).to_wait(Cause::Link, 3_000)]);
        assert_eq!(observation.reached, [Subject::Agent("a2".into()).to_target()]);
    }
}
