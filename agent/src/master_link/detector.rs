//! Leader discovery: subscribes to every master's stream of leader updates, over the same connection that a
//! registration there would use.
//!
//! Only a master's report about itself counts, and if two say they lead, the higher epoch wins. This module only
//! reports the leader; it does not manage the link.
//!
//! ```text
//! flags, checkpoint, masters ─► LeaderDetector ─► one task per master ─GET /tepui/v1/masters─► LeaderView ─► link
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use reqwest::header::ACCEPT;
use reqwest::{Method, StatusCode};
use tepui_backoff::Backoff;
use tepui_proto::MediaType;
use tepui_proto::recordio::Decoder;
use tepui_proto::tepui::masters::News;
use tepui_proto::wire;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::security::MasterClient;

const PATH: &str = "/tepui/v1/masters";
/// Backoff for an unresponsive master. The wait ends early if another master names it as the leader.
const RETRY_BACKOFF: Backoff = Backoff { first: Duration::from_millis(50), max: Duration::from_secs(5) };
/// Retry delay for a master that does not have this endpoint.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Masters resend their update periodically, so one that is silent for this long is considered gone.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RECORD_BYTES: usize = 1 << 20;
/// Maximum number of masters to watch; more than any cluster has.
const MAX_WATCHED_MASTERS: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    /// Its address as reachable from this agent.
    pub(crate) address: String,
    pub(crate) epoch: u64,
    /// Period over which agents should spread their reconnects.
    pub(crate) reconnect_spread: Duration,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaderView {
    pub(crate) leader: Option<Leader>,
    pub(crate) open_streams: usize,
    /// Absent if no leader is known, or if it serves no checks.
    pub(crate) check_target: Option<CheckTarget>,
    /// The other masters that serve checks.
    pub(crate) standbys: Vec<String>,
}

/// The leader by its own report or, if that has not arrived, by a standby's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CheckTarget {
    pub(crate) address: String,
    pub(crate) interval: Duration,
}

/// A master's address and an update from it, or `None` when its stream ends.
type MasterUpdate = (String, Option<News>);

pub(crate) struct LeaderDetector {
    client: watch::Receiver<MasterClient>,
    updates: mpsc::Sender<MasterUpdate>,
    inbox: mpsc::Receiver<MasterUpdate>,
    view: watch::Sender<LeaderView>,
    addresses: watch::Receiver<Vec<String>>,
    watchers: BTreeMap<String, MasterWatcher>,
    tasks: JoinSet<()>,
    /// Notified when a standby names a new leader that has not announced itself, which a leader does first. The
    /// connection to it may date from before a power cut, and TCP would take many seconds to notice.
    pub(super) stale_connection: Arc<Notify>,
}

struct MasterWatcher {
    /// Cuts the backoff before the next attempt short.
    wake: Arc<Notify>,
    stop: CancellationToken,
    /// The latest update, while the stream is open.
    latest: Option<News>,
}

impl LeaderDetector {
    pub(crate) fn new(
        client: watch::Receiver<MasterClient>,
        addresses: watch::Receiver<Vec<String>>,
    ) -> (Self, watch::Receiver<LeaderView>) {
        let (updates, inbox) = mpsc::channel(64);
        let (view, receiver) = watch::channel(LeaderView::default());
        let detector = Self {
            client,
            updates,
            inbox,
            view,
            addresses,
            watchers: BTreeMap::new(),
            tasks: JoinSet::new(),
            stale_connection: Arc::default(),
        };
        (detector, receiver)
    }

