//! The `Master` state machine: its state, its single entry point `handle`, and helpers for emitting effects.
//!
//! One call of `handle` is a *turn*. Long work is split across turns to keep their latency low.

use std::collections::{BTreeMap, BTreeSet};

use tepui_proto::tepui::agent_link;
use tepui_proto::v1;

use super::agents::display_state::OperationIndex;
use super::agents::impairment::RoundSchedule;
use super::agents::reregistration::Reregistrations;
use super::agents::session::AgentSession;
use super::agents::suspicion::FailureDetector;
use super::config::Config;
use super::drivers::Supervisor;
use super::drivers::route_claims::RouteClaimState;
use super::effect::{Effect, LocalChange, LogEvent, LogLevel, Reply};
use super::fleet::Fleet;
use super::frameworks::session::FrameworkSession;
use super::frameworks::warnings::Warnings;
use super::id_generator::IdGenerator;
use super::input::{ConnectionId, Input, MasterIdentity, Now, RequestId};
use super::leadership::election::Phase;
use super::leadership::standby::Warmup;
use super::local_view::LocalView;
use super::metrics::AllocationRun;
use super::offers::lifecycle::OfferTable;
use super::offers::usage::UsageTracker;
use super::operator::settings::AppliedSettings;
use super::proposals::ProposalTable;
use super::queue::Queue;
use super::tasks::backlog::LaunchBacklog;
use super::tasks::reconcile::ReconcileQueue;
use super::tasks::reports::ReportBatcher;
use super::timers::{Timer, Timers};
use crate::allocator::Allocator;
use crate::authorization::AuditEvent;
use crate::ids::{AgentId, FrameworkId, TaskKey};
use crate::judge::Judge;
use crate::registry::{OperationKey, Registry};
use crate::validation::RejectionKind;

/// Maximum number of timers handled in one turn. Thousands may be due at once.
const MAX_TIMERS_PER_TURN: usize = 512;

/// The client at the other end of an event stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    Framework(FrameworkId),
    Agent(AgentId),
}

/// The master's state machine, free of I/O.
#[derive(Debug)]
pub struct Master {
    pub(super) config: Config,
    pub(super) now: Now,
    pub(super) phase: Phase,
    pub(super) registry: Registry,
    pub(super) identity: MasterIdentity,
    pub(super) id_generator: IdGenerator,
    pub(super) next_framework_id: u64,
    pub(super) next_agent_id: u64,
    pub(super) proposals: ProposalTable,
    pub(super) connections: BTreeMap<ConnectionId, Peer>,
    pub(super) frameworks: BTreeMap<FrameworkId, FrameworkSession>,
    pub(super) agents: BTreeMap<AgentId, AgentSession>,
    /// Agent re-registrations in progress, and the master addresses.
    pub(super) reregistrations: Reregistrations,
    /// Pending reconciliation requests.
    pub(super) reconcile_queue: ReconcileQueue,
    /// Agent IDs by boot ID for uncommitted registrations, so that an agent that misses the response is not admitted
    /// twice.
    pub(super) pending_boot_ids: BTreeMap<String, AgentId>,
    /// Earliest time to mark the next agent unreachable. After a leader change agents are marked one at a time.
    pub(super) next_unreachable_ms: u64,
    /// Number of agents postponed since `next_unreachable_ms` was last set.
    pub(super) postponed_agents: u64,
    pub(super) offers: OfferTable,
    pub(super) allocator: Allocator,
    pub(super) queue: Queue,
    pub(super) warmup: Warmup,
    pub(super) settings: AppliedSettings,
    /// Whether the wait for agents that quotas require after a leader change is over, so that offers can be made.
    pub(super) quota_recovered: bool,
    pub(super) usage: UsageTracker,
    pub(super) reports: ReportBatcher,
    pub(super) backlog: LaunchBacklog,
    pub(super) timers: Timers,
    pub(super) supervisor: Supervisor,
    pub(super) route_claims: RouteClaimState,
    pub(super) failure_detector: FailureDetector,
    pub(super) judge: Judge,
    pub(super) judge_schedule: RoundSchedule,
    /// Warnings about the parts of the current call that have no effect.
    pub(super) warnings: Warnings,
    pub(super) fleet: Fleet,
    /// Requests that wait for a commit.
    pub(super) pending_requests: BTreeSet<RequestId>,
    /// Tasks too large for the log, kept until their agent has accepted them.
    pub(super) large_tasks: BTreeMap<TaskKey, v1::TaskInfo>,
    pub(super) view: LocalView,
    /// Current retry backoff of each operation status that was sent and not acknowledged.
    pub(super) operation_backoffs: BTreeMap<OperationKey, u64>,
    /// Display-only state sent to agents.
    pub(super) operation_index: OperationIndex,
    pub(super) allocation_armed: bool,
    pub(super) allocation_run: AllocationRun,
    pub(super) reports_armed: bool,
    /// Agents that sent UNREGISTER and whose removal is not committed yet.
    pub(super) unregistering: BTreeSet<AgentId>,
    /// Whether the outcome of any proposal of this leadership is unknown.
    pub(super) has_unknown_outcome: bool,
    /// The last audited denial, and the time until which repetitions of it are not audited.
    pub(super) last_denial: Option<(AuditEvent, u64)>,
    wake_at_ms: Option<u64>,
    pub(super) effects: Vec<Effect>,
}

