//! Tests of the allocation that follows a task's exit at once, and of who gets the freed slot.

use super::*;

/// A quarter of an agent.
const SLOT: &str = "cpus:1;mem:1024";

impl Cluster {
    /// Returns a cluster whose only agent is full with four tasks of role `a`, which has more waiting. That role has
    /// declined nothing, and its demand has not stalled.
    fn full() -> Self {
        let mut cluster = Self::new(&[4]);
        cluster.submit("a", batch("array", 100, 1));

        let peer = cluster.teams["a"].peer.clone();
        let offer = cluster.harness.offer(&peer);
        let tasks = (0..4).map(|index| task(&format!("array.{index}"), SLOT)).collect();
        assert_eq!(cluster.harness.accept(&peer, &[&offer], tasks), 202);
        cluster.serve_agent(0);
        assert_eq!(cluster.running("array").len(), 4);
        cluster
    }

    /// Returns the offers with CPUs that a team has not read yet, without letting time pass.
    fn take_slots(&mut self, role: &str) -> Vec<v1::Offer> {
        let events = self.harness.events(&self.teams[role].peer);
        let offers = events.into_iter().flat_map(|event| event.offers.unwrap_or_default().offers);
        offers.filter(|offer| cpus_of(offer) > 0.0).collect()
    }

    fn take_offered_cpus(&mut self, role: &str) -> f64 {
        self.take_slots(role).iter().map(cpus_of).sum()
    }

    /// Launches a task on the only slot that a team has been offered.
    fn use_slot(&mut self, role: &str, id: &str) {
        let [offer] = self.take_slots(role).try_into().unwrap();
        let info = task(id, SLOT);
        assert_eq!(self.harness.accept(&self.teams[role].peer, &[&offer], vec![info]), 202);
        self.serve_agent(0);
    }
}

fn cpus_of(offer: &v1::Offer) -> f64 {
    Resources::from_proto(&offer.resources).unwrap().scalar("cpus").to_f64()
}

#[test]
fn the_slot_of_a_task_that_has_exited_is_offered_without_delay() {
    let mut cluster = Cluster::full();
    for (id, state) in [("array.0", TaskState::TaskFinished), ("array.1", TaskState::TaskFailed)] {
        cluster.report(id, state);
        assert_eq!(cluster.take_offered_cpus("a"), 1.0, "{state:?}");
    }
}

#[test]
fn a_role_below_its_share_gets_each_freed_slot_until_it_has_caught_up() {
    for states_demand in [false, true] {
        let mut cluster = Cluster::full();
        cluster.team("b");
        if states_demand {
            cluster.submit("b", batch("other", 100, 1));
        }
        cluster.run(100);

        for index in 0..2 {
            cluster.finish(&format!("array.{index}"));
            assert_eq!(cluster.take_offered_cpus("a"), 0.0);
            cluster.use_slot("b", &format!("other.{index}"));
        }

        // With two tasks each, the role whose task ends is the one below its share.
        cluster.finish("array.2");
        assert_eq!([cluster.take_offered_cpus("a"), cluster.take_offered_cpus("b")], [1.0, 0.0]);
    }
}

#[test]
fn a_freed_slot_is_not_offered_beyond_a_limit_or_from_a_guarantee() {
    for (role, guarantee, limit) in [("a", None, Some(3.0)), ("b", Some(1.0), None)] {
        let mut cluster = Cluster::full();
        cluster.set_quota(role, guarantee, limit);

        cluster.finish("array.0");
        assert_eq!(cluster.take_offered_cpus("a"), 0.0, "{role}");
        cluster.finish("array.1");
        assert_eq!(cluster.take_offered_cpus("a"), 1.0, "{role}");
    }
}

#[test]
fn a_freed_slot_stays_with_the_claim_on_its_agent() {
    let mut cluster = Cluster::new(&[4]);
    cluster.start("a", batch("array", 4, 1));
    cluster.submit("b", batch("large", 1, 4));
    cluster.run(1_000);
    cluster.submit("a", batch("more", 100, 1));
    cluster.run(10_000);
    assert!(matches!(cluster.state_of("large"), DemandState::Claiming { .. }));

    // Otherwise a decline filter would keep the slots from this role.
    assert_eq!(cluster.harness.bare_call(&cluster.teams["a"].peer, call::Type::Revive), 202);

    for index in 0..3 {
        cluster.finish(&format!("array.{index}"));
        assert_eq!(cluster.take_offered_cpus("a"), 0.0);
    }
    cluster.finish("array.3");
    cluster.run(500);
    assert_eq!(cluster.running("large").len(), 1);
}

#[test]
fn the_delay_remains_for_a_killed_task_and_for_a_framework_without_demands() {
    let mut cluster = Cluster::full();
    let delay_ms = cluster.harness.config.allocation_delay_ms;
    cluster.team("b");
    cluster.run(100);

    cluster.report("array.0", TaskState::TaskKilled);
    assert_eq!(cluster.take_offered_cpus("b"), 0.0);
    cluster.harness.advance(delay_ms);
    cluster.use_slot("b", "other.0");

    cluster.finish("other.0");
    assert_eq!(cluster.take_offered_cpus("b"), 0.0);
    cluster.harness.advance(delay_ms);
    assert_eq!(cluster.take_offered_cpus("b"), 1.0);
}

#[test]
fn exits_in_a_larger_cluster_share_an_allocation() {
    let mut cluster = Cluster::with(Harness::new().with_sampled_checks(), &[1; 100]);
    cluster.start("a", batch("array", 100, 1));
    cluster.run(100);
    let runs = cluster.harness.master.allocation_metrics().runs;

    for id in ["array.0", "array.1"] {
        cluster.finish(id);
        assert_eq!(cluster.harness.master.allocation_metrics().runs, runs);
        cluster.harness.advance(1);
    }
    assert_eq!(cluster.harness.master.allocation_metrics().runs, runs + 1);
    assert_eq!(cluster.harness.master.allocation_metrics().waiting, 0);
    cluster.harness.master.check_invariants();
}
