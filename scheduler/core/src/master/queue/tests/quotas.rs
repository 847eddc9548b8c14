//! Tests that quotas and reservations bind directed offers and drivers.

use super::*;
use crate::testing::driver_spec;

fn submit_driver(cluster: &mut Cluster, name: &str, role: &str, text: &str) {
    let mut spec = driver_spec(name, text);
    spec.role = Some(role.to_owned());
    spec.lease_ms = Some(0);
    cluster.harness.operate(OperatorCall::SubmitDriver(spec), None);
}

#[test]
fn directed_offers_stop_at_the_limit_and_at_the_guarantees_of_others() {
    let mut cluster = Cluster::new(&[4, 4]);
    cluster.set_quota("limited", None, Some(2.0));
    cluster.set_quota("owed", Some(3.0), None);
    cluster.submit("limited", batch("limited", 8, 1));
    cluster.run(2_000);
    cluster.submit("other", batch("other", 8, 1));
    cluster.run(2_000);

    assert_eq!((cluster.running("limited").len(), cluster.running("other").len()), (2, 3));
    cluster.assert_waits("limited", WaitReason::QuotaLimit);
    cluster.assert_waits("other", WaitReason::OtherGuarantees);
    cluster.start("owed", batch("owed", 3, 1));
}

#[test]
fn a_driver_leaves_the_guarantee_of_another_role_alone() {
    let mut cluster = Cluster::new(&[2]);
    cluster.set_quota("owed", Some(2.0), None);
    submit_driver(&mut cluster, "d", "other", "cpus:1;mem:32");
    cluster.run(12_000);

    assert!(cluster.running("d").is_empty());
    cluster.assert_waits("d", WaitReason::OtherGuarantees);
}

#[test]
fn a_driver_runs_and_restarts_on_the_reservation_of_its_role() {
    let mut cluster = Cluster::new(&[]);
    let agent = cluster.harness.agent("cpus(prod):1;cpus:1;mem:4096");
    cluster.agents.push(agent);
    submit_driver(&mut cluster, "d", "prod", "cpus:1;mem:32");
    cluster.run(200);
    cluster.start("other", batch("other", 1, 1));

    cluster.report("d.g1", TaskState::TaskFailed);
    cluster.run(5_000);
    assert_eq!(cluster.running("d"), [(0, "d.g2".to_owned())]);
}

#[test]
fn a_first_driver_on_a_full_cluster_gets_the_next_free_room() {
    let mut cluster = Cluster::new(&[2]);
    cluster.start("a", batch("first", 2, 1).preemptible());
    submit_driver(&mut cluster, "d", "b", "cpus:2;mem:32");
    cluster.submit("a", batch("more", 100, 1));
    cluster.run(11_000);

    for id in ["first.0", "first.1"] {
        cluster.finish(id);
        cluster.run(1_000);
    }
    assert_eq!(cluster.running("d").len(), 1);
    assert!(cluster.killed.is_empty());
}

/// Starts driver `d` on the first agent, and subscribes it as the framework of team `prod`.
fn start_driver(cluster: &mut Cluster) -> FrameworkPeer {
    submit_driver(cluster, "d", "prod", "cpus:1;mem:32");
    cluster.run(200);
    let command = cluster.agents[0].tasks[0].task.clone().unwrap().command.unwrap();
    let variables = command.environment.unwrap().variables;
    let variable = |name: &str| variables.iter().find(|it| it.name() == name).unwrap().value().to_owned();
    let mut info = cluster.team("prod").peer.info.clone();
    info.id = Some(v1::FrameworkId { value: Some(variable("TEPUI_FRAMEWORK_ID")) });
    let mut peer = cluster.harness.subscribe(info, Some(&variable("TEPUI_DRIVER_TOKEN")));
    peer.id = variable("TEPUI_FRAMEWORK_ID").as_str().into();
    let unused = std::mem::replace(&mut cluster.team("prod").peer, peer.clone());
    cluster.harness.break_stream(unused.connection);
    peer
}

