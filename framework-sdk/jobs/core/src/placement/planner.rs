//! The planner: chooses an agent and resources for each waiting task of a job.
//!
//! It works on copies of the offers, so a gang gets all of its assignments or none.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};

use tepui_proto::resources::Resources;
use tepui_proto::v1;

use super::owner::allot_reservation;
use super::spread::find_domains;
use crate::context::Context;
use crate::job::Job;
use crate::obstacle::Obstacle;
use crate::offers::{AgentOffer, OfferPool, select_resources};
use crate::spec::JobSpec;
use crate::storage::records::ReservationRecord;
use crate::volumes::format_volume_id;

pub(super) struct Assignment {
    pub(super) agent: String,
    /// Of a service. A batch run's indexes are taken at the commit.
    pub(super) index: Option<u32>,
    /// The number of the prepared launch that comes with a batch run's index, if any.
    pub(super) prepared: Option<u64>,
    pub(super) domains: Vec<u64>,
    pub(super) allotment: Allotment,
}

/// What one task takes from an offer.
pub(crate) struct Allotment {
    pub(super) resources: Resources,
    /// In the order of their names.
    pub(super) ports: Vec<u16>,
    /// The last port that got a new number.
    pub(super) last_new_port: Option<u16>,
    /// Of an instance with volumes, as it is after the operations.
    pub(crate) reservation: Option<Box<ReservationRecord>>,
    pub(crate) operations: Vec<v1::offer::Operation>,
}

pub(super) struct Planner<'a> {
    job: &'a Job,
    version: u64,
    spec: &'a JobSpec,
    context: &'a Context,
    pool: &'a OfferPool,
    /// What the assignments leave of the offers that they use.
    pub(super) remaining: BTreeMap<String, Resources>,
    tasks_by_agent: BTreeMap<&'a str, u32>,
    tasks_by_domain: BTreeMap<u64, u32>,
    /// Hosts on which an assignment has the job's fixed ports.
    fixed_hosts: BTreeSet<&'a str>,
    pub(super) next_port: u16,
    pub(super) assignments: Vec<Assignment>,
    pub(super) rejections: BTreeMap<Obstacle, &'a str>,
}

/// Returns the rejection of an agent that does not meet a constraint.
pub(super) fn find_unmet_constraint(
    spec: &JobSpec,
    host: &str,
    attributes: &[v1::Attribute],
) -> Option<Obstacle> {
    let unmet = spec.task.constraints.iter().find(|constraint| !constraint.matches(host, attributes))?;
    Some(Obstacle::Constraint(unmet.to_string()))
}

pub(crate) fn check_constraints(spec: &JobSpec, offer: &AgentOffer) -> Result<(), Obstacle> {
    match find_unmet_constraint(spec, &offer.host, &offer.attributes) {
        Some(rejection) => Err(rejection),
        None if offer.unavailable => Err(Obstacle::Maintenance),
        None => Ok(()),
    }
}

impl<'a> Planner<'a> {
    pub(super) fn new(job: &'a Job, version: u64, context: &'a Context, pool: &'a OfferPool) -> Self {
        let spec: &JobSpec = &job.stored.specs[&version];
        let mut tasks_by_agent = BTreeMap::new();
        let mut tasks_by_domain = BTreeMap::new();
        if !spec.task.persistent_volumes.is_empty() {
            // Volumes stay where they are, whatever becomes of their tasks.
            for agent in
                job.stored.pins.values().map(|pin| pin.agent.as_str()).chain(job.transfers.target_agents())
            {
                *tasks_by_agent.entry(agent).or_default() += 1;
            }
            for domain in job.stored.owners.values().flat_map(|owner| &owner.record.domains) {
                *tasks_by_domain.entry(*domain).or_default() += 1;
            }
        } else if job.stored.is_service() || !spec.spread.is_empty() || spec.max_per_agent.is_some() {
            for task in job.stored.tasks.values().filter(|task| !task.is_last_resort).map(|task| &task.record)
            {
                *tasks_by_agent.entry(task.agent.as_str()).or_default() += 1;
                // Only tasks that stay count, so that the spread is even after a rollout.
                if task.stop.is_none()
                    && (!job.stored.is_service() || job.stored.is_current(task))
                    && !context.is_draining(&task.agent)
                {
                    for domain in &task.domains {
                        *tasks_by_domain.entry(*domain).or_default() += 1;
                    }
                }
            }
        }

        Self {
            job,
            version,
            spec,
            context,
            pool,
            remaining: BTreeMap::new(),
            tasks_by_agent,
            tasks_by_domain,
            fixed_hosts: BTreeSet::new(),
            next_port: context.next_port,
            assignments: Vec::new(),
            rejections: BTreeMap::new(),
        }
    }

