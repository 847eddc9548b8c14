//! Tests of the time that a run has for its first renewal.

use super::*;

/// Asserts that the driver is replaced on `agent` after `ms`, give or take a second.
#[track_caller]
fn assert_replaced_after(fixture: &mut Fixture, agent: &mut AgentPeer, ms: u64) -> DriverLaunch {
    let generation = fixture.driver().generation();

    fixture.assert_no_launch(agent, ms - 1_000);
    assert_eq!(fixture.state(), DriverState::DriverRunning);

    fixture.advance(agent, 2_000);
    let successor = fixture.take_launch(agent);
    assert_eq!(successor.generation, generation + 1);
    successor
}

#[test]
fn each_run_has_three_leases_for_its_first_renewal() {
    let (mut fixture, mut agent, _) = Fixture::running(spec_with(Policy::OnFailure));
    let successor = assert_replaced_after(&mut fixture, &mut agent, 3 * LEASE_MS);

    fixture.report(&mut agent, &successor, TaskState::TaskRunning);
    assert_replaced_after(&mut fixture, &mut agent, 3 * LEASE_MS);
}

#[test]
fn the_lease_has_its_usual_length_after_the_first_renewal() {
    for start_ms in [0, LEASE_MS + 1_000, 3 * LEASE_MS - 1_000] {
        let (mut fixture, mut agent, launched) = Fixture::running(spec_with(Policy::OnFailure));
        fixture.assert_no_launch(&agent, start_ms);
        assert!(fixture.renew(&launched).valid());

        assert_replaced_after(&mut fixture, &mut agent, LEASE_MS);
    }
}

#[test]
fn a_slow_fetch_does_not_use_up_the_time_to_start() {
    let (mut fixture, mut agent, launched) = Fixture::launched(spec_with(Policy::OnFailure));
    fixture.assert_no_launch(&agent, 300_000);
    fixture.report(&mut agent, &launched, TaskState::TaskRunning);

    assert_replaced_after(&mut fixture, &mut agent, 3 * LEASE_MS);
}

#[test]
fn a_renewal_that_overtakes_the_running_update_ends_the_start() {
    let (mut fixture, mut agent, launched) = Fixture::launched(spec_with(Policy::OnFailure));
    assert!(fixture.renew(&launched).valid());
    fixture.report(&mut agent, &launched, TaskState::TaskRunning);

    assert_replaced_after(&mut fixture, &mut agent, LEASE_MS);
}

#[test]
fn a_starting_run_gets_no_more_time_without_its_agent() {
    let (mut fixture, first, _) = Fixture::running(spec_with(Policy::OnFailure));
    let mut second = fixture.harness.agent("cpus:4;mem:1024");
    fixture.disconnect(&first);

    assert_replaced_after(&mut fixture, &mut second, LEASE_MS);
}

#[test]
fn a_starting_run_that_loses_its_agent_keeps_only_its_current_lease() {
    let (mut fixture, first, _) = Fixture::running(spec_with(Policy::OnFailure));
    fixture.assert_no_launch(&first, LEASE_MS + LEASE_MS / 2);
    let mut second = fixture.harness.agent("cpus:4;mem:1024");
    fixture.disconnect(&first);

    assert_replaced_after(&mut fixture, &mut second, LEASE_MS / 2);
}

/// A new leader cannot tell a starting run from one that hangs, because renewals are not replicated.
#[test]
fn a_new_leader_gives_a_running_driver_one_lease() {
    let (mut fixture, mut agent, launched) = Fixture::running(spec_with(Policy::OnFailure));
    assert!(fixture.renew(&launched).valid());
    fixture.harness.elect();
    fixture.harness.register(&mut agent);

    assert_replaced_after(&mut fixture, &mut agent, LEASE_MS);
}
