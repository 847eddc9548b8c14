//! Tests of the edges of rollouts and restarts: backoff, deadlines, pauses, revoked stops and versions.

use super::availability::{STEP_MS, quorum, start};
use super::services::web;
use super::trials::{checked, start_checked, with_cpus, without_rollback};
use super::*;
use crate::WaitingCause;
use crate::spec::{Constraint, HealthCheck};

fn with_deadline(mut spec: JobSpec, deadline_ms: u64) -> JobSpec {
    spec.update.healthy_deadline_ms = deadline_ms;
    spec
}

fn with_check(mut spec: JobSpec) -> JobSpec {
    spec.task.health = Some(HealthCheck::default());
    spec
}

fn daemon(command: &str) -> JobSpec {
    JobSpec { per_agent: true, ..web(1, command) }
}

impl TestCluster {
    fn cause(&mut self) -> Option<WaitingCause> {
        self.status("web").summary.waiting_cause
    }

    fn failed_version(&mut self) -> Option<u64> {
        self.status("web").failed_version
    }

    fn restart_service(&mut self) {
        self.apply(Command::Restart { name: "web".to_owned() });
    }

    fn is_stopping(&mut self, id: &str) -> bool {
        self.status("web").tasks.iter().any(|task| task.task_id == id && task.state == "stopping")
    }
}

#[test]
fn the_backoff_doubles_until_an_instance_has_been_healthy_for_a_minute() {
    let mut cluster = start(1, &web(1, "one"));
    for (uptime_ms, backoff_ms) in [(0, 1_000), (0, 2_000), (58_000, 4_000), (60_000, 1_000)] {
        cluster.advance(uptime_ms);
        assert_eq!(cluster.cause(), None);
        cluster.end("web", TaskState::TaskFinished);
        cluster.advance(backoff_ms - 550);
        assert_eq!(cluster.cause(), Some(WaitingCause::Backoff));
        assert_eq!(cluster.reason("web"), "backing off before a restart: exited");
        cluster.advance(500);
        assert_eq!(cluster.tasks.len(), 1);
    }
}

#[test]
fn only_an_exit_of_the_new_version_counts_against_it() {
    let mut cluster = start(1, &web(3, "one"));
    cluster.run(&with_check(web(3, "two")));
    cluster.end("web.1", TaskState::TaskFailed);
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1", "web.2.2"]);

    cluster.end("web.2", TaskState::TaskGone);
    assert_eq!((cluster.tasks.len(), cluster.failed_version()), (3, None));
}

#[test]
fn a_settled_service_asks_for_no_offers() {
    let mut cluster = start(3, &quorum("one"));
    cluster.closed.insert("h0".to_owned());
    cluster.end("web.1.0", TaskState::TaskFailed);
    cluster.advance(STEP_MS);
    let revives = cluster.revives;
    cluster.advance(40_000);
    assert_eq!(cluster.revives, revives);
}

#[test]
fn a_check_of_the_successors_place_is_no_obstacle_until_it_times_out() {
    let mut cluster = start(3, &quorum("one"));
    cluster.withholds_offers = true;
    cluster.run(&with_cpus(quorum("one"), 2.0));
    cluster.advance(4_000);
    assert_eq!((cluster.cause(), cluster.blocked()), (Some(WaitingCause::Checking), Vec::new()));

    cluster.advance(1_000);
    assert!(cluster.blocked()[0].reason.ends_with("or the role is at its quota"));
}

#[test]
fn a_stop_is_not_revoked_once_the_task_is_killed_or_unhealthy() {
    for is_killed in [false, true] {
        let mut cluster = start(3, &quorum("one"));
        cluster.loses_kills = true;
        let (id, agent) = cluster.instance(0);
        cluster.drain(&agent);
        if is_killed {
            cluster.advance(1_500);
        } else {
            cluster.set_health(&id, false);
        }

        let before = cluster.registers["tepui.endpoints.web.0"].clone();
        cluster.silence(&cluster.instance(2).0, TaskState::TaskRunning);
        assert!(cluster.is_stopping(&id));
        assert_eq!(cluster.registers["tepui.endpoints.web.0"], before);
    }
}

