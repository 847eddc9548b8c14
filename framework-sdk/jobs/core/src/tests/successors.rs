//! Tests of the inquiry whether a successor fits in its predecessor's place.

use super::availability::{STEP_MS, quorum, start};
use super::services::web;
use super::trials::with_cpus;
use super::volumes::{database, with_command};
use super::*;
use crate::WaitingCause;
use crate::spec::Constraint;

fn exclusive(count: u32, command: &str) -> JobSpec {
    JobSpec { max_per_agent: Some(1), ..web(count, command) }
}

/// Returns an update whose first successor is known to fit, and the silent task for which it waits.
fn hold_update(cpus: f64, lacks_reports: bool) -> (TestCluster, String) {
    let mut cluster = TestCluster { lacks_reports, ..start(2, &exclusive(2, "one")) };
    let (silent, _) = cluster.instance(1);
    cluster.silence(&silent, TaskState::TaskRunning);
    cluster.run(&with_cpus(exclusive(2, "two"), cpus));
    cluster.advance(2_000);
    (cluster, silent)
}

#[test]
fn a_finding_counts_for_five_seconds_and_within_its_subscription() {
    for (wait_ms, resubscribes, stops) in [(0, false, true), (3_000, false, false), (0, true, false)] {
        let (mut cluster, silent) = hold_update(1.0, false);
        cluster.ignores_probes = true;
        cluster.withholds_offers = true;
        cluster.advance(wait_ms);
        if resubscribes {
            cluster.advance(50);
            cluster.input(Input::Subscribed);
            // Confirmed before the next decision, so that its inquiry stays open.
            cluster.report(&cluster.instance(0).0, TaskState::TaskRunning, "");
        }

        cluster.hear(&silent);
        cluster.advance(STEP_MS);
        assert_eq!(!cluster.running().contains(&"web.1.0"), stops, "{wait_ms} {resubscribes}");
    }
}

#[test]
fn a_finding_that_only_an_offer_can_renew_asks_for_one() {
    for (cpus, lacks_reports) in [(1.0, true), (2.0, false)] {
        let (mut cluster, silent) = hold_update(cpus, lacks_reports);
        cluster.advance(20_000);
        cluster.hear(&silent);
        cluster.advance(3_500);
        assert!(cluster.running().contains(&"web.2.0"), "{cpus}");
    }
}

#[test]
fn an_instance_that_can_move_looks_elsewhere_if_nothing_is_known_of_its_place() {
    let mut cluster = start(1, &exclusive(1, "one"));
    cluster.ignores_probes = true;
    cluster.withholds_offers = true;
    cluster.run(&exclusive(1, "two"));
    assert_eq!(cluster.status("web").summary.waiting_cause, Some(WaitingCause::Checking));
    cluster.advance(1_000);
    assert_eq!(cluster.status("web").summary.waiting_cause, Some(WaitingCause::NoOffers));
}

#[test]
fn a_successor_without_fixed_ports_takes_its_place_at_once() {
    let mut cluster = start(2, &exclusive(1, "one"));
    cluster.run(&exclusive(1, "two"));
    assert_eq!(cluster.status("web").tasks[0].state, "stopping");
}

#[test]
fn a_constraint_never_removes_an_instance_with_a_volume() {
    let mut spec = JobSpec { per_agent: true, count: 1, max_per_agent: None, ..quorum("one") };
    let mut cluster = start(2, &spec);
    spec.task.constraints.push(Constraint::parse("zone == a").unwrap());
    cluster.run(&spec);
    cluster.advance(3 * STEP_MS);
    assert_eq!(cluster.running(), ["web.1.0", "web.2.1"]);
}

#[test]
fn an_obstacle_is_named_once() {
    let mut cluster = start(3, &quorum("one"));
    cluster.run(&with_cpus(quorum("one"), 9.0));
    assert_eq!(
        cluster.reason("web"),
        "instance 0 on h0 keeps running, because its successor could not be placed on h0: \
         not enough cpus (the instance needs 8 more)"
    );
}

#[test]
fn a_lower_limit_for_each_agent_stops_only_instances_that_cannot_move() {
    let shared = |spec| JobSpec { count: 2, max_per_agent: None, ..spec };
    let mut cluster = start(1, &shared(web(2, "one")));
    cluster.run(&exclusive(2, "two"));
    assert_eq!(cluster.watch(2 * STEP_MS), 2);

    let mut cluster = start(1, &shared(quorum("one")));
    cluster.run(&JobSpec { count: 2, ..quorum("two") });
    cluster.advance(2 * STEP_MS);
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1"]);
}

#[test]
fn only_a_new_fixed_port_needs_the_response_to_a_probe() {
    for (fixed_ports, task) in [(vec![], "db.2.0"), (vec![("sql".to_owned(), 5432)], "db.1.0")] {
        let mut cluster = TestCluster { ignores_probes: true, ..TestCluster::new(1, 4) };
        cluster.roll_out(&database(1.0, 10));
        let mut update = database(2.0, 10);
        update.task.fixed_ports.extend(fixed_ports);
        cluster.run(&update);
        assert_eq!(cluster.running(), [task]);

        // The offers that were declined meanwhile are needed again.
        cluster.ignores_probes = false;
        cluster.advance(2_000);
        assert_eq!(cluster.running(), ["db.2.0"]);
    }
}

