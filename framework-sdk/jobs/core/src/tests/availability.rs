//! Tests of the availability rule on a cluster: drains, silent hosts, restarts and `after`.

use tepui_proto::outcome::TaskOutcome;

use super::services::web;
use super::*;
use crate::spec::{HealthCheck, PersistentVolume};
use crate::{Blocked, BlockedAction};

/// Enough for one instance to stop, start and be proven.
pub(super) const STEP_MS: u64 = 6_000;

/// Returns three instances with volumes, one on each agent.
pub(super) fn quorum(command: &str) -> JobSpec {
    let mut spec = JobSpec { max_per_agent: Some(1), ..web(3, command) };
    spec.task.persistent_volumes.push(PersistentVolume { path: "data".to_owned(), size_mb: 10, mount: None });
    spec
}

pub(super) fn start(agents: u32, spec: &JobSpec) -> TestCluster {
    let mut cluster = TestCluster::new(agents, 4);
    cluster.run(spec);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.state("web"), JobState::Running);
    cluster
}

impl TestCluster {
    /// Returns the ID and the agent of the newest task of an index of `web`.
    pub(super) fn instance(&self, index: u32) -> (String, String) {
        let of_index =
            self.tasks.iter().filter(|(id, _)| id.split('.').nth(2) == Some(&index.to_string()[..]));
        let (id, task) = of_index.max_by_key(|(id, _)| crate::tasks::parse_task_id(id).unwrap().2).unwrap();
        (id.clone(), task.agent_id.as_ref().unwrap().value().to_owned())
    }

    pub(super) fn drain(&mut self, agent: &str) {
        self.closed.insert(agent.to_owned());
        self.input(Input::InverseOffers(vec![v1::InverseOffer {
            id: Some(v1::OfferId::default()),
            agent_id: Some(v1::AgentId { value: Some(agent.to_owned()) }),
            unavailability: Some(Default::default()),
            ..Default::default()
        }]));
        self.settle();
    }

    pub(super) fn update(&mut self, id: &str, status: v1::TaskStatus) {
        let task_id = Some(v1::TaskId { value: Some(id.to_owned()) });
        let state = status.state.or(Some(TaskState::TaskRunning as i32));
        self.input(Input::Update(Box::new(v1::TaskStatus { task_id, state, ..status })));
        self.settle();
    }

    /// Reports a task as silent, or in this state, until [`Self::hear`].
    pub(super) fn silence(&mut self, id: &str, state: TaskState) {
        let outcome = TaskOutcome { agent_silent: Some(!state.is_unreachable()), ..Default::default() };
        self.unheard.insert(id.to_owned());
        let tepui_outcome = Some(Box::new(outcome));
        self.update(id, v1::TaskStatus { state: Some(state as i32), tepui_outcome, ..Default::default() });
    }

    pub(super) fn hear(&mut self, id: &str) {
        self.unheard.remove(id);
        self.update(id, v1::TaskStatus::default());
    }

    pub(super) fn set_health(&mut self, id: &str, healthy: bool) {
        self.update(id, v1::TaskStatus { healthy: Some(healthy), ..Default::default() });
    }

    pub(super) fn blocked(&mut self) -> Vec<Blocked> {
        self.status("web").summary.blocked
    }

    /// Advances time, and returns the lowest number of healthy instances.
    pub(super) fn watch(&mut self, duration_ms: u64) -> u32 {
        let counts = (0..duration_ms / 50).map(|_| {
            self.advance(50);
            self.status("web").summary.counts.healthy
        });
        counts.min().unwrap()
    }
}

#[test]
fn a_second_drain_waits_until_the_first_instance_is_back_and_says_why() {
    let mut cluster = start(3, &quorum("one"));
    let [(_, first), (_, second)] = [0, 1].map(|index| cluster.instance(index));
    cluster.drain(&first);
    cluster.drain(&second);
    assert_eq!(cluster.watch(STEP_MS), 2);

    cluster.restart();
    cluster.drain(&second);
    assert_eq!(cluster.watch(STEP_MS), 2);
    let reason = format!(
        "instance 1 on {second} keeps running, because max_unavailable is 1 and instance 0 is not running"
    );
    assert_eq!(cluster.blocked(), [Blocked { action: BlockedAction::Drain, agent_id: Some(second), reason }]);

    cluster.closed.remove(&first);
    assert_eq!(cluster.watch(2 * STEP_MS), 2);
    assert_eq!(cluster.running(), ["web.1.0", "web.1.2"]);
}

