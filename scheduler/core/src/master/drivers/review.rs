//! Driver reconciliation: compares each driver's record with its task in the registry and issues the resulting state
//! changes, kills and resource demands.

use std::collections::BTreeSet;
use std::sync::Arc;

use tepui_proto::tepui::operator::DriverState;
use tepui_proto::v1::{self, TaskState};

use super::fate::{self, Fate};
use super::policy::{self, Decision, End};
use super::{Context, ELSEWHERE_MS, PATIENCE_MS, Places, Request, Supervisor, Tag, launch};
use crate::allocator::Demand;
use crate::ids::{AgentId, DRIVERS_FRAMEWORK, FrameworkId, TaskKey};
use crate::master::effect::{Level, Note};
use crate::registry::{AgentRecord, DriverRecord, ObserveDriver, Operation, Registry};

/// Delay before a kill is requested again if its marker is still not committed.
const KILL_AGAIN_MS: u64 = 5_000;

/// Launch timeout on a connected agent. It is long because the program may have to be fetched first.
const LAUNCH_MS: u64 = 600_000;

impl Supervisor {
    pub(super) fn review_all(&mut self, cx: &mut Context<'_>) {
        let drivers = cx.registry.drivers.clone();
        for driver in drivers.values() {
            self.review(cx, driver);
        }
        self.leases.keep(|name| drivers.contains_key(name));
        self.retry_at_ms.retain(|name, at_ms| drivers.contains_key(&**name) && *at_ms > cx.now.cluster_ms);
        self.kill_unwanted(cx);
        self.ended.retain(|task, _| is_current(cx.registry, task));
        self.killed.retain(|task, _| cx.registry.tasks.contains_key(task));
        self.seen = drivers;
        self.plan_ahead(cx);
        self.make_room(cx);
    }

    /// Requests that offers be rescinded for waiting drivers, because frameworks may hold offers for minutes.
    fn make_room(&mut self, cx: &mut Context<'_>) {
        let now_ms = cx.now.cluster_ms;
        for demand in &*self.demands {
            if let Some(at_ms) = self.room_at_ms.get_mut(&demand.driver).filter(|at_ms| **at_ms <= now_ms) {
                *at_ms = now_ms.saturating_add(PATIENCE_MS);
                cx.requests.push(Request::MakeRoom { demand: demand.clone() });
            }
        }
    }

    /// Reviews one driver and makes any decision that is due.
    pub(super) fn review(&mut self, cx: &mut Context<'_>, driver: &DriverRecord) {
        if self.busy.contains(driver.name()) {
            return;
        }
        match driver.state() {
            DriverState::DriverStaging | DriverState::DriverRunning | DriverState::DriverUnreachable => {
                self.review_run(cx, driver);
            }
            // The kill was committed after the last run ended, but before the decision about that run.
            DriverState::DriverQueued | DriverState::DriverBackoff if driver.kill.is_some() => {
                let decision = policy::after(driver, End::Unreachable, "", cx.now.cluster_ms);
                self.observe(cx, driver, decision, None);
            }
            DriverState::DriverBackoff if cx.now.cluster_ms >= driver.next_launch_ms => {
                let decision = Decision {
                    state: DriverState::DriverQueued,
                    next_launch_ms: 0,
                    backoff_ms: driver.backoff_ms,
                    counted: false,
                    message: driver.message.clone(),
                };
                self.observe(cx, driver, decision, None);
            }
            DriverState::DriverFinished | DriverState::DriverFailed | DriverState::DriverKilled => {
                remove_framework_of(cx, driver);
            }
            DriverState::DriverBackoff | DriverState::DriverQueued | DriverState::DriverUnknown => {}
        }
    }

