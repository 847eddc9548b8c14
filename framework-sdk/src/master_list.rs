//! The list of a cluster's masters, shared by all clients in this process that are configured with the same addresses.
//!
//! One background task follows the leader's updates, so an idle client survives the replacement of every master. It
//! ends with the last of those clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use rand::seq::IteratorRandom;
use tepui_std_ext::sync::lock;
use tokio::task::JoinSet;

use crate::backoff::Backoff;
use crate::leader_watch::{LeaderWatcher, WatchEvent};
use crate::transport::Transport;

/// Maximum length of a learned list; more than any real cluster has.
const MAX_LEARNED_MASTERS: usize = 64;
/// A short-lived client opens no stream.
const FOLLOW_DELAY: Duration = Duration::from_millis(500);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Delay after a master has refused the stream, as Apache Mesos does.
const UNSUPPORTED_DELAY: Duration = Duration::from_secs(30);

static LISTS: Mutex<BTreeMap<BTreeSet<String>, Weak<MasterList>>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
pub(crate) struct MasterList {
    configured: Vec<String>,
    /// The list most recently reported by a leader.
    learned: Mutex<Vec<String>>,
    /// The master that last served any of the clients, which a new one asks first.
    last_leader: Mutex<String>,
    follower: Mutex<JoinSet<()>>,
}

impl MasterList {
    /// Returns this process's list for these addresses, in any order.
    pub(crate) fn shared(configured: &[String]) -> Arc<Self> {
        let mut lists = lock(&LISTS);
        lists.retain(|_, list| list.strong_count() > 0);

        let entry = lists.entry(configured.iter().cloned().collect()).or_default();
        // Clients without addresses have nothing in common.
        if !configured.is_empty()
            && let Some(list) = entry.upgrade()
        {
            return list;
        }

        let list = Arc::new(Self {
            configured: configured.to_vec(),
            learned: Mutex::default(),
            last_leader: Mutex::default(),
            follower: Mutex::default(),
        });
        *entry = Arc::downgrade(&list);
        list
    }

    pub(crate) fn learned(&self) -> Vec<String> {
        lock(&self.learned).clone()
    }

    /// Returns the learned masters, then the other ones of `configured`.
    pub(crate) fn with_fallback(&self, configured: &[String]) -> Vec<String> {
        let mut all = self.learned();
        for master in configured {
            if !all.contains(master) {
                all.push(master.clone());
            }
        }
        all
    }

    pub(crate) fn record_leader(&self, address: &str) {
        address.clone_into(&mut lock(&self.last_leader));
    }

    /// Returns the master that has last served any of the clients, if it is a known member.
    pub(crate) fn find_last_leader(&self) -> Option<String> {
        let leader = lock(&self.last_leader).clone();
        lock(&self.learned).contains(&leader).then_some(leader)
    }

    pub(crate) fn put_leader_first(&self, masters: &mut [String]) {
        let leader = lock(&self.last_leader);
        masters.sort_by_key(|master| *master != *leader);
    }

    /// Stores the list that a leader reported, and returns whether it has changed. An empty list is ignored.
    pub(crate) fn learn(&self, masters: &[String]) -> bool {
        let mut learned = lock(&self.learned);
        let has_changed = (1..=MAX_LEARNED_MASTERS).contains(&masters.len()) && *learned != masters;
        if has_changed {
            *learned = masters.to_vec();
        }
        has_changed
    }

    /// Like `learn`, and also updates the client file that the addresses came from.
    pub(crate) fn learn_through(&self, transport: &Transport, leader: &str, masters: &[String]) {
        if self.learn(masters) {
            masters.iter().for_each(|master| tepui_tls::resolver::prefetch(master));
            transport.config().store_masters(&self.configured, leader, masters);
        }
    }

    /// Starts the background task, unless it runs or there is no runtime.
    pub(crate) fn keep_current(self: &Arc<Self>, transport: &Transport) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let mut follower = lock(&self.follower);

        // The task has ended if its runtime was shut down.
        drop(follower.try_join_next());
        if follower.is_empty() {
            follower.spawn_on(follow(Arc::downgrade(self), transport.clone()), &runtime);
        }
    }
}

