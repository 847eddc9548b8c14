//! Tests of driver launches, exits and restarts under a single leader.

use super::*;

#[test]
fn a_driver_is_launched_runs_and_finishes() {
    let (mut story, mut agent, launched) = Story::launched(under(Policy::OnFailure));
    assert_eq!((launched.task_id.as_str(), launched.generation), ("d.g1", 1));
    assert_eq!(launched.framework_id, "tepui-driver-d");
    assert_eq!(story.state(), DriverState::DriverStaging);
    story.report(&mut agent, &launched, TaskState::TaskRunning);
    assert_eq!(story.state(), DriverState::DriverRunning);
    story.report(&mut agent, &launched, TaskState::TaskFinished);
    assert_eq!(story.state(), DriverState::DriverFinished);
    let driver = story.driver();
    assert_eq!((driver.restarts(), driver.attempts.len()), (0, 1));
    assert_eq!(driver.attempts[0].state(), TaskState::TaskFinished);
    story.no_launch(&agent, 100_000);
}

#[test]
fn updates_are_acknowledged_and_the_task_leaves_the_table() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    story.report(&mut agent, &launched, TaskState::TaskFinished);
    story.harness.advance(500);
    assert_eq!(story.task_state(&launched), None);
    let acknowledged =
        story.harness.orders(&agent).into_iter().filter(|order| order.acknowledge.is_some()).count();
    assert_eq!(acknowledged, 2);
}

#[test]
fn only_the_hash_of_a_token_is_kept() {
    let (story, _, launched) = Story::running(under(Policy::OnFailure));
    let record = story.harness.registry.driver("d").unwrap();
    assert_eq!(record.token_sha256, crate::digest::sha256(launched.token.as_bytes()));
    assert_eq!(launched.token.len(), 64);
    let shown = format!("{:?}", story.driver());
    assert!(!shown.contains(&launched.token));
}

#[test]
fn a_failed_driver_is_relaunched_with_increasing_backoff() {
    let (mut story, mut agent, mut launched) = Story::running(under(Policy::OnFailure));
    for (expected_ms, generation) in [(1_000, 2), (2_000, 3), (4_000, 4)] {
        story.report(&mut agent, &launched, TaskState::TaskFailed);
        assert_eq!(story.state(), DriverState::DriverBackoff);
        let left_ms = story.driver().next_launch_in_ms();
        assert!((expected_ms - 500..=expected_ms).contains(&left_ms), "{left_ms} of {expected_ms}");
        story.no_launch(&agent, left_ms - 200);
        story.harness.advance(400);
        let next = story.take_launch(&mut agent);
        assert_eq!((next.task_id.clone(), next.generation), (format!("d.g{generation}"), generation));
        assert_ne!(next.token, launched.token);
        assert_eq!(next.framework_id, launched.framework_id, "every generation has the same framework ID");
        launched = next;
        story.report(&mut agent, &launched, TaskState::TaskRunning);
    }
    // The budget of three restarts is exhausted.
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    assert_eq!(story.state(), DriverState::DriverFailed);
    assert!(story.driver().message().contains("gave up after 3 restarts"));
    assert_eq!(story.driver().restarts(), 3);
    story.no_launch(&agent, 100_000);
}

#[test]
fn the_restart_budget_recovers_over_time() {
    let (mut story, mut agent, mut launched) =
        Story::running(DriverSpec { lease_ms: Some(0), ..under(Policy::OnFailure) });
    for _ in 0..6 {
        story.quiet(&agent, 25_000);
        story.report(&mut agent, &launched, TaskState::TaskFailed);
        assert_eq!(story.state(), DriverState::DriverBackoff);
        story.quiet(&agent, 4_100);
        launched = story.take_launch(&mut agent);
        story.report(&mut agent, &launched, TaskState::TaskRunning);
    }
}

#[test]
fn policy_always_restarts_after_success_and_never_does_not_after_failure() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::Always));
    story.report(&mut agent, &launched, TaskState::TaskFinished);
    assert_eq!(story.state(), DriverState::DriverBackoff);
    let (mut story, mut agent, launched) = Story::running(under(Policy::Never));
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    assert_eq!(story.state(), DriverState::DriverFailed);
}

