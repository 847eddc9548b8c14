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

use super::core::Master;
use super::input::{OperatorCall, RequestId};
use super::leadership::Phase;
use super::timers::Timer;
use crate::ids::{AgentId, FrameworkId};
use crate::registry::{AgentRecord, Registry, changed};

/// Work budget of one slice, about four milliseconds. The unit is one framework and role with usage on an agent; an
/// agent itself costs a few units.
const SLICE: usize = 600;
const AGENT_COST: usize = 3;
const FRAMEWORK_COST: usize = 3;
/// Maximum number of deadlines armed in one slice.
const DEADLINES: usize = 1_000;

/// The keys of a table that remain to be processed.
#[derive(Debug)]
pub(super) struct Waiting<K> {
    /// Scan cursor: all keys after this one are pending. Queuing a whole table therefore takes constant time.
    behind: Option<K>,
    keys: BTreeSet<K>,
}

impl<K: Ord + Clone + for<'a> From<&'a str>> Waiting<K> {
    /// Returns a set in which the whole table is pending.
    fn all() -> Self {
        Self { behind: Some(K::from("")), keys: BTreeSet::new() }
    }

    fn none() -> Self {
        Self { behind: None, keys: BTreeSet::new() }
    }

    fn is_empty(&self) -> bool {
        self.behind.is_none() && self.keys.is_empty()
    }

    pub(super) fn contains(&self, key: &K) -> bool {
        self.keys.contains(key) || self.is_behind(key)
    }

    fn is_behind(&self, key: &K) -> bool {
        self.behind.as_ref().is_some_and(|last| key > last)
    }

    fn add(&mut self, key: &K) {
        if !self.is_behind(key) {
            self.keys.insert(key.clone());
        }
    }

    /// Removes and returns the next pending key.
    fn take<V: Clone>(&mut self, table: &OrdMap<K, V>) -> Option<K> {
        if let Some(key) = self.keys.pop_first() {
            return Some(key);
        }
        let last = self.behind.as_ref()?;
        let next = table.range((Bound::Excluded(last.clone()), Bound::Unbounded)).next();
        self.behind = next.map(|(key, _)| key.clone());
        self.behind.clone()
    }
}

/// Work that remains until the allocator and the deadline timers match the registry.
#[derive(Debug)]
pub(super) struct Warm {
    /// Agents whose allocator state differs from the registry.
    pub(super) agents: Waiting<AgentId>,
    frameworks: Waiting<FrameworkId>,
    /// Agents whose deadlines a new leader has not armed yet.
    deadlines: Waiting<AgentId>,
    framework_deadlines: Waiting<FrameworkId>,
    /// Operator calls that wait for a fully loaded allocator.
    calls: Vec<(RequestId, OperatorCall)>,
}

impl Warm {
    /// Returns the initial state, in which nothing is loaded.
    pub(super) fn cold() -> Self {
        Self {
            agents: Waiting::all(),
            frameworks: Waiting::all(),
            deadlines: Waiting::none(),
            framework_deadlines: Waiting::none(),
            calls: Vec::new(),
        }
    }

    /// Returns whether nothing has been loaded yet, in which case every changed key is already pending.
    fn is_cold(&self) -> bool {
        let cold = |last: Option<&str>| last.is_some_and(str::is_empty);
        cold(self.agents.behind.as_ref().map(AgentId::as_str))
            && cold(self.frameworks.behind.as_ref().map(FrameworkId::as_str))
    }

    pub(super) fn waits_for_frameworks(&self) -> bool {
        !self.frameworks.is_empty()
    }

    fn is_behind(&self) -> bool {
        !self.agents.is_empty() || !self.frameworks.is_empty()
    }
}

/// Returns whether two records of an agent are equivalent for a standby's allocator, which makes no offers.
fn only_came_or_went(old: &AgentRecord, new: &AgentRecord) -> bool {
    // Until the first conversion, the agent's resources are those in its `info`.
    let has_the_same = (old.resources_version, new.resources_version) == (0, 0) || old.total() == new.total();
    old.unreachable_ms == new.unreachable_ms && old.info == new.info && has_the_same
}