/// Keeps a stream open to the leader.
async fn follow(list: Weak<MasterList>, transport: Transport) {
    tokio::time::sleep(FOLLOW_DELAY).await;
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut named_leader = None;
    let mut untried = Vec::new();

    loop {
        if untried.is_empty() {
            untried = list.upgrade().map(|list| list.with_fallback(&list.configured)).unwrap_or_default();
            untried.reverse();
        }
        let Some(master) = named_leader.take().or_else(|| untried.pop()) else { return };

        let delay = match watch_leader(&list, &transport, master).await {
            WatchEnd::Changed(leader) => {
                named_leader = leader;
                untried.clear();
                backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
                MIN_RETRY_DELAY
            }
            WatchEnd::NotLeading(leader) => {
                named_leader = leader;
                backoff.next(rand::random())
            }
            WatchEnd::Unsupported if untried.is_empty() => UNSUPPORTED_DELAY,
            WatchEnd::Unsupported => backoff.next(rand::random()),
        };
        tokio::time::sleep(delay).await;
    }
}

/// Why a master is no longer watched, and which one to try next.
enum WatchEnd {
    /// It was the leader, but the leader or the members have changed.
    Changed(Option<String>),
    NotLeading(Option<String>),
    Unsupported,
}

/// Learns the members from `master` while it leads. A leader that loses power closes no stream, so one standby is
/// watched too.
async fn watch_leader(list: &Weak<MasterList>, transport: &Transport, master: String) -> WatchEnd {
    let mut watcher = LeaderWatcher::new(transport, vec![master.clone()]);
    let first = match watcher.next().await.1 {
        WatchEvent::Update(update) if update.serving() => update,
        WatchEvent::Update(update) => return WatchEnd::NotLeading(update.leader),
        WatchEvent::Disconnected => return WatchEnd::NotLeading(None),
        WatchEvent::Unsupported => return WatchEnd::Unsupported,
    };
    let learn = |leader: &str, masters: &[String]| {
        if let Some(list) = list.upgrade() {
            list.learn_through(transport, leader, masters);
        }
    };
    learn(&master, &first.masters);

    let standbys = first.masters.iter().filter(|other| Some(*other) != first.leader.as_ref());
    let standby = standbys.choose(&mut rand::rng()).cloned();
    if let Some(standby) = standby {
        watcher.add(standby);
    }

    loop {
        let (source, event) = watcher.next().await;
        match event {
            WatchEvent::Update(update) if update.serving() && update.masters != first.masters => {
                learn(&source, &update.masters);
                return WatchEnd::Changed(Some(source));
            }
            WatchEvent::Update(update) if update.leader.is_some() && update.leader != first.leader => {
                return WatchEnd::Changed(update.leader);
            }
            WatchEvent::Update(update) if update.serving() => {}
            _ if source == master => return WatchEnd::Changed(None),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tepui_testkit::Wait;

    use crate::MasterDetector;
    use crate::operator::Client;
    use crate::testing::ScriptedMaster;

    async fn wait_for_first(client: &Client, master: &ScriptedMaster) {
        let is_first = || (client.caller().detector().masters()[0] == master.address()).then_some(());
        let wait = Wait::up_to(std::time::Duration::from_mins(1));
        wait.until("the new list", || std::future::ready(is_first())).await.unwrap();
    }

    #[tokio::test]
    async fn an_idle_client_follows_the_masters_and_shares_them_while_it_lives() {
        let first = ScriptedMaster::start().await.unwrap();
        let second = ScriptedMaster::start().await.unwrap();
        let third = ScriptedMaster::start().await.unwrap();
        let idle = Client::new([first.address()]).unwrap();

        first.name_masters(&[second.address(), first.address()]);
        wait_for_first(&idle, &second).await;
        third.name_masters(&[third.address()]);
        second.stand_by(Some(third.address()));
        first.stand_by(None);
        wait_for_first(&idle, &third).await;

        assert_eq!(MasterDetector::new([first.address()]).masters(), [third.address(), first.address()]);
        assert_eq!(MasterDetector::new([second.address()]).masters(), [second.address()]);
        drop(idle);
        assert_eq!(MasterDetector::new([first.address()]).masters(), [first.address()]);
    }
}
