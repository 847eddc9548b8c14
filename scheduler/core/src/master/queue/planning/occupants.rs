//! What occupies an agent, when it will end, and whether it may be evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use tepui_proto::resources::Resources;
use tepui_proto::sharing::{TaskTraits, Workload};
use tepui_proto::v1::TaskState;

use crate::ids::{AgentId, DRIVERS_FRAMEWORK, TaskKey};
use crate::master::context::Context;
use crate::master::input::Now;
use crate::master::queue::demand::{Origin, Spec, time_after, time_before};
use crate::registry::{Registry, TaskRow, role_of, unallocated};
use crate::status::wall_ms_of;

/// A task that does not say what it is counts as a service once it has run for this long.
const UNLABELED_BATCH_MS: u64 = 600_000;
/// A task that exceeds its time limit by this much no longer has a known end.
pub(super) const OVERRUN_MS: u64 = 60_000;

const DECODE_COST: usize = 80;

/// When resources become free, from the soonest to the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ending {
    /// The task is being killed.
    Leaving,
    By(u64),
    Eventually,
    Never,
}

impl Ending {
    /// Returns the ending of a task that has run since `started_ms`.
    fn of_task(traits: &TaskTraits, started_ms: i64, now_ms: u64) -> Self {
        match (traits.workload, traits.time_limit_ms.map(|limit_ms| time_after(started_ms, limit_ms))) {
            (Workload::Service, _) => Self::Never,
            (_, Some(end_ms)) if now_ms < end_ms.saturating_add(OVERRUN_MS) => Self::By(end_ms.max(now_ms)),
            (Workload::Batch, _) => Self::Eventually,
            _ if now_ms < time_after(started_ms, UNLABELED_BATCH_MS) => Self::Eventually,
            _ => Self::Never,
        }
    }

    /// Returns the ending of a demand's task that starts now.
    pub(super) fn of_demand(spec: &Spec, now_ms: u64) -> Self {
        if spec.is_service || matches!(spec.origin, Origin::Driver(_)) {
            return Self::Never;
        }
        spec.time_limit_ms.map_or(Self::Eventually, |limit_ms| Self::By(now_ms.saturating_add(limit_ms)))
    }
}

/// What the queue reads from a task's record.
#[derive(Debug)]
pub(super) struct TaskFacts {
    pub(super) row: Arc<TaskRow>,
    pub(super) role: Arc<str>,
    pub(super) resources: Resources,
    pub(super) traits: TaskTraits,
    has_volume: bool,
    /// Cluster time at which it began to run, if it has.
    pub(super) started_ms: Option<i64>,
}

impl TaskFacts {
    fn read(row: &Arc<TaskRow>, known: Option<&TaskFacts>, now: Now) -> Self {
        let task = row.decode().task.unwrap_or_default();
        let resources = unallocated(&task.resources);

        // A health check replaces the status from which the start is read, so the first reading is kept.
        let running = task.statuses.iter().find(|status| status.state() == TaskState::TaskRunning);
        let age_ms =
            running.map(|status| wall_ms_of(status).map_or(0, |wall_ms| now.wall_ms.saturating_sub(wall_ms)));
        let started_ms = known
            .and_then(|known| known.started_ms)
            .or(age_ms.map(|age_ms| time_before(now.cluster_ms, age_ms)));

        Self {
            row: row.clone(),
            role: role_of(&task.resources),
            has_volume: resources.iter().any(|(identity, _)| identity.persistence_id().is_some()),
            resources: resources.exclusive(),
            traits: TaskTraits::from_labels(task.labels.as_ref()),
            started_ms,
        }
    }

    pub(super) fn is_driver(&self) -> bool {
        self.row.key.framework.as_str() == DRIVERS_FRAMEWORK
    }

    pub(super) fn is_preemptible(&self, registry: &Registry) -> bool {
        let is_willing = self.traits.preemptible
            || registry.is_role_preemptible(&self.role)
            || mutant!("evicts-unwilling");
        is_willing && !self.is_driver() && !self.has_volume
    }
}

/// Resources of an agent that are in use or promised.
#[derive(Debug)]
pub(super) struct Occupant {
    pub(super) role: Arc<str>,
    pub(super) resources: Resources,
    pub(super) ending: Ending,
    /// Set for a task of the registry. Nothing else can be evicted.
    pub(super) task: Option<Arc<TaskFacts>>,
}

/// The facts of the tasks on the agents that recent passes have looked at. Decoding them for every pass would be slow.
#[derive(Debug, Default)]
pub(in crate::master::queue) struct TaskCache(BTreeMap<AgentId, AgentTasks>);

