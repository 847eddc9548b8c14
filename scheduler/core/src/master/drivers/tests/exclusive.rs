//! Tests of exclusive drivers: on every path, a successor waits for a confirmed exit or for the lease to expire.

use super::*;
use crate::master::FleetCall;

/// Longer than it takes for an agent to become unreachable.
const LONG_LEASE_MS: u64 = 200_000;

fn exclusive_spec(lease_ms: u64) -> DriverSpec {
    DriverSpec { exclusive: Some(true), lease_ms: Some(lease_ms), ..spec_with(Policy::OnFailure) }
}

/// Renews the lease, disconnects the driver's agent and runs `disturb`, which gets a spare agent. Returns the time from
/// the renewal to the successor's launch.
fn measure_successor_delay_ms(
    spec: DriverSpec,
    disturb: impl FnOnce(&mut Fixture, &mut AgentPeer, &DriverLaunch),
) -> u64 {
    let (mut fixture, agent, old) = Fixture::running(spec);
    let mut spare = fixture.harness.agent("cpus:4;mem:1024");
    let renewed_ms = fixture.harness.now.cluster_ms;
    assert!(fixture.renew(&old).valid());
    fixture.disconnect(&agent);
    disturb(&mut fixture, &mut spare, &old);
    for _ in 0..1_000 {
        let driver = &fixture.harness.registry.drivers["d"];
        if driver.attempts.len() > 1 {
            return driver.launched_ms - renewed_ms;
        }
        fixture.advance(&spare, 1_000);
    }
    panic!("no successor: {:?}", fixture.driver());
}

fn assert_successor_starts_at_expiry(disturb: impl FnOnce(&mut Fixture, &mut AgentPeer, &DriverLaunch)) {
    let delay_ms = measure_successor_delay_ms(exclusive_spec(LONG_LEASE_MS), disturb);
    assert!((LONG_LEASE_MS..LONG_LEASE_MS + 3_000).contains(&delay_ms), "{delay_ms}");
}

fn mark_agent_gone(fixture: &mut Fixture) {
    let agent = fixture.harness.registry.drivers["d"].agent_id.as_str().into();
    fixture.harness.operator(OperatorCall::Fleet(FleetCall::MarkGone(agent)), None);
}

#[test]
fn only_an_exclusive_driver_waits_after_its_agent_is_gone() {
    assert_successor_starts_at_expiry(|fixture, _, _| mark_agent_gone(fixture));
    let plain = DriverSpec { exclusive: None, ..exclusive_spec(LONG_LEASE_MS) };
    assert!(measure_successor_delay_ms(plain, |fixture, _, _| mark_agent_gone(fixture)) < 3_000);
}

#[test]
fn a_run_on_an_unreachable_agent_keeps_its_lease_but_cannot_extend_it() {
    assert_successor_starts_at_expiry(|fixture, spare, old| {
        fixture.advance(spare, 120_000);
        assert_eq!(fixture.state(), DriverState::DriverUnreachable);
        assert!((79_000..82_000).contains(&fixture.driver().next_launch_in_ms()));
        assert!(!fixture.renew(old).valid());
    });
}

#[test]
fn the_lease_outlasts_a_kill_and_a_resubmission() {
    assert_successor_starts_at_expiry(|fixture, spare, _| {
        fixture.kill();
        fixture.advance(spare, 120_000);
        assert_eq!(fixture.state(), DriverState::DriverKilled);
        fixture.submit(spec_with(Policy::OnFailure));
    });
}

#[test]
fn neither_an_update_nor_a_restart_shortens_the_lease() {
    for spec in [None, Some(exclusive_spec(1_000)), Some(spec_with(Policy::OnFailure))] {
        assert_successor_starts_at_expiry(|fixture, _, old| {
            fixture.replace(spec);
            let renewed = fixture.renew(old);
            assert_eq!((renewed.valid(), renewed.lease_ms()), (true, LONG_LEASE_MS));
        });
    }
}

#[test]
fn leader_changes_neither_cancel_nor_restart_the_wait() {
    assert_successor_starts_at_expiry(|fixture, spare, _| {
        mark_agent_gone(fixture);
        for _ in 0..5 {
            fixture.advance(spare, 20_000);
            fixture.harness.elect();
            fixture.harness.register(spare);
        }
    });
}

#[test]
fn a_leader_that_cannot_commit_grants_no_lease() {
    let (mut fixture, _, launched) = Fixture::running(exclusive_spec(LEASE_MS));
    fixture.harness.hold();
    let renew = call::RenewLease { name: Some("d".into()), generation: Some(1), ..Default::default() };
    assert!(fixture.harness.operator(OperatorCall::RenewLease(renew), Some(&launched.token)).is_none());
}

#[test]
fn a_confirmed_exit_ends_the_lease() {
    for state in [TaskState::TaskFailed, TaskState::TaskKilled] {
        let (mut fixture, mut agent, old) = Fixture::running(exclusive_spec(LONG_LEASE_MS));
        assert!(fixture.renew(&old).valid());
        fixture.report(&mut agent, &old, state);
        assert!(!fixture.renew(&old).valid(), "a delayed renewal");
        fixture.advance(&agent, 1_100);
        assert_eq!(fixture.take_launch(&mut agent).generation, 2);
    }
}

#[test]
fn an_exit_during_a_drain_ends_the_lease() {
    let (mut fixture, agent, old) = Fixture::running(exclusive_spec(LONG_LEASE_MS));
    let mut spare = fixture.harness.agent("cpus:4;mem:1024");
    assert!(fixture.renew(&old).valid());
    let drain = FleetCall::Drain { agent: agent.id.clone(), max_grace_ms: None, mark_gone: false };
    fixture.harness.operator(OperatorCall::Fleet(drain), None);

    let status = v1::TaskStatus {
        task_id: Some(v1::TaskId { value: Some(old.task_id.clone()) }),
        state: Some(TaskState::TaskKilled as i32),
        message: Some(format!("{}143", tepui_proto::final_exit::EXITED)),
        source: Some(v1::task_status::Source::Executor as i32),
        uuid: Some(uuid(100)),
        ..Default::default()
    };
    let drivers = Some(v1::FrameworkId { value: Some(crate::ids::DRIVERS_FRAMEWORK.to_owned()) });
    assert_eq!(fixture.harness.report_status(&agent, drivers, status, TaskState::TaskKilled), 202);

    fixture.advance(&spare, 2_000);
    assert_eq!(fixture.driver().attempts[0].state(), TaskState::TaskGoneByOperator);
    assert_eq!(fixture.take_launch(&mut spare).generation, 2);
}

#[test]
fn the_first_renewal_may_take_three_leases_after_a_slow_fetch() {
    let (mut fixture, mut agent, launched) = Fixture::launched(exclusive_spec(LEASE_MS));
    fixture.assert_no_launch(&agent, 300_000);
    fixture.report(&mut agent, &launched, TaskState::TaskRunning);
    fixture.assert_no_launch(&agent, 3 * LEASE_MS - 1_000);
    assert!(fixture.renew(&launched).valid());
    fixture.assert_no_launch(&agent, LEASE_MS - 1_000);
    fixture.advance(&agent, 3_000);
    assert_eq!(fixture.take_launch(&mut agent).generation, 2);
}
