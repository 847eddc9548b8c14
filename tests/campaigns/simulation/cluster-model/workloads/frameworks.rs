//! Modeled frameworks. Each launches a fixed number of tasks, remembers them across crashes, acknowledges updates,
//! reconciles after each subscription, and checks the events that it receives for consistency.

use std::collections::BTreeMap;

use tepui_proto::v1;
use tepui_proto::v1::framework_info::capability::Type as Cap;
use tepui_proto::v1::scheduler::{Call, Event as MasterEvent, call, event};

use tepui_scheduler_testing as make;

use super::sharing::catalog::TenantSpec;
use super::sharing::tenants::Tenant;
use super::stateful_frameworks::KnownOperation;
use crate::Settings;
use crate::cluster::network::Endpoint;
use crate::event::{Event, ToClient, ToMaster};
use crate::event_queue::{MS, SECOND};
use crate::world::World;

pub(crate) const SUBSCRIBE: call::Type = call::Type::Subscribe;

/// ID prefix of the tasks that replaced instances try to launch.
pub(crate) const STALE_TASK_PREFIX: &str = "old";
/// The role of all frameworks that are not stateful.
pub(crate) const STATELESS_ROLE: &str = "plain";

#[derive(Clone, Debug, Default)]
pub(crate) struct KnownTask {
    pub(crate) agent: String,
    pub(crate) state: Option<v1::TaskState>,
    /// The terminal state reported by the agent, which no later update may contradict.
    pub(crate) final_state: Option<v1::TaskState>,
    /// UUIDs of the updates, in order of first arrival.
    uuids: Vec<bytes::Bytes>,
    /// The master reported the latest state on agent re-registration, as Mesos does. Older updates may follow.
    may_regress: bool,
    /// The framework was notified that the task's agent was marked gone.
    gone: bool,
    /// Time of the launch or of the latest update.
    updated_at: u64,
    /// The task runs until it is killed.
    pub(crate) endless: bool,
}

impl KnownTask {
    pub(crate) fn new(agent: &str, updated_at: u64, endless: bool) -> Self {
        KnownTask { agent: agent.to_owned(), updated_at, endless, ..KnownTask::default() }
    }
}

/// One framework. This state survives its crashes, except for the stream.
pub(crate) struct SimFramework {
    pub(crate) up: bool,
    pub(crate) instance: u64,
    pub(crate) id: Option<String>,
    pub(crate) stream: Option<u64>,
    /// The stream of an instance that is unaware of having been replaced.
    pub(crate) old_stream: Option<u64>,
    pub(crate) subscribed: bool,
    pub(crate) removed: bool,
    pub(crate) tasks: BTreeMap<String, KnownTask>,
    wanted: usize,
    partition_aware: bool,
    /// The framework is stateful: it uses reservations and persistent volumes.
    stateful: bool,
    /// Number of times that it has changed its `FrameworkInfo`.
    info_updates: u64,
    pub(crate) operations: BTreeMap<String, KnownOperation>,
    /// Present in the sharing workload.
    pub(crate) tenant: Option<Tenant>,
}

impl SimFramework {
    pub(crate) fn new(index: usize, settings: &Settings) -> Self {
        SimFramework {
            up: false,
            instance: 0,
            id: None,
            stream: None,
            old_stream: None,
            subscribed: false,
            removed: false,
            tasks: BTreeMap::new(),
            wanted: settings.tasks_per_framework,
            partition_aware: index.is_multiple_of(2),
            stateful: false,
            info_updates: 0,
            operations: BTreeMap::new(),
            tenant: None,
        }
    }

    pub(crate) fn stateful(index: usize, settings: &Settings) -> Self {
        SimFramework { stateful: true, ..SimFramework::new(index, settings) }
    }

    pub(crate) fn tenant(spec: TenantSpec, settings: &Settings) -> Self {
        SimFramework { wanted: 0, tenant: Some(Tenant::new(spec)), ..SimFramework::new(0, settings) }
    }

    pub(crate) fn open_tasks(&self) -> usize {
        self.tasks.values().filter(|task| !task.state.is_some_and(is_terminal)).count()
    }

    pub(crate) fn is_done(&self) -> bool {
        let all_reported = self.operations.values().all(|operation| operation.final_state.is_some());
        self.removed || (self.tasks.len() >= self.wanted && self.open_tasks() == 0 && all_reported)
    }

