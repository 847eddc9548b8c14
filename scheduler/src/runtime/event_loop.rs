//! The master's event loop, and the only owner of the core: it feeds the core one input at a time, performs the
//! resulting effects and publishes the result.
//!
//! Each leadership is a *session*: it begins with `Elected` and ends with `Deposed`, and none of its state outlives it.
//! All decisions about agents, frameworks and tasks are made in the core.
//!
//! ```text
//!   leadership ─┐
//!   applied ────┤                       ┌─▶ EffectRunner (log, streams, replies)
//!   failures ───┼─▶ Master::handle ─────┤
//!   closed ─────┤                       └─▶ AppliedState (local view), Role
//!   messages ───┤
//!   timer ──────┘
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use tepui_proto::tepui::agent_link::call::Type;
use tepui_raft_store::{Lead, Leadership, NodeId};
use tepui_scheduler_core::registry::Receipt;
use tepui_scheduler_core::{Effect, Input, Master, MasterIdentity, Now, Operation};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::replication::applied_state::AppliedState;
use crate::replication::replica::Replica;
use crate::replication::role::Role;
use crate::runtime::commit::{self, PendingCommit};
use crate::runtime::effects::{EffectRunner, FailedProposal};
use crate::runtime::handle::{Message, OpenedStream};
use crate::runtime::own_host;
use crate::runtime::streams::ConnectionId;
use crate::runtime::timers::Clock;
use crate::stats::Metrics;

/// Messages handled per iteration before the other event sources are polled again. Each call in a batch counts as one.
const MESSAGES_PER_TURN: usize = 128;
/// Delay before a standby processes applied entries, which coalesces frequent changes. It is shorter than an election.
const FOLLOW_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Parts {
    pub(crate) master: Master,
    pub(crate) identity: MasterIdentity,
    pub(crate) node_id: NodeId,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) applied_state: Arc<AppliedState>,
    pub(crate) runner: EffectRunner,
    pub(crate) messages: mpsc::Receiver<Message>,
    pub(crate) closed: mpsc::UnboundedReceiver<ConnectionId>,
    pub(crate) role: watch::Sender<Role>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) proposals_in_flight: usize,
    /// Hosts whose agents may be offered; `None` allows all.
    pub(crate) whitelist: Option<BTreeSet<String>>,
    pub(crate) stop: CancellationToken,
}

pub(crate) struct EventLoop {
    parts: Parts,
    session: Option<Session>,
    draining: bool,
    effects: Vec<Effect>,
    /// When a standby next passes the applied state to its core.
    follow_at: Option<Instant>,
    /// Whether the core has been given the whitelist, which it forgets at the end of each leadership.
    has_whitelist: bool,
}

struct Session {
    lead: Lead,
    clock: Clock,
    elected_at: Instant,
    /// Whether the time from election to serving has been recorded.
    fetch_recorded: bool,
    /// Time spent so far on the slices of the current allocation run.
    allocation_time: Duration,
}

enum WakeReason {
    Stop,
    Leadership,
    Applied,
    Failed(FailedProposal),
    Closed(ConnectionId),
    Messages,
    /// Proposals in flight fell below the limit, so messages can be taken again.
    Capacity,
    /// A standby is due to process applied entries.
    Follow,
    Timer,
}