#[test]
fn a_lost_driver_and_its_services_get_room_within_one_grace_period() {
    let mut cluster = Cluster::new(&[2]);
    let peer = start_driver(&mut cluster);
    cluster.start("prod", batch("executor", 1, 1).service());

    let agent = cluster.harness.agent("cpus:4;mem:4096");
    cluster.agents.push(agent);
    cluster.start("other", batch("filler", 4, 1).preemptible());
    cluster.harness.break_stream(peer.connection);
    cluster.lose_agent(0);
    cluster.run(1_000);
    assert_eq!(cluster.killed.len(), 2, "one for the driver and one for its executor");

    cluster.submit("other", batch("requeued", 2, 1).preemptible());
    cluster.finish_kills();
    cluster.run(3_000);
    assert_eq!(cluster.running("d"), [(1, "d.g2".to_owned())]);
    assert!(cluster.running("requeued").is_empty(), "the executor's room is kept");
}

#[test]
fn room_for_a_lost_receiver_is_not_made_beside_a_surviving_one() {
    let receiver = |name: &str| {
        let mut work = batch(name, 1, 1).service();
        work.traits.one_per_agent = true;
        work
    };
    let mut cluster = Cluster::new(&[2]);
    let peer = start_driver(&mut cluster);
    cluster.start("prod", receiver("lost"));

    let agent = cluster.harness.agent("cpus:4;mem:4096");
    cluster.agents.push(agent);
    cluster.start("prod", receiver("surviving"));
    cluster.start("other", batch("beside", 3, 1).preemptible());
    let agent = cluster.harness.agent("cpus:2;mem:4096");
    cluster.agents.push(agent);
    cluster.start("other", batch("apart", 1, 2).preemptible().priority(9));

    cluster.harness.break_stream(peer.connection);
    cluster.lose_agent(0);
    cluster.run(1_000);
    assert_eq!(cluster.killed.len(), 2, "one for the driver and one for the receiver");
    assert!(cluster.killed.contains(&"apart.0".to_owned()), "{:?}", cluster.killed);
}

#[test]
fn a_driver_restarts_in_its_own_room_although_a_guarantee_lacks_headroom() {
    let mut cluster = Cluster::new(&[1]);
    submit_driver(&mut cluster, "d", "other", "cpus:1;mem:32");
    cluster.run(200);
    cluster.set_quota("owed", Some(1.0), None);

    cluster.report("d.g1", TaskState::TaskFailed);
    cluster.run(5_000);
    assert_eq!(cluster.running("d"), [(0, "d.g2".to_owned())]);
}

#[test]
fn a_driver_restarts_in_its_own_room_although_a_guaranteed_demand_waits() {
    let mut cluster = Cluster::new(&[1]);
    submit_driver(&mut cluster, "d", "other", "cpus:1;mem:32");
    cluster.run(200);
    cluster.set_quota("owed", Some(1.0), None);
    cluster.submit("owed", batch("job", 1, 1));
    cluster.run(2_000);

    cluster.report("d.g1", TaskState::TaskFailed);
    cluster.run(5_000);
    assert_eq!(cluster.running("d"), [(0, "d.g2".to_owned())]);
}

#[test]
fn nothing_is_evicted_for_a_demand_that_would_need_the_room_of_a_restarting_driver() {
    let mut cluster = Cluster::new(&[2]);
    submit_driver(&mut cluster, "d", "other", "cpus:1;mem:32");
    cluster.run(200);
    cluster.start("other", batch("filler", 1, 1).preemptible());
    cluster.set_quota("owed", Some(2.0), None);
    cluster.submit("owed", batch("job", 1, 2));
    cluster.run(2_000);

    cluster.report("d.g1", TaskState::TaskFailed);
    cluster.run(5_000);
    assert_eq!(cluster.running("d"), [(0, "d.g2".to_owned())]);
    assert!(cluster.killed.is_empty(), "{:?}", cluster.killed);
}

#[test]
fn nothing_is_evicted_for_the_room_of_a_driver_that_stalled_while_it_avoided_its_agent() {
    let mut cluster = Cluster::new(&[2, 1]);
    submit_driver(&mut cluster, "d", "other", "cpus:1;mem:32");
    cluster.run(200);
    cluster.start("other", batch("filler", 1, 1).preemptible());
    cluster.start("other", batch("fixed", 1, 1));
    assert_eq!(cluster.running("fixed"), [(1, "fixed.0".to_owned())]);
    cluster.set_quota("owed", Some(2.0), None);
    cluster.submit("owed", batch("job", 1, 2));
    cluster.run(2_000);

    cluster.report("d.g1", TaskState::TaskFailed);
    cluster.run(3_000);
    cluster.report("d.g2", TaskState::TaskFailed);
    cluster.run(15_000);
    assert_eq!(cluster.running("d"), [(0, "d.g3".to_owned())]);
    assert!(cluster.killed.is_empty(), "{:?}", cluster.killed);
}

