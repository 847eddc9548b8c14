//! Tests of fixed ports, and of the successors and restarts of instances without volumes.

use super::services::web;
use super::volumes::{database, with_command};
use super::*;
use crate::spec::Constraint;

fn with_port(mut spec: JobSpec, port: u16) -> JobSpec {
    spec.task.ports = vec!["fixed".to_owned(), "dynamic".to_owned()];
    spec.task.fixed_ports = BTreeMap::from([("fixed".to_owned(), port)]);
    spec
}

fn rival(port: u16) -> JobSpec {
    with_port(JobSpec { priority: 100, ..job("rival", JobKind::Service, 1, 1.0) }, port)
}

#[test]
fn a_host_has_a_fixed_port_once_within_and_outside_its_range() {
    for (port, held) in [(5432, 1), (31050, 2)] {
        let mut cluster = TestCluster::new(2, 8);
        cluster.run(&with_port(web(3, "one"), port));
        cluster.run(&with_port(job("batch", JobKind::Batch, 1, 1.0), port));
        assert_eq!(cluster.running(), ["web.1.0", "web.1.1"]);
        assert_eq!(cluster.ports_of("web").iter().step_by(2).collect::<Vec<_>>(), [&port, &port]);
        assert!(cluster.reason("batch").contains(&format!("fixed port {port} is taken by job 'web'")));

        let resources = Resources::from_proto(&cluster.tasks["web.1.0.1"].resources).unwrap();
        assert_eq!(resources.ports().count(), held);

        cluster.restart();
        cluster.apply(Command::Scale { name: "web".to_owned(), count: 1 });
        cluster.advance(2_000);
        assert_eq!(cluster.running(), ["batch.1.0", "web.1.0"]);
    }
}

#[test]
fn an_update_starts_on_a_free_host_first_and_otherwise_stops_first() {
    for (agents, fewest) in [(3, 2), (2, 1)] {
        let mut cluster = TestCluster::new(agents, 8);
        cluster.roll_out(&with_port(web(2, "one"), 80));
        cluster.run(&with_port(web(2, "two"), 80));

        let mut healthy = Vec::new();
        for _ in 0..300 {
            cluster.advance(50);
            healthy.push(cluster.status("web").summary.counts.healthy);
            let agents = cluster.agents_of("web");
            assert_eq!(BTreeSet::from_iter(&agents).len(), agents.len());
        }
        assert_eq!(
            (cluster.running(), healthy.into_iter().min()),
            (vec!["web.2.0", "web.2.1"], Some(fewest))
        );
    }
}

#[test]
fn a_successor_that_fails_on_another_host_does_not_stop_its_predecessor() {
    let mut cluster = TestCluster::new(3, 8);
    cluster.roll_out(&with_port(web(1, "one"), 80));
    cluster.run(&with_port(web(1, "two"), 80));
    for backoff_ms in [1_000, 2_000, 4_000] {
        cluster.end("web.2", TaskState::TaskFailed);
        cluster.advance(backoff_ms);
    }
    assert_eq!(Vec::from_iter(cluster.tasks.keys()), ["web.1.0.1"]);
}

#[test]
fn a_mistake_stops_no_instance_that_would_have_to_stop_first() {
    let kinds = [
        with_port(web(1, "one"), 80),
        JobSpec { max_per_agent: Some(1), ..web(1, "one") },
        JobSpec { per_agent: true, ..web(1, "one") },
    ];
    for good in kinds {
        let mut large = good.clone();
        large.task.resources.insert("cpus".to_owned(), 512.0);
        let mut constrained = good.clone();
        constrained.task.constraints.push(Constraint::parse("zone == typo").unwrap());
        let taken = with_port(good.clone(), 443);

        for (bad, reason) in [(large, "not enough cpus"), (constrained, "zone == typo"), (taken, "port 443")]
        {
            let mut cluster = TestCluster::new(1, 8);
            cluster.foreign_ports.insert(("h0".to_owned(), 443));
            cluster.roll_out(&good);
            cluster.roll_out(&bad);
            cluster.advance(30_000);
            assert_eq!(Vec::from_iter(cluster.tasks.keys()), ["web.1.0.1"], "{reason}");
            assert!(cluster.reason("web").contains(reason), "{reason}: {}", cluster.reason("web"));
        }
    }
}

#[test]
fn a_service_on_each_agent_leaves_those_that_a_new_constraint_excludes() {
    let mut cluster = TestCluster::new(3, 8);
    let mut spec = JobSpec { per_agent: true, ..web(1, "one") };
    cluster.roll_out(&spec);
    spec.task.constraints.push(Constraint::parse("zone == a").unwrap());
    cluster.run(&spec);
    cluster.advance(20_000);
    assert_eq!(cluster.agents_of("web"), ["h1", "h2"]);
    assert_eq!(cluster.state("web"), JobState::Running);
}