#[derive(Debug, Default)]
struct AgentTasks {
    rows: OrdMap<TaskKey, Arc<TaskRow>>,
    facts: BTreeMap<TaskKey, Arc<TaskFacts>>,
}

impl TaskCache {
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn retain_registered(&mut self, registry: &Registry) {
        if self.0.len() > registry.tasks_by_agent.len() {
            self.0.retain(|agent, _| registry.tasks_by_agent.contains_key(agent));
        }
    }

    /// Returns the tasks that hold resources on an agent.
    pub(super) fn tasks_on(
        &mut self,
        cx: &Context,
        agent: &AgentId,
        cost: &mut usize,
    ) -> Vec<Arc<TaskFacts>> {
        let Some(rows) = cx.registry.tasks_by_agent.get(agent) else { return Vec::new() };
        let cached = self.0.entry(agent.clone()).or_default();
        if !cached.rows.ptr_eq(rows) {
            cached.refresh(rows, cx.now, cost);
        }

        let ended: BTreeSet<&TaskKey> = cx.reports.terminated_on(agent).collect();
        cached.facts.values().filter(|facts| !ended.contains(&facts.row.key)).cloned().collect()
    }

    /// Lists what occupies an agent. Ordinary offers do not, because they can be rescinded.
    pub(super) fn list_occupants(
        &mut self,
        cx: &Context,
        agent: &AgentId,
        leaving: &BTreeSet<TaskKey>,
        cost: &mut usize,
    ) -> Vec<Occupant> {
        let now_ms = cx.now.cluster_ms;
        let mut occupants = Vec::new();
        for task in self.tasks_on(cx, agent, cost) {
            let ending = if leaving.contains(&task.row.key) && !mutant!("evicts-twice") {
                Ending::Leaving
            } else if task.is_driver() {
                Ending::Never
            } else {
                Ending::of_task(&task.traits, task.started_ms.unwrap_or(time_before(now_ms, 0)), now_ms)
            };
            occupants.push(Occupant {
                role: task.role.clone(),
                resources: task.resources.clone(),
                ending,
                task: Some(task),
            });
        }

        add_executors(cx, agent, &mut occupants);
        add_launches_and_offers(cx, agent, &mut occupants);
        occupants
    }
}

impl AgentTasks {
    fn refresh(&mut self, rows: &OrdMap<TaskKey, Arc<TaskRow>>, now: Now, cost: &mut usize) {
        let before = std::mem::take(&mut self.facts);
        self.rows = rows.clone();

        for row in rows.values().filter(|row| !row.state().is_terminal() && row.unreachable_wall_ms.is_none())
        {
            let facts = match before.get(&row.key).filter(|known| known.row.launch_seq == row.launch_seq) {
                Some(known) if Arc::ptr_eq(&known.row, row) => known.clone(),
                known => {
                    *cost += DECODE_COST;
                    Arc::new(TaskFacts::read(row, known.map(|known| &**known), now))
                }
            };
            self.facts.insert(row.key.clone(), facts);
        }
    }
}

/// Adds the custom executors. One is expected to exit some time after its last task.
fn add_executors(cx: &Context, agent: &AgentId, occupants: &mut Vec<Occupant>) {
    for (key, executor) in cx.registry.executors_on(agent) {
        let Some(info) = &executor.info else { continue };
        let tasks =
            occupants.iter().filter(|occupant| occupant.task.as_ref().is_some_and(|task| task.row.uses(key)));
        let ending =
            tasks.map(|occupant| occupant.ending).max().unwrap_or(Ending::Never).max(Ending::Eventually);

        let resources = unallocated(&info.resources).exclusive();
        occupants.push(Occupant { role: role_of(&info.resources), resources, ending, task: None });
    }
}

/// Adds the tasks that are about to start: uncommitted launches and directed offers.
fn add_launches_and_offers(cx: &Context, agent: &AgentId, occupants: &mut Vec<Occupant>) {
    let now_ms = cx.now.cluster_ms;
    for launch in cx.proposals.launches_on(agent).filter(|launch| launch.tag.is_none()) {
        for task in &launch.tasks {
            let traits = TaskTraits::from_labels(task.info.labels.as_ref());
            let ending = Ending::of_task(&traits, time_before(now_ms, 0), now_ms);
            let resources = unallocated(&task.info.resources).exclusive();
            occupants.push(Occupant { role: launch.role.clone(), resources, ending, task: None });
        }
    }

    for offered in cx.offers.on_agent(agent) {
        if let Some(directed) = &offered.directed {
            let ending = Ending::of_demand(&directed.spec, now_ms);
            occupants.push(Occupant {
                role: offered.role.clone(),
                resources: offered.resources.exclusive(),
                ending,
                task: None,
            });
        }
    }
}