/// Guards against SPARK-27347, where a late update from a returning agent launched a second live driver.
#[test]
fn a_late_update_of_an_older_generation_changes_nothing() {
    let (mut story, mut first, old) = Story::running(under(Policy::OnFailure));
    story.lose(&first);
    let mut second = story.harness.agent("cpus:4;mem:1024");
    story.quiet(&second, LEASE_MS + 1_000);
    let new = story.take_launch(&mut second);
    story.report(&mut second, &new, TaskState::TaskRunning);
    // The old agent re-registers and reports that the old generation failed.
    story.harness.register(&mut first);
    story.report(&mut first, &old, TaskState::TaskFailed);
    story.quiet(&second, 5_000);
    assert_eq!(story.state(), DriverState::DriverRunning);
    let driver = story.driver();
    assert_eq!((driver.generation(), driver.attempts.len()), (2, 2));
    assert_eq!(driver.attempts[0].state(), TaskState::TaskUnreachable);
    assert!(story.harness.registry.driver("d").unwrap().failed_at_ms.is_empty(), "no failure is counted");
}

/// A task ID is never reused, whatever happened to its driver.
#[test]
fn generations_keep_increasing_after_resubmission() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::Never));
    story.report(&mut agent, &launched, TaskState::TaskFinished);
    let again = story.submit(under(Policy::OnFailure));
    assert_eq!((again.created(), again.generation()), (true, 1));
    let next = story.take_launch(&mut agent);
    assert_eq!((next.task_id.as_str(), next.generation), ("d.g2", 2));
    assert_eq!(story.driver().attempts.len(), 2);
}

/// Only a removed framework gets a new ID, because its old ID can never subscribe again.
#[test]
fn a_removed_framework_is_followed_by_one_with_a_new_id() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    let peer = story.subscribe(&launched);
    assert_eq!(story.harness.event(&peer).r#type(), v1::scheduler::event::Type::Subscribed);
    story.harness.operator(OperatorCall::Teardown(peer.id.clone()), None);
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    story.quiet(&agent, 1_200);
    let next = story.take_launch(&mut agent);
    assert_eq!(next.framework_id, "tepui-driver-d.r2");
    let peer = story.subscribe(&next);
    assert_eq!(story.harness.event(&peer).r#type(), v1::scheduler::event::Type::Subscribed);
}

/// A driver's framework outlives its process, whatever failover timeout the process set.
#[test]
fn the_framework_of_a_driver_outlives_its_process() {
    let (mut story, agent, launched) = Story::running(under(Policy::OnFailure));
    let peer = story.subscribe(&launched);
    story.harness.break_stream(peer.connection);
    story.quiet(&agent, 5_000);
    assert!(story.harness.registry.frameworks.contains_key(&peer.id));
}

/// An unreachable driver is replaced, and the old task is killed by ID when its agent returns.
#[test]
fn a_replaced_driver_is_killed_when_its_agent_reregisters() {
    let (mut story, mut first, old) = Story::running(under(Policy::OnFailure));
    let mut second = story.harness.agent("cpus:4;mem:1024");
    story.lose(&first);
    story.no_launch(&second, LEASE_MS - 1_000);
    assert_eq!(story.state(), DriverState::DriverRunning, "the lease has not expired yet");
    story.quiet(&second, 2_000);
    let new = story.take_launch(&mut second);
    assert_eq!(new.generation, 2);
    story.harness.register(&mut first);
    story.harness.advance(100);
    assert_eq!(story.kills(&first), [old.task_id]);
    assert_eq!(story.state(), DriverState::DriverStaging);
}

#[test]
fn a_hung_driver_is_killed_replaced_and_counted_as_failed() {
    let (mut story, mut agent, old) = Story::running(under(Policy::OnFailure));
    story.quiet(&agent, LEASE_MS - 3_000);
    assert!(story.renew(&old).valid());
    story.no_launch(&agent, LEASE_MS - 1_000);
    story.quiet(&agent, 1_500);
    assert_eq!(story.kills(&agent), std::slice::from_ref(&old.task_id), "the lease expired");
    let record = story.harness.registry.driver("d").unwrap();
    assert_eq!((record.generation, record.failed_at_ms.len()), (2, 1));
    story.report(&mut agent, &old, TaskState::TaskKilled);
    assert_eq!(story.driver().generation(), 2, "the kill does not trigger another launch");
    assert!(!story.renew(&old).valid());
}

#[test]
fn a_slow_fetch_is_tolerated_until_the_launch_timeout() {
    let (mut story, mut agent, launched) = Story::launched(under(Policy::OnFailure));
    story.no_launch(&agent, 300_000);
    assert_eq!(story.state(), DriverState::DriverStaging);
    story.report(&mut agent, &launched, TaskState::TaskRunning);
    assert_eq!(story.state(), DriverState::DriverRunning);

    let (mut story, mut agent, _) = Story::launched(under(Policy::OnFailure));
    story.quiet(&agent, 600_000 + LEASE_MS + 1_000);
    assert_eq!(story.take_launch(&mut agent).generation, 2, "the launch times out eventually");
}

#[test]
fn a_driver_without_a_lease_is_replaced_only_when_its_agent_is_unreachable() {
    let spec = DriverSpec { lease_ms: Some(0), ..under(Policy::OnFailure) };
    let (mut story, agent, _) = Story::running(spec);
    story.quiet(&agent, 120_000);
    assert_eq!(story.state(), DriverState::DriverRunning);
    let mut second = story.harness.agent("cpus:4;mem:1024");
    story.lose(&agent);
    story.quiet(&second, 120_000);
    let next = story.take_launch(&mut second);
    assert_eq!(next.generation, 2);
}

#[test]
fn policy_never_waits_for_an_unreachable_driver() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::Never));
    story.lose(&agent);
    let other = story.harness.agent("cpus:4;mem:1024");
    story.no_launch(&other, LEASE_MS + 1_000);
    assert_eq!(story.state(), DriverState::DriverUnreachable);
    story.harness.register(&mut agent);
    story.harness.advance(1_000);
    assert_eq!(story.kills(&agent), Vec::<String>::new());
    assert!(story.renew(&launched).valid());
    assert_eq!(story.state(), DriverState::DriverRunning);
}