#[test]
fn a_driver_that_its_quota_limit_blocks_keeps_no_room_from_a_guaranteed_demand() {
    let mut cluster = Cluster::new(&[2]);
    submit_driver(&mut cluster, "d", "limited", "cpus:1;mem:32");
    cluster.run(200);
    cluster.start("other", batch("filler", 1, 1).preemptible());
    cluster.set_quota("limited", None, Some(0.5));
    cluster.set_quota("owed", Some(2.0), None);
    cluster.submit("owed", batch("job", 1, 2));
    cluster.run(2_000);

    cluster.report("d.g1", TaskState::TaskFailed);
    cluster.run(15_000);
    cluster.finish_kills();
    assert!(cluster.running("d").is_empty());
    assert_eq!(cluster.running("job").len(), 1);
}

#[test]
fn an_offer_that_uses_up_the_limit_of_its_role_is_rescinded_for_a_restarting_driver() {
    let mut cluster = Cluster::new(&[2, 1]);
    // Without memory, of which the limit lets the offer take all.
    submit_driver(&mut cluster, "d", "limited", "cpus:1");
    cluster.run(200);
    cluster.start("other", batch("fixed", 2, 1));
    cluster.set_quota("limited", None, Some(1.0));
    cluster.report("fixed.0", TaskState::TaskFinished);
    assert_eq!(cluster.running("fixed"), [(1, "fixed.1".to_owned())]);

    cluster.report("d.g1", TaskState::TaskFailed);
    cluster.run(3_000);
    cluster.team("limited").conduct = Conduct::Holds;
    cluster.report("d.g2", TaskState::TaskFailed);
    cluster.run(30_000);
    assert_eq!(cluster.running("d"), [(0, "d.g3".to_owned())]);
}

#[test]
fn the_room_of_a_restarting_driver_is_no_headroom_for_another() {
    let mut cluster = Cluster::new(&[1, 2]);
    submit_driver(&mut cluster, "d", "other", "cpus:2;mem:32");
    cluster.run(200);
    cluster.set_quota("owed", Some(1.0), None);
    submit_driver(&mut cluster, "e", "other", "cpus:1;mem:32");
    cluster.run(200);

    cluster.report("d.g1", TaskState::TaskFailed);
    cluster.run(5_000);
    assert_eq!(cluster.running("d"), [(1, "d.g2".to_owned())]);
    assert!(cluster.running("e").is_empty());
}

#[test]
fn an_eviction_does_not_refill_the_idle_guarantee_of_another_role() {
    let mut cluster = Cluster::new(&[4]);
    cluster.start("a", batch("low", 4, 1).preemptible());
    cluster.set_quota("idle", Some(3.0), None);
    cluster.submit("a", batch("high", 1, 1).priority(1));
    cluster.run(2_000);
    cluster.finish_kills();

    assert_eq!((cluster.running("high").len(), cluster.killed.len()), (1, 1));
}

#[test]
fn a_victim_is_spared_if_the_demand_fits_where_one_was_evicted_for_a_quota() {
    let mut cluster = Cluster::new(&[3, 3]);
    cluster.start("a", batch("large", 1, 3).preemptible());
    cluster.start("a", batch("small", 1, 1).preemptible());
    cluster.set_quota("idle", Some(2.0), None);
    cluster.submit("a", batch("high", 1, 3).priority(1));
    cluster.run(2_000);
    cluster.finish_kills();

    assert_eq!(cluster.killed, ["large.0"]);
    assert_eq!(cluster.running("high").len(), 1);
}

fn count_held_cpus(cluster: &mut Cluster, role: &'static str) -> f64 {
    let offered =
        cluster.team(role).held.iter().map(|offer| Resources::from_proto(&offer.resources).unwrap());
    offered.map(|resources| resources.scalar("cpus").to_f64()).sum()
}

