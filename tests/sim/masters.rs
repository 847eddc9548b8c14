//! Simulated masters: real cores and registries on top of the modeled Raft log, with elections, crashes, pauses and
//! snapshots.

use std::collections::BTreeMap;
use std::rc::Rc;

use tepui_proto::tepui::agent_link::{Call, call::Type as Kind};
use tepui_scheduler_core as core;

use super::agenda::{MS, Micros, SECOND};
use super::event::{Event, ToClient, ToMaster};
use super::log::{Image, Members, Payload, ReplicaLog};
use super::network::Place;
use super::replicas::Lead;
use super::world::World;

/// One in this many snapshots is serialized and parsed when it is loaded. The others are cloned, which is equivalent
/// and much cheaper.
const READ_SNAPSHOTS: usize = 5;
/// Number of entries between two `Follow` inputs to a standby.
const FOLLOW_ENTRIES: usize = 16;
/// Number of entries between snapshots.
const SNAPSHOT_ENTRIES: usize = 200;
/// Number of a deposed leader's proposals that may reappear under a later leader.
const LATE_PROPOSALS: usize = 4;
/// Time at which, in some runs, the last master is upgraded.
const UPGRADED_AT: Micros = 20 * SECOND;
/// Number of entries kept after compaction, for lagging followers.
const KEPT_ENTRIES: usize = 60;

/// One master.
pub(crate) struct Node {
    pub(crate) index: usize,
    pub(crate) up: bool,
    /// Incremented on each restart, to invalidate earlier events.
    pub(crate) life: u64,
    pub(crate) paused_until: Micros,
    pub(crate) registry: core::Registry,
    /// Hash of an earlier state, which is advanced incrementally.
    pub(crate) hash: core::registry::StateHash,
    pub(crate) applied: usize,
    pub(crate) log: ReplicaLog,
    /// Leader state, if this node is the Raft leader.
    pub(crate) lead: Option<Lead>,
    /// Time of the last contact with a leader.
    pub(crate) heard_at: Micros,
    pub(crate) slow_disk_until: Micros,
    /// Offset of the wall clock, in milliseconds.
    pub(crate) calendar_off: i64,
    /// How far the monotonic clock has jumped forward during this leadership.
    pub(crate) clock_ahead: Micros,
    /// The host will lose power during the next write.
    pub(crate) doomed: bool,
    /// The master failed to start because its disk is corrupt.
    pub(crate) refused: bool,
    /// The master was removed permanently.
    pub(crate) gone: bool,
    pub(crate) core: core::Master,
    /// The core has received input since its invariants were last checked.
    pub(crate) touched: bool,
    /// The state that was checked last.
    pub(crate) checked: core::registry::InvariantChecker,
    /// The term in which the core is the leader.
    pub(crate) leading: Option<u64>,
    elected_at: Micros,
    base_cluster_ms: u64,
    pub(crate) contact_at: Micros,
    next_request: core::RequestId,
    /// Pending requests on streams: the stream to reply on and, for an agent's update, the call, which the agent
    /// resends only after the reply.
    requests: BTreeMap<core::RequestId, (u64, Option<Box<Call>>)>,
    wish: u64,
}

impl Node {
    pub(crate) fn new(index: usize, members: Members) -> Self {
        Node {
            index,
            up: true,
            life: 0,
            paused_until: 0,
            registry: core::Registry::default(),
            hash: core::registry::StateHash::default(),
            applied: 0,
            log: ReplicaLog::new(members),
            lead: None,
            heard_at: 0,
            slow_disk_until: 0,
            calendar_off: 0,
            clock_ahead: 0,
            doomed: false,
            refused: false,
            gone: false,
            core: core::Master::new(config()),
            touched: false,
            checked: core::registry::InvariantChecker::default(),
            leading: None,
            elected_at: 0,
            base_cluster_ms: 0,
            contact_at: 0,
            next_request: 0,
            requests: BTreeMap::new(),
            wish: 0,
        }
    }

    pub(crate) fn serves(&self) -> bool {
        self.leading.is_some() && self.core.is_serving()
    }

    /// Returns this master's Raft node ID.
    pub(crate) fn node_id(&self) -> u64 {
        self.index as u64 + 1
    }
}