impl Master {
    pub fn new(config: Config) -> Self {
        let allocator = Allocator::with_options(0, config.allocator.clone());
        Self {
            config,
            now: Now::default(),
            phase: Phase::Idle,
            registry: Registry::default(),
            identity: MasterIdentity::default(),
            id_generator: IdGenerator::new([0; 32]),
            next_framework_id: 0,
            next_agent_id: 0,
            proposals: ProposalTable::default(),
            connections: BTreeMap::new(),
            frameworks: BTreeMap::new(),
            agents: BTreeMap::new(),
            reregistrations: Reregistrations::default(),
            reconcile_queue: ReconcileQueue::default(),
            pending_boot_ids: BTreeMap::new(),
            next_unreachable_ms: 0,
            postponed_agents: 0,
            offers: OfferTable::default(),
            allocator,
            queue: Queue::default(),
            warmup: Warmup::cold(),
            settings: AppliedSettings::default(),
            quota_recovered: false,
            usage: UsageTracker::default(),
            reports: ReportBatcher::default(),
            backlog: LaunchBacklog::default(),
            timers: Timers::default(),
            supervisor: Supervisor::default(),
            route_claims: RouteClaimState::Due { at_ms: 0 },
            failure_detector: FailureDetector::default(),
            judge: Judge::default(),
            judge_schedule: RoundSchedule::default(),
            warnings: Warnings::default(),
            fleet: Fleet::default(),
            pending_requests: BTreeSet::new(),
            large_tasks: BTreeMap::new(),
            view: LocalView::default(),
            operation_backoffs: BTreeMap::new(),
            operation_index: OperationIndex::default(),
            allocation_armed: false,
            allocation_run: AllocationRun::default(),
            reports_armed: false,
            unregistering: BTreeSet::new(),
            has_unknown_outcome: false,
            last_denial: None,
            wake_at_ms: None,
            effects: Vec::new(),
        }
    }

    /// Processes one input and appends the resulting effects to `effects`, in the order to perform them.
    pub fn handle(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        // Cluster time is monotonic within a leadership, even if the caller's clock is not.
        let cluster_ms = match input {
            Input::Elected { .. } => now.cluster_ms,
            _ => self.now.cluster_ms.max(now.cluster_ms),
        };
        self.now = Now { cluster_ms, wall_ms: now.wall_ms };

        let ticked = matches!(input, Input::Tick);
        std::mem::swap(&mut self.effects, effects);
        self.dispatch(input);
        self.end_turn(ticked, effects);
    }

