//! Successors: where the replacement of a running instance can start, which is settled before the instance is stopped.
//!
//! Each question opens an *inquiry*, which lasts while the rollout repeats it. The inquiry collects findings about the
//! agent from offers and probes. For an owner, it also reserves what the successor needs beyond its predecessor.

use std::collections::BTreeMap;

use tepui_jobs_status::WaitingCause;
use tepui_proto::resources::{Ranges, Resources};
use tepui_proto::tepui::sharing::agent_report;
use tepui_proto::v1;

use super::need::{Need, measure_footprint, name_dynamic_ports, to_ranges};
use super::planner::find_unmet_constraint;
use super::probes::{PROBE_INTERVAL_MS, send_probe};
use super::upkeep::OfferScope;
use crate::context::{Context, Deadlines};
use crate::job::{Job, WaitingReason};
use crate::offers::OfferPool;
use crate::service::is_pinned;
use crate::spec::JobSpec;
use crate::storage::records::{RecordId, TaskRecord};

/// How long a finding in favor of a stop counts.
const FINDING_TTL_MS: u64 = 5_000;
/// How long a successor with fixed ports looks for another host, before it takes its predecessor's place.
const SEARCH_MS: u64 = 1_200;
/// An inquiry that has no result after this long counts as an obstacle.
const CHECK_TIMEOUT_MS: u64 = 5_000;

/// How an instance can be replaced by one of the current version.
pub(crate) enum Successor {
    /// The successor can start while its predecessor runs.
    Beside,
    /// The successor needs its predecessor's place, and fits there.
    AfterStop,
    /// The predecessor must keep running.
    Blocked(WaitingReason),
}

/// What is known about one condition for a successor in its predecessor's place.
#[derive(Clone, Default, PartialEq)]
enum Finding {
    #[default]
    Unknown,
    Met {
        at_ms: u64,
    },
    /// The agent does not meet a constraint.
    Excluded(String),
    Obstacle(String),
}

impl Finding {
    /// Returns the first of two findings that speaks against a stop. An obstacle says more than a lack of knowledge.
    fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Met { .. }, other) | (Self::Unknown, other @ (Self::Excluded(_) | Self::Obstacle(_))) => {
                other
            }
            (first, _) => first,
        }
    }

    fn of_agent(spec: &JobSpec, host: &str, attributes: &[v1::Attribute], at_ms: u64) -> Self {
        find_unmet_constraint(spec, host, attributes).map_or(Self::Met { at_ms }, Self::Excluded)
    }

    /// Forgets a favorable finding that is too old, and returns whether it did.
    fn expire(&mut self, context: &Context) -> bool {
        let Self::Met { at_ms } = *self else { return false };
        let is_recent = (at_ms..at_ms + FINDING_TTL_MS).contains(&context.now_ms);
        let has_expired = !is_recent || context.subscribed_at_ms.is_none_or(|since_ms| since_ms > at_ms);
        if has_expired {
            *self = Self::Unknown;
        }
        has_expired
    }
}

/// The question whether the current version fits in the place of one task.
#[derive(Default)]
pub(super) struct Inquiry {
    launch: u64,
    version: u64,
    since_ms: u64,
    /// The rollout has repeated the question since the job was last advanced.
    is_asked: bool,
    probe_at_ms: u64,
    agent: Finding,
    room: Finding,
    /// Absent until a probe has had a response.
    taken_ports: Option<Ranges>,
}

/// Returns whether a successor may need its predecessor's place.
pub(crate) fn may_stop_first(spec: &JobSpec) -> bool {
    is_pinned(spec) || spec.max_per_agent.is_some() || !spec.task.fixed_ports.is_empty()
}

