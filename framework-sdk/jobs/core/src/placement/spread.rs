//! Spreading: the domains of an agent, and the wait of a new volume for a better agent than those that are offered.
//!
//! A volume never moves, so a choice among the offers that happen to be at hand would last.

use tepui_proto::tepui::sharing::agent_report;
use tepui_proto::v1;

use super::planner::find_unmet_constraint;
use super::probes::{PROBE_INTERVAL_MS, send_probe};
use crate::context::{Context, Deadlines};
use crate::obstacle::Obstacle;
use crate::spec::{JobKind, JobSpec, attribute_value};
use crate::storage::job::StoredJob;
use crate::storage::records::hash;

/// For what a new volume waits before it accepts a more crowded domain. Each stage also waits for the later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpreadStage {
    /// An agent whose offer is late, and whose domains have no volume.
    UnseenAgents,
    /// An agent that has a volume of the job, but fewer than others.
    KnownAgents,
    /// An agent that is deactivated or not connected.
    ClosedAgents,
    Nothing,
}

/// The end of each stage.
const STAGE_ENDS_MS: [(SpreadStage, u64); 3] = [
    (SpreadStage::UnseenAgents, 10_000),
    (SpreadStage::KnownAgents, 20_000),
    (SpreadStage::ClosedAgents, 120_000),
];

/// The wait of the instances of a service with `spread` that have no volumes yet.
#[derive(Default)]
pub(crate) struct Spread(Option<SpreadWait>);

struct SpreadWait {
    since_ms: u64,
    stage: SpreadStage,
    probe_at_ms: u64,
    /// Host and domains of each closed agent that meets the constraints.
    closed: Vec<(String, Vec<u64>)>,
}

/// Returns the agent's domain for each attribute of `spread`. Services also prefer distinct agents.
pub(crate) fn find_domains(
    spec: &JobSpec,
    agent: &str,
    host: &str,
    attributes: &[v1::Attribute],
) -> Vec<u64> {
    let value = |name| attribute_value(name, host, attributes).unwrap_or_default();
    let named = spec.spread.iter().map(|name| hash(&format!("{name}={}", value(name))));
    let mut domains: Vec<u64> = named.collect();
    if spec.kind == JobKind::Service || !spec.spread.is_empty() {
        domains.push(hash(agent));
    }
    domains
}

impl Spread {
    /// Returns for what the job's new volumes wait, if it spreads any.
    pub(crate) fn stage(&self) -> Option<SpreadStage> {
        self.0.as_ref().map(|wait| wait.stage)
    }

    /// Starts, advances or ends the wait. Returns whether it has entered a new stage.
    pub(super) fn advance(
        &mut self,
        job: &StoredJob,
        wanted: &[u32],
        context: &mut Context,
        deadlines: &mut Deadlines,
    ) -> bool {
        let spec = job.spec();
        let spreads_volumes = !spec.spread.is_empty() && !spec.task.persistent_volumes.is_empty();
        if !spreads_volumes || wanted.iter().all(|index| job.pins.contains_key(index)) {
            self.0 = None;
            return false;
        }

        // No offer can be late without a subscription.
        let now_ms = context.now_ms;
        let wait = self.0.get_or_insert_with(|| SpreadWait {
            since_ms: now_ms,
            stage: SpreadStage::UnseenAgents,
            probe_at_ms: 0,
            closed: Vec::new(),
        });
        let since_ms = wait.since_ms.max(context.subscribed_at_ms.unwrap_or(now_ms));
        let current = STAGE_ENDS_MS.into_iter().find(|(_, end_ms)| !deadlines.has_elapsed(since_ms, *end_ms));
        let stage = current.map_or(SpreadStage::Nothing, |(stage, _)| stage);

        if stage < SpreadStage::Nothing
            && context.subscribed_at_ms.is_some()
            && deadlines.is_due(wait.probe_at_ms)
        {
            send_probe(context, &job.name, None);
            wait.probe_at_ms = now_ms + PROBE_INTERVAL_MS;
            deadlines.add(wait.probe_at_ms);
        }
        std::mem::replace(&mut wait.stage, stage) != stage
    }

    pub(super) fn on_closed_agents(&mut self, job: &StoredJob, now_ms: u64, agents: &[agent_report::Agent]) {
        let spec = &job.specs[&job.record.version];
        let Some(wait) = &mut self.0 else { return };

        let mut closed = Vec::new();
        for agent in agents {
            if find_unmet_constraint(spec, agent.hostname(), &agent.attributes).is_none() {
                let domains = find_domains(spec, agent.id(), agent.hostname(), &agent.attributes);
                closed.push((agent.hostname().to_owned(), domains));
            }
        }

        // The offer of an agent that has returned must be given time to arrive.
        let has_returned = wait.closed.iter().any(|agent| !closed.contains(agent));
        if has_returned && wait.stage < SpreadStage::Nothing {
            wait.since_ms = now_ms;
        }
        wait.closed = closed;
    }

    /// Checks that a new volume need not wait for an agent in less crowded domains.
    pub(super) fn check(
        &self,
        job: &StoredJob,
        domains: &[u64],
        count_tasks: impl Fn(&[u64]) -> Vec<u32>,
    ) -> Result<(), Obstacle> {
        let Some(wait) = &self.0 else { return Ok(()) };
        let score = count_tasks(domains);
        let is_better = |other: &[u64]| other.len() == domains.len() && count_tasks(other) < score;

        let mut owners = job.owners.values();
        let may_open = || wait.closed.iter().any(|(_, other)| is_better(other));
        let may_improve = match wait.stage {
            SpreadStage::UnseenAgents => score.iter().any(|tasks| *tasks > 0),
            SpreadStage::KnownAgents => may_open() || owners.any(|owner| is_better(&owner.record.domains)),
            SpreadStage::ClosedAgents => may_open(),
            SpreadStage::Nothing => false,
        };
        if may_improve { Err(Obstacle::Spread) } else { Ok(()) }
    }

    /// Names an agent for which new volumes may be waiting.
    pub(crate) fn explain(&self) -> Option<String> {
        let wait = self.0.as_ref().filter(|wait| wait.stage < SpreadStage::Nothing)?;
        let (host, _) = wait.closed.first()?;
        Some(format!("`spread` waits for {host}, which is deactivated or not connected"))
    }
}

/// Reports that a new instance of a service with `spread` has its volumes on the agent of another.
pub(super) fn log_shared_agent(job: &mut StoredJob, now_ms: u64, index: u32) {
    let Some(pin) = job.pins.get(&index) else { return };
    let neighbor =
        job.pins.iter().find(|(other, other_pin)| **other != index && other_pin.agent == pin.agent);
    if let Some((other, _)) = neighbor
        && !job.spec().spread.is_empty()
    {
        let message = format!(
            "instances {other} and {index} both have their volumes on {}, because no other agent had room; \
             max_per_agent = 1 forbids that",
            pin.host
        );
        job.log(now_ms, &message);
    }
}