impl Master {
    /// Updates a standby from a newer registry.
    pub(super) fn on_follow(&mut self, registry: Registry) {
        if self.phase == Phase::Idle {
            self.see(registry);
            self.sync_settings();
            self.catch_up();
        }
    }

    /// Returns whether a standby has more of its last registry to load. If so, it should be sent `Follow` again soon.
    pub fn behind(&self) -> bool {
        self.warm.is_behind()
    }

    /// Adopts a newer registry and queues the differences. Used while no proposal outcomes describe the changes.
    pub(super) fn see(&mut self, registry: Registry) {
        let before = std::mem::replace(&mut self.registry, registry);
        if self.warm.is_cold() {
            return;
        }
        for item in before.agents.diff(&self.registry.agents) {
            match item {
                // Every agent disconnects and reconnects after a leader change.
                DiffItem::Update { old: (_, old), new: (_, new) } if only_came_or_went(old, new) => {}
                DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => {
                    self.warm.agents.add(key)
                }
            }
        }
        for key in changed(&before.charges, &self.registry.charges) {
            self.warm.agents.add(key);
        }
        for key in changed(&before.frameworks, &self.registry.frameworks) {
            self.warm.frameworks.add(key);
        }
    }

    /// Queues all deadlines for arming when the leader starts serving, in addition to the pending loading work.
    pub(super) fn warm_took_lead(&mut self) {
        self.warm.deadlines = Waiting::all();
        self.warm.framework_deadlines = Waiting::all();
        self.go_on_catching_up();
    }

    /// Processes the next slice of loading or of arming deadlines.
    pub(super) fn go_on_catching_up(&mut self) {
        self.catch_up();
        if !self.catches_up() {
            self.arm_some_deadlines();
            for (request, call) in std::mem::take(&mut self.warm.calls) {
                self.operator_call(request, call, None, None);
            }
        }
        if self.catches_up() || self.arms_deadlines() {
            // Continue immediately, but in a separate turn.
            self.timers.arm(self.now.cluster_ms + 1, Timer::CatchUp);
        }
    }

    /// Defers a call that needs a fully loaded allocator. Returns the call if it can be handled now.
    pub(super) fn defer(&mut self, request: RequestId, call: OperatorCall) -> Option<OperatorCall> {
        let needs_all = matches!(
            call,
            OperatorCall::UpdateQuota { .. } | OperatorCall::SetQuota(_) | OperatorCall::ExplainOffers(_)
        );
        if needs_all && self.catches_up() {
            self.warm.calls.push((request, call));
            return None;
        }
        Some(call)
    }

    /// Returns whether the allocator is still loading. No allocation may run until it has finished.
    pub(super) fn catches_up(&self) -> bool {
        self.warm.is_behind()
    }

    /// Returns whether an agent is neither in the allocator nor queued for loading.
    pub(super) fn is_missed(&self, id: &AgentId) -> bool {
        !self.holdings.knows(id) && !self.warm.agents.contains(id)
    }

    /// Returns whether a disconnected agent or framework may still lack its deadline timer.
    pub(super) fn arms_deadlines(&self) -> bool {
        !self.warm.deadlines.is_empty() || !self.warm.framework_deadlines.is_empty()
    }

    fn catch_up(&mut self) {
        let mut spent = 0;
        while spent < SLICE {
            if let Some(id) = self.warm.frameworks.take(&self.registry.frameworks) {
                self.tell_allocator_framework(&id);
                spent += FRAMEWORK_COST;
            } else if let Some(id) = self.warm.agents.take(&self.registry.agents) {
                self.tell_allocator_agent(&id);
                self.holdings.touch(&id);
                spent += AGENT_COST + self.registry.charges.get(&id).map_or(0, |held| held.by_client.len());
            } else {
                break;
            }
        }
        self.settle_holdings();
    }

    fn arm_some_deadlines(&mut self) {
        for _ in 0..DEADLINES {
            if let Some(id) = self.warm.framework_deadlines.take(&self.registry.frameworks) {
                self.arm_framework_deadline(&id);
            } else if let Some(id) = self.warm.deadlines.take(&self.registry.agents) {
                self.arm_agent_deadline(&id);
            } else {
                return;
            }
        }
    }
}