impl Job {
    /// Returns how the task with this launch number can be replaced. It must be called in each advance of the job for
    /// as long as the response matters.
    pub(crate) fn plan_successor(
        &mut self,
        context: &mut Context,
        launch: u64,
        deadlines: &mut Deadlines,
    ) -> Successor {
        if !may_stop_first(self.spec()) {
            return Successor::Beside;
        }
        let Some(since_ms) = self.renew_inquiry(context, launch, deadlines) else {
            return Successor::Blocked(WaitingReason::other("the instance has ended"));
        };

        let spec = self.spec();
        let task = &self.tasks[&launch].record;
        let finding = self.judge(context, task);
        let is_early =
            !deadlines.has_elapsed(since_ms, if is_pinned(spec) { CHECK_TIMEOUT_MS } else { SEARCH_MS });
        let checking = || {
            let text =
                format!("checking that the successor of instance {} fits on {}", task.index, task.host);
            Successor::Blocked(WaitingReason::new(WaitingCause::Checking, text))
        };

        // Waiting for room elsewhere stops nothing, so it is the fallback of an instance that can move.
        if !is_pinned(spec) {
            return match finding {
                // A successor has run on another host and failed, which is no reason to stop its predecessor.
                _ if self.service.backoffs.contains_key(&task.index) => Successor::Beside,
                _ if is_early && !spec.task.fixed_ports.is_empty() => Successor::Beside,
                Finding::Met { .. } => Successor::AfterStop,
                Finding::Unknown if is_early => checking(),
                _ => Successor::Beside,
            };
        }

        match finding {
            Finding::Met { .. } => Successor::AfterStop,
            Finding::Excluded(_) if self.may_vacate_excluded_agents() => Successor::AfterStop,
            Finding::Unknown if is_early => checking(),
            finding => Successor::Blocked(WaitingReason::other(describe_obstacle(task, &finding))),
        }
    }

    /// Returns whether a service on each agent may leave those that its constraints exclude. A constraint that leaves
    /// it no agent at all is taken for a mistake.
    fn may_vacate_excluded_agents(&self) -> bool {
        let mut ready = self.tasks.values().filter(|task| task.is_listed());
        self.spec().task.persistent_volumes.is_empty()
            && ready.any(|task| task.record.version == self.record.version)
    }

    /// Opens or continues the inquiry about a task, and returns when it was opened.
    fn renew_inquiry(
        &mut self,
        context: &mut Context,
        launch: u64,
        deadlines: &mut Deadlines,
    ) -> Option<u64> {
        let task = &self.tasks.get(&launch)?.record;
        let version = self.record.version;
        let state = &mut self.placement;

        let inquiry = state.inquiries.entry(task.index).or_default();
        if inquiry.launch != launch || inquiry.version != version {
            *inquiry = Inquiry { launch, version, since_ms: context.now_ms, ..Inquiry::default() };
            state.needs_offers = true;
        }
        inquiry.is_asked = true;
        state.needs_offers |= inquiry.agent.expire(context);
        state.needs_offers |= inquiry.room.expire(context);

        // The wall clock may have been set back.
        inquiry.probe_at_ms = inquiry.probe_at_ms.min(context.now_ms + PROBE_INTERVAL_MS);
        if context.subscribed_at_ms.is_some() && deadlines.is_due(inquiry.probe_at_ms) {
            send_probe(context, &self.name, Some((task.index, &task.agent)));
            inquiry.probe_at_ms = context.now_ms + PROBE_INTERVAL_MS;
            deadlines.add(inquiry.probe_at_ms);
        }
        Some(inquiry.since_ms)
    }

    /// Closes the inquiries that the rollout has not repeated.
    pub(super) fn close_inquiries(&mut self) {
        self.placement.inquiries.retain(|_, inquiry| std::mem::take(&mut inquiry.is_asked));
    }

    /// Returns what the successor of a task needs beyond what that leaves.
    fn find_additional_need(&self, task: &TaskRecord) -> Need {
        let old = &self.specs[&task.version].task;
        let mut need = match self.placement.owners.get(&task.index) {
            Some(owner) => owner.need(&self.spec().task),
            None => Need::new(&self.spec().task, &name_dynamic_ports(old, &task.ports)),
        };
        need.take(&measure_footprint(old, &task.ports));
        need
    }

    /// Returns the reserved resources that a task does not use, and what its successor lacks beyond them.
    fn split_additional_need(&self, task: &TaskRecord) -> (Resources, Need) {
        let mut need = self.find_additional_need(task);
        let spare = self.placement.owners.get(&task.index).map(|owner| owner.spare(Some(task)));
        let spare = spare.unwrap_or_default();
        need.take(&spare);
        (spare, need)
    }

    /// Returns the tasks whose successors have yet to find room on their agents, as [`Self::split_additional_need`].
    pub(crate) fn list_additional_needs(&self, context: &Context) -> Vec<(&TaskRecord, Resources, Need)> {
        let mut needs = Vec::new();
        for inquiry in self.placement.inquiries.values() {
            let Some(task) = self.tasks.get(&inquiry.launch).map(|task| &task.record) else { continue };
            let is_allowed =
                matches!(self.judge_agent(context, task), Finding::Met { .. } | Finding::Unknown);
            if is_allowed && !self.find_additional_need(task).is_empty() {
                let (reserved, lacking) = self.split_additional_need(task);
                needs.push((task, reserved, lacking));
            }
        }
        needs
    }