    pub(crate) async fn run(mut self, stop: CancellationToken) {
        self.addresses.mark_changed();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                Ok(()) = self.addresses.changed() => self.sync_addresses(),
                Some((address, update)) = self.inbox.recv() => self.on_update(address, update),
                Some(ended) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    if let Err(error) = ended
                        && error.is_panic()
                    {
                        std::panic::resume_unwind(error.into_panic());
                    }
                }
            }
        }
    }

    fn sync_addresses(&mut self) {
        let list = self.addresses.borrow_and_update().clone();
        self.watchers.retain(|address, watcher| {
            let keep = list.contains(address);
            if !keep {
                watcher.stop.cancel();
            }
            keep
        });

        for address in list {
            self.start_watcher(address);
        }
        self.publish();
    }

    fn start_watcher(&mut self, address: String) {
        if self.watchers.contains_key(&address) || self.watchers.len() >= MAX_WATCHED_MASTERS {
            return;
        }

        let wake = Arc::new(Notify::new());
        let stop = CancellationToken::new();
        let task = watch_master(self.client.clone(), address.clone(), self.updates.clone(), wake.clone());
        let cancel = stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                () = cancel.cancelled() => {}
            }
        });
        self.watchers.insert(address, MasterWatcher { wake, stop, latest: None });
    }

    fn on_update(&mut self, address: String, update: Option<News>) {
        let Some(watcher) = self.watchers.get_mut(&address) else { return };
        let previous = std::mem::replace(&mut watcher.latest, update.clone());
        if let Some(leader) = update.filter(|update| !update.serving()).and_then(|update| update.leader) {
            let has_changed = previous.is_some_and(|previous| previous.leader.as_ref() != Some(&leader));
            let is_announced =
                self.view.borrow().leader.as_ref().is_some_and(|known| known.address == leader);
            if has_changed && !is_announced && self.watchers.contains_key(&leader) {
                self.stale_connection.notify_one();
            }

            // A report about another master does not count, but it is a reason to contact that master.
            match self.watchers.get(&leader) {
                Some(watcher) if watcher.latest.is_none() => watcher.wake.notify_one(),
                Some(_) => {}
                None => self.start_watcher(leader),
            }
        }
        self.publish();
    }

    fn publish(&self) {
        let latest =
            self.watchers.iter().filter_map(|(address, watcher)| Some((address, watcher.latest.as_ref()?)));
        let open_streams = latest.clone().count();
        let leading =
            latest.clone().filter(|(_, update)| update.serving()).max_by_key(|(_, update)| update.epoch());

        let leader = leading.map(|(address, update)| Leader {
            address: address.clone(),
            epoch: update.epoch(),
            reconnect_spread: Duration::from_millis(update.spread_ms().into()),
        });

        let following = latest.filter(|(_, update)| !update.serving() && update.check_interval_ms.is_some());
        let named = following.clone().find_map(|(_, update)| Some((update.leader.as_ref()?, update)));
        let check_target = leading.or(named).and_then(|(address, update)| {
            let interval = Duration::from_millis(update.check_interval_ms?.into());
            Some(CheckTarget { address: address.clone(), interval })
        });
        let standbys = following.map(|(address, _)| address.clone()).collect();

        let view = LeaderView { leader, open_streams, check_target, standbys };
        self.view.send_if_modified(|current| {
            let changed = *current != view;
            *current = view;
            changed
        });
    }
}

async fn watch_master(
    mut client: watch::Receiver<MasterClient>,
    address: String,
    updates: mpsc::Sender<MasterUpdate>,
    wake: Arc<Notify>,
) {
    let mut backoff = RETRY_BACKOFF.first;
    loop {
        let current = client.borrow_and_update().clone();
        let is_supported = tokio::select! {
            is_supported = read_stream(&current, &address, &updates, &mut backoff) => is_supported,
            // Connect with the new certificate now, so that a failover needs no handshake.
            Ok(()) = client.changed() => continue,
        };
        if updates.send((address.clone(), None)).await.is_err() {
            return;
        }

        let max_delay = if is_supported { backoff } else { UNSUPPORTED_RETRY_DELAY };
        let wait = max_delay.mul_f64(rand::rng().random_range(0.5..1.0));
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = wake.notified(), if is_supported => backoff = RETRY_BACKOFF.first,
        }
        backoff = RETRY_BACKOFF.next_delay(backoff);
    }
}