#[test]
fn claimed_room_that_is_on_offer_counts_once_against_the_headroom() {
    assert_eq!(free_a_claimed_and_an_unclaimed_cpu(&mut fill_all_but_the_headroom(), 1_500), [1.0, 1.0]);
}

#[test]
fn claimed_room_counts_once_in_the_plan_that_offers_it() {
    assert_eq!(free_a_claimed_and_an_unclaimed_cpu(&mut fill_all_but_the_headroom(), 0), [1.0, 1.0]);
}

#[test]
fn claimed_room_counts_once_beside_a_claim_within_a_guarantee() {
    let mut cluster = Cluster::new(&[4, 2, 3, 1, 1]);
    cluster.start("a", batch("first", 11, 1));
    cluster.set_quota("owed", Some(3.0), None);
    for agent in [2, 3, 4] {
        finish_first_on(&mut cluster, agent);
    }
    cluster.submit("owed", batch("guaranteed", 1, 3));

    let [first, second] = free_a_claimed_and_an_unclaimed_cpu(&mut cluster, 1_500);
    assert_eq!(first + second, 2.0);
}

#[test]
fn claimed_room_counts_once_while_a_driver_waits_for_its_restart() {
    let mut cluster = Cluster::new(&[4, 2]);
    cluster.start("a", batch("first", 6, 1));
    let agent = cluster.harness.agent("cpus:1;mem:4096");
    cluster.agents.push(agent);
    submit_driver(&mut cluster, "d", "limited", "cpus:1;mem:32");
    cluster.run(200);
    cluster.set_quota("limited", None, Some(0.5));
    cluster.set_quota("owed", Some(1.0), None);
    cluster.report("d.g1", TaskState::TaskFailed);

    assert_eq!(free_a_claimed_and_an_unclaimed_cpu(&mut cluster, 1_500), [1.0, 1.0]);
}

fn fill_all_but_the_headroom() -> Cluster {
    let mut cluster = Cluster::new(&[4, 2, 1]);
    cluster.set_quota("owed", Some(1.0), None);
    cluster.start("a", batch("first", 6, 1));
    cluster
}

fn finish_first_on(cluster: &mut Cluster, agent: usize) {
    let (_, task) = cluster.running("first").into_iter().find(|(index, _)| *index == agent).unwrap();
    cluster.finish(&task);
}

/// Lets a demand claim the first agent, and frees a CPU there and one on the second agent. Returns the CPUs that
/// two frameworks without demands are then offered.
fn free_a_claimed_and_an_unclaimed_cpu(cluster: &mut Cluster, gap_ms: u64) -> [f64; 2] {
    cluster.submit("a", batch("large", 1, 4));
    cluster.team("hoarder");
    cluster.team("silent");
    cluster.run(12_000);
    for role in ["hoarder", "silent"] {
        cluster.team(role).conduct = Conduct::Holds;
    }

    finish_first_on(cluster, 0);
    cluster.run(gap_ms);
    finish_first_on(cluster, 1);
    cluster.run(1_500);
    ["hoarder", "silent"].map(|role| count_held_cpus(cluster, role))
}

/// Returns a full cluster, in which demand `job` has claimed the CPU of a task that its own framework is killing.
fn claim_the_room_of_a_leaving_task() -> Cluster {
    let mut cluster = Cluster::new(&[2]);
    cluster.start("other", batch("filler", 2, 1));
    cluster.set_quota("a", Some(1.0), None);
    cluster.set_quota("idle", Some(1.0), None);
    let peer = cluster.team("other").peer.clone();
    cluster.harness.kill(&peer, "filler.0");
    cluster.submit("a", batch("job", 1, 1));
    cluster.run(2_000);
    cluster
}

#[test]
fn a_claim_without_victims_is_met_within_its_guarantee() {
    let mut cluster = claim_the_room_of_a_leaving_task();
    cluster.finish_kills();

    assert_eq!(cluster.running("job").len(), 1);
}

#[test]
fn a_claim_without_victims_ends_with_its_guarantee() {
    for gap_ms in [0, 2_000] {
        let mut cluster = claim_the_room_of_a_leaving_task();
        cluster.set_quota("a", None, None);
        cluster.run(gap_ms);
        cluster.finish_kills();
        cluster.run(2_000);

        assert!(cluster.running("job").is_empty(), "after {gap_ms} ms");
        cluster.assert_waits("job", WaitReason::OtherGuarantees);
    }
}

