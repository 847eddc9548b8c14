//! Leadership tracking: derives [`Leadership`] from openraft's metrics, with stricter rules than openraft's own.
//!
//! This replica is reported as the leader only once it has applied an entry of its own term, so that its state is
//! complete, and only while a quorum has responded recently and the process has not been paused. Openraft does not
//! demote a leader that lost its quorum; this module does. Every interruption ends the current [`Lead`], and the next
//! one has a higher serial.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::config::{NodeId, Peer, Timing};
use crate::fatal::Fatal;
use crate::health::Health;
use crate::mutants::{self, Mutant};
use crate::roster::Roster;
use crate::silence::Silence;
use crate::standing::Standing;
use crate::status::{Lead, Leadership};
use crate::types::{Metrics, Raft};

/// The part of openraft's metrics that leadership depends on.
#[derive(Clone, Debug)]
struct Sight {
    /// The term in which this replica is the leader, once it has applied an entry of that term.
    leads: Option<u64>,
    /// Whether openraft considers this replica the leader, regardless of what has been applied.
    in_office: bool,
    /// Send time of the latest message that a quorum acknowledged.
    acknowledged: Option<Instant>,
    leader: Option<(NodeId, Peer)>,
    /// When a leader's message was last accepted.
    heard: Option<Instant>,
}

/// Pure state machine that decides the reported leadership. The time and the metrics are passed in.
struct Judge {
    node_id: NodeId,
    timeout: Duration,
    serial: u64,
    last_look: Instant,
    /// Quorum contact counts only if it is later than this.
    distrust_until: Option<Instant>,
    current: Leadership,
}

impl Judge {
    fn new(node_id: NodeId, timeout: Duration, now: Instant) -> Judge {
        let current = Leadership::Following { leader: None };
        Judge { node_id, timeout, serial: 0, last_look: now, distrust_until: None, current }
    }

    /// Updates and returns the leadership. `refused` means that openraft rejected a proposal under the current
    /// leadership, which ends it.
    fn judge(&mut self, now: Instant, sight: Sight, refused: bool, handing_over: bool) -> &Leadership {
        let asleep = now.saturating_duration_since(self.last_look);
        self.last_look = now;
        if asleep > self.timeout || refused {
            // Earlier quorum contact may be stale.
            self.distrust_until = Some(now);
        }
        let contact = mutants::on(Mutant::LeadAlone)
            || sight.acknowledged.is_some_and(|at| {
                now.saturating_duration_since(at) < self.timeout && self.distrust_until.is_none_or(|d| at > d)
            });
        let next = match sight.leads {
            Some(term) if contact && !handing_over => {
                self.distrust_until = None;
                match &self.current {
                    Leadership::Leading(lead) if lead.term == term => return &self.current,
                    _ => {}
                }
                self.serial += 1;
                Leadership::Leading(Lead { term, node_id: self.node_id, serial: self.serial })
            }
            Some(_) => Leadership::Following { leader: None },
            None => {
                // Openraft remembers a leader until it learns of another. Do not report one that has gone silent.
                let lives = sight.heard.is_some_and(|at| now.saturating_duration_since(at) < self.timeout);
                Leadership::Following { leader: sight.leader.filter(|(id, _)| lives && *id != self.node_id) }
            }
        };
        self.current = next;
        &self.current
    }
}

/// Leadership state shared by the leadership watcher, the proposer and the peer network.
pub(crate) struct Gate {
    sender: watch::Sender<Leadership>,
    timeout: Duration,
    begun: Instant,
    last_look_ms: AtomicU64,
    /// When a leader was last heard from, in milliseconds since `begun` plus one; zero for never.
    heard_ms: AtomicU64,
    /// When a vote was last denied because this replica's log is more up to date; encoded like `heard_ms`.
    ahead_ms: AtomicU64,
    refused: AtomicU64,
    handing_over: AtomicBool,
    /// Latest term in which this replica stepped down.
    abdicated: AtomicU64,
    silent: AtomicBool,
    health: Health,
    bell: Notify,
    /// Notified whenever the reported leadership changes.
    changed: Notify,
}

