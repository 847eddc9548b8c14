//! Warm standby: keeps the allocator loaded with every agent and framework and their usage, so that a newly elected
//! master can serve quickly.
//!
//! ```text
//! standby ──Follow──► diff the registry against the last one ──► queue changed keys ──► load one slice at a time
//! leader  ──Elected─► load the rest, then arm deadlines: one slice at a time, between calls and registrations
//! ```
//!
//! The leader allocates nothing until the queue is empty, because fair shares would omit some usage. All other
//! decisions use the registry, which is complete from the start. An agent or framework that connects in the meantime is
//! loaded immediately.

use std::collections::BTreeSet;
use std::ops::Bound;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::election::Phase;
use crate::ids::{AgentId, FrameworkId};
use crate::master::core::Master;
use crate::master::input::{OperatorCall, RequestId};
use crate::master::timers::Timer;
use crate::registry::{AgentRecord, Registry, changed_keys};

/// Work budget of one slice, about four milliseconds. The unit is one framework and role with usage on an agent; an
/// agent itself costs a few units.
const LOAD_BUDGET: usize = 600;
const AGENT_COST: usize = 3;
const FRAMEWORK_COST: usize = 3;
/// Maximum number of deadlines armed in one slice.
const MAX_DEADLINES_PER_SLICE: usize = 1_000;

/// The keys of a table that remain to be processed.
#[derive(Debug)]
pub(crate) struct PendingKeys<K> {
    /// Scan cursor: all keys after this one are pending. Queuing a whole table therefore takes constant time.
    cursor: Option<K>,
    keys: BTreeSet<K>,
}

impl<K: Ord + Clone + for<'a> From<&'a str>> PendingKeys<K> {
    /// Returns a set in which the whole table is pending.
    fn all() -> Self {
        Self { cursor: Some(K::from("")), keys: BTreeSet::new() }
    }

    fn none() -> Self {
        Self { cursor: None, keys: BTreeSet::new() }
    }

    fn is_empty(&self) -> bool {
        self.cursor.is_none() && self.keys.is_empty()
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.keys.contains(key) || self.is_after_cursor(key)
    }

    fn is_after_cursor(&self, key: &K) -> bool {
        self.cursor.as_ref().is_some_and(|last| key > last)
    }

    fn add(&mut self, key: &K) {
        if !self.is_after_cursor(key) {
            self.keys.insert(key.clone());
        }
    }

    /// Removes and returns the next pending key.
    fn take<V: Clone>(&mut self, table: &OrdMap<K, V>) -> Option<K> {
        if let Some(key) = self.keys.pop_first() {
            return Some(key);
        }
        let last = self.cursor.as_ref()?;
        let next = table.range((Bound::Excluded(last.clone()), Bound::Unbounded)).next();
        self.cursor = next.map(|(key, _)| key.clone());
        self.cursor.clone()
    }
}

/// Work that remains until the allocator and the deadline timers match the registry.
#[derive(Debug)]
pub(crate) struct Warmup {
    /// Agents whose allocator state differs from the registry.
    pub(crate) agents: PendingKeys<AgentId>,
    frameworks: PendingKeys<FrameworkId>,
    /// Agents whose deadlines a new leader has not armed yet.
    agent_deadlines: PendingKeys<AgentId>,
    framework_deadlines: PendingKeys<FrameworkId>,
    /// Operator calls that wait for a fully loaded allocator.
    deferred_calls: Vec<(RequestId, OperatorCall)>,
}

impl Warmup {
    /// Returns the initial state, in which nothing is loaded.
    pub(crate) fn cold() -> Self {
        Self {
            agents: PendingKeys::all(),
            frameworks: PendingKeys::all(),
            agent_deadlines: PendingKeys::none(),
            framework_deadlines: PendingKeys::none(),
            deferred_calls: Vec::new(),
        }
    }

    /// Returns whether nothing has been loaded yet, in which case every changed key is already pending.
    fn is_cold(&self) -> bool {
        let cold = |last: Option<&str>| last.is_some_and(str::is_empty);
        cold(self.agents.cursor.as_ref().map(AgentId::as_str))
            && cold(self.frameworks.cursor.as_ref().map(FrameworkId::as_str))
    }

    pub(crate) fn has_pending_frameworks(&self) -> bool {
        !self.frameworks.is_empty()
    }

    fn is_behind(&self) -> bool {
        !self.agents.is_empty() || !self.frameworks.is_empty()
    }
}

