//! Leader announcements: publishes the leader and the member list to the agents, schedulers and drivers that subscribe
//! in order to fail over quickly.
//!
//! That this master starts or stops serving is published immediately. Second-hand information about other masters is
//! delayed, because the leader itself announces it first to the clients that subscribe to all masters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::HeaderValue;
use tepui_proto::MediaType;
use tepui_proto::tepui::masters::News;
use tepui_proto::wire;
use tepui_raft_store::Members;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::runtime::board::Board;
use crate::runtime::handle::{CALLS_TOGETHER, Handle};
use crate::runtime::role::Role;

/// Base delay before second-hand information is published.
const HEARSAY_DELAY: Duration = Duration::from_millis(250);
/// Additional delay, as a multiple of the agents' reconnect spread. The subscribers are the same agents that are
/// re-registering with the new leader, and that takes priority.
const HEARSAY_SPREADS: u32 = 4;
/// Poll interval for the number of agents.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Number of agents that a leader can re-register per millisecond.
const AGENTS_PER_MS: usize = 20;
/// Upper bound of the reconnect spread.
const SPREAD_MAX_MS: usize = 2_000;

/// A leader update, pre-encoded in every format in which it is sent.
#[derive(Debug)]
pub(crate) struct Told {
    news: News,
    json: Bytes,
    protobuf: Bytes,
    /// The list of masters as a header value; `None` unless this master is serving.
    header: Option<HeaderValue>,
}

impl Told {
    pub(crate) fn new(news: News) -> Told {
        let news = whole(news);
        let record = |media| wire::encode_record(media, &news);
        let (json, protobuf) = (record(MediaType::Json), record(MediaType::Protobuf));
        let list = Some(news.masters.join(",")).filter(|list| news.serving() && !list.is_empty());
        let header = list.and_then(|list| HeaderValue::from_str(&list).ok());
        Told { news, json, protobuf, header }
    }

    /// Returns the initial update, in which nothing is known.
    pub(crate) fn nothing() -> Arc<Told> {
        Arc::new(Told::new(News::default()))
    }

    /// Returns the update as one stream record.
    pub(crate) fn record(&self, media: MediaType) -> Bytes {
        match media {
            MediaType::Json => self.json.clone(),
            MediaType::Protobuf => self.protobuf.clone(),
        }
    }

    /// Returns the list of masters as a header value, if this master is serving.
    pub(crate) fn header(&self) -> Option<&HeaderValue> {
        self.header.as_ref()
    }
}

/// Task that publishes leader updates.
pub(crate) struct Announcer {
    pub(crate) api_address: String,
    pub(crate) board: Arc<Board>,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) role: watch::Receiver<Role>,
    pub(crate) handle: Handle,
    pub(crate) told: watch::Sender<Arc<Told>>,
}