#[test]
fn a_single_pinned_instance_leaves_a_draining_agent_unless_the_budget_is_zero() {
    for (max_unavailable, tasks) in [(None, 0), (Some(0), 1)] {
        let mut cluster = start(1, &JobSpec { count: 1, max_unavailable, ..quorum("one") });
        cluster.drain("h0");
        cluster.advance(STEP_MS);
        assert_eq!((cluster.tasks.len(), cluster.blocked().len()), (tasks, tasks));
    }
}

#[test]
fn a_movable_instance_without_room_elsewhere_blocks_its_drain() {
    let mut cluster = start(1, &web(1, "one"));
    cluster.drain("h0");
    assert_eq!(cluster.watch(STEP_MS), 1);

    let [blocked] = &cluster.blocked()[..] else { panic!("one drain") };
    assert_eq!(blocked.action, BlockedAction::Drain);
    assert!(blocked.reason.contains("successor, which is not placed: no offers"), "{blocked:?}");
}

#[test]
fn an_update_waits_without_a_deadline_while_a_host_is_silent() {
    let mut cluster = start(3, &quorum("one"));
    let (silent, _) = cluster.instance(2);
    cluster.silence(&silent, TaskState::TaskRunning);
    let mut update = quorum("two");
    update.update.healthy_deadline_ms = 2 * STEP_MS;
    let Ok(Response::Plan(plan)) = cluster.send("", Command::Plan { spec: Box::new(update.clone()) }) else {
        panic!("no plan")
    };
    assert!(plan.stops_first && plan.blocked.is_some_and(|reason| reason.contains("1 of 3")));

    cluster.run(&update);
    assert_eq!(cluster.watch(5 * STEP_MS), 2);
    let status = cluster.status("web");
    assert_eq!((status.failed_version, status.endpoints.len()), (None, 2));
    assert!(cluster.reason("web").ends_with("instance 2 is on a host that does not respond"));

    cluster.hear(&silent);
    assert_eq!(cluster.watch(4 * STEP_MS), 2);
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1", "web.2.2"]);
}

#[test]
fn a_stop_is_revoked_if_another_host_falls_silent_before_the_kill() {
    let mut cluster = start(3, &quorum("one"));
    let before = cluster.tasks.clone();
    cluster.drain(&cluster.instance(0).1);
    cluster.advance(500);
    assert_eq!(cluster.status("web").summary.counts.healthy, 2);

    let (silent, _) = cluster.instance(2);
    cluster.silence(&silent, TaskState::TaskRunning);
    assert_eq!(cluster.watch(STEP_MS), 2);
    assert_eq!(cluster.tasks, before);

    cluster.hear(&silent);
    assert_eq!(cluster.watch(STEP_MS), 2);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2"]);
}

#[test]
fn members_that_falter_while_another_is_replaced_are_not_stopped() {
    let mut cluster = start(3, &quorum("one"));
    let peers = [1, 2].map(|index| cluster.instance(index).0);
    cluster.run(&quorum("two"));
    cluster.advance(500);
    peers.iter().for_each(|id| cluster.set_health(id, false));
    cluster.advance(2 * STEP_MS);
    assert!(peers.iter().all(|id| cluster.tasks.contains_key(id)));

    // A fix still reaches members that stay unhealthy.
    cluster.advance(60_000 + STEP_MS);
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1", "web.2.2"]);
}

#[test]
fn an_update_waits_for_a_drained_volume_across_a_restart_of_the_driver() {
    let mut cluster = start(3, &quorum("one"));
    cluster.drain(&cluster.instance(0).1);
    cluster.advance(STEP_MS);
    cluster.restart();
    let mut update = quorum("two");
    update.update.healthy_deadline_ms = STEP_MS;
    cluster.run(&update);
    assert_eq!(cluster.watch(4 * STEP_MS), 2);
    assert_eq!(cluster.status("web").failed_version, None);
}

#[test]
fn an_instance_with_a_volume_outlasts_a_partition_unless_it_is_stopped() {
    let mut spec = JobSpec { count: 1, ..quorum("one") };
    spec.task.health = Some(HealthCheck::default());
    let mut cluster = TestCluster::new(1, 4);
    cluster.run(&spec);
    let (id, _) = cluster.instance(0);
    cluster.set_health(&id, true);

    cluster.silence(&id, TaskState::TaskUnreachable);
    assert_eq!(cluster.watch(60_000), 0);
    assert_eq!(cluster.blocked()[0].action, BlockedAction::Recovery);
    cluster.hear(&id);
    assert_eq!((cluster.watch(STEP_MS), cluster.instance(0).0), (1, id.clone()));

    cluster.silence(&id, TaskState::TaskUnreachable);
    cluster.apply(Command::Stop { name: "web".to_owned(), purge: false });
    assert_eq!(cluster.state("web"), JobState::Stopped);
}

