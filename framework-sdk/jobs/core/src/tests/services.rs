//! Tests of services.

use tepui_proto::discovery::{KEY_PREFIX, Service};

use super::*;
use crate::spec::{Constraint, HealthCheck, PersistentVolume};

pub(super) fn web(count: u32, command: &str) -> JobSpec {
    let mut spec = JobSpec { shutdown_delay_ms: 1_000, ..job("web", JobKind::Service, count, 1.0) };
    (spec.task.command, spec.task.ports) = (Some(command.to_owned()), vec!["http".to_owned()]);
    spec
}

fn published_hosts(cluster: &TestCluster) -> Vec<String> {
    let service = Service::from_bytes(&cluster.registers[&format!("{KEY_PREFIX}web.0")]).unwrap();
    assert!(service.instances.iter().all(|instance| cluster.tasks.contains_key(&instance.task_id)));
    let mut hosts: Vec<String> = service.instances.into_iter().map(|instance| instance.host).collect();
    hosts.sort();
    hosts
}

/// Leaves the `per_agent` service `web` without an index.
fn drain_the_only_agent(cluster: &mut TestCluster) {
    cluster.drain("h0");
    cluster.advance(3_000);
    assert_eq!(cluster.status("web").summary.counts.desired, 0);
}

#[test]
fn a_rollout_keeps_its_capacity_across_a_restart_and_can_be_rolled_back() {
    for (per_agent, capacity) in [(false, 3..=4), (true, 2..=3)] {
        let mut cluster = TestCluster::new(3, 4);
        cluster.run(&JobSpec { per_agent, ..web(if per_agent { 1 } else { 3 }, "one") });
        cluster.run(&JobSpec { per_agent, ..web(if per_agent { 1 } else { 3 }, "two") });
        for version in [2, 1] {
            assert_eq!(cluster.state("web"), JobState::Updating);
            for step in 0..300 {
                if step == 50 {
                    cluster.restart()
                } else {
                    cluster.advance(50)
                }
                assert!(capacity.contains(&published_hosts(&cluster).len()));
            }
            assert_eq!(cluster.running(), [0, 1, 2].map(|index| format!("web.{version}.{index}")));
            assert_eq!(cluster.state("web"), JobState::Running);
            cluster.apply(Command::Rollback { name: "web".to_owned() });
        }
    }
}

#[test]
fn an_update_that_needs_the_same_places_waits_for_absent_agents() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.run(&JobSpec { per_agent: true, ..web(1, "one") });
    cluster.advance(3_000);
    drain_the_only_agent(&mut cluster);

    let mut update = JobSpec { per_agent: true, ..web(1, "two") };
    update.update.healthy_deadline_ms = 10_000;
    cluster.run(&update);
    cluster.advance(20_000);
    assert_eq!(cluster.status("web").failed_version, None);

    cluster.closed.clear();
    cluster.advance(20_000);
    assert_eq!(cluster.running(), ["web.2.0"]);
}

#[test]
fn an_update_that_needs_other_places_is_rolled_back_while_agents_are_absent() {
    let stable = JobSpec { per_agent: true, ..web(1, "one") };

    let mut resized = stable.clone();
    resized.task.resources.insert("cpus".to_owned(), 2.0);
    let mut constrained = stable.clone();
    constrained.task.constraints.push(Constraint::parse("zone == a").unwrap());
    let mut with_second_port = stable.clone();
    with_second_port.task.ports.push("admin".to_owned());
    let mut with_fixed_port = stable.clone();
    with_fixed_port.task.fixed_ports.insert("http".to_owned(), 80);

    for (field, mut update) in [
        ("resources", resized),
        ("constraints", constrained),
        ("ports", with_second_port),
        ("fixed_ports", with_fixed_port),
    ] {
        let mut cluster = TestCluster::new(1, 4);
        cluster.run(&stable);
        cluster.advance(3_000);
        drain_the_only_agent(&mut cluster);

        update.update.healthy_deadline_ms = 10_000;
        cluster.run(&update);
        assert_eq!(cluster.status("web").failed_version, None, "{field}");

        cluster.advance(20_000);
        assert_eq!(cluster.status("web").failed_version, Some(2), "{field}");

        cluster.closed.clear();
        cluster.advance(20_000);
        assert_eq!(cluster.running(), ["web.1.0"], "{field}");
    }
}

#[test]
fn an_update_that_fits_on_no_agent_is_rolled_back_after_the_last_instance_has_left() {
    let mut cluster = TestCluster::new(1, 4);
    let mut spec = JobSpec { per_agent: true, ..web(1, "one") };
    cluster.run(&spec);
    cluster.advance(3_000);
    spec.task.resources.insert("cpus".to_owned(), 5.0);
    spec.update.healthy_deadline_ms = 10_000;
    cluster.run(&spec);

    drain_the_only_agent(&mut cluster);

    cluster.closed.clear();
    cluster.advance(20_000);
    assert_eq!(cluster.status("web").failed_version, Some(2));
    assert_eq!(cluster.running(), ["web.1.0"]);
}

#[test]
fn an_update_that_does_not_fit_on_a_returned_agent_is_rolled_back() {
    let mut cluster = TestCluster::new(2, 4);
    let mut spec = JobSpec { per_agent: true, max_unavailable: Some(1), ..web(1, "one") };
    cluster.run(&spec);
    cluster.advance(3_000);
    spec.task.resources.insert("cpus".to_owned(), 5.0);
    spec.update.healthy_deadline_ms = 10_000;
    cluster.run(&spec);

    cluster.closed.insert("h0".to_owned());
    cluster.end("web.1.0", TaskState::TaskGone);
    cluster.advance(30_000);
    assert_eq!(cluster.status("web").failed_version, None, "the rollout waits for the agent");

    cluster.closed.clear();
    cluster.advance(40_000);
    assert_eq!(cluster.status("web").failed_version, Some(2));
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1"]);
}