    /// Makes up to `limit` assignments. With directed offers, they are all for the demand that is named.
    pub(super) fn plan(&mut self, limit: usize, demand: Option<&str>) {
        let job = self.job;
        let pool = self.pool;

        // A pinned instance has only one agent to try.
        let mut unpinned = Vec::new();
        let version = self.version;
        let is_meant = |index: u32| {
            job.service.vacancies.version_to_start(&job.stored, index) == version
                && demand.is_none_or(|name| job.stored.demand_name(Some(index), "") == name)
        };
        for index in job.service.wanted.iter().filter(|index| is_meant(**index)) {
            match job.stored.pins.get(index) {
                Some(pin) if self.assignments.len() < limit => _ = self.assign(&pin.agent, Some(*index)),
                Some(_) => {}
                None => unpinned.push(*index),
            }
        }

        // Offers that did not fit before are skipped, except by a gang, which needs all of them at once.
        let seen = if self.spec.gang || demand.is_some() { 0 } else { job.demand.seen_generation };
        let agents =
            pool.agents.iter().filter(|(_, offer)| offer.generation > seen).map(|(agent, _)| agent.as_str());

        if self.spec.per_agent {
            if version == job.stored.record.version {
                self.assign_to_each(agents, limit);
            }
        } else if job.stored.is_service() {
            let mut others = Vec::new();
            for index in unpinned {
                match job.placement.failures.list(job.stored.record.version, index) {
                    Some(failed) => self.assign_after_failures(agents.clone(), index, failed, limit),
                    None => others.push(Some(index)),
                }
            }
            self.assign_by_score(agents, others, limit);
        } else {
            self.assign_by_score(agents, vec![None; limit.min(job.demand.tasks as usize)], limit);
        }
    }

    /// Gives each agent that has no instance the lowest unused index.
    fn assign_to_each(&mut self, agents: impl Iterator<Item = &'a str>, limit: usize) {
        let job = self.job;
        let covered: BTreeSet<&str> = job.stored.pins.values().map(|pin| pin.agent.as_str()).collect();

        let mut indexes = (0..).filter(|index| !job.stored.pins.contains_key(index));
        let mut index = indexes.next();
        for agent in agents.filter(|agent| !covered.contains(agent)) {
            if self.assignments.len() < limit && self.assign(agent, index) {
                index = indexes.next();
            }
        }
    }

    /// Gives each task the agent whose domains have the fewest tasks. An agent that rejects one is not tried again.
    fn assign_by_score(
        &mut self,
        agents: impl Iterator<Item = &'a str>,
        unpinned: Vec<Option<u32>>,
        limit: usize,
    ) {
        // Scores only rise, so a stale one is corrected when it reaches the top.
        let mut candidates: BinaryHeap<_> = agents.map(|agent| Reverse((self.score(agent), agent))).collect();
        for index in unpinned.into_iter().take(limit - self.assignments.len()) {
            while let Some(Reverse((queued_score, agent))) = candidates.pop() {
                let score = self.score(agent);
                if score != queued_score {
                    candidates.push(Reverse((score, agent)));
                } else if self.assign(agent, index) {
                    candidates.push(Reverse((score, agent)));
                    break;
                }
            }
        }
    }

    /// Prefers the agents on which the index has not failed, and then those on which it failed longest ago.
    fn assign_after_failures(
        &mut self,
        agents: impl Iterator<Item = &'a str>,
        index: u32,
        failed: &VecDeque<String>,
        limit: usize,
    ) {
        let mut candidates: Vec<&'a str> = agents.collect();
        candidates
            .sort_by_cached_key(|agent| (failed.iter().position(|other| other == agent), self.score(agent)));
        for agent in candidates {
            if self.assignments.len() >= limit || self.assign(agent, Some(index)) {
                return;
            }
        }
    }

    fn score(&self, agent: &str) -> Vec<u32> {
        let offer = &self.pool.agents[agent];
        self.count_tasks(&find_domains(self.spec, agent, &offer.host, &offer.attributes))
    }

    fn count_tasks(&self, domains: &[u64]) -> Vec<u32> {
        domains.iter().map(|domain| self.tasks_by_domain.get(domain).copied().unwrap_or(0)).collect()
    }

    fn assign(&mut self, agent: &'a str, index: Option<u32>) -> bool {
        if index.is_some_and(|index| self.job.placement.volume_search.may_adopt(&self.job.stored, index)) {
            return false;
        }

        let Some(offer) = self.pool.agents.get(agent) else { return false };
        let Err(reason) = self.try_assign(agent, offer, index) else { return true };
        self.rejections.insert(reason, &offer.host);
        false
    }