#[test]
fn a_rollout_keeps_old_instances_while_a_replaced_one_is_unhealthy_and_its_rollback_completes() {
    let mut cluster = start(1, &web(3, "one"));
    let mut update = web(3, "two");
    update.update.healthy_deadline_ms = 5 * STEP_MS;
    cluster.run(&update);
    cluster.advance(2_500);
    cluster.set_health(&cluster.instance(0).0, false);

    assert_eq!(cluster.watch(3 * STEP_MS), 2);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0", "web.2.1"]);
    assert!(cluster.reason("web").ends_with("instance 0 is not healthy"));

    cluster.advance(5 * STEP_MS);
    assert_eq!(cluster.status("web").failed_version, Some(2));
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);
}

#[test]
fn a_missing_instance_does_not_keep_a_stateless_service_from_rolling_back() {
    let daemon = |command| JobSpec { per_agent: true, ..web(1, command) };
    let mut cluster = start(3, &daemon("one"));
    cluster.run(&daemon("two"));
    cluster.advance(4 * STEP_MS);
    let (id, agent) = cluster.instance(2);
    cluster.closed.insert(agent);
    cluster.advance(2_000);
    cluster.end(&id, TaskState::TaskFailed);

    cluster.apply(Command::Rollback { name: "web".to_owned() });
    assert_eq!(cluster.watch(6 * STEP_MS), 1);
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1"]);
}

#[test]
fn a_restart_replaces_each_instance_once_across_a_restart_of_the_driver() {
    for (spec, min_healthy) in [(web(3, "one"), 3), (quorum("one"), 2)] {
        let mut cluster = start(3, &spec);
        let before = cluster.tasks.clone();
        cluster.apply(Command::Restart { name: "web".to_owned() });
        assert_eq!(cluster.watch(3_000), min_healthy);
        cluster.restart();
        assert_eq!(cluster.state("web"), JobState::Updating);
        assert_eq!(cluster.watch(4 * STEP_MS), min_healthy);

        assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);
        assert!(before.keys().all(|id| !cluster.tasks.contains_key(id)));
        assert_eq!(cluster.scheduler.context.record.last_launch, 6);
        assert_eq!(cluster.state("web"), JobState::Running);
        assert!(!cluster.registers.contains_key("restart.web"));
    }
}

#[test]
fn a_restart_rebalances() {
    let mut cluster = TestCluster::new(3, 8);
    cluster.closed.extend(["h1".to_owned(), "h2".to_owned()]);
    cluster.run(&web(3, "one"));
    cluster.advance(STEP_MS);
    cluster.closed.clear();

    cluster.apply(Command::Restart { name: "web".to_owned() });
    cluster.advance(3 * STEP_MS);
    let mut agents = [0, 1, 2].map(|index| cluster.instance(index).1);
    agents.sort();
    assert_eq!(agents, ["h0", "h1", "h2"]);
}

#[test]
fn a_restart_whose_tasks_fail_is_given_up() {
    let mut cluster = start(1, &web(2, "one"));
    let before = cluster.tasks.clone();
    cluster.apply(Command::Restart { name: "web".to_owned() });
    for backoff_ms in [1_000, 2_000, 30_000] {
        cluster.end(&cluster.instance(0).0, TaskState::TaskFailed);
        cluster.advance(backoff_ms);
    }

    assert_eq!(cluster.tasks, before);
    assert!(cluster.status("web").restart_failure.is_some_and(|reason| reason.ends_with(": exited")));
}

#[test]
fn a_service_waits_for_a_service_and_a_batch_job_only_before_it_starts() {
    let mut database = job("db", JobKind::Service, 1, 1.0);
    database.task.health = Some(HealthCheck { command: Some("true".to_owned()), ..HealthCheck::default() });
    let mut app =
        JobSpec { after: vec!["db".to_owned(), "schema".to_owned()], per_agent: true, ..web(1, "one") };
    app.update.healthy_deadline_ms = 3_000;
    let mut cluster = TestCluster::new(1, 8);
    cluster.run(&database);
    cluster.run(&JobSpec { after: vec!["db".to_owned()], ..job("schema", JobKind::Batch, 1, 1.0) });
    cluster.run(&app);
    cluster.restart();
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["db.1.0"]);
    assert_eq!(cluster.reason("web"), "waiting for job 'db' to be ready");

    cluster.set_health("db.1.0.1", true);
    cluster.advance(500);
    cluster.end("schema", TaskState::TaskFailed);
    assert_eq!(cluster.reason("web"), "job 'schema' has failed; run it again");
    cluster.apply(Command::Rerun { name: "schema".to_owned(), indexes: Vec::new() });
    cluster.end("schema", TaskState::TaskFinished);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["db.1.0", "web.1.0"]);
    assert_eq!(cluster.status("web").failed_version, None);

    cluster.apply(Command::Stop { name: "db".to_owned(), purge: false });
    cluster.restart();
    cluster.end("web", TaskState::TaskFailed);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.0"]);

    cluster.apply(Command::Stop { name: "web".to_owned(), purge: false });
    cluster.advance(STEP_MS);
    cluster.run(&app);
    assert_eq!(cluster.reason("web"), "job 'db' is stopped; run it again");
    assert_eq!(cluster.running(), [""; 0]);
}