#[test]
fn a_recovered_stop_is_revoked_only_for_a_task_that_is_confirmed_and_desired() {
    let mut cluster = start(3, &quorum("one"));
    let ids = [0, 1, 2].map(|index| cluster.instance(index).0);
    cluster.drain("h0");
    cluster.unheard.extend(ids.clone());
    cluster.restart();
    assert!(cluster.is_stopping(&ids[0]));
    cluster.hear(&ids[0]);
    assert!(!cluster.is_stopping(&ids[0]));

    cluster.apply(Command::Scale { name: "web".to_owned(), count: 2 });
    cluster.restart();
    ids.iter().rev().for_each(|id| cluster.hear(id));
    assert!(cluster.is_stopping(&ids[2]));
}

#[test]
fn only_a_stop_that_has_used_the_budget_is_revoked() {
    let mut cluster = start(3, &daemon("one"));
    let ids = [0, 1, 2].map(|index| cluster.instance(index).0);
    cluster.run(&daemon("two"));
    assert!(cluster.is_stopping(&ids[0]));
    cluster.silence(&ids[2], TaskState::TaskRunning);
    assert!(!cluster.is_stopping(&ids[0]));

    cluster.drain("h0");
    cluster.advance(1_500);
    assert!(!cluster.tasks.contains_key(&ids[0]));
}

#[test]
fn an_update_does_not_trust_the_health_that_an_earlier_driver_has_stored() {
    let mut cluster = start(3, &quorum("one"));
    let (id, _) = cluster.instance(2);
    cluster.unheard.insert(id.clone());
    cluster.restart();
    cluster.run(&quorum("two"));
    cluster.advance(70_000);
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);

    cluster.hear(&id);
    cluster.advance(3 * STEP_MS);
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1", "web.2.2"]);
}

#[test]
fn a_launch_that_no_agent_has_confirmed_does_not_hold_up_its_replacement() {
    let mut cluster = TestCluster { loses_accepts: true, ..TestCluster::new(1, 4) };
    cluster.run(&web(1, "one"));
    cluster.loses_accepts = false;
    cluster.run(&web(1, "two"));
    assert_eq!(cluster.status("web").summary.counts.active, 1);
}

#[test]
fn a_drain_that_the_masters_no_longer_repeat_stops_no_instance_with_a_volume() {
    let mut cluster = start(3, &quorum("one"));
    let (silent, _) = cluster.instance(2);
    cluster.silence(&silent, TaskState::TaskRunning);
    cluster.drain("h0");
    cluster.advance(15_000);
    cluster.hear(&silent);
    assert_eq!(cluster.watch(STEP_MS), 3);
}

#[test]
fn a_movable_instance_leaves_until_the_request_lapses() {
    for (wait_ms, agent) in [(30_000, "h1"), (61_000, "h0")] {
        let mut cluster = start(2, &web(1, "one"));
        cluster.withholds_offers = true;
        cluster.drain("h0");
        assert!(cluster.declines_drain);
        cluster.advance(wait_ms);
        cluster.withholds_offers = false;
        cluster.advance(STEP_MS);
        assert_eq!(cluster.agents_of("web"), [agent]);
    }
}

#[test]
fn an_update_waits_for_a_lost_or_drained_agent_that_older_masters_do_not_report() {
    for (state, is_drained, restarts, waits) in [
        (TaskState::TaskGone, false, false, true),
        (TaskState::TaskGone, false, true, true),
        (TaskState::TaskKilled, true, false, true),
        (TaskState::TaskKilled, true, true, true),
        (TaskState::TaskFailed, false, false, false),
        (TaskState::TaskFailed, false, true, false),
    ] {
        let mut cluster =
            TestCluster { lacks_reports: true, ..start(2, &JobSpec { count: 2, ..quorum("one") }) };
        cluster.closed.insert("h0".to_owned());
        if is_drained {
            cluster.drain("h0");
        } else {
            cluster.end("web.1.0", state);
        }
        cluster.advance(2_000);

        // The history ends with another instance.
        cluster.end("web.1.1", if waits { TaskState::TaskFailed } else { TaskState::TaskGone });
        cluster.advance(2_000);
        if restarts {
            cluster.restart();
        }

        cluster.run(&with_deadline(JobSpec { count: 2, ..quorum("two") }, 3_000));
        cluster.advance(STEP_MS);
        assert_eq!(cluster.failed_version().is_none(), waits, "{state:?} {restarts}");
    }
}

#[test]
fn an_update_that_stops_an_instance_and_cannot_start_it_fails() {
    let mut cluster = start(1, &JobSpec { count: 1, ..quorum("one") });
    cluster.withholds_offers = true;
    cluster.run(&with_deadline(JobSpec { count: 1, ..quorum("two") }, STEP_MS));
    cluster.advance(STEP_MS + 2_000);
    let failure = cluster.status("web").rollout_failure.unwrap();
    assert!(failure.contains("healthy_deadline (instance 0 must run on h0"), "{failure}");
}