    fn review_run(&mut self, cx: &mut Context<'_>, driver: &DriverRecord) {
        let now_ms = cx.now.cluster_ms;
        let lease = self.leases.until_ms(driver, now_ms);
        let seen = driver.task_key().and_then(|task| self.ended.get(&task).cloned());
        let fate = match seen {
            Some((state, message)) => Fate::Ended { state, message },
            None => fate::of(cx.registry, driver),
        };
        let is_launched =
            || now_ms.saturating_sub(driver.launched_ms) < LAUNCH_MS && has_agent(cx.registry, driver);
        let lease = match fate {
            // No process exists yet to renew the lease, and the agent reports a failed launch.
            Fate::Staging if is_launched() => {
                self.leases.renew(driver, now_ms);
                None
            }
            _ => lease,
        };
        let given_up = driver.state() == DriverState::DriverUnreachable;
        match fate {
            Fate::Ended { state, message } => {
                let decision = policy::after(driver, End::Task(state), &message, now_ms);
                self.observe(cx, driver, decision, Some(state));
            }
            Fate::Unknown if fate::is_settled(cx.registry, driver) => {
                let decision = policy::after(
                    driver,
                    End::Task(TaskState::TaskLost),
                    "its agent does not know it",
                    now_ms,
                );
                self.observe(cx, driver, decision, Some(TaskState::TaskLost));
            }
            _ if given_up && driver.kill.is_some() => {
                // A kill was requested but the driver is unreachable. Its task is killed by ID if it returns.
                let decision = policy::after(driver, End::Unreachable, "", now_ms);
                self.observe(cx, driver, decision, Some(TaskState::TaskUnreachable));
            }
            Fate::Unreachable if !given_up => {
                let decision = policy::after(driver, End::Unreachable, "its agent is unreachable", now_ms);
                let ended = decision.state != DriverState::DriverUnreachable;
                self.observe(cx, driver, decision, ended.then_some(TaskState::TaskUnreachable));
            }
            _ if lease.is_some_and(|until_ms| until_ms <= now_ms) => self.lease_is_over(cx, driver),
            Fate::Running if driver.state() == DriverState::DriverStaging => {
                self.observe_running(cx, driver);
            }
            Fate::Staging | Fate::Running => self.kill_if_asked(cx, driver),
            Fate::Ending | Fate::Unreachable | Fate::Unknown => {}
        }
    }

    fn lease_is_over(&mut self, cx: &mut Context<'_>, driver: &DriverRecord) {
        let agent_connected = has_agent(cx.registry, driver);
        let why = if agent_connected { "it did not renew its lease" } else { "its agent is disconnected" };
        let decision = policy::after(driver, End::Lease { agent_connected }, why, cx.now.cluster_ms);
        let ended = decision.state != DriverState::DriverUnreachable;
        self.observe(cx, driver, decision, ended.then_some(TaskState::TaskUnreachable));
    }

    /// Renews the lease of a live driver. Moves it back to RUNNING if it is UNREACHABLE and its policy launches no
    /// successor.
    pub(super) fn is_alive(&mut self, cx: &mut Context<'_>, driver: &DriverRecord) {
        self.leases.renew(driver, cx.now.cluster_ms);
        let back = driver.state() == DriverState::DriverUnreachable && !policy::survives_its_agent(driver);
        if back && fate::of(cx.registry, driver) == Fate::Running && !self.busy.contains(driver.name()) {
            self.observe_running(cx, driver);
        }
    }

    fn kill_if_asked(&mut self, cx: &mut Context<'_>, driver: &DriverRecord) {
        if let (Some(kill), Some(task)) =
            (driver.kill.as_ref().or(driver.replace.as_ref()), driver.task_key())
        {
            self.kill_task(cx, &task, kill.grace_ms.map(kill_policy));
        }
    }

    /// Sends a kill for a new request even if one was sent before, because the earlier grace period may be longer.
    pub(super) fn kill_anew(&mut self, cx: &mut Context<'_>, driver: &DriverRecord) {
        let runs = matches!(driver.state(), DriverState::DriverStaging | DriverState::DriverRunning);
        if let (Some(kill), Some(task), true) =
            (driver.kill.as_ref().or(driver.replace.as_ref()), driver.task_key(), runs)
        {
            self.killed.insert(task.clone(), cx.now.cluster_ms);
            cx.requests.push(Request::KillTask { task, kill_policy: kill.grace_ms.map(kill_policy) });
        }
    }

    /// Kills, by ID, every driver task that is not the current generation of a driver that should run: abandoned runs,
    /// and old generations that returned with their agents.
    fn kill_unwanted(&mut self, cx: &mut Context<'_>) {
        for task in cx.registry.tasks_of(&FrameworkId::from(DRIVERS_FRAMEWORK)) {
            if !is_wanted(cx.registry, &task) {
                self.kill_task(cx, &task, None);
            }
        }
    }