#[test]
fn a_stopped_service_waits_for_its_dependency_across_a_restart_of_the_driver() {
    let app = JobSpec { after: vec!["db".to_owned()], ..web(1, "one") };
    let database = job("db", JobKind::Service, 1, 1.0);
    let mut cluster = TestCluster::new(1, 8);
    cluster.run(&database);
    cluster.roll_out(&app);
    for name in ["web", "db"] {
        cluster.apply(Command::Stop { name: name.to_owned(), purge: false });
    }
    cluster.advance(STEP_MS);

    cluster.run(&app);
    cluster.restart();
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), [""; 0]);
    let gate = cluster.registers["gate.web"].clone();

    cluster.roll_out(&database);
    assert_eq!(cluster.running(), ["db.1.0", "web.1.0"]);
    assert!(!cluster.registers.contains_key("gate.web"));

    // A driver of an earlier release starts the service, and leaves the record.
    cluster.apply(Command::Stop { name: "db".to_owned(), purge: false });
    cluster.registers.insert("gate.web".to_owned(), gate);
    cluster.restart();
    cluster.end("web", TaskState::TaskFailed);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.0"]);

    cluster.apply(Command::Stop { name: "web".to_owned(), purge: false });
    cluster.advance(STEP_MS);
    cluster.run(&app);
    cluster.apply(Command::Stop { name: "web".to_owned(), purge: true });
    assert!(cluster.registers.keys().all(|key| !key.contains("web")));
}

#[test]
fn an_update_waits_for_an_instance_that_was_in_backoff_when_its_agent_left() {
    for is_unreachable in [false, true] {
        let mut cluster = start(3, &quorum("one"));
        cluster.end("web.1.0", TaskState::TaskFailed);
        cluster.closed.insert("h0".to_owned());
        cluster.lacks_reports = is_unreachable;
        cluster.advance(STEP_MS);
        cluster.restart();
        if is_unreachable {
            let agent_id = Some(v1::AgentId { value: Some("h0".to_owned()) });
            let state = Some(TaskState::TaskUnreachable.into());
            cluster.update("web.0.0.0", v1::TaskStatus { agent_id, state, ..Default::default() });
        }

        let mut update = quorum("two");
        update.update.healthy_deadline_ms = 2 * STEP_MS;
        cluster.run(&update);
        cluster.advance(5 * STEP_MS);
        assert_eq!(cluster.status("web").failed_version, None);

        cluster.closed.clear();
        cluster.advance(4 * STEP_MS);
        assert_eq!(cluster.running(), ["web.2.0", "web.2.1", "web.2.2"]);
    }
}

#[test]
fn a_drain_is_declined_however_many_others_are_held() {
    let mut cluster = start(18, &JobSpec { count: 18, max_unavailable: Some(0), ..quorum("one") });
    for index in (0..18).chain(0..18) {
        cluster.drain(&cluster.instance(index).1);
        assert!(cluster.declines_drain, "{index}");
    }
    assert_eq!(cluster.blocked().len(), 16);
}

fn after(dependency: &str, spec: JobSpec) -> JobSpec {
    JobSpec { after: vec![dependency.to_owned()], ..spec }
}

