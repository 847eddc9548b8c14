//! Tenants: frameworks of the sharing workload, with the work that they wait for and the demands that they state.
//!
//! Subscription, acknowledgement and reconciliation are those of the other modeled frameworks.

use tepui_proto::tepui::sharing::Demand;
use tepui_proto::v1::scheduler::call;
use tepui_proto::v1::{self, TaskState};
use tepui_scheduler_testing as make;

use super::Phase;
use super::catalog::{Arrivals, Conduct, TaskClass, TenantSpec};
use crate::workloads::frameworks::is_terminal;
use crate::world::World;

/// Range of the pause between the start of a burst and the arrival of the next.
const BURST_PAUSE_MS: (u64, u64) = (5_000, 30_000);

pub(crate) struct Tenant {
    pub(crate) spec: TenantSpec,
    /// One for each class.
    pub(crate) backlogs: Vec<Backlog>,
    /// The stream and the counts of the last REQUEST.
    stated: Option<(u64, Vec<u32>)>,
}

/// The work of one class.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) waiting: u32,
    /// When the last task was launched, or else when tasks began to wait.
    pub(crate) since_ms: u64,
    /// The tasks that are not known to have ended.
    pub(crate) open: Vec<String>,
    /// Those of them that are not known to have reached their agents.
    pub(crate) unconfirmed: Vec<String>,
    next_burst_ms: Option<u64>,
}

impl Tenant {
    pub(crate) fn new(spec: TenantSpec) -> Self {
        Self { spec, backlogs: vec![Backlog::default(); spec.classes.len()], stated: None }
    }

    pub(crate) fn classes(&self) -> impl Iterator<Item = (&'static TaskClass, &Backlog)> {
        self.spec.classes.iter().zip(&self.backlogs)
    }
}

impl Backlog {
    fn set_waiting(&mut self, waiting: u32, now_ms: u64) {
        if self.waiting == 0 {
            self.since_ms = now_ms;
        }
        self.waiting = waiting;
    }

    pub(super) fn record_launch(&mut self, class: &TaskClass, task: String, now_ms: u64) {
        if class.arrivals != Arrivals::Endless {
            self.waiting -= 1;
        }
        self.since_ms = now_ms;
        self.unconfirmed.push(task.clone());
        self.open.push(task);
    }
}

impl World {
    /// Updates what the tenant waits for, and reports a change to the leader.
    pub(super) fn tenant_step(&mut self, framework: usize) {
        let Some(tenant) = &self.frameworks[framework].tenant else { return };
        for (index, class) in tenant.spec.classes.iter().enumerate() {
            self.update_backlog(framework, index, class);
        }

        if self.frameworks[framework].subscribed {
            self.kill_unwanted_tasks(framework);
            self.state_demands(framework, false);
        }
    }

    pub(super) fn start_last_bursts(&mut self) {
        let now_ms = self.now_ms();
        for tenant in self.frameworks.iter_mut().filter_map(|framework| framework.tenant.as_mut()) {
            for (class, backlog) in tenant.spec.classes.iter().zip(&mut tenant.backlogs) {
                if class.arrivals == Arrivals::Bursts {
                    backlog.set_waiting(class.count, now_ms);
                }
            }
        }
    }

    fn update_backlog(&mut self, framework: usize, index: usize, class: &TaskClass) {
        let now_ms = self.now_ms();
        let model = &mut self.frameworks[framework];
        let Some(tenant) = &mut model.tenant else { return };
        let backlog = &mut tenant.backlogs[index];

        let state = |task: &String| model.tasks[task].state.filter(|state| *state != TaskState::TaskStaging);
        let has_started = |state| !is_terminal(state) || state == TaskState::TaskFinished;
        let unconfirmed_states = backlog.unconfirmed.iter().filter_map(state);
        let not_started = unconfirmed_states.filter(|state| !has_started(*state)).count() as u32;
        backlog.unconfirmed.retain(|task| state(task).is_none());
        backlog.open.retain(|task| !state(task).is_some_and(is_terminal));

        let waiting = match class.arrivals {
            _ if self.sharing.phase == Phase::WindDown => 0,
            Arrivals::Endless => class.count,
            Arrivals::Steady => class.count.saturating_sub(backlog.open.len() as u32),
            Arrivals::Bursts if not_started > 0 && class.gang => class.count,
            Arrivals::Bursts => class.count.min(backlog.waiting + not_started),
        };
        backlog.set_waiting(waiting, now_ms);

        if class.arrivals == Arrivals::Bursts && waiting == 0 && self.sharing.phase == Phase::Faults {
            let (min_ms, max_ms) = BURST_PAUSE_MS;
            backlog.next_burst_ms.get_or_insert_with(|| now_ms + self.rng.between(min_ms, max_ms));
            if backlog.next_burst_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
                backlog.set_waiting(class.count, now_ms);
            }
        }
    }

    /// Kills the service tasks that returned after they were replaced, and all tasks at the end.
    fn kill_unwanted_tasks(&mut self, framework: usize) {
        let model = &self.frameworks[framework];
        let (Some(tenant), Some(id)) = (&model.tenant, &model.id) else { return };
        let is_ending = self.sharing.phase == Phase::WindDown;
        let services: Vec<&Backlog> =
            tenant.classes().filter(|(class, _)| class.service).map(|(_, backlog)| backlog).collect();
        if !is_ending && services.is_empty() {
            return;
        }

        let live = model.tasks.iter().filter(|(_, task)| !task.state.is_some_and(is_terminal));
        let unwanted: Vec<String> = live
            .map(|(task, _)| task.clone())
            .filter(|task| is_ending || services.iter().all(|backlog| !backlog.open.contains(task)))
            .filter(|task| !self.truth.killed.contains(&(id.clone(), task.clone())))
            .collect();

        for task in unwanted {
            let mut call = self.frameworks[framework].call(call::Type::Kill);
            let task_id = Some(v1::TaskId { value: Some(task) });
            call.kill = Some(call::Kill { task_id, ..call::Kill::default() });
            self.framework_send(framework, call);
        }
    }

    /// Sends REQUEST after a subscription, a change or a launch.
    pub(super) fn state_demands(&mut self, framework: usize, has_launched: bool) {
        let now_ms = self.now_ms();
        let model = &mut self.frameworks[framework];
        let (Some(tenant), Some(stream)) = (&mut model.tenant, model.stream) else { return };
        if !matches!(tenant.spec.conduct, Conduct::Cooperative | Conduct::Careless) {
            return;
        }

        let current = Some((stream, tenant.backlogs.iter().map(|backlog| backlog.waiting).collect()));
        if tenant.stated == current && !has_launched {
            return;
        }
        tenant.stated = current;

        let waiting = tenant.classes().filter(|(_, backlog)| backlog.waiting > 0);
        let requests = waiting.map(|(class, backlog)| build_request(class, backlog, now_ms)).collect();
        let mut call = model.call(call::Type::Request);
        call.request = Some(call::Request { requests });
        self.framework_send(framework, call);
    }
}

fn build_request(class: &TaskClass, backlog: &Backlog, now_ms: u64) -> v1::Request {
    let demand = Demand {
        name: Some(class.name.to_owned()),
        count: Some(backlog.waiting),
        gang: Some(class.gang),
        waited_ms: Some(now_ms - backlog.since_ms),
        time_limit_ms: class.time_limit_ms(),
        priority: Some(class.priority),
        service: Some(class.service),
        ..Demand::default()
    };
    let resources = make::resources(&format!("cpus:{}", class.cpus as f64 / 1000.0));
    v1::Request { agent_id: None, resources, tepui_demand: Some(demand) }
}