/// Formats an input as one line of the trace.
fn brief(input: &core::Input) -> String {
    match input {
        core::Input::Applied { registry, outcomes } => {
            format!("Applied up to {} ms: {outcomes:?}", registry.cluster_ms)
        }
        core::Input::Elected { .. } => "Elected".to_owned(),
        core::Input::Follow { registry } => format!("Follow up to {} ms", registry.cluster_ms),
        other => format!("{other:?}"),
    }
}

/// Round-trips a registry through a snapshot. Returns the result and the snapshot's bytes.
pub(super) fn through_snapshot(registry: &core::Registry) -> Result<(core::Registry, Vec<u8>), String> {
    let mut bytes = Vec::new();
    registry.write_snapshot(&mut bytes).map_err(|error| format!("failed to write: {error}"))?;
    let read = core::Registry::read_snapshot(&mut bytes.as_slice());
    Ok((read.map_err(|error| format!("failed to read: {error}"))?, bytes))
}

/// Returns the registry that a replica gets by loading this snapshot.
pub(super) fn state_of(image: &Image) -> Result<core::Registry, String> {
    if image.length / SNAPSHOT_ENTRIES % READ_SNAPSHOTS == 1 {
        return through_snapshot(&image.registry).map(|(read, _)| read);
    }
    Ok(image.registry.clone())
}

fn config() -> core::Config {
    core::Config {
        masters: "10.0.0.1:5050,10.0.0.2:5050,10.0.0.3:5050".to_owned(),
        operation_retry_min_ms: 3_000,
        operation_retry_max_ms: 20_000,
        ..core::Config::default()
    }
}

impl World {
    /// Returns the serving leader, as a client that knows all masters would find it.
    pub(crate) fn serving_node(&self) -> Option<usize> {
        let serves = |node: &usize| self.awake(*node) && self.nodes[*node].serves();
        (0..self.nodes.len()).filter(serves).max_by_key(|node| self.nodes[*node].leading)
    }

    /// Returns the feature level that all voters support. Some runs have an older master throughout, some only at
    /// first.
    fn voters_level(&self) -> u32 {
        let newest = core::registry::FEATURE_LEVEL;
        match self.report.seed % 3 {
            0 => 1,
            1 if self.now < UPGRADED_AT => newest - 1,
            _ => newest,
        }
    }

    /// Returns the registry of the most advanced replica.
    pub(crate) fn registry(&self) -> &core::Registry {
        let newest = self.nodes.iter().max_by_key(|node| (node.up, node.applied));
        newest.map_or(&self.nodes[0].registry, |node| &node.registry)
    }

    pub(crate) fn depose(&mut self, node: usize) -> Result<(), String> {
        self.nodes[node].lead = None;
        if self.nodes[node].leading.take().is_none() {
            return Ok(());
        }
        self.note(|| format!("master {node} steps down"));
        if self.faulty {
            self.late = self.nodes[node].log.last_commands(LATE_PROPOSALS);
        }
        self.handle(node, core::Input::Deposed)?;
        self.nodes[node].requests.clear();
        self.end_streams_of(node);
        Ok(())
    }