    /// Requests a kill, which `Master` then carries out. Repeats the request only if its marker was not committed.
    fn kill_task(&mut self, cx: &mut Context<'_>, task: &TaskKey, kill_policy: Option<v1::KillPolicy>) {
        let Some(record) = cx.registry.tasks.get(task) else { return };
        let now_ms = cx.now.cluster_ms;
        let asked = self.killed.get(task).is_some_and(|at_ms| at_ms.saturating_add(KILL_AGAIN_MS) > now_ms);
        if !record.state().is_terminal() && !asked && !record.kill_asked {
            self.killed.insert(task.clone(), now_ms);
            cx.requests.push(Request::KillTask { task: task.clone(), kill_policy });
        }
    }

    pub(super) fn observe_running(&mut self, cx: &mut Context<'_>, driver: &DriverRecord) {
        self.observe(cx, driver, running(driver), None);
    }

    fn observe(
        &mut self,
        cx: &mut Context<'_>,
        driver: &DriverRecord,
        decision: Decision,
        ended: Option<TaskState>,
    ) {
        if self.retry_at_ms.get(driver.name()).is_some_and(|at_ms| *at_ms > cx.now.cluster_ms) {
            return;
        }
        let name = driver.name().to_owned();
        cx.requests.push(Request::Note(Note {
            level: Level::Info,
            message: "driver state changing",
            fields: vec![
                ("driver", name.clone()),
                ("generation", driver.generation.to_string()),
                ("from", driver.state().as_str_name().to_owned()),
                ("to", decision.state.as_str_name().to_owned()),
                ("reason", decision.message.clone()),
            ],
        }));
        let operation = ObserveDriver {
            name: name.clone(),
            generation: driver.generation,
            state: decision.state as i32,
            message: decision.message,
            ended: ended.map(|state| state as i32),
            next_launch_ms: decision.next_launch_ms,
            backoff_ms: decision.backoff_ms,
            counted: decision.counted,
        };
        self.busy.insert(name.clone());
        let operation = Operation::ObserveDriver(operation);
        cx.requests.push(Request::Propose { operation, tag: Tag::Observe { name } });
    }

    /// Returns the agent on which a driver became unresponsive or keeps failing, and the time until which to avoid it.
    /// Returns `None` if no other agent is connected.
    fn elsewhere(&mut self, cx: &Context<'_>, driver: &DriverRecord) -> Option<(AgentId, u64)> {
        let former = AgentId::from(driver.agent_id.as_str());
        let registry = cx.registry;
        let others = |id: &AgentId, agent: &AgentRecord| *id != former && registry.agent_connected(agent);
        let leaves = driver.state() == DriverState::DriverUnreachable || policy::doubts_its_agent(driver);
        if !leaves || !registry.agents.iter().any(|(id, agent)| others(id, agent)) {
            return None;
        }
        let last = cx.now.cluster_ms.saturating_add(ELSEWHERE_MS);
        let until_ms = *self.elsewhere_until_ms.entry(driver.name().to_owned()).or_insert(last);
        (cx.now.cluster_ms < until_ms).then_some((former, until_ms))
    }

    /// Recomputes the demands of waiting drivers and the next deadline.
    pub(super) fn plan_ahead(&mut self, cx: &Context<'_>) {
        let mut demands = Vec::new();
        let mut next: Option<u64> = None;
        let mut soonest = |at_ms: Option<u64>| next = at_ms.into_iter().chain(next).min();
        for driver in cx.registry.drivers.values().filter(|driver| !driver.ended()) {
            let name = driver.name();
            if self.busy.contains(name) {
                continue;
            }
            let retry = self.retry_at_ms.get(name).filter(|at_ms| **at_ms > cx.now.cluster_ms);
            if let Some(at_ms) = retry {
                soonest(Some(*at_ms));
                continue;
            }
            if launch::is_wanting(driver) {
                let elsewhere = self.elsewhere(cx, driver);
                soonest(elsewhere.as_ref().map(|(_, until_ms)| *until_ms));
                demands.extend(launch::demand(driver, elsewhere.map(|(agent, _)| agent)));
            }
            if driver.state() == DriverState::DriverBackoff {
                soonest(Some(driver.next_launch_ms));
            }
            soonest(self.leases.until_ms(driver, cx.now.cluster_ms));
        }
        // Restarting drivers go before new ones, so that they get their previous resources back.
        demands
            .sort_by_key(|demand| cx.registry.driver(&demand.driver).is_some_and(|one| one.generation == 0));
        let wanting: BTreeSet<&str> = demands.iter().map(|demand| &*demand.driver).collect();
        // A changed demand restarts the wait, because free resources may satisfy it.
        let as_before =
            |name: &str| demands.iter().any(|one| one.driver == name && self.demands.contains(one));
        self.room_at_ms.retain(|name, _| as_before(name));
        self.elsewhere_until_ms.retain(|name, _| wanting.contains(&**name));
        for name in wanting {
            let first = cx.now.cluster_ms.saturating_add(PATIENCE_MS);
            soonest(Some(*self.room_at_ms.entry(name.to_owned()).or_insert(first)));
        }
        let same = |(new, old): (&Demand, &Demand)| new == old;
        if demands.len() != self.demands.len() || !demands.iter().zip(&*self.demands).all(same) {
            self.demands = Arc::from(demands);
        }
        self.next_deadline = next;
        self.keep_places(cx);
    }