#[test]
fn a_port_of_another_framework_sends_a_task_to_another_host_and_leaves_nothing() {
    for spec in [web(1, "one"), database(1.0, 10)] {
        let mut cluster = TestCluster::new(2, 8);
        cluster.foreign_ports.insert(("h0".to_owned(), 5432));
        cluster.roll_out(&with_port(spec.clone(), 5432));
        assert_eq!((cluster.agents_of(&spec.name), cluster.reserved()), (vec!["h1"], (0.0, 0.0, 0)));
        assert_eq!(cluster.status(&spec.name).tasks.len(), 1, "a refused launch is no attempt");
    }
}

#[test]
fn a_task_starts_once_another_framework_has_freed_its_port() {
    let mut cluster = TestCluster::new(1, 8);
    cluster.foreign_ports.insert(("h0".to_owned(), 5432));
    cluster.roll_out(&rival(5432));
    assert!(cluster.reason("rival").contains("h0: fixed port 5432 is taken"), "{}", cluster.reason("rival"));

    cluster.foreign_ports.clear();
    cluster.advance(12_000);
    assert_eq!(cluster.running(), ["rival.1.0"]);
}

#[test]
fn an_instance_with_a_volume_keeps_its_fixed_port_between_tasks() {
    for port in [5432, 31050] {
        let mut cluster = TestCluster::new(1, 8);
        cluster.roll_out(&with_port(database(1.0, 10), port));
        let ports = cluster.ports_of("db");
        cluster.run(&rival(port));

        cluster.end("db", TaskState::TaskFailed);
        cluster.restart();
        cluster.roll_out(&with_command(with_port(database(1.0, 10), port), "two"));
        assert_eq!(cluster.running(), ["db.2.0"]);
        assert_eq!((cluster.ports_of("db"), cluster.reserved()), (ports, (1.0, 10.0, 2)));

        cluster.apply(Command::Stop { name: "db".to_owned(), purge: false });
        cluster.advance(500);
        assert_eq!(cluster.running(), ["rival.1.0"]);
    }
}

#[test]
fn an_instance_with_a_volume_changes_its_fixed_port_only_to_a_free_one() {
    let mut cluster = TestCluster::new(1, 8);
    cluster.foreign_ports.insert(("h0".to_owned(), 443));
    cluster.roll_out(&with_port(database(1.0, 10), 5432));
    cluster.run(&rival(80));
    for (port, reason) in [(80, "fixed port 80 is taken by job 'rival'"), (443, "fixed port 443 is taken")] {
        cluster.roll_out(&with_port(database(1.0, 10), port));
        assert_eq!(cluster.running(), ["db.1.0", "rival.1.0"]);
        assert!(cluster.reason("db").contains(reason), "{}", cluster.reason("db"));
    }

    cluster.roll_out(&with_port(database(1.0, 10), 5433));
    assert_eq!((cluster.ports_of("db")[0], cluster.reserved()), (5433, (1.0, 10.0, 2)));
}

#[test]
fn a_failing_instance_tries_each_other_host_and_a_stable_one_stays() {
    let mut cluster = TestCluster::new(3, 8);
    cluster.run(&web(1, "one"));
    for (uptime_ms, agent) in [(0, "h1"), (0, "h2"), (0, "h0"), (60_000, "h0")] {
        cluster.advance(uptime_ms);
        cluster.end("web", TaskState::TaskFailed);
        cluster.advance(5_000);
        assert_eq!(cluster.agents_of("web"), [agent]);
    }
}

#[test]
fn a_plan_names_what_is_known_to_keep_a_successor_from_its_place() {
    let mut cluster = TestCluster::new(1, 8);
    cluster.roll_out(&with_port(database(1.0, 10), 5432));
    cluster.run(&rival(80));
    let predict = |cluster: &mut TestCluster, spec: JobSpec| match cluster
        .send("", Command::Plan { spec: Box::new(spec) })
    {
        Ok(Response::Plan(plan)) => plan.blocked.unwrap_or_default(),
        other => panic!("{other:?}"),
    };

    assert_eq!(predict(&mut cluster, with_port(database(2.0, 10), 5432)), "");
    assert_eq!(
        predict(&mut cluster, with_port(database(1.0, 10), 80)),
        "the successor of instance 0 cannot start on h0: fixed port 80 is taken by job 'rival'"
    );

    assert_eq!(predict(&mut cluster, with_port(JobSpec { count: 0, ..database(1.0, 10) }, 80)), "");

    // Only an update that is under way has looked at the agent's offers.
    let large = with_port(database(512.0, 10), 5432);
    cluster.roll_out(&large);
    assert!(predict(&mut cluster, large).contains("not enough cpus"));
    assert_eq!(predict(&mut cluster, with_port(database(2.0, 10), 5432)), "");
}