#[test]
fn a_silent_host_does_not_pause_a_version_that_is_at_fault() {
    let spec = |command| JobSpec { max_unavailable: Some(2), ..quorum(command) };
    for bad in [with_check(spec("two")), with_cpus(spec("two"), 512.0)] {
        let mut cluster = start(3, &spec("one"));
        cluster.silence(&cluster.instance(2).0, TaskState::TaskRunning);
        cluster.run(&with_deadline(bad, STEP_MS));
        cluster.advance(2 * STEP_MS);
        assert_eq!(cluster.failed_version(), Some(2));
    }
}

#[test]
fn the_deadline_restarts_after_a_pause() {
    let mut cluster = start_checked(&checked(3, "one"));
    let (silent, _) = cluster.instance(2);
    cluster.silence(&silent, TaskState::TaskRunning);
    cluster.run(&with_deadline(checked(3, "two"), 10_000));
    cluster.advance(14_000);
    cluster.hear(&silent);
    cluster.advance(11_500);
    assert_eq!(cluster.failed_version(), None);
    cluster.advance(1_000);
    assert_eq!(cluster.failed_version(), Some(2));
}

#[test]
fn the_deadline_restarts_with_each_proven_instance_and_not_with_a_launch() {
    for spec in [checked(3, "one"), JobSpec { count: 1, ..with_check(daemon("one")) }] {
        let mut cluster = TestCluster::new(3, 4);
        cluster.run(&spec);
        cluster.set_all(0..3, true);
        cluster.advance(4 * STEP_MS);
        cluster.run(&with_deadline(volumes::with_command(spec, "two"), 10_000));
        cluster.advance(7_500);
        cluster.set_all(0..1, true);

        cluster.advance(13_500);
        assert_eq!(cluster.failed_version(), None);
        cluster.advance(1_000);
        assert_eq!(cluster.failed_version(), Some(2));
    }
}

#[test]
fn a_restart_has_its_own_deadline_and_its_own_failures() {
    let mut cluster = start_checked(&with_deadline(checked(2, "one"), 10_000));
    cluster.advance(4 * STEP_MS);
    for _ in 0..2 {
        cluster.restart_service();
        assert_eq!(cluster.status("web").restart_failure, None);
        cluster.advance(11_000);
        assert_eq!(cluster.status("web").restart_failure, None);
        cluster.advance(1_000);
        assert!(cluster.status("web").restart_failure.unwrap().contains("healthy_deadline"));
        cluster.set_all(0..2, true);
        cluster.advance(STEP_MS);
    }
}

#[test]
fn an_update_during_a_restart_gives_both_a_new_deadline() {
    let spec = |command| with_deadline(checked(2, command), 10_000);
    let mut cluster = start_checked(&spec("one"));
    cluster.restart_service();
    cluster.advance(9_000);
    cluster.run(&spec("two"));
    cluster.advance(9_000);
    let status = cluster.status("web");
    assert_eq!((status.restart_failure, status.failed_version), (None, None));
}

#[test]
fn a_restart_ends_when_the_last_old_task_is_told_to_stop() {
    let mut cluster = start(1, &web(1, "one"));
    cluster.restart_service();
    assert_eq!(cluster.state("web"), JobState::Updating);
    cluster.loses_kills = true;
    cluster.advance(STEP_MS);
    assert_eq!((cluster.tasks.len(), cluster.state("web")), (2, JobState::Running));
}

#[test]
fn a_halted_rollout_fails_once_and_cannot_be_restarted() {
    let mut cluster = start(1, &web(1, "one"));
    cluster.run(&without_rollback(with_check(web(1, "two"))));
    cluster.advance(5 * STEP_MS);
    let events = cluster.status("web").events;
    assert_eq!(events.iter().filter(|event| event.message.contains("failed")).count(), 1);
    assert!(cluster.send("", Command::Restart { name: "web".to_owned() }).is_err());
}

#[test]
fn one_healthy_instance_makes_a_first_version_stable_and_a_new_count_needs_no_proof() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.run(&with_deadline(with_check(web(2, "one")), STEP_MS));
    cluster.set_all(0..1, true);
    cluster.advance(3 * STEP_MS);
    assert_eq!(cluster.failed_version(), None);

    cluster.run(&with_deadline(with_check(web(3, "one")), STEP_MS));
    cluster.advance(3 * STEP_MS);
    assert_eq!((cluster.tasks.len(), cluster.failed_version()), (3, None));
}