    /// Closes all streams of this master. Clients that can reach it notice quickly.
    fn end_streams_of(&mut self, node: usize) {
        let life = self.nodes[node].life;
        let ids: Vec<u64> = self
            .network
            .streams
            .iter()
            .filter(|(_, stream)| stream.master == node && stream.master_life == life && !stream.broken)
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.break_stream(id, true, false);
        }
    }

    /// Applies all entries that this replica knows to be committed.
    pub(crate) fn apply(&mut self, node: usize) -> Result<(), String> {
        let mut outcomes = Vec::new();
        let mut elected = false;
        let before = self.nodes[node].applied;
        while self.nodes[node].applied < self.nodes[node].log.committed {
            let index = self.nodes[node].applied;
            let entry = self.nodes[node].log.get(index).cloned();
            let Some(entry) = entry else {
                return Err(format!("master {node} does not have entry {index}, which is committed"));
            };
            self.check_committed(node, index, &entry)?;
            self.nodes[node].applied += 1;
            let found = &mut self.nodes[node];
            match &entry.payload {
                Payload::Blank => {
                    elected |= found.lead.as_ref().is_some_and(|lead| lead.term == entry.term);
                }
                Payload::Members(members) => {
                    let members = members.clone();
                    self.note(|| format!("master {node} applies the voter set {members:?}"));
                }
                Payload::Command(envelope) => {
                    let (outcome, changes) = found.registry.apply(envelope);
                    let own_epoch = matches!(outcome, core::Outcome::TookLead { .. })
                        || envelope.epoch == found.registry.epoch;
                    let own_entry = envelope.node_id == found.node_id() && own_epoch;
                    self.check_applied(node, index + 1, envelope, &outcome, &changes)?;
                    if own_entry {
                        outcomes.push((envelope.proposal, outcome));
                    }
                }
            }
            self.compare(node, index + 1)?;
            let found = &mut self.nodes[node];
            if (index + 1).is_multiple_of(SNAPSHOT_ENTRIES) {
                found.log.compact(found.applied, found.registry.clone(), KEPT_ENTRIES);
            }
        }
        if self.nodes[node].applied == before {
            return Ok(());
        }
        if self.nodes[node].leading.is_some() {
            let registry = self.nodes[node].registry.clone();
            self.handle(node, core::Input::Applied { registry, outcomes })?;
        } else if elected {
            self.begin_to_lead(node)?;
        } else if before / FOLLOW_ENTRIES != self.nodes[node].applied / FOLLOW_ENTRIES {
            let registry = self.nodes[node].registry.clone();
            self.handle(node, core::Input::Follow { registry })?;
        }
        Ok(())
    }

    /// Makes the core the leader, once the first entry of its term, and therefore every earlier one, is applied.
    fn begin_to_lead(&mut self, node: usize) -> Result<(), String> {
        let Some(term) = self.nodes[node].lead.as_ref().map(|lead| lead.term) else { return Ok(()) };
        let identity = core::MasterIdentity {
            master_id: self.chance.uuid(),
            node_id: self.nodes[node].node_id(),
            hostname: format!("master{node}"),
            ip: format!("10.0.0.{}", node + 1),
            port: 5050,
            version: "1.11.0".to_owned(),
            cluster_id: "simulated".to_owned(),
            domain: None,
            term,
        };
        let seed = self.chance.seed();
        let found = &mut self.nodes[node];
        found.leading = Some(term);
        found.elected_at = self.now;
        found.base_cluster_ms = found.registry.cluster_ms;
        found.clock_ahead = 0;
        let registry = found.registry.clone();
        self.handle(node, core::Input::Elected { registry, identity, seed })
    }

    pub(crate) fn master_input(&mut self, node: usize, life: u64, input: core::Input) -> Result<(), String> {
        if !self.nodes[node].up || self.nodes[node].life != life {
            return Ok(());
        }
        if !self.awake(node) {
            let until = self.nodes[node].paused_until;
            self.agenda.push(until, Event::MasterInput { node, life, input: Box::new(input) });
            return Ok(());
        }
        if self.nodes[node].leading.is_none() {
            return Ok(());
        }
        self.handle(node, input)
    }

    pub(crate) fn master_tick(&mut self, node: usize, life: u64, wish: Option<u64>) -> Result<(), String> {
        if self.nodes[node].life != life {
            return Ok(());
        }
        if wish.is_none() {
            self.after(SECOND, Event::MasterTick { node, life, wish: None });
            let level = core::Input::VoterLevel(self.voters_level());
            self.master_input(node, life, level)?;
            self.master_input(
                node,
                life,
                core::Input::ConsistencyCheck(core::registry::ConsistencyCheck::default()),
            )?;
        } else if wish != Some(self.nodes[node].wish) {
            return Ok(());
        }
        self.master_input(node, life, core::Input::Tick)
    }

    fn cluster_now(&self, node: usize) -> core::Now {
        let found = &self.nodes[node];
        core::Now {
            cluster_ms: found.base_cluster_ms + (self.now + found.clock_ahead - found.elected_at) / MS,
            wall_ms: self.wall_ms().saturating_add_signed(found.calendar_off),
        }
    }

    /// Passes an input to the core and performs the resulting effects.
    fn handle(&mut self, node: usize, input: core::Input) -> Result<(), String> {
        let now = self.cluster_now(node);
        let mut effects = Vec::new();
        if self.trace.is_loud() {
            eprintln!("             master {node} <- {}", brief(&input));
        }
        let found = &mut self.nodes[node];
        found.touched = true;
        found.core.handle(now, input, &mut effects);
        for effect in effects {
            self.perform(node, effect)?;
        }
        Ok(())
    }

    fn perform(&mut self, node: usize, effect: core::Effect) -> Result<(), String> {
        match effect {
            core::Effect::Propose { proposal, envelope } => {
                let level = self.nodes[node].registry.feature_level;
                if !envelope.operation.as_ref().is_some_and(|one| one.may_be_proposed(level)) {
                    return Err(format!("proposal exceeds feature level {level}: {envelope:?}"));
                }
                self.propose(node, proposal, &envelope)?;
            }
            core::Effect::ToFramework { connection, event } => {
                self.send_to_client(node, connection, ToClient::Framework(Box::new(event)));
            }
            core::Effect::ToAgent { connection, event } => {
                self.send_to_client(node, connection, ToClient::Agent(Box::new(event)));
            }
            core::Effect::Close { connection } => self.send_to_client(node, connection, ToClient::End),
            core::Effect::Reply { request, reply } => self.reply(node, request, reply),
            core::Effect::WakeAt { cluster_ms } => {
                let found = &mut self.nodes[node];
                found.wish += 1;
                let at = found.elected_at + cluster_ms.saturating_sub(found.base_cluster_ms) * MS;
                let at = at.saturating_sub(found.clock_ahead);
                let (life, wish) = (found.life, Some(found.wish));
                self.agenda.push(at.max(self.now), Event::MasterTick { node, life, wish });
            }
            core::Effect::Changed(_) => {}
            core::Effect::Log(line) => {
                self.note(|| format!("master {node}: {} {:?}", line.message, line.fields));
            }
        }
        Ok(())
    }

    fn propose(
        &mut self,
        node: usize,
        proposal: core::ProposalId,
        envelope: &core::Envelope,
    ) -> Result<(), String> {
        let life = self.nodes[node].life;
        if self.nodes[node].lead.is_some() {
            let bytes = core::registry::encode_envelope(envelope);
            self.trace.mix_bytes(&bytes);
            // Replicas apply the envelope after a round trip through its wire format.
            let envelope = core::registry::decode_envelope(bytes)
                .map_err(|error| format!("failed to decode an entry: {error}"))?;
            self.append(node, Payload::Command(Rc::new(envelope)));
        } else {
            let input = core::Input::ProposalFailed {
                proposal,
                unknown: self.chance.percent(50),
                reason: "not leading any more".to_owned(),
            };
            self.after(MS, Event::MasterInput { node, life, input: Box::new(input) });
        }
        Ok(())
    }

    fn reply(&mut self, node: usize, request: core::RequestId, reply: core::Reply) {
        let life = self.nodes[node].life;
        let delay = self.latency();
        if let Some((to, number)) = self.answers.remove(&(node, life, request)) {
            if self.network.reaches(Place::Master(node), self.address(to)) {
                self.after(delay, Event::Answer { to, number, reply: Box::new(reply) });
            }
        } else if let Some((stream, update)) = self.nodes[node].requests.remove(&request) {
            if let core::Reply::Rejected { status, reason } = reply {
                self.note(|| format!("master {node} rejects a call on stream {stream}: {status} {reason}"));
                self.after(delay, Event::ToClient { stream, message: ToClient::Refused });
            } else if let Some(call) = update {
                self.after(delay, Event::ToClient { stream, message: ToClient::Taken(call) });
            }
        }
    }

    /// Delivers a call on a stream to its master.
    pub(crate) fn master_hears(&mut self, stream: u64, message: ToMaster) -> Result<(), String> {
        let Some(found) = self.network.streams.get(&stream).cloned() else { return Ok(()) };
        let (node, life) = (found.master, found.master_life);
        if found.broken || !self.network.reaches(self.address(found.client), Place::Master(node)) {
            self.break_stream(stream, false, false);
            return Ok(());
        }
        if self.nodes[node].life != life || !self.nodes[node].up {
            return Ok(());
        }
        if !self.awake(node) {
            let until = self.nodes[node].paused_until;
            self.agenda.push(until, Event::ToMaster { stream, message });
            return Ok(());
        }
        let stream_id = format!("stream-{stream}");
        let opens = match &message {
            ToMaster::Framework { call, .. } => call.r#type() == super::frameworks::SUBSCRIBE,
            ToMaster::Agent(call) => super::agents::opens(call),
        };
        if self.nodes[node].leading.is_none() || !self.nodes[node].core.is_serving() {
            self.break_stream(stream, true, false);
            return Ok(());
        }
        self.nodes[node].next_request += 1;
        let request = self.nodes[node].next_request;
        let update = match &message {
            ToMaster::Agent(call) if call.update.is_some() => Some(call.clone()),
            _other => None,
        };
        let input = match (message, opens) {
            (ToMaster::Framework { call, token }, true) => core::Input::Subscribe {
                connection: stream,
                stream_id,
                call: *call,
                principal: None,
                driver_token: token,
            },
            (ToMaster::Framework { call, .. }, false) => {
                core::Input::Call { request, stream_id: Some(stream_id), call: *call, principal: None }
            }
            (ToMaster::Agent(call), true) => {
                let connection = stream;
                match call.r#type() {
                    Kind::Attach => core::Input::AgentReregister { connection, stream_id, call: *call },
                    _register => core::Input::AgentRegister { connection, stream_id, call: *call },
                }
            }
            (ToMaster::Agent(call), false) => {
                core::Input::AgentCall { request, stream_id: Some(stream_id), call: *call }
            }
        };
        if !opens {
            self.nodes[node].requests.insert(request, (stream, update));
        }
        self.handle(node, input)
    }

    /// Delivers a call that carries the stream ID of a replaced framework instance.
    pub(crate) fn stray_call(
        &mut self,
        node: usize,
        life: u64,
        stream: u64,
        call: tepui_proto::v1::scheduler::Call,
    ) -> Result<(), String> {
        let found = &mut self.nodes[node];
        if found.life != life || !found.serves() || found.paused_until > self.now {
            return Ok(());
        }
        found.next_request += 1;
        let request = found.next_request;
        let stream_id = Some(format!("stream-{stream}"));
        self.handle(node, core::Input::Call { request, stream_id, call, principal: None })
    }

    pub(crate) fn operator_arrives(
        &mut self,
        node: usize,
        life: u64,
        from: Place,
        number: u64,
        call: core::OperatorCall,
        token: Option<String>,
    ) -> Result<(), String> {
        if self.nodes[node].life != life || !self.nodes[node].up {
            return Ok(());
        }
        if !self.awake(node) {
            let until = self.nodes[node].paused_until;
            let call = Box::new(call);
            self.agenda.push(until, Event::Operator { node, life, from, number, call, token });
            return Ok(());
        }
        if self.nodes[node].leading.is_none() || !self.nodes[node].core.is_serving() {
            return Ok(());
        }
        self.nodes[node].next_request += 1;
        let request = self.nodes[node].next_request;
        self.answers.insert((node, life, request), (from, number));
        self.handle(node, core::Input::Operator { request, call, principal: None, driver_token: token })
    }

    /// Kills a master's process. With `power`, its unsynced entries may be lost.
    pub(crate) fn crash_master(&mut self, node: usize, power: bool) {
        if !self.nodes[node].up {
            return;
        }
        self.note(|| format!("master {node} crashes{}", if power { " with its host" } else { "" }));
        self.end_streams_of(node);
        let found = &mut self.nodes[node];
        found.up = false;
        found.life += 1;
        found.lead = None;
        found.leading = None;
        found.doomed = false;
        found.requests.clear();
        let lost = found.log.crash(power, &mut self.chance);
        let life = found.life;
        if lost.entries > 0 {
            self.report.count("unsynced writes lost");
        }
        if lost.torn {
            self.report.count("torn tail");
        }
        let delay = self.chance.between(200, 15_000) * MS;
        self.after(delay, Event::RestartMaster { node, life });
    }

    pub(crate) fn restart_master(&mut self, node: usize, life: u64) -> Result<(), String> {
        let found = &mut self.nodes[node];
        if found.life != life || found.up || found.gone {
            return Ok(());
        }
        if found.log.damaged && !mutant!("start-from-a-damaged-disk") {
            found.refused = true;
            self.report.count("corruption detected");
            self.note(|| format!("master {node} fails to start: its disk is corrupt"));
            self.plan_replacement(node);
            return Ok(());
        }
        self.note(|| format!("master {node} restarts"));
        let found = &mut self.nodes[node];
        found.up = true;
        found.paused_until = 0;
        found.heard_at = self.now;
        found.core = core::Master::new(config());
        found.registry =
            state_of(&found.log.image).map_err(|what| format!("the snapshot of master {node}: {what}"))?;
        found.applied = found.log.image.length;
        self.after(SECOND, Event::MasterTick { node, life, wish: None });
        Ok(())
    }
}