    fn judge(&self, context: &Context, task: &TaskRecord) -> Finding {
        let agent = self.judge_agent(context, task);
        match self.placement.inquiries.get(&task.index) {
            Some(inquiry) if !self.find_additional_need(task).is_empty() => agent.and(inquiry.room.clone()),
            _ => agent,
        }
    }

    /// Judges every condition but room.
    fn judge_agent(&self, context: &Context, task: &TaskRecord) -> Finding {
        let Some(inquiry) = self.placement.inquiries.get(&task.index) else { return Finding::Unknown };
        if context.is_closed(&task.agent) {
            return Finding::Obstacle("the agent is draining, or its maintenance is due".to_owned());
        }

        // A pinned instance cannot move to obey a lower limit.
        let spec = self.spec();
        let on_agent = self
            .tasks
            .values()
            .filter(|other| other.record.agent == task.agent && other.record.stop.is_none());
        if !is_pinned(spec) && spec.max_per_agent.is_some_and(|max| on_agent.count() > max as usize) {
            return Finding::Obstacle("max_per_agent is reached".to_owned());
        }

        let (_, lacking) = self.split_additional_need(task);
        if let Err(reason) =
            self.check_fixed_ports(context, lacking.fixed_ports(), &task.agent, &task.host, Some(task.index))
        {
            return Finding::Obstacle(reason);
        }

        let ports = match &inquiry.taken_ports {
            None if lacking.fixed_ports().next().is_some() => Finding::Unknown,
            None => Finding::Met { at_ms: context.now_ms },
            Some(taken) => match lacking.fixed_ports().find(|port| taken.contains(&to_ranges([*port]))) {
                Some(port) => Finding::Obstacle(format!("fixed port {port} is taken")),
                None => Finding::Met { at_ms: context.now_ms },
            },
        };
        inquiry.agent.clone().and(ports)
    }

    /// Takes in the response to a probe. Masters of an earlier release report no agent.
    pub(super) fn on_agent_report(
        &mut self,
        context: &Context,
        index: u32,
        report: Option<&agent_report::Agent>,
    ) {
        let Some(launch) = self.placement.inquiries.get(&index).map(|inquiry| inquiry.launch) else { return };
        let Some(task) = self.tasks.get(&launch).map(|task| &task.record) else { return };
        if report.is_some_and(|report| report.id() != task.agent) {
            return;
        }

        let was_allowed = matches!(self.judge_agent(context, task), Finding::Met { .. });
        let finding = report.map(|report| match report.offerable() {
            true => Finding::of_agent(self.spec(), report.hostname(), &report.attributes, context.now_ms),
            false => Finding::Obstacle("the agent is deactivated or not connected".to_owned()),
        });
        let taken = report.iter().flat_map(|report| &report.taken_ports).flat_map(|ports| &ports.range);
        let taken = Ranges::new(taken.map(|range| (range.begin(), range.end())));

        if let Some(inquiry) = self.placement.inquiries.get_mut(&index) {
            inquiry.taken_ports = Some(taken);
            if let Some(finding) = finding {
                inquiry.agent = finding;
            }
        }

        // Nothing was reserved from the offers that came before.
        let is_allowed = matches!(self.judge_agent(context, task), Finding::Met { .. });
        self.placement.needs_offers |=
            is_allowed && !was_allowed && !self.find_additional_need(task).is_empty();
    }