#[test]
fn a_first_version_is_a_target_of_a_rollback_only_if_it_serves() {
    for serves in [false, true] {
        let mut cluster = TestCluster::new(1, 4);
        cluster.run(&with_check(web(1, "one")));
        cluster.set_all(0..1, serves);
        cluster.run(&with_check(web(1, "two")));
        assert_eq!(cluster.send("", Command::Rollback { name: "web".to_owned() }).is_ok(), serves);
    }

    // Nor does a later version that serves displace the one that is proven.
    let mut cluster = start(1, &web(2, "one"));
    cluster.run(&web(2, "two"));
    cluster.run(&web(2, "three"));
    cluster.apply(Command::Rollback { name: "web".to_owned() });
    assert_eq!(cluster.status("web").summary.version, 1);
}

#[test]
fn a_version_without_instances_is_not_proven_and_has_no_deadline() {
    let spec = |count, command| with_deadline(with_check(web(count, command)), STEP_MS);
    let mut cluster = start(1, &web(1, "one"));
    cluster.run(&spec(0, "two"));
    cluster.advance(3 * STEP_MS);
    cluster.apply(Command::Scale { name: "web".to_owned(), count: 1 });
    cluster.advance(STEP_MS);
    assert_eq!(cluster.failed_version(), None);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.failed_version(), Some(2));
}

/// Returns four instances of a second version, whose first agent gives no offers and has lost its instance.
fn start_with_vacancy(spec: fn(&str) -> JobSpec) -> TestCluster {
    let mut cluster = start(4, &spec("one"));
    cluster.run(&spec("two"));
    cluster.advance(4 * STEP_MS);
    cluster.closed.insert("h0".to_owned());
    cluster.end("web.2.0", TaskState::TaskFailed);
    cluster
}

#[test]
fn a_missing_instance_holds_back_all_but_the_rollback_of_a_job_without_a_limit() {
    let limited = |command: &str| JobSpec { max_unavailable: Some(1), ..daemon(command) };
    let rollback = Command::Rollback { name: "web".to_owned() };
    let cases = [
        (limited as fn(&str) -> JobSpec, rollback),
        (daemon, Command::Run { spec: Box::new(daemon("three")) }),
        (daemon, Command::Restart { name: "web".to_owned() }),
    ];
    for (spec, command) in cases {
        let mut cluster = start_with_vacancy(spec);
        cluster.apply(command);
        assert_eq!(cluster.watch(3 * STEP_MS), 3);
    }

    // The vacancy must have lasted, and adds to the limit only itself.
    let mut cluster = start_with_vacancy(daemon);
    cluster.apply(Command::Rollback { name: "web".to_owned() });
    assert_eq!(cluster.watch(8_500), 3);
    assert_eq!(cluster.watch(3 * STEP_MS), 2);
}

#[test]
fn a_silent_instance_does_not_keep_a_stateless_service_from_rolling_back() {
    let mut cluster = start(3, &daemon("one"));
    cluster.run(&daemon("two"));
    cluster.advance(3 * STEP_MS);
    cluster.silence(&cluster.instance(2).0, TaskState::TaskRunning);
    cluster.apply(Command::Rollback { name: "web".to_owned() });
    assert_eq!(cluster.watch(2 * STEP_MS), 1);
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.2.2"]);
}

