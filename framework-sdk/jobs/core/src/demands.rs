//! Demands: tells the masters what the waiting jobs need, and how their tasks may be planned around.
//!
//! | Demand | Tasks |
//! |---|---|
//! | `JOB` | Those that may run on any suitable agent |
//! | `JOB.INDEX` | An instance that is pinned to its agent, or what a successor needs beyond its predecessor |
//! | `JOB.AGENT` | The first instance of a `per_agent` service on an agent that had no room for it |

use std::collections::{BTreeMap, BTreeSet};

use tepui_proto::resources::{Millis, Resources};
use tepui_proto::sharing::{MAX_DEMANDS, TaskTraits, Workload};
use tepui_proto::tepui::sharing;
use tepui_proto::v1;

use crate::calls;
use crate::context::{Context, Deadlines};
use crate::job::Job;
use crate::offers::Reliance;
use crate::placement::{Need, SpreadStage, may_stop_first};
use crate::spec::{JobKind, JobSpec};
use crate::storage::store::LAUNCH_LIMIT_PERCENT;

/// Changes within this time share one `REQUEST`.
const REQUEST_INTERVAL_MS: u64 = 200;
/// A `per_agent` service leaves the rest of the list to other jobs.
const MAX_UNCOVERED_AGENTS: usize = 16;
const MAX_EXCLUDED_AGENTS: usize = 1_000;
/// The masters ignore a demand with a longer constraint.
const MAX_CONSTRAINT_BYTES: usize = 1_024;

/// The demands that the masters have been told of during this subscription.
#[derive(Default)]
pub(crate) struct StatedDemands {
    /// The latest list, without waiting times. Absent if the masters may have another.
    requests: Option<Vec<v1::Request>>,
    /// The list may have changed since it was built.
    is_stale: bool,
    /// The masters rejected the list, so it brings no offers.
    is_refused: bool,
    /// What the list leaves to ordinary offers.
    omitted: Reliance,
    has_gang: bool,
    /// Nothing is launched while the store is full, so the masters must not make room.
    was_store_full: bool,
    built_at_ms: u64,
    /// When an agent that the list names is forgotten.
    expires_at_ms: Option<u64>,
    pub(crate) deadline_ms: Option<u64>,
}

impl StatedDemands {
    /// Has the list built again, and sent if it differs.
    pub(crate) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Has the list sent again, even if it is the same.
    pub(crate) fn repeat(&mut self) {
        self.requests = None;
    }

    pub(crate) fn on_refused(&mut self) {
        self.is_refused = true;
    }

    /// Returns what the waiting jobs need from ordinary offers.
    pub(crate) fn reliance(&self, masters_direct: bool) -> Reliance {
        if masters_direct && !self.is_refused {
            self.omitted
        } else if self.has_gang {
            Reliance::AllAtOnce
        } else {
            Reliance::OneByOne
        }
    }

    /// Sends the demands of the jobs in `queue` if that is due. It must follow the calls that accept offers.
    pub(crate) fn update<'a>(&mut self, context: &mut Context, queue: impl Iterator<Item = &'a Job>) {
        let now_ms = context.now_ms;
        let mut deadlines = Deadlines::new(now_ms);
        // The wall clock may have been set back.
        self.built_at_ms = self.built_at_ms.min(now_ms);

        let is_store_full = context.store.used_percent() >= LAUNCH_LIMIT_PERCENT;
        self.is_stale |= std::mem::replace(&mut self.was_store_full, is_store_full) != is_store_full;

        let has_expired = self.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        let may_differ = self.is_stale || has_expired || self.requests.is_none();
        if may_differ && deadlines.has_elapsed(self.built_at_ms, REQUEST_INTERVAL_MS) {
            self.rebuild(context, queue);
        }

        if let Some(at_ms) = self.expires_at_ms.filter(|at_ms| *at_ms > now_ms) {
            deadlines.add(at_ms);
        }
        self.deadline_ms = deadlines.next_ms;
    }

    fn rebuild<'a>(&mut self, context: &mut Context, queue: impl Iterator<Item = &'a Job>) {
        let mut list = DemandList::new(context);
        self.omitted = Reliance::Nothing;
        self.has_gang = false;

        // The list is bounded, and a service that replaces a lost instance must be on it.
        let mut jobs: Vec<&Job> = queue.collect();
        jobs.sort_by_key(|job| (job.stored.spec().kind != JobKind::Service, job.stored.spec().per_agent));
        for job in jobs {
            let is_gang = job.spec_to_place().gang;
            self.has_gang |= is_gang;
            if self.was_store_full || !list.add_job(job) {
                let reliance = if is_gang { Reliance::AllAtOnce } else { Reliance::OneByOne };
                self.omitted = self.omitted.max(reliance);
            }
        }

        let DemandList { requests, waited_ms, expiries, .. } = list;
        self.is_stale = false;
        self.built_at_ms = context.now_ms;
        self.expires_at_ms = if requests.is_empty() { None } else { expiries.next_ms };
        if self.requests.as_ref() == Some(&requests) {
            return;
        }

        let mut timed = requests.clone();
        for (request, waited_ms) in timed.iter_mut().zip(waited_ms) {
            request.tepui_demand.get_or_insert_default().waited_ms = Some(waited_ms);
        }
        context.outbox.effects.push(calls::request(timed));
        self.requests = Some(requests);
        self.is_refused = false;
    }
}