impl Gate {
    pub(crate) fn new(timeout: Duration) -> Arc<Gate> {
        Arc::new(Gate {
            sender: watch::Sender::new(Leadership::Following { leader: None }),
            timeout,
            begun: Instant::now(),
            last_look_ms: AtomicU64::new(0),
            heard_ms: AtomicU64::new(0),
            ahead_ms: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            handing_over: AtomicBool::new(false),
            abdicated: AtomicU64::new(0),
            silent: AtomicBool::new(false),
            health: Health::default(),
            bell: Notify::new(),
            changed: Notify::new(),
        })
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Leadership> {
        self.sender.subscribe()
    }

    /// Returns whether `lead` is still current. Also false right after a process pause that the watcher has not yet
    /// detected.
    pub(crate) fn holds(&self, lead: &Lead) -> bool {
        let asleep = self.now_ms().saturating_sub(self.last_look_ms.load(Ordering::Acquire));
        u128::from(asleep) <= self.timeout.as_millis()
            && matches!(&*self.sender.borrow(), Leadership::Leading(current) if current == lead)
    }

    /// Returns the leader, if it is known and is another replica.
    pub(crate) fn other_leader(&self) -> Option<(NodeId, Peer)> {
        match &*self.sender.borrow() {
            Leadership::Following { leader } => leader.clone(),
            Leadership::Leading(_) => None,
        }
    }

    /// Resolves when `lead` has ended.
    pub(crate) async fn ended(&self, lead: &Lead) {
        loop {
            // Register before checking, so that no change is missed. The watch channel is not used because its wake
            // order is not deterministic.
            let change = self.changed.notified();
            if !matches!(&*self.sender.borrow(), Leadership::Leading(current) if current == lead) {
                return;
            }
            change.await;
        }
    }

    /// Ends `lead` because openraft rejected a proposal under it.
    pub(crate) fn refused(&self, lead: &Lead) {
        self.refused.fetch_max(lead.serial, Ordering::AcqRel);
        self.bell.notify_one();
    }

    /// Marks a leadership transfer as in progress. While set, this replica is not reported as the leader.
    pub(crate) fn hand_over(&self, on: bool) {
        self.handing_over.store(on, Ordering::Release);
        self.bell.notify_one();
    }

    /// Steps down for the rest of `term` after a failed transfer, which leaves openraft rejecting all commands.
    /// Heartbeats stop, so that the other replicas hold an election.
    pub(crate) fn abdicate(&self, term: u64) {
        self.abdicated.fetch_max(term, Ordering::AcqRel);
        self.bell.notify_one();
    }

    /// Returns whether this replica stepped down in `term`.
    pub(crate) fn abdicated(&self, term: u64) -> bool {
        self.abdicated.load(Ordering::Acquire) >= term
    }

    /// Returns whether append requests are suppressed: no quorum responds to this leader, but its heartbeats could
    /// still prevent an election.
    pub(crate) fn is_silent(&self) -> bool {
        self.silent.load(Ordering::Acquire)
    }

    /// Returns the disk health.
    pub(crate) fn health(&self) -> &Health {
        &self.health
    }

    /// Records that a leader's message was accepted.
    pub(crate) fn heard(&self) {
        self.heard_ms.store(self.now_ms().saturating_add(1), Ordering::Release);
    }

    /// Returns the time since the last message from a leader, or since startup if there was none.
    pub(crate) fn unheard_for(&self) -> Duration {
        self.last_heard().unwrap_or(self.begun).elapsed()
    }

    /// Records that a vote was denied because this replica's log is more up to date than the candidate's.
    pub(crate) fn is_ahead(&self) {
        self.ahead_ms.store(self.now_ms().saturating_add(1), Ordering::Release);
        self.bell.notify_one();
    }

    /// Resolves when the reported leadership changes.
    pub(crate) async fn changes(&self) {
        self.changed.notified().await;
    }

    fn last_heard(&self) -> Option<Instant> {
        self.noted(&self.heard_ms)
    }

    fn noted(&self, moment: &AtomicU64) -> Option<Instant> {
        let ms = moment.load(Ordering::Acquire).checked_sub(1)?;
        Some(self.begun + Duration::from_millis(ms))
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn publish(&self, next: &Leadership) {
        let changed = self.sender.send_if_modified(|current| {
            let changed = current != next;
            if changed {
                tracing::info!(?next, "leadership changed");
                *current = next.clone();
            }
            changed
        });
        if changed {
            self.changed.notify_waiters();
        }
    }
}

/// Keeps the `Gate` up to date until canceled. Reports a fatal error if openraft stops.
pub(crate) async fn watch_raft(
    node_id: NodeId,
    raft: Raft,
    gate: Arc<Gate>,
    roster: Roster,
    timing: Timing,
    fatal: Fatal,
    cancel: CancellationToken,
) {
    let mut metrics = raft.metrics();
    let mut judge = Judge::new(node_id, gate.timeout, Instant::now());
    let mut silence = Silence::new(gate.timeout);
    let mut standing = Standing::new(Duration::from_millis(timing.election_max_ms), Instant::now());
    let look_every = Duration::from_millis(timing.heartbeat_ms.clamp(10, 100));
    let mut clock = tokio::time::interval(look_every);
    clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = cancel.cancelled() => break,
            _ = clock.tick() => {}
            () = gate.bell.notified() => {}
            changed = metrics.changed() => if changed.is_err() {
                fatal.report("Raft stopped");
                break;
            }
        }
        let now = Instant::now();
        let (sight, end) = {
            let metrics = metrics.borrow_watched();
            roster.effective(metrics.membership_config.membership());
            (look(node_id, &metrics, now, gate.last_heard()), metrics.running_state.clone().err())
        };
        if let Some(end) = end {
            fatal.report(format!("Raft stopped: {end}"));
            break;
        }
        let silent = silence.look(now, sight.in_office, sight.acknowledged);
        if gate.silent.swap(silent, Ordering::AcqRel) != silent && silent {
            tracing::warn!("no quorum responds to this leader; pausing heartbeats to allow an election");
        }
        let (heard, ahead) = (gate.last_heard(), gate.noted(&gate.ahead_ms));
        if let Some(stands) = standing.look(now, gate.health.unfit(), sight.in_office, heard, ahead) {
            raft.runtime_config().elect(stands);
        }
        let refused = gate.refused.load(Ordering::Acquire) >= judge.serial && judge.serial > 0;
        let refused = refused && matches!(judge.current, Leadership::Leading(_));
        let gone = sight.leads.is_some_and(|term| gate.abdicated(term));
        let next = judge.judge(now, sight, refused, gone || gate.handing_over.load(Ordering::Acquire));
        gate.publish(next);
        gate.last_look_ms.store(gate.now_ms(), Ordering::Release);
    }
    gate.silent.store(false, Ordering::Release);
    gate.publish(&Leadership::Following { leader: None });
}