/// Returns whether two records of an agent are equivalent for a standby's allocator, which makes no offers.
fn is_allocator_equivalent(old: &AgentRecord, new: &AgentRecord) -> bool {
    // Until the first conversion, the agent's resources are those in its `info`.
    let same_resources =
        (old.resources_version, new.resources_version) == (0, 0) || old.total() == new.total();
    old.unreachable_ms == new.unreachable_ms && old.info == new.info && same_resources
}

impl Master {
    /// Updates a standby from a newer registry.
    pub(crate) fn on_follow(&mut self, registry: Registry) {
        if self.phase == Phase::Idle {
            self.adopt_registry(registry);
            self.sync_settings();
            self.load_slice();
        }
    }

    /// Returns whether a standby has more of its last registry to load. If so, it should be sent `Follow` again soon.
    pub fn is_behind(&self) -> bool {
        self.warmup.is_behind()
    }

    /// Adopts a newer registry and queues the differences. Used while no proposal outcomes describe the changes.
    pub(crate) fn adopt_registry(&mut self, registry: Registry) {
        let before = std::mem::replace(&mut self.registry, registry);
        if self.warmup.is_cold() {
            return;
        }

        for item in before.agents.diff(&self.registry.agents) {
            match item {
                // Every agent disconnects and reconnects after a leader change.
                DiffItem::Update { old: (_, old), new: (_, new) } if is_allocator_equivalent(old, new) => {}
                DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => {
                    self.warmup.agents.add(key)
                }
            }
        }
        for key in changed_keys(&before.charges, &self.registry.charges) {
            self.warmup.agents.add(key);
        }
        for key in changed_keys(&before.frameworks, &self.registry.frameworks) {
            self.warmup.frameworks.add(key);
        }
    }

    /// Queues all deadlines for arming when the leader starts serving, in addition to the pending loading work.
    pub(crate) fn start_catch_up(&mut self) {
        self.warmup.agent_deadlines = PendingKeys::all();
        self.warmup.framework_deadlines = PendingKeys::all();
        self.continue_catch_up();
    }

    /// Processes the next slice of loading or of arming deadlines.
    pub(crate) fn continue_catch_up(&mut self) {
        self.load_slice();
        if !self.is_catching_up() {
            self.arm_deadlines_slice();
            for (request, call) in std::mem::take(&mut self.warmup.deferred_calls) {
                self.dispatch_operator_call(request, call, None, None);
            }
        }

        if self.is_catching_up() || self.is_arming_deadlines() {
            // Continue immediately, but in a separate turn.
            self.timers.arm(self.now.cluster_ms + 1, Timer::CatchUp);
        }
    }

    /// Defers a call that needs a fully loaded allocator. Returns the call if it can be handled now.
    pub(crate) fn defer(&mut self, request: RequestId, call: OperatorCall) -> Option<OperatorCall> {
        let needs_all = matches!(
            call,
            OperatorCall::UpdateQuota { .. } | OperatorCall::SetQuota(_) | OperatorCall::ExplainOffers(_)
        );
        if needs_all && self.is_catching_up() {
            self.warmup.deferred_calls.push((request, call));
            return None;
        }
        Some(call)
    }

    /// Returns whether the allocator is still loading. No allocation may run until it has finished.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.warmup.is_behind()
    }

    /// Returns whether an agent is neither in the allocator nor queued for loading.
    pub(crate) fn is_untracked_agent(&self, id: &AgentId) -> bool {
        !self.usage.has_agent(id) && !self.warmup.agents.contains(id)
    }

    /// Returns whether a disconnected agent or framework may still lack its deadline timer.
    pub(crate) fn is_arming_deadlines(&self) -> bool {
        !self.warmup.agent_deadlines.is_empty() || !self.warmup.framework_deadlines.is_empty()
    }

    fn load_slice(&mut self) {
        let mut spent = 0;
        while spent < LOAD_BUDGET {
            if let Some(id) = self.warmup.frameworks.take(&self.registry.frameworks) {
                self.sync_allocator_framework(&id);
                spent += FRAMEWORK_COST;
            } else if let Some(id) = self.warmup.agents.take(&self.registry.agents) {
                self.sync_allocator_agent(&id);
                self.usage.mark_dirty(&id);
                spent += AGENT_COST + self.registry.charges.get(&id).map_or(0, |held| held.by_client.len());
            } else {
                break;
            }
        }

        self.sync_usage();
    }

    fn arm_deadlines_slice(&mut self) {
        for _ in 0..MAX_DEADLINES_PER_SLICE {
            if let Some(id) = self.warmup.framework_deadlines.take(&self.registry.frameworks) {
                self.arm_framework_deadline(&id);
            } else if let Some(id) = self.warmup.agent_deadlines.take(&self.registry.agents) {
                self.arm_agent_deadline(&id);
            } else {
                return;
            }
        }
    }
}