#[test]
fn a_version_that_crashes_or_stays_unhealthy_is_rolled_back() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.run(&web(2, "one"));
    let before = cluster.tasks.clone();
    cluster.run(&web(2, "two"));
    for backoff_ms in [1_000, 2_000, 0] {
        cluster.end("web.2", TaskState::TaskFailed);
        assert_eq!(cluster.tasks, before);
        cluster.advance(backoff_ms);
    }
    assert_eq!(
        cluster.status("web").events.pop().unwrap().message,
        "version 2 failed and was rolled back to version 1: exited"
    );

    let mut unhealthy = web(3, "three");
    (unhealthy.task.health, unhealthy.update.healthy_deadline_ms) = (Some(HealthCheck::default()), 60_000);
    cluster.run(&unhealthy);
    assert_eq!((cluster.tasks.len(), published_hosts(&cluster).len()), (4, 2));
    cluster.advance(65_000);
    assert_eq!((cluster.status("web").failed_version, cluster.tasks), (Some(3), before));
}

#[test]
fn a_drained_instance_is_replaced_then_unlisted_then_killed() {
    let mut cluster = TestCluster::new(2, 1);
    cluster.run(&web(1, "one"));
    cluster.advance(3_000);
    cluster.free.insert("h0".to_owned(), Resources::new());
    let agent_id = Some(v1::AgentId { value: Some("h0".to_owned()) });
    cluster.input(Input::InverseOffers(vec![v1::InverseOffer {
        agent_id,
        unavailability: Some(Default::default()),
        ..Default::default()
    }]));
    for (duration_ms, hosts, tasks) in
        [(1_500, &["h0", "h1"][..], 2), (1_000, &["h1"], 2), (1_000, &["h1"], 1)]
    {
        cluster.advance(duration_ms);
        assert_eq!(published_hosts(&cluster), hosts);
        assert_eq!(cluster.tasks.len(), tasks);
    }
}

#[test]
fn instances_spread_over_zones_and_a_new_count_restarts_none() {
    let mut cluster = TestCluster::new(3, 8);
    let spec =
        |count| JobSpec { spread: vec!["zone".to_owned()], max_per_agent: Some(2), ..web(count, "one") };
    cluster.run(&spec(4));
    assert_eq!(published_hosts(&cluster), ["h0", "h0", "h1", "h2"]);
    let Ok(Response::Plan(plan)) = cluster.send("", Command::Plan { spec: Box::new(spec(7)) }) else {
        panic!("no plan")
    };
    assert_eq!((plan.changes, plan.start, plan.replace, plan.stop), (vec!["count".to_owned()], 3, 0, 0));
    cluster.run(&spec(7));
    cluster.advance(5_000);
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2", "web.1.3", "web.2.4", "web.2.5"]);
    assert!(cluster.reason("web").starts_with("max_per_agent is reached"));
    let ports: std::collections::BTreeSet<u16> =
        cluster.status("web").endpoints.iter().map(|endpoint| endpoint.port).collect();
    assert_eq!(ports.len(), 6);
}

#[test]
fn an_array_of_small_tasks_does_not_starve_a_restart() {
    for per_agent in [false, true] {
        let mut cluster = TestCluster::new(1, 1);
        cluster.run(&JobSpec { per_agent, ..web(1, "one") });
        cluster.run(&job("array", JobKind::Batch, 9, 0.5));
        cluster.end("web", TaskState::TaskFailed);
        cluster.advance(1_000);
        cluster.end("array.1.0", TaskState::TaskFinished);
        cluster.end("array.1.1", TaskState::TaskFinished);
        assert_eq!(cluster.running(), ["web.1.0"]);
    }
}

#[test]
fn a_volume_is_found_after_the_principal_has_changed() {
    let (mut cluster, mut spec) = (TestCluster::new(1, 1), web(1, "one"));
    spec.task.persistent_volumes.push(PersistentVolume { path: "data".to_owned(), size_mb: 10, mount: None });
    cluster.scheduler.context.config.principal = None;
    cluster.run(&spec);
    cluster.restart();
    cluster.end("web", TaskState::TaskFailed);
    cluster.advance(2_000);
    assert_eq!(cluster.running(), ["web.1.0"]);
}

#[test]
fn a_failed_rollout_halts_without_auto_rollback() {
    let (mut cluster, mut bad) = (TestCluster::new(1, 8), web(2, "two"));
    bad.update.auto_rollback = false;
    cluster.run(&web(2, "one"));
    cluster.run(&bad);
    for backoff_ms in [1_000, 2_000, 30_000] {
        cluster.end("web.2", TaskState::TaskFailed);
        cluster.advance(backoff_ms);
    }
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1"]);
}

#[test]
fn a_rollback_never_shrinks_a_service() {
    for (before, after) in [(1, 3), (3, 1)] {
        let mut cluster = TestCluster::new(1, 8);
        cluster.run(&web(before, "one"));
        cluster.run(&web(after, "two"));
        cluster.apply(Command::Rollback { name: "web".to_owned() });
        cluster.advance(60_000);
        assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);
    }
}