fn look(node_id: NodeId, metrics: &Metrics, now: Instant, heard: Option<Instant>) -> Sight {
    let applied_by = metrics.last_applied.map(|id| id.leader_id);
    let leads = metrics.state == ServerState::Leader && metrics.vote.committed;
    let complete = applied_by == Some(metrics.vote.leader_id);
    let membership = metrics.membership_config.membership();
    let alone = membership.voter_ids().eq([node_id]);
    let acknowledged =
        if alone { Some(now) } else { quorum_contact(metrics).and_then(|age| now.checked_sub(age)) };
    let leader = metrics.current_leader.and_then(|id| Some((id, membership.get_node(&id)?.peer.clone())));
    Sight {
        leads: (leads && complete).then_some(metrics.current_term),
        in_office: leads,
        acknowledged,
        leader,
        heard,
    }
}

/// On the leader, returns the time since it sent the latest message that a quorum acknowledged.
pub(crate) fn quorum_contact(metrics: &Metrics) -> Option<Duration> {
    use openraft::Instant as _;
    metrics.last_quorum_acked.map(|at| at.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(1000);

    struct Play {
        judge: Judge,
        begun: Instant,
    }

    impl Play {
        fn new() -> Play {
            let begun = Instant::now();
            Play { judge: Judge::new(1, TIMEOUT, begun), begun }
        }

        fn at(&self, ms: u64) -> Instant {
            self.begun + Duration::from_millis(ms)
        }

        /// Returns the serial of the leadership reported at `now`, given that openraft leads `term` and a quorum
        /// acknowledged at `acked`.
        fn look(&mut self, now: u64, term: Option<u64>, acked: Option<u64>) -> Option<u64> {
            self.look_refused(now, term, acked, false)
        }

        fn look_refused(
            &mut self,
            now: u64,
            term: Option<u64>,
            acked: Option<u64>,
            refused: bool,
        ) -> Option<u64> {
            let acknowledged = acked.map(|ms| self.at(ms));
            let sight =
                Sight { leads: term, in_office: term.is_some(), acknowledged, leader: None, heard: None };
            match self.judge.judge(self.at(now), sight, refused, false) {
                Leadership::Leading(lead) => Some(lead.serial),
                Leadership::Following { .. } => None,
            }
        }
    }

    #[test]
    fn a_silent_leader_is_not_reported() {
        let mut play = Play::new();
        let peer = Peer { peer_addr: "p".to_owned(), api_addr: "a".to_owned() };
        for (now, heard, named) in [
            (500, None, false),
            (600, Some(590), true),
            (1500, Some(590), true),
            (1590, Some(590), false),
            (1600, Some(1595), true),
        ] {
            let leader = Some((2, peer.clone()));
            let sight = Sight {
                leads: None,
                in_office: false,
                acknowledged: None,
                leader,
                heard: heard.map(|ms| play.at(ms)),
            };
            let seen = play.judge.judge(play.at(now), sight, false, false).clone();
            let expected = Leadership::Following { leader: named.then(|| (2, peer.clone())) };
            assert_eq!(seen, expected, "at {now}");
        }
    }

    #[test]
    fn leadership_starts_once_a_quorum_has_responded() {
        let mut play = Play::new();
        assert_eq!(play.look(10, Some(3), None), None);
        assert_eq!(play.look(20, Some(3), Some(15)), Some(1));
        assert_eq!(play.look(30, Some(3), Some(25)), Some(1));
    }

    #[test]
    fn losing_the_quorum_ends_the_leadership_and_regaining_it_starts_a_new_one() {
        let mut play = Play::new();
        assert_eq!(play.look(500, Some(3), Some(490)), Some(1));
        assert_eq!(play.look(1400, Some(3), Some(490)), Some(1));
        assert_eq!(play.look(1490, Some(3), Some(490)), None);
        assert_eq!(play.look(1500, Some(3), Some(1495)), Some(2));
    }

    #[test]
    fn a_pause_ends_the_leadership_even_if_contact_looks_fresh() {
        let mut play = Play::new();
        assert_eq!(play.look(500, Some(3), Some(490)), Some(1));
        assert_eq!(play.look(1501, Some(3), Some(1500)), None);
        assert_eq!(play.look(1510, Some(3), Some(1500)), None, "acknowledged before the pause was detected");
        assert_eq!(play.look(1520, Some(3), Some(1512)), Some(2));
    }

    #[test]
    fn a_rejected_proposal_ends_the_leadership() {
        let mut play = Play::new();
        assert_eq!(play.look(100, Some(3), Some(90)), Some(1));
        assert_eq!(play.look_refused(110, Some(3), Some(105), true), None);
        assert_eq!(play.look(120, Some(3), Some(115)), Some(2));
    }

    #[test]
    fn a_new_term_starts_a_new_leadership() {
        let mut play = Play::new();
        assert_eq!(play.look(100, Some(3), Some(90)), Some(1));
        assert_eq!(play.look(110, Some(4), Some(105)), Some(2));
        assert_eq!(play.look(120, None, None), None);
    }
}