#[test]
fn a_claim_with_victims_outlives_its_guarantee() {
    let mut cluster = Cluster::new(&[2]);
    cluster.start("other", batch("filler", 2, 1).preemptible());
    cluster.set_quota("a", Some(1.0), None);
    cluster.set_quota("idle", Some(1.0), None);
    cluster.submit("a", batch("job", 1, 1));
    cluster.run(2_000);
    cluster.set_quota("a", None, None);
    cluster.run(2_000);
    cluster.finish_kills();

    assert_eq!((cluster.running("job").len(), cluster.killed.len()), (1, 1));
}

#[test]
fn claims_without_victims_stay_as_far_as_a_smaller_guarantee_covers_them() {
    let mut cluster = Cluster::new(&[1, 1]);
    cluster.start("other", batch("filler", 2, 1));
    cluster.set_quota("a", Some(2.0), None);
    let peer = cluster.team("other").peer.clone();
    cluster.harness.kill(&peer, "filler.0");
    cluster.harness.kill(&peer, "filler.1");
    cluster.submit("a", batch("job", 2, 1));
    cluster.run(2_000);

    // A demand cannot claim again while its framework is away.
    let connection = cluster.team("a").peer.connection;
    cluster.harness.break_stream(connection);
    cluster.set_quota("a", Some(1.0), None);
    cluster.run(2_000);

    let state = cluster.state_of("job");
    assert!(matches!(&state, DemandState::Claiming { agents, .. } if agents.len() == 1), "{state:?}");
}

#[test]
fn a_replacement_and_a_claim_without_victims_do_not_both_use_one_guarantee() {
    let mut cluster = Cluster::new(&[1]);
    cluster.start("a", batch("api", 1, 1).service());
    let agent = cluster.harness.agent("cpus:2;mem:4096");
    cluster.agents.push(agent);
    cluster.start("other", batch("filler", 2, 1));
    cluster.lose_agent(0);
    cluster.set_quota("a", Some(1.0), None);
    cluster.set_quota("idle", Some(1.0), None);

    let peer = cluster.team("other").peer.clone();
    cluster.harness.kill(&peer, "filler.0");
    cluster.submit("a", batch("job", 1, 1));
    cluster.run(2_000);
    cluster.team("a").work[0].demand.count = Some(1);
    cluster.state_demands("a");
    cluster.run(2_000);

    // The quota update runs a pass, so the next pass finds the room of both tasks free.
    cluster.set_quota("unused", None, Some(1.0));
    cluster.report("filler.0", TaskState::TaskKilled);
    cluster.finish("filler.1");
    cluster.run(2_000);

    assert_eq!(cluster.running("api").len() + cluster.running("job").len(), 1);
}

#[test]
fn one_demand_does_not_use_its_guarantee_for_a_replacement_and_for_a_claim_without_victims() {
    let ask_for = |cluster: &mut Cluster, count| {
        cluster.team("a").work[0].demand.count = Some(count);
        cluster.state_demands("a");
        cluster.run(2_000);
    };

    for leaving in 0..2 {
        let mut cluster = Cluster::new(&[1]);
        cluster.start("a", batch("api", 1, 1).service());
        for _ in 0..2 {
            let agent = cluster.harness.agent("cpus:1;mem:4096");
            cluster.agents.push(agent);
        }
        cluster.start("other", batch("filler", 2, 1));
        cluster.set_quota("a", Some(2.0), None);
        cluster.set_quota("idle", Some(1.0), None);

        let fillers = cluster.running("filler");
        let peer = cluster.team("other").peer.clone();
        cluster.harness.kill(&peer, &fillers[leaving].1);
        ask_for(&mut cluster, 1);
        cluster.lose_agent(0);
        cluster.set_quota("a", Some(1.0), None);
        ask_for(&mut cluster, 2);

        // The quota update runs a pass, so the next pass finds the room of both tasks free.
        cluster.set_quota("unused", None, Some(1.0));
        cluster.report(&fillers[leaving].1, TaskState::TaskKilled);
        cluster.finish(&fillers[1 - leaving].1);
        cluster.run(2_000);

        assert_eq!(cluster.running("api").len(), 1, "task {leaving} was leaving");
    }
}