#[test]
fn only_a_rollback_or_a_service_on_each_agent_passes_over_a_successor_that_cannot_be_placed() {
    let mut moved = quorum("two");
    moved.task.constraints.push(Constraint::parse("zone == a").unwrap());
    let mut cluster = start(3, &quorum("one"));
    cluster.run(&moved);
    assert_eq!(cluster.watch(2 * STEP_MS), 3);

    cluster.run(&quorum("three"));
    cluster.advance(3 * STEP_MS);
    cluster.closed.insert("h0".to_owned());
    cluster.apply(Command::Rollback { name: "web".to_owned() });
    cluster.advance(3 * STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.3.0"]);
}

#[test]
fn a_dependency_is_ready_when_all_its_instances_are_heard_and_healthy() {
    let app = JobSpec { after: vec!["web".to_owned()], ..job("app", JobKind::Service, 1, 1.0) };
    let mut cluster = start(1, &web(0, "one"));
    cluster.run(&app);
    assert_eq!(cluster.reason("app"), "waiting for job 'web' to be ready");

    cluster.run(&with_check(web(2, "one")));
    cluster.set_all(0..1, true);
    cluster.unheard.insert(cluster.instance(0).0);
    cluster.restart();
    cluster.set_all(1..2, true);
    cluster.advance(500);
    assert_eq!(cluster.agents_of("app"), [""; 0]);

    cluster.hear(&cluster.instance(0).0);
    cluster.advance(500);
    assert_eq!(cluster.agents_of("app"), ["h0"]);
}

#[test]
fn a_service_that_has_run_is_past_a_dependency_that_is_added() {
    let blocker = job("db", JobKind::Service, 0, 1.0);
    let after = |spec| JobSpec { after: vec!["db".to_owned()], ..spec };

    // Each has only one sign of having run: a pin, a task, or a version that was healthy.
    for (spec, uptime_ms, ends) in
        [(checked(1, "one"), 0, true), (with_check(web(1, "one")), 0, false), (web(1, "one"), STEP_MS, true)]
    {
        let mut cluster = TestCluster::new(1, 4);
        cluster.run(&blocker);
        cluster.run(&spec);
        cluster.advance(uptime_ms);
        if ends {
            cluster.end("web", TaskState::TaskFailed);
        }
        cluster.run(&after(JobSpec { count: 2, max_per_agent: None, ..spec }));
        assert_eq!(cluster.agents_of("web").len(), 2);
    }
}

#[test]
fn a_service_starts_once_it_no_longer_names_its_dependency() {
    let after = JobSpec { after: vec!["db".to_owned()], ..web(1, "one") };
    let mut cluster = start(1, &web(1, "one"));
    cluster.run(&job("db", JobKind::Service, 0, 1.0));
    cluster.apply(Command::Stop { name: "web".to_owned(), purge: false });
    cluster.run(&after);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.tasks.len(), 0);

    cluster.withholds_offers = true;
    cluster.run(&web(1, "one"));
    assert!(!cluster.registers.contains_key("gate.web"));
    assert_eq!(cluster.cause(), Some(WaitingCause::NoOffers));
}

#[test]
fn a_new_demand_does_not_blame_the_cluster_before_an_offer_could_arrive() {
    let mut cluster = start(2, &web(1, "one"));
    cluster.advance(STEP_MS);
    cluster.withholds_offers = true;
    cluster.run(&job("db", JobKind::Service, 1, 1.0));
    assert_eq!(cluster.reason("db"), "waiting for an offer");

    cluster.advance(1_000);
    assert!(cluster.reason("db").starts_with("no offers: the agents are full"));
}

#[test]
fn a_rollout_that_fails_on_a_check_names_its_result() {
    let mut cluster = start_checked(&checked(3, "one"));
    cluster.run(&with_deadline(checked(3, "two"), 2 * STEP_MS));
    cluster.advance(STEP_MS);

    let message = Some("readiness check: HTTP status 404".to_owned());
    let id = cluster.instance(0).0;
    cluster.update(&id, v1::TaskStatus { healthy: Some(false), message, ..Default::default() });
    cluster.advance(2 * STEP_MS);
    let failure = cluster.status("web").rollout_failure.unwrap();
    assert!(failure.contains("(instance 0 on h0: readiness check: HTTP status 404"), "{failure}");
}

#[test]
fn the_status_names_the_secrets_that_a_rollback_needs() {
    let mut spec = web(1, "one");
    spec.task.secrets = vec!["old,env=KEY".to_owned()];
    let mut cluster = start(1, &spec);
    assert_eq!(cluster.status("web").rollback_secrets, [""; 0]);

    cluster.run(&web(1, "two"));
    for _ in 0..2 {
        let status = cluster.status("web");
        assert_eq!(status.secrets, [""; 0]);
        assert_eq!(status.rollback_secrets, ["old"]);
        cluster.advance(STEP_MS);
    }
}

#[test]
fn only_the_report_of_a_new_instance_that_fails_its_check_is_a_reason() {
    let mut cluster = start_checked(&checked(3, "one"));
    cluster.run(&checked(3, "two"));
    cluster.advance(STEP_MS);
    assert!(cluster.reason("web").starts_with("instance 1 on h1 keeps running"), "{}", cluster.reason("web"));

    let (id, _) = cluster.instance(0);
    for healthy in [false, true] {
        let message = Some("the report".to_owned());
        cluster.update(&id, v1::TaskStatus { healthy: Some(healthy), message, ..Default::default() });
        assert_eq!(cluster.reason("web").contains("the report"), !healthy);
    }
}
