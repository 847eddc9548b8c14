//! One viewer's list of the queue. It has only the demands whose owners the viewer may see, and names no others.

use std::collections::BTreeMap;

use tepui_jobs_status::JobSummary;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::ids::AgentId;
use tepui_scheduler_core::master::{DemandKey, DemandState, QueueEntry, QueueView, WaitReason};
use tepui_std_ext::sync::lock;
use tepui_views::Quantities;
use tepui_views::cluster::ObjectRef;
use tepui_views::queue::{ClaimedAgent, Demand};

use super::owner::find_owner;
use super::reason::{JUST_WAIT, advise_timeout, explain, explain_behind, get_state_name, to_reason_view};
use crate::monitor::Monitor;
use crate::monitor::jobs::JobLists;
use crate::monitor::object::shorten;
use crate::view::viewer::Viewer;

/// Further agents of a claim are only counted.
const MAX_LISTED_AGENTS: usize = 10;

/// A demand that the viewer may see.
pub(crate) struct QueuedDemand<'a> {
    /// From 1, among all demands.
    pub(crate) position: usize,
    pub(crate) entry: &'a QueueEntry,
    owner: ObjectRef,
}

impl QueuedDemand<'_> {
    /// Returns `job`, `stream`, `driver` or `framework`.
    pub(crate) fn kind(&self) -> &str {
        &self.owner.kind
    }

    pub(crate) fn name(&self) -> &str {
        &self.owner.name
    }
}

/// The queue, filtered by a viewer's rights.
pub(crate) struct QueueReport<'a> {
    registry: &'a Registry,
    viewer: &'a Viewer,
    queue: &'a QueueView,
    jobs: JobLists,
    /// The latest start of each claim that has one.
    starts_ms: BTreeMap<&'a DemandKey, u64>,
}

impl<'a> QueueReport<'a> {
    pub(crate) fn new(
        monitor: &Monitor,
        registry: &'a Registry,
        viewer: &'a Viewer,
        queue: &'a QueueView,
    ) -> Self {
        let starts_ms = queue.entries.iter().filter_map(|entry| Some((&entry.key, get_latest_start(entry)?)));
        Self { registry, viewer, queue, jobs: lock(&monitor.jobs).clone(), starts_ms: starts_ms.collect() }
    }

    /// Returns the visible demands in the order of the queue.
    pub(crate) fn list(&self) -> Vec<QueuedDemand<'a>> {
        let numbered = self.queue.entries.iter().zip(1..);
        let visible = numbered.filter_map(|(entry, position)| {
            Some(QueuedDemand { position, entry, owner: self.find_visible_owner(&entry.key)? })
        });
        visible.collect()
    }

    pub(crate) fn render(
        &self,
        demand: &QueuedDemand<'_>,
        resources: Quantities,
        ports: Option<String>,
        now_ms: u64,
    ) -> Demand {
        let entry = demand.entry;
        let (reason, agents) = match &entry.state {
            DemandState::Waiting(reason) => (Some(reason), &[][..]),
            DemandState::Claiming { agents, .. } | DemandState::Preempting { agents, .. } => {
                (None, &agents[..])
            }
            DemandState::Offered => (None, &[][..]),
        };

        let (behind, until_ms) = match reason {
            Some(WaitReason::Behind(key)) => (self.find_visible_owner(key), self.starts_ms.get(key).copied()),
            Some(WaitReason::ClaimsPaused { until_wall_ms }) => (None, Some(*until_wall_ms)),
            _ => (None, get_latest_start(entry)),
        };
        let cause = match &behind {
            Some(holder) => explain_behind(&format!("{} {}", holder.kind, holder.name)),
            None => explain(self.registry, entry, now_ms),
        };
        let cause = match (reason, self.find_job(&demand.owner)) {
            (Some(WaitReason::Behind(_)), Some(job)) if until_ms.is_some() => {
                advise_timeout(cause, entry, job)
            }
            _ => cause,
        };
        let listed_agents = agents.iter().take(MAX_LISTED_AGENTS).map(|id| self.render_agent(id));

        Demand {
            position: demand.position,
            kind: demand.kind().to_owned(),
            name: demand.name().to_owned(),
            object: demand.owner.clone(),
            framework_id: entry.key.framework.to_string(),
            demand: shorten(&entry.key.name),
            role: entry.role.to_string(),
            count: entry.count,
            gang: entry.gang,
            priority: entry.priority,
            time_limit_ms: entry.time_limit_ms,
            within_guarantee: entry.within_guarantee,
            since_ms: entry.since_wall_ms,
            state: get_state_name(&entry.state).to_owned(),
            reason: reason.map(to_reason_view),
            behind,
            until_ms,
            start_by_ms: get_latest_start(entry),
            agents: listed_agents.collect(),
            agents_omitted: agents.len().saturating_sub(MAX_LISTED_AGENTS),
            why: cause.why,
            remedy: (cause.remedy != JUST_WAIT).then(|| cause.remedy.into_owned()),
            resources,
            ports,
        }
    }

    fn render_agent(&self, id: &AgentId) -> ClaimedAgent {
        let info = self.registry.agents.get(id).and_then(|agent| agent.info.as_ref());
        ClaimedAgent { agent_id: id.to_string(), hostname: info.map(|info| shorten(info.hostname())) }
    }

    /// Of the owners of demands, only a job has a parent.
    fn find_job(&self, owner: &ObjectRef) -> Option<&JobSummary> {
        self.jobs.get(owner.parent.as_deref()?)?.find(&owner.id)
    }

    fn find_visible_owner(&self, key: &DemandKey) -> Option<ObjectRef> {
        let subject = find_owner(self.registry, &self.jobs, key)?;
        subject.is_visible(self.registry, self.viewer).then_some(subject.object)
    }
}

fn get_latest_start(entry: &QueueEntry) -> Option<u64> {
    match entry.state {
        DemandState::Claiming { start_by_wall_ms, .. } => start_by_wall_ms,
        _ => None,
    }
}