    /// Updates the inquiries whose agents have an offer.
    pub(super) fn review_inquiries(
        &mut self,
        context: &mut Context,
        pool: &mut OfferPool,
        scope: OfferScope<'_>,
    ) {
        // What the successors without a reservation count on, by agent.
        let mut promised: BTreeMap<String, Resources> = BTreeMap::new();

        let launches: Vec<u64> = self.placement.inquiries.values().map(|inquiry| inquiry.launch).collect();
        for launch in launches {
            let Some(task) = self.tasks.get(&launch).map(|task| &task.record) else { continue };
            let index = task.index;
            let Some(offer) = pool.agents.get_mut(&task.agent) else { continue };
            if matches!(scope, OfferScope::Directed(name) if name != self.name_instance_demand(index)) {
                continue;
            }

            let spec = &self.specs[&self.record.version];
            if let Some(inquiry) = self.placement.inquiries.get_mut(&index) {
                inquiry.agent = Finding::of_agent(spec, &offer.host, &offer.attributes, context.now_ms);
            }

            let met = Finding::Met { at_ms: context.now_ms };
            let mut lacking = self.find_additional_need(task);
            let is_allowed = matches!(self.judge_agent(context, task), Finding::Met { .. });
            let room = match self.placement.owners.get_mut(&index) {
                _ if !is_allowed => Finding::Unknown,
                Some(owner) => {
                    let before = owner.record.clone();
                    let room = owner
                        .observe(Some(task), offer, scope == OfferScope::Ordinary, context.now_ms)
                        .map(|spare| {
                            lacking.take(&spare);
                            match owner.acquire(context, &spec.task, &lacking, offer) {
                                // A later offer shows whether the masters have made the reservation.
                                Ok(true) => Finding::Unknown,
                                Ok(false) => met,
                                Err(reason) => Finding::Obstacle(reason),
                            }
                        });
                    if owner.record != before {
                        self.unsaved.insert(RecordId::Reservation { index });
                    }
                    room.unwrap_or_default()
                }
                None => {
                    let promised = promised
                        .entry(task.agent.clone())
                        .or_insert_with(|| self.sum_pending_needs(&task.agent, &context.config.role));
                    match lacking.select(&spec.task, &offer.free.saturating_sub(promised), context.next_port)
                    {
                        Ok(selection) => {
                            *promised += &selection.total();
                            met
                        }
                        Err(reason) => Finding::Obstacle(reason),
                    }
                }
            };

            if let Some(inquiry) = self.placement.inquiries.get_mut(&index) {
                inquiry.room = room;
            }
            self.publish_fixed_ports(context);
        }
    }

    /// Returns how much of an agent's free resources may go to the successors of tasks that are already stopped.
    fn sum_pending_needs(&self, agent: &str, role: &str) -> Resources {
        let mut pending = self.desired_indexes();
        let mut slots = self.spec().max_per_agent.unwrap_or(0);
        let mut leaving = Resources::new();
        for task in self.tasks.values().map(|task| &task.record) {
            if task.stop.is_none() {
                pending.remove(&task.index);
            }
            match task.stop {
                _ if task.agent != agent => {}
                None => slots = slots.saturating_sub(1),
                Some(_) => leaving += &Resources::from_scalars(self.specs[&task.version].task.scalars()),
            }
        }

        let need = Resources::from_scalars(self.spec().task.scalars());
        let needs: Resources = std::iter::repeat_n(&need, pending.len().min(slots as usize)).sum();
        needs.saturating_sub(&leaving).allocate(role)
    }

    /// Returns what is known to keep a pinned instance's successor of this spec from its place. Room and constraints
    /// are known only while that spec is being rolled out.
    pub(crate) fn predict_obstacle(&self, context: &Context, spec: &JobSpec) -> Option<String> {
        let tasks = self.tasks.values().map(|task| &task.record).filter(|task| task.stop.is_none());
        let mut replaced = tasks.filter(|task| {
            let is_kept = spec.per_agent || task.index < spec.count;
            is_pinned(spec) && is_kept && self.specs[&task.version].task != spec.task
        });

        replaced.find_map(|task| {
            let ports = spec.task.fixed_ports.values().copied();
            let finding =
                if self.spec().task == spec.task { self.judge(context, task) } else { Finding::Unknown };
            let obstacle = match finding {
                Finding::Excluded(reason) | Finding::Obstacle(reason) => reason,
                Finding::Unknown | Finding::Met { .. } => {
                    self.check_fixed_ports(context, ports, &task.agent, &task.host, Some(task.index)).err()?
                }
            };
            Some(format!(
                "the successor of instance {} cannot start on {}: {obstacle}",
                task.index, task.host
            ))
        })
    }

    /// Returns why an instance that waits for room elsewhere is not replaced where it runs.
    pub(super) fn explain_inquiries(&self, context: &Context) -> Option<String> {
        self.placement.inquiries.values().find_map(|inquiry| {
            let task = &self.tasks.get(&inquiry.launch)?.record;
            let finding = self.judge(context, task);
            matches!(finding, Finding::Excluded(_) | Finding::Obstacle(_)).then(|| {
                format!(
                    "instance {} keeps running, because {}",
                    task.index,
                    describe_obstacle(task, &finding)
                )
            })
        })
    }
}

fn describe_obstacle(task: &TaskRecord, finding: &Finding) -> String {
    let obstacle = match finding {
        Finding::Excluded(reason) | Finding::Obstacle(reason) => reason,
        Finding::Unknown | Finding::Met { .. } => {
            "no offers: the agent is full or unavailable, or the role is at its quota"
        }
    };
    format!("its successor could not be placed on {}: {obstacle}", task.host)
}