async fn sleep_until_opt(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Returns how many of the received messages fit in one iteration.
fn count_for_turn(messages: &[Message]) -> usize {
    let mut taken = 0;
    let fits = |message: &&Message| {
        let fits = taken < MESSAGES_PER_TURN;
        taken += message.call_count();
        fits
    };
    messages.iter().take_while(fits).count()
}

impl EventLoop {
    pub(crate) fn new(parts: Parts) -> EventLoop {
        own_host::prefetch(&parts.identity);

        let follow_at = Some(Instant::now());
        EventLoop {
            parts,
            session: None,
            draining: false,
            effects: Vec::new(),
            follow_at,
            has_whitelist: false,
        }
    }

    /// Runs until the stop token is cancelled.
    pub(crate) async fn run(mut self) {
        let mut leadership = self.parts.replica.leadership();
        leadership.mark_changed();
        let mut batch = Vec::with_capacity(MESSAGES_PER_TURN);

        loop {
            match self.wait(&mut leadership, &mut batch).await {
                WakeReason::Stop => break,
                WakeReason::Leadership => {
                    let current = leadership.borrow_and_update().clone();
                    self.on_leadership(current);
                }
                WakeReason::Applied => self.on_applied(),
                WakeReason::Failed(failed) => self.on_failure(failed),
                WakeReason::Closed(connection) => self.on_closed(connection),
                WakeReason::Messages => {
                    let count = count_for_turn(&batch);
                    for message in batch.drain(..count) {
                        self.on_message(message);
                    }
                }
                WakeReason::Follow => self.follow(),
                WakeReason::Timer | WakeReason::Capacity => {}
            }

            // Under steady load the biased select would starve the timer, so check it on every iteration.
            let current = Instant::now();
            if self.session.as_mut().is_some_and(|session| session.clock.take_expired(current)) {
                self.handle_input(Input::Tick);
            }
            self.publish();
        }

        self.depose();
        self.parts.role.send_replace(Role::Following { leader: None });
    }

    async fn wait(
        &mut self,
        leadership: &mut watch::Receiver<Leadership>,
        batch: &mut Vec<Message>,
    ) -> WakeReason {
        let parts = &mut self.parts;
        let has_capacity = parts.runner.proposals_in_flight() < parts.proposals_in_flight;
        let timer = sleep_until_opt(self.session.as_ref().map(|session| session.clock.deadline()));
        let follow_at = if self.session.is_none() { self.follow_at } else { None };
        let follow_timer = sleep_until_opt(follow_at);

        tokio::select! {
            biased;
            () = parts.stop.cancelled() => WakeReason::Stop,
            Ok(()) = leadership.changed() => WakeReason::Leadership,
            // A standby whose timer is set will see further entries anyway.
            () = parts.applied_state.on_apply(), if follow_at.is_none() => WakeReason::Applied,
            failed = parts.runner.next_failure(parts.proposals_in_flight) => failed.map_or(WakeReason::Capacity, WakeReason::Failed),
            Some(connection) = parts.closed.recv() => WakeReason::Closed(connection),
            // Messages left over from the previous iteration.
            () = std::future::ready(()), if has_capacity && !batch.is_empty() => WakeReason::Messages,
            count = parts.messages.recv_many(batch, MESSAGES_PER_TURN), if has_capacity && batch.is_empty() => match count {
                0 => WakeReason::Stop,
                _ => WakeReason::Messages,
            },
            () = timer => WakeReason::Timer,
            () = follow_timer => WakeReason::Follow,
        }
    }

    fn on_leadership(&mut self, leadership: Leadership) {
        match leadership {
            Leadership::Leading(lead) => {
                if self.session.as_ref().is_some_and(|session| session.lead == lead) {
                    return;
                }
                self.depose();
                self.elect(lead);
            }
            Leadership::Following { leader } => {
                self.depose();
                // A replica that lost its quorum may still name itself as leader; never redirect clients back here.
                let other = leader.filter(|(id, _)| *id != self.parts.node_id);
                let leader = other.map(|(_, peer)| peer.api_addr).filter(|address| !address.is_empty());
                self.parts.role.send_replace(Role::Following { leader });
            }
        }
    }

    fn elect(&mut self, lead: Lead) {
        let identity = MasterIdentity {
            master_id: uuid::Uuid::new_v4().to_string(),
            cluster_id: self.parts.replica.cluster_id().unwrap_or_default(),
            term: lead.term,
            advertised_ip: own_host::find_advertised_ip(&self.parts.identity),
            ..self.parts.identity.clone()
        };
        let registry = self.parts.applied_state.begin_session(&identity.master_id);
        let mut seed = [0; 32];
        rand::rng().fill_bytes(&mut seed);
        tracing::info!(term = lead.term, master_id = %identity.master_id, epoch = registry.epoch + 1, "elected");

        let elected_at = Instant::now();
        self.session = Some(Session {
            lead,
            clock: Clock::start(registry.cluster_ms, elected_at),
            elected_at,
            fetch_recorded: false,
            allocation_time: Duration::ZERO,
        });
        self.parts.metrics.elections.inc();

        self.handle_input(Input::Elected { registry, identity, seed });
        self.handle_input(Input::Whitelist(self.parts.whitelist.clone()));
    }

    fn depose(&mut self) {
        if self.session.is_none() {
            return;
        }

        tracing::info!("no longer leading");
        // This precedes the end of the session, without which the core gets no input.
        self.handle_input(Input::Deposed);

        self.session = None;
        self.parts.runner.end_session();
        self.parts.applied_state.end_session();
        self.parts.applied_state.launch_gate.set_capacity(None);
        self.parts.applied_state.publish_local(None);
        self.effects.clear();

        self.follow_at = Some(Instant::now());
        self.has_whitelist = false;
    }

    /// Warms up a standby's core from the applied state, one slice per iteration.
    fn follow(&mut self) {
        let registry = self.parts.applied_state.latest().registry.clone();
        let now = Now { cluster_ms: registry.cluster_ms, wall_ms: registry.wall_ms };
        let master = &mut self.parts.master;

        if !self.has_whitelist {
            self.has_whitelist = true;
            master.handle(now, Input::Whitelist(self.parts.whitelist.clone()), &mut self.effects);
        }

        let started = Instant::now();
        master.handle(now, Input::Follow { registry }, &mut self.effects);
        self.parts.metrics.standby_turn_seconds.observe(started.elapsed().as_secs_f64());

        self.follow_at = master.is_behind().then(Instant::now);
        // A standby performs no effects.
        self.effects.clear();
    }

    fn on_applied(&mut self) {
        if self.session.is_none() {
            self.follow_at.get_or_insert_with(|| Instant::now() + FOLLOW_DELAY);
            return;
        }
        if let Some(batch) = self.parts.applied_state.take_batch() {
            self.handle_input(Input::Applied { registry: batch.registry, outcomes: batch.outcomes });
        }
    }

    fn on_failure(&mut self, failed: FailedProposal) {
        let FailedProposal { proposal, unknown, reason } = failed;
        tracing::warn!(proposal, unknown, %reason, "a proposal was not committed");
        self.parts.metrics.proposals_failed.inc();
        self.handle_input(Input::ProposalFailed { proposal, unknown, reason });
    }

    fn on_closed(&mut self, connection: ConnectionId) {
        if self.parts.runner.streams.close(connection) {
            self.handle_input(Input::ConnectionClosed { connection });
        }
    }

    /// Handles one message. While this master is not serving, requests are rejected by dropping their reply channel.
    fn on_message(&mut self, message: Message) {
        let is_serving = self.parts.master.is_serving() && self.session.is_some();
        match message {
            Message::Drain => self.draining = true,
            Message::Acls(acls) => self.parts.master.set_acls(acls),
            Message::Whitelist(hosts) => {
                self.parts.whitelist.clone_from(&hosts);
                self.follow_at = Some(Instant::now());
                self.has_whitelist = false;
                self.handle_input(Input::Whitelist(hosts));
            }
            Message::Barrier(reply) => {
                let _ = reply.send(());
            }
            Message::Masters(masters) => self.handle_input(Input::Masters(masters)),
            Message::Observed(observer, observation) if is_serving => {
                self.handle_input(Input::Observed { observer, observation: *observation });
            }
            request if is_serving => {
                self.parts.runner.member = request.member();
                self.on_request(request);
                self.parts.runner.member = None;
            }
            _ => {}
        }
    }

    /// Handles a message that only a serving leader accepts.
    fn on_request(&mut self, message: Message) {
        // The rest of the message, with its charge, is dropped only after the turn.
        if let Message::Calls { calls, stream_id, principal, .. } = message {
            let runner = &mut self.parts.runner;
            let calls: Vec<_> =
                calls.into_iter().map(|(call, reply)| (runner.expect_reply(reply), call)).collect();
            self.run_turn(|master, now, effects| {
                master.handle_calls(
                    now,
                    &mut calls.into_iter(),
                    stream_id.as_deref(),
                    principal.as_deref(),
                    effects,
                );
            });
            return self.report_slow_consumers();
        }

        if let Message::Subscribe { opened, .. } | Message::AgentRegister { opened, .. } = &message
            && opened.is_closed()
        {
            // The client timed out and will retry. Subscribing it only to see it disconnect would waste work, and could
            // tear down a framework.
            return;
        }

        let runner = &mut self.parts.runner;
        let input = match message {
            Message::Subscribe { call, principal, driver_token, media, wording, opened, .. } => {
                let (connection, receiver) = runner.streams.open_with_wording(media, wording);
                let stream_id = uuid::Uuid::new_v4().to_string();
                // If the client has already disconnected, dropping the inlet reports the connection as closed.
                let _ = opened.send(OpenedStream { stream_id: stream_id.clone(), receiver });
                Input::Subscribe { connection, stream_id, call: *call, principal, driver_token }
            }
            Message::Call { call, stream_id, principal, reply, .. } => {
                Input::Call { request: runner.expect_reply(reply), stream_id, call: *call, principal }
            }
            Message::AgentRegister { call, opened, .. } => {
                let (connection, receiver) = runner.streams.open(tepui_proto::MediaType::Protobuf);
                let receiver = receiver.coalesced();
                let stream_id = uuid::Uuid::new_v4().to_string();
                let _ = opened.send(OpenedStream { stream_id: stream_id.clone(), receiver });
                match call.r#type() {
                    Type::Attach => Input::AgentReregister { connection, stream_id, call: *call },
                    _ => Input::AgentRegister { connection, stream_id, call: *call },
                }
            }
            Message::AgentCall { call, stream_id, reply, .. } => {
                Input::AgentCall { request: runner.expect_reply(reply), stream_id, call: *call }
            }
            Message::Operator { call, principal, driver_token, reply, .. } => {
                Input::Operator { request: runner.expect_reply(reply), call: *call, principal, driver_token }
            }
            Message::Commit { operation, receipt, proposed } => {
                return self.commit(*operation, receipt, proposed);
            }
            Message::ConsistencyCheck(checkpoint) => Input::ConsistencyCheck(checkpoint),
            Message::VoterLevel(level) => Input::VoterLevel(level),
            Message::Drain
            | Message::Whitelist(_)
            | Message::Acls(_)
            | Message::Masters(_)
            | Message::Observed(..)
            | Message::Barrier(_)
            | Message::Calls { .. } => return,
        };
        self.handle_input(input);
    }

    fn commit(
        &self,
        operation: Operation,
        receipt: Option<Box<Receipt>>,
        proposed: oneshot::Sender<PendingCommit>,
    ) {
        // An abandoned change must not take effect after its client has made a later one.
        if proposed.is_closed() {
            return;
        }
        let Some(session) = &self.session else { return };

        let Parts { replica, node_id, applied_state, .. } = &self.parts;
        let latest = applied_state.latest();
        let now = session.clock.now(Instant::now());
        let pending =
            commit::propose(&**replica, &session.lead, *node_id, &latest.registry, now, operation, receipt);
        drop(proposed.send(pending));
    }

    /// Handles one input and performs its effects. Slow consumers that those effects disconnect are reported to the
    /// core immediately.
    fn handle_input(&mut self, input: Input) {
        self.run_turn(|master, now, effects| master.handle(now, input, effects));
        self.report_slow_consumers();
    }

    fn report_slow_consumers(&mut self) {
        while let Some(connection) = self.parts.runner.next_slow_consumer() {
            self.run_turn(|master, now, effects| {
                master.handle(now, Input::ConnectionClosed { connection }, effects)
            });
        }
    }

    fn run_turn(&mut self, turn: impl FnOnce(&mut Master, Now, &mut Vec<Effect>)) {
        let Some(session) = &mut self.session else { return };
        let Parts { master, runner, metrics, applied_state, .. } = &mut self.parts;

        let started = Instant::now();
        let before = master.allocation_metrics();
        turn(master, session.clock.now(started), &mut self.effects);
        let elapsed = started.elapsed();
        metrics.turn_seconds.observe(elapsed.as_secs_f64());

        let after = master.allocation_metrics();
        if after.slices > before.slices {
            session.allocation_time += elapsed;
        }
        if after.runs > before.runs {
            runner.stats.record_allocation(std::mem::take(&mut session.allocation_time), after.latency_ms);
        }

        // Publish before sending anything, so that a client that receives an event can also read its result.
        applied_state.publish_local(Some(master.local_view()));
        runner.perform(&mut self.effects, &session.lead, &mut session.clock);
        applied_state.launch_gate.set_capacity(Some(master.launch_capacity()));
    }

    /// Publishes this master's role and updates the gauges.
    fn publish(&mut self) {
        let Some(session) = &mut self.session else { return };
        if self.parts.master.is_serving() && !session.fetch_recorded {
            session.fetch_recorded = true;
            self.parts.runner.stats.record_fetch(session.elected_at.elapsed());
        }

        let role = match (self.parts.master.is_serving(), self.draining) {
            (_, true) => Role::Draining,
            (true, false) => Role::Serving { lead: session.lead.clone() },
            (false, false) => Role::Recovering,
        };
        self.parts.role.send_if_modified(|current| {
            let changed = *current != role;
            *current = role;
            changed
        });

        let metrics = &self.parts.metrics;
        metrics.streams_open.set(i64::try_from(self.parts.runner.streams.len()).unwrap_or(i64::MAX));
        metrics
            .proposals_in_flight
            .set(i64::try_from(self.parts.runner.proposals_in_flight()).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use tepui_proto::tepui::agent_link;
    use tepui_proto::v1::scheduler::Call;

    use super::*;
    use crate::runtime::handle::{Charge, MAX_BATCH_CALLS};

    #[test]
    fn batched_calls_do_not_lengthen_an_iteration() {
        let batched = |_| {
            let calls = (0..MAX_BATCH_CALLS).map(|_| (Call::default(), oneshot::channel().0)).collect();
            Message::Calls {
                calls,
                stream_id: None,
                principal: None,
                member: None,
                _charge: Charge::new(None),
            }
        };
        let batched: Vec<Message> = (0..MESSAGES_PER_TURN).map(batched).collect();
        assert_eq!(count_for_turn(&batched), MESSAGES_PER_TURN / MAX_BATCH_CALLS as usize);
        let of_agent = |_| {
            let more = (1..MAX_BATCH_CALLS).map(|_| agent_link::Call::default()).collect();
            let call = Box::new(agent_link::Call { more, ..Default::default() });
            Message::AgentCall {
                call,
                stream_id: None,
                reply: oneshot::channel().0,
                _charge: Charge::new(None),
            }
        };
        let of_agents: Vec<Message> = (0..MESSAGES_PER_TURN).map(of_agent).collect();
        assert_eq!(count_for_turn(&of_agents), MESSAGES_PER_TURN / MAX_BATCH_CALLS as usize);
        let alone: Vec<Message> = (0..MESSAGES_PER_TURN).map(|_| Message::Drain).collect();
        assert_eq!(count_for_turn(&alone), MESSAGES_PER_TURN);
    }
}