struct DemandList<'a> {
    context: &'a Context,
    /// Agents on which no job places tasks.
    closed: BTreeSet<&'a str>,
    requests: Vec<v1::Request>,
    /// Of each request.
    waited_ms: Vec<u64>,
    expiries: Deadlines,
}

impl<'a> DemandList<'a> {
    fn new(context: &'a Context) -> Self {
        let mut expiries = Deadlines::new(context.now_ms);
        let mut closed = BTreeSet::new();
        for (agent, until_ms) in context.draining.iter().chain(&context.unavailable) {
            if !expiries.is_due(*until_ms) {
                closed.insert(agent.as_str());
            }
        }

        Self { context, closed, requests: Vec::new(), waited_ms: Vec::new(), expiries }
    }

    /// Adds a job's demands. Returns whether they cover all that the job wants from offers.
    fn add_job(&mut self, job: &Job) -> bool {
        if job.stored.record.purge || self.requests.len() >= MAX_DEMANDS {
            return false;
        }

        let spec = job.spec_to_place();
        if spec.task.constraints.iter().any(|constraint| constraint.to_string().len() > MAX_CONSTRAINT_BYTES)
        {
            return false;
        }

        let Job { stored, service, placement, .. } = job;
        let mut excluded = self.find_excluded_agents(job, spec);
        excluded.extend(placement.failures.list_avoided(stored.record.version, service, &mut self.expiries));
        // Only ordinary offers show which agents exist.
        let mut is_covered = !spec.per_agent;
        let mut unpinned = job.demand.tasks;

        for (index, pin) in service.wanted.iter().filter_map(|index| stored.pins.get_key_value(index)) {
            unpinned = unpinned.saturating_sub(1);
            let spec = service.vacancies.spec_to_start(stored, *index);
            let name = stored.demand_name(Some(*index), &pin.agent);
            let request = match stored.owners.get(index) {
                Some(owner) if pin.created => {
                    build_rest_request(spec, name, &owner.record.held, &owner.find_lacking(&spec.task))
                }
                _ => build_request(spec, name, 1, !pin.created),
            };
            // Volumes that exist unbeknown to the job leave less free disk than the request asks for.
            is_covered &= pin.created;
            is_covered &=
                !self.closed.contains(pin.agent.as_str()) && self.push(job, pin_to(request, &pin.agent));
        }

        // A port alone cannot be demanded, and without a demand only an ordinary offer answers an inquiry.
        is_covered &= placement.inquiries.is_empty();
        let additional = placement.inquiries.list_additional_needs(stored, &placement.ports, self.context);
        for (task, reserved, lacking) in additional {
            let request =
                build_rest_request(spec, stored.name_instance_demand(task.index), &reserved, &lacking);
            if request.resources.iter().any(|resource| resource.scalar.is_some()) {
                self.push(job, pin_to(request, &task.agent));
            }
        }

        let mut room = MAX_UNCOVERED_AGENTS;
        for (agent, until_ms) in &job.demand.uncovered {
            if room > 0 && !excluded.contains(agent.as_str()) && !self.expiries.is_due(*until_ms) {
                let request = build_request(spec, stored.demand_name(None, agent), 1, true);
                self.push(job, pin_to(request, agent));
                room -= 1;
            }
        }

        if unpinned > 0 {
            // A demand has one size, so an index that is restored leaves the others to ordinary offers.
            let restored = service.vacancies.version_to_restore(stored, &service.wanted);
            let restored = restored.map(|version| &*stored.specs[&version]);
            is_covered &= restored.is_none();
            let spec = restored.unwrap_or(spec);

            let mut request = build_request(spec, stored.name.to_string(), unpinned, true);
            let demand = request.tepui_demand.get_or_insert_default();
            demand.max_per_agent = spec
                .max_per_agent
                .map(|max| max - count_most_tasks(job, &excluded).min(max.saturating_sub(1)));
            // Each offer must be compared with the others, and a host has a fixed port once.
            if placement.spread.stage().is_some() || !spec.task.fixed_ports.is_empty() {
                demand.max_per_agent = Some(1);
            }
            demand.excluded_agent_ids =
                excluded.iter().take(MAX_EXCLUDED_AGENTS).map(ToString::to_string).collect();
            is_covered &= excluded.len() <= MAX_EXCLUDED_AGENTS;
            is_covered &= self.push(job, request);
        }
        is_covered
    }