    /// Processes several [`Input::Call`]s of one request in a single turn.
    pub fn handle_calls(
        &mut self,
        now: Now,
        calls: &mut dyn Iterator<Item = (RequestId, v1::scheduler::Call)>,
        stream_id: Option<&str>,
        principal: Option<&str>,
        effects: &mut Vec<Effect>,
    ) {
        self.now = Now { cluster_ms: self.now.cluster_ms.max(now.cluster_ms), wall_ms: now.wall_ms };
        std::mem::swap(&mut self.effects, effects);
        for (request, call) in calls {
            self.on_call(request, stream_id, call, principal);
        }
        self.end_turn(false, effects);
    }

    fn end_turn(&mut self, ticked: bool, effects: &mut Vec<Effect>) {
        self.run_timers();
        self.finish_turn();
        self.request_wakeup(ticked);
        std::mem::swap(&mut self.effects, effects);
    }

    /// Returns whether this master is the leader and its `TakeLead` has been applied.
    pub fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Replaces the rules of `--acls`, for this and every later leadership.
    pub fn set_acls(&mut self, acls: std::sync::Arc<crate::authorization::Acls>) {
        self.config.acls = Some(acls);
    }

    /// Returns a snapshot of the leader-local state, in constant time.
    pub fn local_view(&self) -> LocalView {
        self.view.clone()
    }