    fn info(&self, framework: usize) -> v1::FrameworkInfo {
        let mut capabilities = Vec::new();
        if self.partition_aware {
            capabilities.push(Cap::PartitionAware);
        }
        let mut roles = Vec::new();
        if let Some(tenant) = &self.tenant {
            capabilities.extend([Cap::MultiRole, Cap::ReservationRefinement]);
            roles.push(tenant.spec.role.to_owned());
        } else if self.stateful {
            capabilities.extend([Cap::MultiRole, Cap::ReservationRefinement]);
            capabilities.push(Cap::SharedResources);
            roles.push(super::stateful_frameworks::STATEFUL_ROLE.to_owned());
        } else {
            capabilities.push(Cap::MultiRole);
            roles.push(STATELESS_ROLE.to_owned());
        }
        let declared = |kind: Cap| v1::framework_info::Capability { r#type: Some(kind as i32) };
        v1::FrameworkInfo {
            hostname: Some(format!("h{}", self.info_updates)),
            user: Some("nobody".to_owned()),
            name: Some(format!("framework{framework}")),
            id: self.id.clone().map(framework_id),
            failover_timeout: Some(3_600.0),
            checkpoint: Some(true),
            roles,
            capabilities: capabilities.into_iter().map(declared).collect(),
            ..v1::FrameworkInfo::default()
        }
    }

    pub(crate) fn call(&self, kind: call::Type) -> Call {
        Call { framework_id: self.id.clone().map(framework_id), r#type: Some(kind as i32), ..Call::default() }
    }
}

pub(crate) fn framework_id(id: String) -> v1::FrameworkId {
    v1::FrameworkId { value: Some(id) }
}

pub(crate) fn is_terminal(state: v1::TaskState) -> bool {
    state.is_terminal() || matches!(state, v1::TaskState::TaskUnreachable | v1::TaskState::TaskUnknown)
}

/// Returns whether a task that was given up in this state may still run, and return with its agent.
fn may_return(state: v1::TaskState) -> bool {
    matches!(state, v1::TaskState::TaskLost | v1::TaskState::TaskUnreachable | v1::TaskState::TaskUnknown)
}

/// Returns a state's position in the task lifecycle, for checking the order of updates.
fn rank(state: v1::TaskState) -> u8 {
    match state {
        v1::TaskState::TaskStaging => 0,
        v1::TaskState::TaskStarting => 1,
        v1::TaskState::TaskRunning => 2,
        v1::TaskState::TaskKilling => 3,
        _terminal => 4,
    }
}

impl World {
    pub(crate) fn restart_framework(&mut self, framework: usize, instance: u64) -> Result<(), String> {
        let model = &mut self.frameworks[framework];
        if model.up || model.instance != instance {
            return Ok(());
        }
        model.up = true;
        model.instance += 1;
        model.stream = None;
        model.subscribed = false;
        let instance = model.instance;
        self.log(|| format!("framework {framework} starts"));
        self.after(MS, Event::FrameworkFindLeader { framework, instance });
        self.after(5 * SECOND, Event::FrameworkStep { framework, instance });
        Ok(())
    }

    pub(crate) fn crash_framework(&mut self, framework: usize) -> bool {
        if !self.frameworks[framework].up {
            return false;
        }
        self.log(|| format!("framework {framework} crashes"));
        let instance = self.frameworks[framework].instance;
        self.end_streams_of_client(Endpoint::Framework(framework), instance);
        let model = &mut self.frameworks[framework];
        model.up = false;
        model.stream = None;
        model.subscribed = false;
        let delay = self.rng.between(200, 20_000) * MS;
        self.after(delay, Event::RestartFramework { framework, instance });
        true
    }

    pub(crate) fn framework_find_leader(&mut self, framework: usize, instance: u64) -> Result<(), String> {
        let model = &self.frameworks[framework];
        if !model.up || model.instance != instance || model.stream.is_some() || model.removed {
            return Ok(());
        }
        let endpoint = Endpoint::Framework(framework);
        let Some(node) =
            self.serving_node().filter(|node| self.network.reaches(endpoint, Endpoint::Master(*node)))
        else {
            let delay = self.rng.between(20, 400) * MS;
            self.after(delay, Event::FrameworkFindLeader { framework, instance });
            return Ok(());
        };
        let info = model.info(framework);
        let mut call = model.call(SUBSCRIBE);
        call.subscribe = Some(call::Subscribe { framework_info: Some(info), ..call::Subscribe::default() });
        let first = ToMaster::Framework { call: Box::new(call), token: None };
        let stream = self.open_stream(endpoint, instance, node, first);
        self.frameworks[framework].stream = Some(stream);
        self.frameworks[framework].subscribed = false;
        Ok(())
    }

    pub(crate) fn framework_lost_stream(
        &mut self,
        framework: usize,
        instance: u64,
        stream: u64,
    ) -> Result<(), String> {
        let model = &mut self.frameworks[framework];
        if !model.up || model.instance != instance || model.stream != Some(stream) {
            return Ok(());
        }
        model.stream = None;
        model.subscribed = false;
        let delay = self.rng.between(5, 100) * MS;
        self.after(delay, Event::FrameworkFindLeader { framework, instance });
        Ok(())
    }

    pub(crate) fn framework_send(&mut self, framework: usize, call: Call) {
        if let Some(stream) = self.frameworks[framework].stream {
            self.send_to_master(stream, ToMaster::Framework { call: Box::new(call), token: None });
        }
    }

    /// Periodic step: reconciles open tasks and operations, and makes random other calls.
    pub(crate) fn framework_step(&mut self, framework: usize, instance: u64) -> Result<(), String> {
        if !self.frameworks[framework].up || self.frameworks[framework].instance != instance {
            return Ok(());
        }
        self.after(10 * SECOND, Event::FrameworkStep { framework, instance });
        if self.frameworks[framework].subscribed && self.settings.slow_retries {
            self.kill_endless_tasks(framework);
        } else if self.frameworks[framework].subscribed {
            self.reconcile(framework);
            self.reconcile_operations(framework);
            if self.rng.percent(if self.faulty { 20 } else { 60 }) {
                let call = self.frameworks[framework].call(call::Type::Revive);
                self.framework_send(framework, call);
            } else if self.faulty && self.rng.percent(5) {
                let call = self.frameworks[framework].call(call::Type::Suppress);
                self.framework_send(framework, call);
            } else if self.faulty && self.rng.percent(15) {
                // This makes agents resend their updates, which after the faults would hide a broken retry timer.
                self.update_framework(framework);
            }
            if self.faulty && self.rng.percent(15) {
                self.kill_random_task(framework);
            }
            self.kill_endless_tasks(framework);
        }
        Ok(())
    }

    /// Sends UPDATE_FRAMEWORK with a changed hostname.
    fn update_framework(&mut self, framework: usize) {
        self.frameworks[framework].info_updates += 1;
        let model = &self.frameworks[framework];
        let mut call = model.call(call::Type::UpdateFramework);
        let framework_info = Some(model.info(framework));
        call.update_framework = Some(call::UpdateFramework { framework_info, ..Default::default() });
        self.framework_send(framework, call);
    }

    fn reconcile(&mut self, framework: usize) {
        let model = &self.frameworks[framework];
        let open = model.tasks.iter().filter(|(_, task)| !task.state.is_some_and(is_terminal));
        let tasks: Vec<call::reconcile::Task> = open
            .map(|(id, task)| call::reconcile::Task {
                task_id: Some(v1::TaskId { value: Some(id.clone()) }),
                agent_id: Some(v1::AgentId { value: Some(task.agent.clone()) }),
            })
            .collect();
        if !tasks.is_empty() {
            let mut call = model.call(call::Type::Reconcile);
            call.reconcile = Some(call::Reconcile { tasks });
            self.framework_send(framework, call);
        }
    }

    /// Kills the tasks that never exit on their own. Once a kill is in the log, the cluster must complete it.
    fn kill_endless_tasks(&mut self, framework: usize) {
        let model = &self.frameworks[framework];
        let Some(id) = &model.id else { return };
        let is_killed = |task: &String| self.truth.killed.contains(&(id.clone(), task.clone()));
        // As in Mesos, a lost task may return with its agent, which implicit reconciliation would reveal.
        let is_back = |task: &str| {
            let key = tepui_scheduler_core::ids::TaskKey::new(id.as_str(), task);
            let row = self.serving_node().and_then(|node| self.nodes[node].registry.tasks.get(&key));
            !self.faulty && row.is_some_and(|row| row.state() == v1::TaskState::TaskRunning)
        };
        let open = model.tasks.iter().filter(|(name, task)| {
            let is_lost = task.state.is_some_and(may_return);
            task.endless && (!task.state.is_some_and(is_terminal) || (is_lost && is_back(name)))
        });
        let open: Vec<String> = open.map(|(task, _)| task.clone()).filter(|task| !is_killed(task)).collect();
        for task in open {
            if self.faulty && self.rng.percent(50) {
                continue;
            }
            let mut call = self.frameworks[framework].call(call::Type::Kill);
            call.kill =
                Some(call::Kill { task_id: Some(v1::TaskId { value: Some(task) }), ..call::Kill::default() });
            self.framework_send(framework, call);
        }
    }

    /// Kills a random task. Never repeats a kill that is already in the log.
    fn kill_random_task(&mut self, framework: usize) {
        let model = &self.frameworks[framework];
        let Some(id) = &model.id else { return };
        let is_killed = |task: &String| self.truth.killed.contains(&(id.clone(), task.clone()));
        let open: Vec<&String> = model
            .tasks
            .iter()
            .filter(|(_, task)| !task.state.is_some_and(is_terminal))
            .map(|(id, _)| id)
            .filter(|task| !is_killed(task))
            .collect();
        if open.is_empty() {
            return;
        }
        let task = open[self.rng.index(open.len())].clone();
        let mut call = self.frameworks[framework].call(call::Type::Kill);
        call.kill =
            Some(call::Kill { task_id: Some(v1::TaskId { value: Some(task) }), ..call::Kill::default() });
        self.framework_send(framework, call);
    }

    pub(crate) fn framework_receive(
        &mut self,
        framework: usize,
        instance: u64,
        stream: u64,
        message: ToClient,
    ) -> Result<(), String> {
        let model = &self.frameworks[framework];
        if !model.up || model.instance != instance || model.stream != Some(stream) {
            return Ok(());
        }
        let event = match message {
            ToClient::Framework(event) => *event,
            ToClient::Rejected => {
                self.break_stream(stream, true, true);
                return self.framework_lost_stream(framework, instance, stream);
            }
            ToClient::Agent(_) | ToClient::CallAccepted(_) | ToClient::End => return Ok(()),
        };
        match event.r#type() {
            event::Type::Subscribed => self.on_subscribed(framework, &event),
            event::Type::Offers => self.on_offers(framework, event),
            event::Type::Update => self.on_update(framework, instance, stream, event),
            event::Type::InverseOffers => self.on_inverse_offers(framework, event),
            event::Type::UpdateOperationStatus => self.on_operation(framework, instance, stream, event),
            event::Type::Error => {
                let text = event.error.and_then(|error| error.message).unwrap_or_default();
                self.log(|| format!("framework {framework} receives an error: {text}"));
                if text.contains("removed") || text.contains("completed") {
                    return Err(format!(
                        "framework {framework} was removed within its failover timeout: {text}"
                    ));
                }
                Ok(())
            }
            _other => Ok(()),
        }
    }

    fn on_subscribed(&mut self, framework: usize, event: &MasterEvent) -> Result<(), String> {
        let id = event.subscribed.as_ref().and_then(|subscribed| subscribed.framework_id.clone());
        let id = id.and_then(|id| id.value).unwrap_or_default();
        let model = &mut self.frameworks[framework];
        if id.is_empty() || model.id.as_ref().is_some_and(|known| *known != id) {
            return Err(format!("framework {framework} with ID {:?} was given ID {id:?}", model.id));
        }
        model.id = Some(id);
        model.subscribed = true;
        self.reconcile(framework);
        if self.settings.slow_retries {
            self.reconcile_operations(framework);
        }
        Ok(())
    }

    fn on_offers(&mut self, framework: usize, event: MasterEvent) -> Result<(), String> {
        let offers = event.offers.map(|offers| offers.offers).unwrap_or_default();
        if self.frameworks[framework].tenant.is_some() {
            return self.on_tenant_offers(framework, offers);
        }
        if self.settings.slow_retries && self.faulty && self.rng.percent(2) {
            self.decline_and_crash(framework, offers);
            return Ok(());
        }
        for offer in offers {
            self.checks.check_offer(framework, &offer)?;
            if self.rng.percent(30) {
                self.send_stale_call(framework, &offer);
            }
            let want =
                self.frameworks[framework].wanted.saturating_sub(self.frameworks[framework].tasks.len());
            let offer_id = offer.id.clone().unwrap_or_default();
            if self.frameworks[framework].stateful {
                if !self.use_offer_statefully(framework, &offer, want) {
                    let mut call = self.frameworks[framework].call(call::Type::Decline);
                    let filters = Some(v1::Filters { refuse_seconds: Some(1.0) });
                    call.decline = Some(call::Decline { offer_ids: vec![offer_id], filters });
                    self.framework_send(framework, call);
                }
            } else if want == 0 || self.rng.percent(20) {
                let mut call = self.frameworks[framework].call(call::Type::Decline);
                let refuse = [0.0, 1.0, 5.0][self.rng.index(3)];
                let filters =
                    Some(v1::Filters { refuse_seconds: Some(if want == 0 { 30.0 } else { refuse }) });
                call.decline = Some(call::Decline { offer_ids: vec![offer_id], filters });
                self.framework_send(framework, call);
            } else {
                self.accept(framework, &offer, want);
            }
        }
        Ok(())
    }

    /// Leaves filters behind that would keep these offers from the next instance for longer than the run.
    fn decline_and_crash(&mut self, framework: usize, offers: Vec<v1::Offer>) {
        let model = &self.frameworks[framework];
        let Some(stream) = model.stream else { return };
        let offer_ids = offers.into_iter().filter_map(|offer| offer.id).collect();
        let filters = Some(v1::Filters { refuse_seconds: Some(86_400.0) });
        let call =
            Call { decline: Some(call::Decline { offer_ids, filters }), ..model.call(call::Type::Decline) };

        self.report.count("filter left behind");
        self.send_to_master(stream, ToMaster::Framework { call: Box::new(call), token: None });
        let instance = self.frameworks[framework].instance;
        self.after(300 * MS, Event::FrameworkDies { framework, instance });
    }

    pub(crate) fn on_framework_dies(&mut self, framework: usize, instance: u64) -> Result<(), String> {
        if self.frameworks[framework].instance == instance {
            self.crash_framework(framework);
        }
        Ok(())
    }

    /// Makes the replaced instance accept the same offer, tear down or suppress. The master must reject all three.
    fn send_stale_call(&mut self, framework: usize, offer: &v1::Offer) {
        let model = &self.frameworks[framework];
        let (Some(stream), Some(current)) = (model.old_stream, model.stream) else { return };
        let Some(node) = self.network.streams.get(&current).map(|stream| stream.master) else { return };
        let mut call = model.call(call::Type::Accept);
        match self.rng.index(3) {
            0 => call.set_type(call::Type::Teardown),
            1 => call.set_type(call::Type::Suppress),
            _ => {
                let id = format!("{STALE_TASK_PREFIX}{}", self.rng.between(0, 1_000_000));
                let info = v1::TaskInfo {
                    name: Some(id.clone()),
                    task_id: Some(v1::TaskId { value: Some(id) }),
                    agent_id: offer.agent_id.clone(),
                    resources: crate::cluster::agents::resources(0.5, 64.0),
                    command: Some(super::tasks::command(100, 0)),
                    ..v1::TaskInfo::default()
                };
                call.accept = Some(call::Accept {
                    offer_ids: offer.id.clone().into_iter().collect(),
                    operations: vec![make::launch(vec![info])],
                    filters: None,
                });
            }
        }
        self.report.count("call of an old instance");
        let (instance, delay) = (self.nodes[node].instance, self.rng.between(50, 300));
        self.after(delay, Event::StaleCall { node, instance, stream, call: Box::new(call) });
    }

    fn accept(&mut self, framework: usize, offer: &v1::Offer, want: usize) {
        let capacity = offer
            .resources
            .iter()
            .filter(|resource| resource.name.as_deref() == Some("cpus"))
            .filter_map(|resource| resource.scalar.as_ref().and_then(|scalar| scalar.value))
            .sum::<f64>();
        // Some tasks run under an executor, which needs resources of its own.
        let executor = self.rng.percent(35).then(|| format!("e{}", self.rng.index(2)));
        let capacity = if executor.is_some() { capacity - 0.1 } else { capacity };
        let capacity = (capacity / 0.5).floor().max(0.0) as usize;
        let count = 1 + self.rng.index(want.min(4));
        let agent = offer.agent_id.as_ref().and_then(|id| id.value.clone()).unwrap_or_default();
        let mut infos = Vec::new();
        for _ in 0..count.min(capacity) {
            let needs = crate::cluster::agents::resources(0.5, 64.0);
            infos.push(self.new_task(framework, &agent, needs));
        }
        let executor = executor.map(|id| super::executors::executor_info(&id));
        for info in infos.iter_mut().filter(|_| executor.is_some()) {
            info.command = None;
            info.executor.clone_from(&executor);
        }
        let operation = if executor.is_some() && infos.len() > 1 {
            self.report.groups += 1;
            let name = super::executors::group_name(infos.len());
            infos.iter_mut().for_each(|info| info.name = Some(name.clone()));
            make::launch_group(infos)
        } else {
            make::launch(infos)
        };
        let mut call = self.frameworks[framework].call(call::Type::Accept);
        call.accept = Some(call::Accept {
            offer_ids: vec![offer.id.clone().unwrap_or_default()],
            operations: vec![operation],
            filters: Some(v1::Filters { refuse_seconds: Some(1.0) }),
        });
        self.framework_send(framework, call);
    }

    fn on_update(
        &mut self,
        framework: usize,
        instance: u64,
        stream: u64,
        event: MasterEvent,
    ) -> Result<(), String> {
        let Some(status) = event.update.and_then(|update| update.status) else { return Ok(()) };
        let id = status.task_id.as_ref().and_then(|id| id.value.clone()).unwrap_or_default();
        let state = status.state();
        self.log(|| {
            format!(
                "framework {framework} receives {id} {} {:?} {:?}",
                state.as_str_name(),
                status.source(),
                status.reason()
            )
        });
        let Some(known) = self.frameworks[framework].tasks.get_mut(&id) else {
            return Err(format!("framework {framework} got an update for unknown task {id}"));
        };
        check_update(known, &status).map_err(|error| format!("framework {framework}, task {id}: {error}"))?;
        known.updated_at = self.now / MS;
        if let SimFramework { tenant: Some(_), id: Some(id), .. } = &self.frameworks[framework]
            && self.checks.sharing.check_status(id, &status)?
        {
            self.report.count("eviction reported");
        }
        if status.uuid.as_ref().is_some_and(|uuid| !uuid.is_empty()) {
            // The acknowledgement is sometimes delayed or omitted, and the update is then resent.
            if !self.faulty || self.settings.slow_retries || !self.rng.percent(5) {
                let delay = if self.rng.percent(10) { self.rng.between(1, 3_000) * MS } else { 0 };
                let status = Box::new(status);
                self.after(delay, Event::Acknowledge { framework, instance, stream, status });
            }
        }
        Ok(())
    }

    pub(crate) fn acknowledge(
        &mut self,
        framework: usize,
        instance: u64,
        stream: u64,
        status: &v1::TaskStatus,
    ) -> Result<(), String> {
        let model = &self.frameworks[framework];
        if !model.up || model.instance != instance || model.stream != Some(stream) {
            return Ok(());
        }
        let mut call = model.call(call::Type::Acknowledge);
        call.acknowledge = Some(call::Acknowledge {
            agent_id: status.agent_id.clone(),
            task_id: status.task_id.clone(),
            uuid: status.uuid.clone(),
        });
        self.framework_send(framework, call);
        Ok(())
    }
}

/// Checks that an update is consistent with the task's earlier ones, and records it.
fn check_update(known: &mut KnownTask, status: &v1::TaskStatus) -> Result<(), String> {
    let state = status.state();
    let from_agent = status.uuid.as_ref().filter(|uuid| !uuid.is_empty());
    if known.gone && from_agent.is_some() {
        return Err(format!("{} from an agent that is gone", state.as_str_name()));
    }
    if status.reason() == v1::task_status::Reason::AgentRemovedByOperator && from_agent.is_none() {
        if known.gone {
            return Err("its agent was reported gone twice".to_owned());
        }
        known.gone = true;
    }
    if from_agent.is_none() {
        known.may_regress |= status.reason() == v1::task_status::Reason::AgentReregistered;
    }
    if let Some(uuid) = from_agent {
        match known.uuids.iter().position(|seen| seen == uuid) {
            Some(index) if index + 1 == known.uuids.len() => {}
            Some(_) => {
                return Err(format!("an update of {} was resent after a newer one", state.as_str_name()));
            }
            None => {
                if let Some(last) = known.final_state {
                    return Err(format!(
                        "{} after terminal state {}",
                        state.as_str_name(),
                        last.as_str_name()
                    ));
                }
                let late = std::mem::take(&mut known.may_regress);
                if !late && known.state.is_some_and(|before| rank(before) < 4 && rank(before) > rank(state)) {
                    return Err(format!("{} after {:?}", state.as_str_name(), known.state));
                }
                known.uuids.push(uuid.clone());
            }
        }
        if state.is_terminal() {
            known.final_state = Some(state);
        }
    } else if let Some(last) = known.final_state
        && rank(state) < 4
    {
        return Err(format!("{} after terminal state {}", state.as_str_name(), last.as_str_name()));
    }
    if known.final_state.is_none_or(|last| last == state) {
        known.state = Some(state);
    }
    Ok(())
}