/// An invalid task is not retried.
#[test]
fn an_invalid_task_is_final() {
    let (mut story, mut agent, launched) = Story::launched(under(Policy::Always));
    story.report(&mut agent, &launched, TaskState::TaskError);
    assert_eq!(story.state(), DriverState::DriverFailed);
    story.no_launch(&agent, 100_000);
}

/// Guards against SPARK-15555, where a deliberately killed driver was restarted.
#[test]
fn a_driver_killed_on_request_stays_dead() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::Always));
    assert!(matches!(story.kill(), Some(Reply::Operator(_))));
    let order = story.harness.orders(&agent).into_iter().find_map(|order| order.kill_task).unwrap();
    let grace = order.kill_policy.unwrap().grace_period.unwrap().nanoseconds();
    assert_eq!(grace, 1_500_000_000);
    story.report(&mut agent, &launched, TaskState::TaskKilled);
    assert_eq!(story.state(), DriverState::DriverKilled);
    assert!(matches!(story.kill(), Some(Reply::Operator(_))), "killing is idempotent");
    story.no_launch(&agent, 100_000);
}

#[test]
fn a_waiting_driver_is_killed_at_once() {
    let mut story = Story::new();
    story.submit(under(Policy::Always));
    story.kill();
    assert_eq!(story.state(), DriverState::DriverKilled);
    let agent = story.harness.agent("cpus:4;mem:1024");
    story.no_launch(&agent, 10_000);
}

#[test]
fn an_unreachable_driver_with_a_pending_kill_is_not_relaunched() {
    let (mut story, mut agent, old) = Story::running(under(Policy::Always));
    story.lose(&agent);
    let other = story.harness.agent("cpus:4;mem:1024");
    story.kill();
    story.no_launch(&other, LEASE_MS + 2_000);
    assert_eq!(story.state(), DriverState::DriverKilled);
    story.harness.register(&mut agent);
    story.harness.advance(1_000);
    assert!(story.kills(&agent).contains(&old.task_id));
}

#[test]
fn the_framework_of_an_ended_driver_is_removed() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    let peer = story.subscribe(&launched);
    story.harness.events(&peer);
    story.report(&mut agent, &launched, TaskState::TaskFinished);
    story.harness.advance(1_000);
    assert!(!story.harness.registry.frameworks.contains_key(&peer.id));
    assert!(story.harness.is_closed(peer.connection));
    let late = story.subscribe(&launched);
    assert!(story.harness.error(&late).contains("has ended"));
}