    /// Returns the registry on which this master bases its decisions.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    fn dispatch(&mut self, input: Input) {
        match input {
            Input::Elected { registry, identity, seed } => self.on_elected(registry, identity, seed),
            Input::Follow { registry } => self.on_follow(registry),
            Input::Deposed => self.on_deposed(),
            Input::Applied { registry, outcomes } => self.on_applied(registry, outcomes),
            Input::ProposalFailed { proposal, unknown, reason } => {
                self.on_proposal_failed(proposal, unknown, &reason);
            }
            Input::Subscribe { connection, stream_id, call, principal, driver_token } => {
                self.on_subscribe(connection, stream_id, call, principal, driver_token.as_deref());
            }
            Input::Call { request, stream_id, call, principal } => {
                self.on_call(request, stream_id.as_deref(), call, principal.as_deref());
            }
            Input::ConnectionClosed { connection } => self.on_connection_closed(connection),
            Input::AgentRegister { connection, stream_id, call } => {
                self.on_agent_register(connection, stream_id, call);
            }
            Input::AgentReregister { connection, stream_id, call } => {
                self.on_agent_reregister(connection, stream_id, call);
            }
            Input::Masters(masters) => self.on_masters(masters),
            Input::AgentCall { request, stream_id, call } => {
                self.on_agent_call(request, stream_id.as_deref(), call);
            }
            Input::Operator { request, call, principal, driver_token } => {
                self.on_operator(request, call, principal.as_deref(), driver_token.as_deref());
            }
            Input::Whitelist(hosts) => {
                self.allocator.set_whitelist(hosts);
                self.queue.mark_changed();
            }
            Input::VoterLevel(level) => self.on_voter_level(level),
            Input::ConsistencyCheck(checkpoint) => self.on_consistency_check(checkpoint),
            Input::Observed { observer, observation } => self.on_observed(observer, &observation),
            Input::Tick => self.on_tick(),
        }
    }

    fn on_connection_closed(&mut self, connection: ConnectionId) {
        match self.connections.remove(&connection) {
            Some(Peer::Framework(id)) => self.on_framework_stream_closed(&id, connection),
            Some(Peer::Agent(id)) => self.on_agent_stream_closed(&id, connection),
            None => {}
        }
    }

    fn on_tick(&mut self) {
        if self.is_serving() {
            self.with_supervisor(|supervisor, cx| supervisor.tick(cx));
            self.commit_cluster_time();
        }
    }

    fn run_timers(&mut self) {
        // Timers beyond the limit stay due, so the next turn follows immediately.
        for _ in 0..MAX_TIMERS_PER_TURN {
            let Some(timer) = self.timers.pop(self.now.cluster_ms) else { return };
            match timer {
                Timer::TakeLead => self.propose_take_lead(),
                _ if !self.is_serving() => {}
                Timer::Heartbeat(connection) => self.on_heartbeat_timer(connection),
                Timer::IdClaim(key) => self.on_id_claim_timeout(&key),
                Timer::Ping(connection) => self.on_ping_timer(connection),
                Timer::FullStateTimeout(connection) => self.on_full_state_timeout(connection),
                Timer::Reregistrations => self.on_reregistration_timer(),
                Timer::ReregistrationBatch => self.propose_reregistrations(),
                Timer::Reconciliation => self.process_reconcile_queue(),
                Timer::OfferExpiry(offer) => self.expire_offer(&offer),
                Timer::Reports => self.on_reports_timer(),
                Timer::Allocation => self.allocate(),
                Timer::EarlyAllocation => self.allocate_early(),
                // The end of the turn starts the allocation that the queue needs.
                Timer::Queue => {}
                Timer::CatchUp => self.continue_catch_up(),
                Timer::FilterExpiry => self.expire_filters(),
                Timer::Framework(id) => self.on_framework_deadline(&id),
                Timer::Agent(id) => self.on_agent_deadline(&id),
                Timer::Suspicion => self.on_suspicion_timer(),
                Timer::Judge => self.on_judge_timer(),
                Timer::Retry => self.retry_proposals(),
                Timer::Fleet(timer) => self.on_fleet_timer(timer),
                Timer::Operation(key) => self.retry_operation_status(&key),
                Timer::Supervisor => self.with_supervisor(|supervisor, cx| supervisor.tick(cx)),
            }
        }
    }

    /// Runs after every input: updates the allocator's accounting and arms timers.
    fn finish_turn(&mut self) {
        if !self.is_serving() {
            return;
        }

        self.sync_usage();
        self.apply_backpressure();
        self.arm_allocation();
        self.update_allocator_gauges();
        self.sync_route_claims();

        if let Some(at_ms) = self.supervisor.next_deadline(&self.registry) {
            self.timers.arm(at_ms.max(self.now.cluster_ms + 1), Timer::Supervisor);
        }
    }

    fn request_wakeup(&mut self, ticked: bool) {
        let next = self.timers.next_ms();
        if let Some(cluster_ms) = next
            && (ticked || next != self.wake_at_ms)
        {
            self.effects.push(Effect::WakeAt { cluster_ms });
        }
        self.wake_at_ms = next;
    }

    pub(super) fn send_to_framework(&mut self, connection: ConnectionId, event: v1::scheduler::Event) {
        self.effects.push(Effect::ToFramework { connection, event });
    }

    /// Sends an event to an agent, stamped with the link format and epoch, if the agent is registered with this master.
    pub(super) fn send_to_agent(&mut self, agent: &AgentId, event: agent_link::Event) {
        if let Some(connection) = self.agents.get(agent).and_then(AgentSession::registered) {
            self.send_on_agent_stream(connection, event);
        }
    }

    pub(super) fn send_on_agent_stream(&mut self, connection: ConnectionId, mut event: agent_link::Event) {
        event.format = Some(crate::validation::AGENT_LINK_FORMAT);
        event.epoch = Some(self.registry.epoch);
        self.effects.push(Effect::ToAgent { connection, event });
    }

    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.connections.remove(&connection);
        self.effects.push(Effect::Close { connection });
    }

    pub(super) fn reply(&mut self, request: RequestId, reply: Reply) {
        self.pending_requests.remove(&request);
        self.effects.push(Effect::Reply { request, reply });
    }

    pub(super) fn reject(&mut self, request: RequestId, kind: RejectionKind, reason: impl Into<String>) {
        self.reply(request, Reply::Rejected { kind, reason: reason.into() });
    }

    pub(super) fn notify_changed(&mut self, change: LocalChange) {
        self.effects.push(Effect::Changed(change));
    }

    pub(super) fn log(
        &mut self,
        level: LogLevel,
        message: &'static str,
        fields: Vec<(&'static str, String)>,
    ) {
        self.effects.push(Effect::Log(LogEvent { level, message, fields }));
    }
}