impl Announcer {
    /// Publishes updates until `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut hearsay_at: Option<Instant> = None;
        let mut list_told = None;
        loop {
            let hearsay = async move {
                match hearsay_at {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let due = tokio::select! {
                () = stop.cancelled() => return,
                changed = self.role.changed() => match changed {
                    Ok(()) => false,
                    Err(_) => return,
                },
                Ok(()) = self.members.changed() => false,
                _ = looks.tick() => false,
                () = hearsay => true,
            };
            let now = self.news();
            if now.serving() && list_told.as_ref() != Some(&(now.epoch(), now.masters.clone())) {
                // The core forwards the list to agents and to the drivers that it launches.
                if self.handle.masters(now.masters.clone()).await.is_ok() {
                    list_told = Some((now.epoch(), now.masters.clone()));
                }
            }
            let urgency = urgency(&self.told.borrow().news, &now);
            match urgency {
                Urgency::Known => hearsay_at = None,
                Urgency::Hearsay if !due => {
                    let delay =
                        HEARSAY_DELAY + Duration::from_millis(self.spread_ms() as u64) * HEARSAY_SPREADS;
                    hearsay_at.get_or_insert_with(|| Instant::now() + delay);
                }
                Urgency::Hearsay | Urgency::AtOnce => {
                    hearsay_at = None;
                    self.told.send_replace(Arc::new(Told::new(now)));
                }
            }
        }
    }

    /// Returns the time over which the agents should spread their reconnects.
    fn spread_ms(&self) -> usize {
        (self.board.newest().registry.agents.len() / AGENTS_PER_MS).min(SPREAD_MAX_MS)
    }

    fn news(&mut self) -> News {
        let role = self.role.borrow_and_update().clone();
        let members = self.members.borrow_and_update().clone();
        let addresses = members.list.into_values().map(|member| member.peer.api_addr);
        let masters: BTreeSet<String> = addresses.filter(|address| !address.is_empty()).collect();
        let masters = masters.into_iter().collect();
        match role {
            Role::Serving { .. } => News {
                leader: Some(self.api_address.clone()),
                serving: Some(true),
                epoch: Some(self.board.newest().registry.epoch),
                masters,
                // Rounded, so that not every new agent causes an update.
                spread_ms: u32::try_from(self.spread_ms().next_multiple_of(50)).ok(),
                calls_together: Some(CALLS_TOGETHER),
            },
            Role::Following { leader } => News { leader, masters, ..News::default() },
            Role::Recovering | Role::Draining => News { masters, ..News::default() },
        }
    }
}

/// Always sets `serving`, so that an update never encodes to an empty record, which is invalid.
fn whole(news: News) -> News {
    News { serving: Some(news.serving()), ..news }
}

/// When an update is published.
#[derive(Debug, PartialEq, Eq)]
enum Urgency {
    /// It has already been published.
    Known,
    /// Later: another master announces it too, and first.
    Hearsay,
    /// Immediately: clients are waiting for it, and no other master announces it.
    AtOnce,
}

/// Decides when to publish `now`, given that `before` was published last.
fn urgency(before: &News, now: &News) -> Urgency {
    if whole(now.clone()) == *before {
        return Urgency::Known;
    }
    let begins =
        now.serving() && (!before.serving() || before.epoch != now.epoch || before.masters != now.masters);
    if begins || before.serving() && !now.serving() { Urgency::AtOnce } else { Urgency::Hearsay }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_hand_updates_are_urgent_and_second_hand_ones_are_not() {
        let serving = |epoch, masters: &[&str]| News {
            leader: Some("a:1".into()),
            serving: Some(true),
            epoch: Some(epoch),
            masters: masters.iter().map(|one| (*one).to_owned()).collect(),
            spread_ms: Some(0),
            ..News::default()
        };
        let heard = |leader: Option<&str>| News { leader: leader.map(str::to_owned), ..News::default() };
        let told = |before: News, now: &News| urgency(&Told::new(before).news, now);
        assert_eq!(told(heard(Some("b:2")), &serving(1, &["a:1"])), Urgency::AtOnce);
        assert_eq!(told(serving(1, &["a:1"]), &serving(2, &["a:1"])), Urgency::AtOnce);
        assert_eq!(told(serving(1, &["a:1"]), &serving(1, &["a:1", "b:2"])), Urgency::AtOnce);
        assert_eq!(told(serving(1, &["a:1"]), &heard(None)), Urgency::AtOnce);
        assert_eq!(told(heard(None), &heard(Some("b:2"))), Urgency::Hearsay);
        assert_eq!(told(serving(1, &[]), &News { spread_ms: Some(50), ..serving(1, &[]) }), Urgency::Hearsay);
        // An unchanged update must not be resent to 10,000 subscribers on every poll.
        for news in [News::default(), heard(None), heard(Some("b:2")), serving(1, &["a:1"])] {
            assert_eq!(told(news.clone(), &news), Urgency::Known);
        }
    }

    #[test]
    fn only_the_leader_sends_the_masters_header() {
        let masters = vec!["a:1".to_owned(), "b:2".to_owned()];
        let leading = News { serving: Some(true), masters: masters.clone(), ..News::default() };
        assert_eq!(Told::new(leading).header().unwrap(), "a:1,b:2");
        assert!(Told::new(News { masters, ..News::default() }).header().is_none());
    }
}