    fn find_excluded_agents<'b>(&self, job: &'b Job, spec: &JobSpec) -> BTreeSet<&'b str>
    where
        'a: 'b,
    {
        let mut excluded: BTreeSet<&str> = self.closed.clone();
        excluded.extend(job.placement.ports.list_conflicts(self.context, spec));
        if job.placement.spread.stage() == Some(SpreadStage::UnseenAgents) {
            excluded.extend(job.stored.pins.values().map(|pin| pin.agent.as_str()));
        }
        let Some(max) = spec.max_per_agent else { return excluded };

        // A gang must be able to use all the room that the masters offer on an agent.
        let tasks_by_agent = count_tasks_by_agent(job);
        let limit = if spec.gang { 1 } else { max };
        excluded
            .extend(tasks_by_agent.into_iter().filter(|(_, tasks)| *tasks >= limit).map(|(agent, _)| agent));
        excluded
    }

    /// Returns whether the list had room.
    fn push(&mut self, job: &Job, request: v1::Request) -> bool {
        let has_room = self.requests.len() < MAX_DEMANDS;
        if has_room {
            self.requests.push(request);
            self.waited_ms.push(self.context.now_ms.saturating_sub(job.demand.since_ms));
        }
        has_room
    }
}

fn count_tasks_by_agent(job: &Job) -> BTreeMap<&str, u32> {
    let mut counts = BTreeMap::new();
    if job.stored.owners.is_empty() {
        for task in job.stored.tasks.values() {
            *counts.entry(task.record.agent.as_str()).or_default() += 1;
        }
    } else {
        // An instance with volumes keeps its place between tasks.
        for pin in job.stored.pins.values() {
            *counts.entry(pin.agent.as_str()).or_default() += 1;
        }
    }
    counts
}

/// Returns the most tasks that the job has on an agent that is not excluded. The masters do not count those.
fn count_most_tasks(job: &Job, excluded: &BTreeSet<&str>) -> u32 {
    let counts = count_tasks_by_agent(job).into_iter().filter(|(agent, _)| !excluded.contains(agent));
    counts.map(|(_, tasks)| tasks).max().unwrap_or(0)
}

fn build_request(spec: &JobSpec, name: String, count: u32, creates_volumes: bool) -> v1::Request {
    let task = &spec.task;
    let mut resources = Resources::from_scalars(task.scalars());
    if creates_volumes {
        for volume in &task.persistent_volumes {
            resources += &Resources::from_scalars([("disk", Millis(i64::from(volume.size_mb) * 1000))]);
        }
    }

    // An instance with volumes reserves a stand-in for each fixed port.
    let takes_port =
        |name: &&String| !task.persistent_volumes.is_empty() || !task.fixed_ports.contains_key(*name);
    let port_count = task.ports.iter().filter(takes_port).count() as u32;
    let demand = sharing::Demand {
        name: Some(name),
        count: Some(count),
        gang: spec.gang.then_some(true),
        max_per_agent: spec.max_per_agent,
        constraints: task.constraints.iter().map(ToString::to_string).collect(),
        port_count: (port_count > 0).then_some(port_count),
        preferred_ports: task.fixed_ports.values().map(|port| u32::from(*port)).collect(),
        time_limit_ms: task.timeout_ms,
        priority: Some(spec.priority),
        service: (spec.kind == JobKind::Service).then_some(true),
        ..Default::default()
    };
    v1::Request { agent_id: None, resources: resources.to_proto(), tepui_demand: Some(demand) }
}

/// Builds the request of one instance for exactly its reserved resources, and for what it lacks beyond them.
fn build_rest_request(spec: &JobSpec, name: String, reserved: &Resources, lacking: &Need) -> v1::Request {
    let mut request = build_request(spec, name, 1, false);
    request.resources = (reserved.unallocated() + &lacking.scalars()).to_proto();

    let demand = request.tepui_demand.get_or_insert_default();
    let port_count = lacking.count_ports() as u32;
    demand.port_count = (port_count > 0).then_some(port_count);
    demand.preferred_ports = lacking.preferred_ports().map(u32::from).collect();
    request
}

fn pin_to(request: v1::Request, agent: &str) -> v1::Request {
    v1::Request { agent_id: Some(v1::AgentId { value: Some(agent.to_owned()) }), ..request }
}

/// Returns the name of the job that has a demand.
pub(crate) fn job_of_demand(demand: &str) -> &str {
    demand.split_once('.').map_or(demand, |(job, _)| job)
}

/// Returns what the masters need to know of a task that meets `demand`.
pub(crate) fn task_traits(spec: &JobSpec, run: u64, demand: String) -> TaskTraits {
    let is_service = spec.kind == JobKind::Service;
    let fits_anywhere = !may_stop_first(spec) && spec.task.constraints.is_empty();

    let mut traits = TaskTraits::new(if is_service { Workload::Service } else { Workload::Batch });
    traits.preemptible = spec.is_preemptible();
    // With `lost_after`, room that the masters made at once would stay unused.
    traits.movable = is_service && fits_anywhere && spec.unreachable_timeout_ms() == 0;
    traits.time_limit_ms = spec.task.timeout_ms;
    traits.priority = spec.priority;
    traits.gang = spec.gang.then(|| format!("{}.{run}", spec.name));
    traits.demand = Some(demand);
    traits
}