    /// Recomputes the resources held for drivers. They are released only when the driver has a demand that can use
    /// them, because demands are served before offers.
    fn keep_places(&mut self, cx: &Context<'_>) {
        let looks_elsewhere = |name: &str| {
            self.demands.iter().any(|demand| demand.driver == name && demand.elsewhere.is_some())
        };
        let mut places = Places::new();
        for driver in cx.registry.drivers.values().filter(|driver| driver.kill.is_none()) {
            let stays = match driver.state() {
                DriverState::DriverStaging | DriverState::DriverRunning | DriverState::DriverBackoff => true,
                // Held resources count against the role's quota limit, which could block placement on another agent.
                DriverState::DriverQueued => {
                    looks_elsewhere(driver.name()) && !is_limited(cx.registry, driver)
                }
                _ => false,
            };
            if stays && let Some(Demand { role, resources, .. }) = launch::demand(driver, None) {
                let place = places.entry(AgentId::from(driver.agent_id.as_str())).or_default();
                *place.entry(role).or_default() += &resources;
            }
        }
        if places != *self.places {
            self.places = Arc::new(places);
        }
    }
}

/// Returns whether the driver's role has a quota limit.
fn is_limited(registry: &Registry, driver: &DriverRecord) -> bool {
    let top = driver.spec.as_ref().and_then(|spec| spec.role().split('/').next());
    top.and_then(|top| registry.quotas.get(top)).is_some_and(|quota| !quota.limits.is_empty())
}

/// Returns whether the agent of the last run is connected.
fn has_agent(registry: &Registry, driver: &DriverRecord) -> bool {
    registry.agents.get(driver.agent_id.as_str()).is_some_and(|agent| registry.agent_connected(agent))
}

fn remove_framework_of(cx: &mut Context<'_>, driver: &DriverRecord) {
    let framework_id = FrameworkId::from(driver.framework_id.as_str());
    if cx.registry.frameworks.contains_key(&framework_id) {
        let reason = format!("driver {} has ended", driver.name());
        cx.requests.push(Request::RemoveFramework { framework_id, reason });
    }
}

fn running(driver: &DriverRecord) -> Decision {
    Decision {
        state: DriverState::DriverRunning,
        next_launch_ms: 0,
        backoff_ms: driver.backoff_ms,
        counted: false,
        message: String::new(),
    }
}

fn kill_policy(grace_ms: u64) -> v1::KillPolicy {
    let nanoseconds = i64::try_from(grace_ms).unwrap_or(i64::MAX).saturating_mul(1_000_000);
    v1::KillPolicy { grace_period: Some(v1::DurationInfo { nanoseconds: Some(nanoseconds) }) }
}

fn current<'a>(registry: &'a Registry, task: &TaskKey) -> Option<&'a Arc<DriverRecord>> {
    let (name, _) = task.task.as_str().rsplit_once(".g")?;
    registry.driver(name).filter(|driver| driver.task_key().as_ref() == Some(task))
}

/// Returns whether the task belongs to the current generation of a driver that is STAGING, RUNNING or UNREACHABLE.
fn is_current(registry: &Registry, task: &TaskKey) -> bool {
    current(registry, task).is_some_and(|driver| {
        matches!(
            driver.state(),
            DriverState::DriverStaging | DriverState::DriverRunning | DriverState::DriverUnreachable
        )
    })
}

fn is_wanted(registry: &Registry, task: &TaskKey) -> bool {
    current(registry, task).is_some_and(|driver| match driver.state() {
        DriverState::DriverStaging | DriverState::DriverRunning => true,
        DriverState::DriverUnreachable => !policy::survives_its_agent(driver),
        _ => false,
    })
}