#[test]
fn a_driver_waits_for_an_agent_that_is_large_enough() {
    let mut story = Story::new();
    let small = story.harness.agent("cpus:0.5;mem:1024");
    story.submit(under(Policy::OnFailure));
    story.no_launch(&small, 10_000);
    assert_eq!(story.state(), DriverState::DriverQueued);
    let mut large = story.harness.agent("cpus:2;mem:1024");
    assert_eq!(story.take_launch(&mut large).generation, 1);
}

#[test]
fn a_rejected_launch_is_retried_later() {
    let mut story = Story::new();
    let agent = story.harness.agent("cpus:4;mem:1024");
    story.harness.hold();
    let request = OperatorCall::SubmitDriver(under(Policy::OnFailure));
    assert_eq!(story.harness.operator(request, None), None);
    story.harness.commit();
    // The agent disconnects before the proposed launch is committed, so `apply` rejects it.
    story.harness.hold();
    story.harness.advance(50);
    assert_eq!(story.harness.queue.len(), 1);
    let launch = story.harness.queue.pop_front().unwrap();
    story.lose(&agent);
    story.harness.queue.push_back(launch);
    story.harness.commit();
    assert_eq!((story.state(), story.driver().generation()), (DriverState::DriverQueued, 0));
    let mut other = story.harness.agent("cpus:4;mem:1024");
    story.quiet(&other, 2_000);
    assert_eq!(story.take_launch(&mut other).generation, 1);
}

#[test]
fn offers_that_block_a_driver_are_rescinded_after_a_delay() {
    let mut story = Story::new();
    let mut agent = story.harness.agent("cpus:4;mem:1024");
    let idle = story.harness.framework("idle");
    let offer = story.harness.offer(&idle);
    story.submit(under(Policy::OnFailure));
    story.no_launch(&agent, 800);
    story.quiet(&agent, 400);
    assert_eq!(story.take_launch(&mut agent).generation, 1);
    let events = story.harness.events(&idle);
    assert_eq!(events[0].rescind.as_ref().unwrap().offer_id, offer.id);
    let rest = &events[1].offers.as_ref().unwrap().offers[0].resources;
    let rest = tepui_proto::resources::Resources::from_proto(rest).unwrap();
    assert_eq!(rest.to_string(), "cpus:3;mem:896");
    // A driver that fits nowhere causes no rescinds.
    let large = DriverSpec { name: Some("large".into()), ..crate::testing::driver_spec("large", "cpus:64") };
    story.submit(large);
    story.quiet(&agent, 10_000);
    assert!(story.harness.events(&idle).is_empty());
}

#[test]
fn the_resources_of_a_crashed_driver_are_not_offered() {
    let (mut story, mut agent, mut launched) = Story::running(under(Policy::OnFailure));
    // This agent is too small, but from the second crash on the supervisor tries to move the driver.
    let small = story.harness.agent("cpus:0.1;mem:32");
    let greedy = story.harness.framework("greedy");
    story.harness.advance(50);
    assert_eq!(story.harness.offers(&greedy).len(), 2);
    for generation in 2..5 {
        story.report(&mut agent, &launched, TaskState::TaskFailed);
        while story.state() != DriverState::DriverStaging {
            assert_eq!(story.harness.events(&greedy), [], "before generation {generation}");
            story.harness.advance(100);
            story.harness.pong(&agent);
            story.harness.pong(&small);
        }
        launched = story.take_launch(&mut agent);
        assert_eq!(launched.generation, generation);
        story.report(&mut agent, &launched, TaskState::TaskRunning);
    }
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    story.kill();
    story.harness.advance(50);
    assert!(crate::testing::amount_to(&story.harness.offer(&greedy).resources, "cpus:1;mem:128"));
}