/// Reads one stream until it ends. Returns `false` only if the master does not have the endpoint.
async fn read_stream(
    client: &MasterClient,
    address: &str,
    updates: &mpsc::Sender<MasterUpdate>,
    backoff: &mut Duration,
) -> bool {
    let request =
        client.request(Method::GET, address, PATH, None).header(ACCEPT, MediaType::Protobuf.as_str());
    let Ok(Ok(mut response)) = tokio::time::timeout(RESPONSE_TIMEOUT, request.send()).await else {
        return true;
    };
    match response.status() {
        StatusCode::OK => {}
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => return false,
        _ => return true,
    }

    let mut decoder = Decoder::new(MAX_RECORD_BYTES);
    while let Ok(Ok(Some(chunk))) = tokio::time::timeout(STREAM_IDLE_TIMEOUT, response.chunk()).await {
        decoder.push(&chunk);
        loop {
            let record = match decoder.next_record() {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(_) => return true,
            };
            let Ok(update) = wire::decode::<News>(MediaType::Protobuf, &record) else { return true };
            *backoff = RETRY_BACKOFF.first;
            if updates.send((address.to_owned(), Some(update))).await.is_err() {
                return true;
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_detector(
        addresses: &[&str],
    ) -> (LeaderDetector, watch::Receiver<LeaderView>, watch::Sender<Vec<String>>) {
        let (_, client) = watch::channel(MasterClient::new(&tepui_tls::Tls::new(), false).unwrap());
        let list = addresses.iter().map(|address| (*address).to_owned()).collect();
        let (sender, receiver) = watch::channel(list);
        let (mut detector, view) = LeaderDetector::new(client, receiver);
        detector.sync_addresses();
        (detector, view, sender)
    }

    fn serving(epoch: u64) -> Option<News> {
        Some(News { serving: Some(true), epoch: Some(epoch), ..News::default() })
    }

    fn led_by(view: &watch::Receiver<LeaderView>) -> Option<(String, u64)> {
        view.borrow().leader.as_ref().map(|leader| (leader.address.clone(), leader.epoch))
    }

    #[tokio::test]
    async fn only_a_masters_own_report_counts_and_the_highest_epoch_wins() {
        let (mut detector, view, _list) = new_detector(&["127.0.0.1:1", "127.0.0.1:2"]);
        let second_hand = News { leader: Some("127.0.0.1:2".to_owned()), ..News::default() };
        detector.on_update("127.0.0.1:1".to_owned(), Some(second_hand));
        assert_eq!((led_by(&view), view.borrow().open_streams), (None, 1));
        detector.on_update("127.0.0.1:2".to_owned(), serving(4));
        assert_eq!(led_by(&view), Some(("127.0.0.1:2".to_owned(), 4)));
        detector.on_update("127.0.0.1:1".to_owned(), serving(5));
        assert_eq!(led_by(&view), Some(("127.0.0.1:1".to_owned(), 5)));
        detector.on_update("127.0.0.1:1".to_owned(), None);
        assert_eq!(led_by(&view), Some(("127.0.0.1:2".to_owned(), 4)));
        detector.on_update("127.0.0.1:2".to_owned(), Some(News::default()));
        assert_eq!(led_by(&view), None);
    }

    #[tokio::test]
    async fn a_reported_leader_is_watched_and_masters_off_the_list_are_dropped() {
        let (mut detector, _view, list) = new_detector(&["127.0.0.1:1"]);
        let second_hand = News { leader: Some("127.0.0.1:3".to_owned()), ..News::default() };
        detector.on_update("127.0.0.1:1".to_owned(), Some(second_hand));
        let listening = |detector: &LeaderDetector| detector.watchers.keys().cloned().collect::<Vec<_>>();
        assert_eq!(listening(&detector), ["127.0.0.1:1", "127.0.0.1:3"]);
        list.send_replace(vec!["127.0.0.1:3".to_owned(), "127.0.0.1:4".to_owned()]);
        detector.sync_addresses();
        assert_eq!(listening(&detector), ["127.0.0.1:3", "127.0.0.1:4"]);
        detector.on_update("127.0.0.1:1".to_owned(), serving(9));
        assert!(detector.view.borrow().leader.is_none(), "a removed master must be ignored");
    }

    #[tokio::test]
    async fn a_new_leader_that_only_a_standby_reports_has_a_stale_connection() {
        let [standby, first, second] = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"];
        let (mut detector, _view, _list) = new_detector(&[standby, first, second]);
        let following = |leader: &str| Some(News { leader: Some(leader.to_owned()), ..News::default() });
        for (master, update, is_stale) in [
            (standby, following(first), false),
            (first, serving(1), false),
            (second, serving(2), false),
            (standby, following(second), false),
            (standby, following(first), true),
            // Repeated on the new connection.
            (standby, following(first), false),
        ] {
            detector.on_update(master.to_owned(), update);
            assert_eq!(std::pin::pin!(detector.stale_connection.notified()).enable(), is_stale);
        }
    }
}