#[test]
fn a_dependency_leaves_a_draining_agent_after_its_dependents() {
    for is_direct in [true, false] {
        let mut cluster = TestCluster::new(3, 4);
        cluster.roll_out(&volumes::database(1.0, 10));
        cluster.run(&after("db", job("schema", JobKind::Batch, 1, 1.0)));
        cluster.end("schema", TaskState::TaskFinished);
        cluster.roll_out(&after(if is_direct { "db" } else { "schema" }, quorum("one")));
        let (starting, _) = cluster.instance(1);
        cluster.set_health(&starting, false);
        cluster.unheard.insert(starting.clone());

        for restarts in [false, true] {
            if restarts {
                cluster.restart();
            }
            cluster.drain("h0");
            cluster.advance(STEP_MS);
            assert_eq!(cluster.running(), ["db.1.0", "web.1.0", "web.1.1", "web.1.2"]);
            let reason = "instance 0 on h0 keeps running, because job 'web' starts after it, \
                          and leaves the agent first";
            assert_eq!(cluster.status("db").summary.blocked[0].reason, reason);
        }

        // The dependent's stop can be revoked until its kill.
        cluster.hear(&starting);
        cluster.advance(2_500);
        assert_eq!(cluster.agents_of("db"), ["h0"]);
        cluster.advance(1_000);
        assert_eq!(cluster.running(), ["web.1.1", "web.1.2"]);
    }
}

#[test]
fn services_that_a_rollback_has_made_depend_on_each_other_leave_together() {
    let single = |command| JobSpec { count: 1, ..quorum(command) };
    let database = volumes::database(1.0, 10);
    let mut cluster = TestCluster::new(1, 4);
    cluster.roll_out(&database);
    cluster.roll_out(&after("db", single("one")));
    cluster.roll_out(&single("two"));
    cluster.roll_out(&after("web", database));
    cluster.apply(Command::Rollback { name: "web".to_owned() });
    cluster.advance(STEP_MS);

    cluster.drain("h0");
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), [""; 0]);
}

#[test]
fn the_status_names_the_secrets_that_a_restart_needs() {
    let mut spec = web(1, "one");
    spec.task.secrets = vec!["token".to_owned(), "key,file=key".to_owned()];
    assert_eq!(start(1, &spec).status("web").secrets, ["token", "key"]);

    let mut spec = quorum("one");
    spec.task.secrets = vec!["token,file=database".to_owned(), "key,file=data/key".to_owned()];
    assert_eq!(spec.validate().unwrap_err().key, "secrets[1]");
}

#[test]
fn the_last_instance_on_an_unreachable_agent_is_killed_only_once_it_has_a_successor() {
    let mut cluster = start(2, &web(1, "one"));
    let (id, agent) = cluster.instance(0);
    cluster.closed = ["h0", "h1"].map(str::to_owned).into();
    for restarts in [false, true] {
        cluster.silence(&id, TaskState::TaskUnreachable);
        if restarts {
            cluster.restart();
            cluster.silence(&id, TaskState::TaskUnreachable);
        }
        cluster.advance(60_000);
        assert_eq!(cluster.status("web").summary.counts.healthy, 0);

        cluster.hear(&id);
        assert_eq!(cluster.watch(STEP_MS), 1);
        assert_eq!(cluster.instance(0).0, id);
    }

    cluster.closed = [agent.clone()].into();
    cluster.silence(&id, TaskState::TaskUnreachable);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.tasks.len(), 1);
    assert_ne!(cluster.instance(0).1, agent);
}

#[test]
fn a_timeout_fires_although_the_agent_reports_nothing() {
    for is_unreachable in [false, true] {
        let mut spec = JobSpec { lost_after_ms: 3_600_000, retries: 0, ..job("a", JobKind::Batch, 1, 1.0) };
        spec.task.timeout_ms = Some(10_000);
        let mut cluster = TestCluster { loses_kills: true, ..TestCluster::new(1, 4) };
        cluster.run(&spec);
        if is_unreachable {
            cluster.silence("a.1.0.1", TaskState::TaskUnreachable);
        }

        cluster.advance(39_000);
        assert_ne!(cluster.state("a"), JobState::Failed);
        cluster.advance(2_000);
        assert_eq!(cluster.state("a"), JobState::Failed);
    }
}

#[test]
fn a_start_counts_towards_the_timeout_only_while_it_is_silent() {
    let mut spec = JobSpec { retries: 0, ..job("a", JobKind::Batch, 1, 1.0) };
    spec.task.timeout_ms = Some(10_000);
    let mut cluster = TestCluster { starts_quietly: true, loses_kills: true, ..TestCluster::new(1, 4) };
    cluster.run(&spec);

    cluster.silence("a.1.0.1", TaskState::TaskStarting);
    cluster.report("a.1.0.1", TaskState::TaskStarting, "pulling the image");
    cluster.advance(60_000);
    cluster.silence("a.1.0.1", TaskState::TaskStarting);
    cluster.advance(39_000);
    assert_ne!(cluster.state("a"), JobState::Failed);

    cluster.advance(2_000);
    assert_eq!(cluster.state("a"), JobState::Failed);
}