#[test]
fn two_successors_do_not_count_on_the_same_room() {
    let spec = |cpus| {
        let mut spec = JobSpec { max_per_agent: Some(2), ..with_cpus(web(2, "one"), cpus) };
        spec.update.max_parallel = 2;
        spec
    };
    let mut cluster = start(1, &spec(1.0));
    cluster.run(&spec(2.5));
    assert_eq!(cluster.watch(2 * STEP_MS), 1);

    // Where both fit, the second does not wait for the first to be proven.
    let mut cluster = start(1, &spec(1.0));
    cluster.run(&spec(2.0));
    cluster.advance(1_500);
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1"]);
}

#[test]
fn a_successor_demands_only_what_it_lacks_on_an_agent_that_suits_it() {
    let mut excluded = database(2.0, 10);
    excluded.task.constraints.push(Constraint::parse("zone == typo").unwrap());
    for (spec, demands) in [(database(2.0, 10), 1), (excluded, 0), (database(0.5, 10), 0)] {
        let mut cluster = TestCluster::new(1, 4);
        cluster.roll_out(&database(1.0, 10));
        cluster.withholds_offers = true;
        cluster.ignores_probes = spec.task.constraints.is_empty();
        cluster.run(&spec);
        assert_eq!(cluster.requests.unwrap().len(), demands);
    }
}

#[test]
fn what_is_reserved_for_a_successor_is_recorded_first() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.roll_out(&database(1.0, 10));
    let before = cluster.registers["reservation.db.0"].clone();
    cluster.withholds_offers = true;
    cluster.run(&database(2.0, 10));
    cluster.withholds_offers = false;
    cluster.advance(50);
    assert_eq!(cluster.reserved(), (2.0, 10.0, 1));
    assert_ne!(cluster.registers["reservation.db.0"], before);
}

#[test]
fn a_finding_does_not_count_for_the_next_version() {
    let (mut cluster, silent) = hold_update(1.0, false);
    cluster.ignores_probes = true;
    cluster.withholds_offers = true;
    let mut mistaken = exclusive(2, "three");
    mistaken.task.constraints.push(Constraint::parse("zone == typo").unwrap());
    cluster.run(&mistaken);

    cluster.hear(&silent);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1"]);
}

#[test]
fn probes_continue_after_the_clock_was_set_back() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.roll_out(&database(1.0, 10));
    cluster.closed.insert("h0".to_owned());
    cluster.withholds_offers = true;
    cluster.roll_out(&with_command(database(1.0, 10), "two"));

    cluster.advance(30_000);
    cluster.now_ms -= 30_000;
    cluster.update("db.1.0.1", v1::TaskStatus::default());
    cluster.closed.clear();
    cluster.advance(2_500);
    assert_eq!(cluster.status("db").tasks[0].state, "stopped");
}

#[test]
fn a_probe_that_changes_nothing_asks_for_no_offers() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.roll_out(&database(1.0, 10));
    cluster.roll_out(&database(512.0, 10));
    let revives = cluster.revives;
    cluster.advance(2 * STEP_MS);
    assert_eq!(cluster.revives, revives);
}

#[test]
fn a_successor_leaves_the_room_of_those_whose_predecessors_are_stopping_on_its_agent() {
    for (agents, cpus) in [(1, 2.0), (2, 2.5)] {
        let spec = |cpus, max_unavailable| JobSpec {
            max_per_agent: Some(2),
            max_unavailable: Some(max_unavailable),
            shutdown_delay_ms: 20_000,
            ..with_cpus(web(2 * agents, "one"), cpus)
        };
        let mut cluster = start(agents, &spec(1.0, agents));
        cluster.run(&spec(cpus, agents));
        cluster.run(&spec(cpus, 2 * agents));
        cluster.advance(STEP_MS);

        let tasks = cluster.status("web").tasks;
        assert_eq!(tasks.iter().filter(|task| task.state == "stopping").count(), 2, "{agents}");
    }
}

#[test]
fn a_plan_names_no_obstacle_of_an_instance_that_it_scales_down() {
    let mut rival = job("rival", JobKind::Service, 1, 1.0);
    rival.task.constraints.push(Constraint::parse("zone == a").unwrap());
    let mut update = quorum("two");
    for spec in [&mut rival, &mut update] {
        spec.task.ports = vec!["http".to_owned()];
        spec.task.fixed_ports.insert("http".to_owned(), 80);
    }
    let mut cluster = start(2, &JobSpec { count: 2, ..quorum("one") });
    cluster.run(&rival);

    for count in [1, 2] {
        let spec = Box::new(JobSpec { count, ..update.clone() });
        let Ok(Response::Plan(plan)) = cluster.send("", Command::Plan { spec }) else { panic!("no plan") };
        assert_eq!(plan.blocked.is_some(), count == 2);
    }
}

#[test]
fn a_probe_without_a_response_is_repeated() {
    let mut cluster = start(3, &quorum("one"));
    cluster.ignores_probes = true;
    cluster.withholds_offers = true;
    cluster.run(&quorum("two"));
    cluster.advance(2 * STEP_MS);

    cluster.ignores_probes = false;
    cluster.advance(3_500);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2"]);
}