#[test]
fn an_allocation_in_the_turn_that_ends_a_backoff_places_the_driver() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    let greedy = story.harness.framework("greedy");
    let offer = story.harness.offer(&greedy);
    assert_eq!(story.state(), DriverState::DriverBackoff);
    story.harness.hold();
    story.quiet(&agent, 2_000);
    story.harness.decline(&greedy, &offer, 0.0);
    story.harness.now.cluster_ms += story.harness.config.allocation_delay_ms;
    story.harness.commit();
    assert_eq!(story.state(), DriverState::DriverStaging);
}

#[test]
fn a_driver_at_its_quota_limit_can_move_to_another_agent() {
    let spec = DriverSpec { role: Some("few".into()), ..under(Policy::OnFailure) };
    let (mut story, mut first, launched) = Story::running(spec);
    let limits = [("cpus".to_owned(), v1::value::Scalar { value: Some(1.0) })].into();
    let configs = vec![v1::quota::QuotaConfig { role: Some("few".into()), limits, ..Default::default() }];
    story.harness.operator(OperatorCall::UpdateQuota { force: false, configs }, None);
    assert_eq!(story.harness.registry.quotas.len(), 1);
    story.report(&mut first, &launched, TaskState::TaskFailed);
    story.quiet(&first, 2_000);
    let launched = story.take_launch(&mut first);
    let mut second = story.harness.agent("cpus:4;mem:1024");
    story.report(&mut first, &launched, TaskState::TaskFailed);
    story.quiet(&second, 3_000);
    assert_eq!(story.take_launch(&mut second).generation, 3);
}

/// The whole host may be hung, which would stall the next generation too.
#[test]
fn an_unresponsive_driver_is_replaced_on_another_agent_if_it_fits() {
    let (mut story, _first, _) = Story::running(under(Policy::OnFailure));
    let mut second = story.harness.agent("cpus:4;mem:1024");
    story.quiet(&second, LEASE_MS + 200);
    assert_eq!(story.take_launch(&mut second).generation, 2);

    let (mut story, mut first, _) = Story::running(under(Policy::OnFailure));
    let small = story.harness.agent("cpus:0.1;mem:32");
    story.quiet(&first, LEASE_MS);
    story.no_launch(&small, super::super::ELSEWHERE_MS - 500);
    story.quiet(&first, 1_000);
    assert_eq!(story.take_launch(&mut first).generation, 2);
}

/// A corrupt file is corrupt on every host, but a missing directory may exist on another one.
#[test]
fn a_non_retryable_exit_is_retried_once_on_another_agent() {
    let mut spec = under(Policy::OnFailure);
    spec.labels.push(tepui_proto::final_exit::label(&[65]));
    let (mut story, mut first, launched) = Story::running(spec);
    let mut second = story.harness.agent("cpus:4;mem:1024");
    story.exit(&mut first, &launched, 65);
    assert_eq!(story.state(), DriverState::DriverBackoff);
    story.quiet(&second, 1_200);
    let launched = story.take_launch(&mut second);
    story.report(&mut second, &launched, TaskState::TaskRunning);
    story.exit(&mut second, &launched, 65);
    let driver = story.driver();
    assert_eq!((driver.state(), driver.restarts()), (DriverState::DriverFailed, 1));
    assert!(driver.message().contains("status 65"), "{}", driver.message());
    story.no_launch(&second, 100_000);
    // The user fixes the cause and submits the driver again.
    assert!(story.submit(under(Policy::OnFailure)).created());
}

#[test]
fn the_supervisor_waits_for_the_terminal_update() {
    let (mut story, mut agent, launched) = Story::launched(under(Policy::OnFailure));
    story.tell_failed(&mut agent, &launched, TaskState::TaskRunning, None);
    assert!(!matches!(story.state(), DriverState::DriverBackoff), "the terminal update has not arrived yet");
    story.exit(&mut agent, &launched, 65);
    assert_eq!(story.state(), DriverState::DriverBackoff);
    assert!(story.driver().attempts[0].message().ends_with(" 65"), "{:?}", story.driver().attempts);
}

#[test]
fn the_supervisor_does_not_wait_for_the_terminal_update_of_a_lost_agent() {
    let (mut story, mut agent, launched) = Story::launched(under(Policy::OnFailure));
    story.tell_failed(&mut agent, &launched, TaskState::TaskRunning, None);
    story.lose(&agent);
    story.harness.advance(1_000);
    assert_eq!(story.driver().attempts[0].state(), TaskState::TaskFailed);
}