    /// Assigns one task to an agent, or returns why the agent does not suit it.
    /// `index` is `Some` for every service instance, pinned or not. A batch task gets its index at launch.
    fn try_assign(
        &mut self,
        agent: &'a str,
        offer: &'a AgentOffer,
        index: Option<u32>,
    ) -> Result<(), Obstacle> {
        let spec = self.spec;
        let pinned = index.filter(|index| self.job.stored.pins.contains_key(index));
        let is_owner = pinned.is_some() && !spec.task.persistent_volumes.is_empty();

        check_constraints(spec, offer)?;
        if self.context.is_draining(agent) {
            return Err(Obstacle::Draining);
        }
        if !is_owner {
            self.check_admission(agent, offer)?;
        }

        let domains = find_domains(spec, agent, &offer.host, &offer.attributes);
        let mut free = self.remaining.get(agent).unwrap_or(&offer.free).clone();
        let allotment = match index {
            Some(index) if !spec.task.persistent_volumes.is_empty() => {
                self.allot_to_owner(index, &mut free)?
            }
            _ => self.allot(&mut free)?,
        };

        if !spec.task.fixed_ports.is_empty() {
            self.check_fixed_ports(agent, &offer.host, pinned)?;
        }
        if pinned.is_none() {
            self.job.placement.spread.check(&self.job.stored, &domains, |other| self.count_tasks(other))?;
        }

        // The plan changes only now that nothing can fail.
        self.remaining.insert(agent.to_owned(), free);
        if !is_owner {
            *self.tasks_by_agent.entry(agent).or_default() += 1;
            for domain in &domains {
                *self.tasks_by_domain.entry(*domain).or_default() += 1;
            }
        }
        if !spec.task.fixed_ports.is_empty() {
            self.fixed_hosts.insert(&offer.host);
        }
        self.next_port = allotment.last_new_port.map_or(self.next_port, |port| port.wrapping_add(1));
        self.assignments.push(Assignment {
            agent: agent.to_owned(),
            index,
            prepared: None,
            domains,
            allotment,
        });
        Ok(())
    }

    /// Checks that the agent may take one more task of the job.
    fn check_admission(&self, agent: &str, offer: &AgentOffer) -> Result<(), Obstacle> {
        let tasks = || self.tasks_by_agent.get(agent).copied().unwrap_or(0);
        if self.spec.max_per_agent.is_some_and(|max| tasks() >= max) {
            let mut pins = self.job.stored.pins.iter();
            let dormant =
                pins.find(|(index, pin)| pin.agent == agent && **index >= self.job.stored.record.count);
            return Err(match dormant {
                Some((index, _)) if !self.spec.per_agent => Obstacle::DormantVolumes(*index),
                _ => Obstacle::MaxPerAgent,
            });
        }

        if let Some(claim) = &offer.claim
            && self.job.demand.key.as_ref().is_some_and(|key| claim.blocks(key))
        {
            let (.., owner) = &claim.owner;
            return Err(Obstacle::Claimed(owner.clone()));
        }
        Ok(())
    }

    fn check_fixed_ports(&self, agent: &str, host: &str, pinned: Option<u32>) -> Result<(), Obstacle> {
        let mut ports = self.spec.task.fixed_ports.values().copied();
        self.job.placement.ports.check(&self.job.stored, self.context, ports.clone(), agent, host, pinned)?;
        match ports.next() {
            Some(port) if self.fixed_hosts.contains(host) => {
                Err(Obstacle::PortTaken { port, job: self.job.stored.name.clone() })
            }
            _ => Ok(()),
        }
    }

    fn allot(&self, free: &mut Resources) -> Result<Allotment, Obstacle> {
        let task = &self.spec.task;
        let (resources, ports) = select_resources(task, free, self.next_port)?;
        *free = free.saturating_sub(&resources);

        let last_dynamic =
            task.ports.iter().zip(&ports).rfind(|(name, _)| !task.fixed_ports.contains_key(*name));
        let last_new_port = last_dynamic.map(|(_, port)| *port);
        Ok(Allotment { resources, ports, last_new_port, reservation: None, operations: Vec::new() })
    }

    fn allot_to_owner(&self, index: u32, free: &mut Resources) -> Result<Allotment, Obstacle> {
        let config = &self.context.config;
        let record = match self.job.stored.owners.get(&index) {
            Some(owner) => owner.record.clone(),
            None => {
                let launch = self.context.record.last_launch + self.assignments.len() as u64;
                let volume_id = format_volume_id(self.context, &self.job.stored.name, index, launch);
                ReservationRecord { volume_id, ..Default::default() }
            }
        };

        let may_create = self.job.stored.pins.get(&index).is_none_or(|pin| !pin.created);
        allot_reservation(record, &self.spec.task, config, may_create, free, self.next_port)
    }
}
