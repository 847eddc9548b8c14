//! Tests of the supervisor API: submission, updates, tokens and fencing.

use super::*;
use crate::master::Config;

fn rejected(reply: Option<Reply>) -> (u16, String) {
    match reply {
        Some(Reply::Rejected { status, reason }) => (status, reason),
        other => panic!("expected a rejection, got {other:?}"),
    }
}

#[test]
fn submitting_is_idempotent() {
    let mut story = Story::new();
    let first = story.submit(under(Policy::OnFailure));
    assert_eq!((first.name(), first.generation(), first.created()), ("d", 0, true));
    assert!(!story.submit(under(Policy::OnFailure)).created());
    let other = OperatorCall::SubmitDriver(under(Policy::Always));
    let (status, reason) = rejected(story.harness.operator(other, None));
    assert_eq!(status, 409);
    assert!(reason.contains("'d'"), "{reason}");
}

#[test]
fn a_spec_without_a_lease_gets_the_configured_one() {
    let lease_ms = |configured, specified| {
        let harness = Harness::with(Config { driver_lease_ms: configured, ..Config::default() });
        let mut story = Story { harness, updates: 0 };
        story.submit(DriverSpec { lease_ms: specified, ..under(Policy::OnFailure) });
        let submitted = story.driver().spec.unwrap().lease_ms();
        story.replace(Some(DriverSpec { lease_ms: specified, ..under(Policy::Always) }));
        assert_eq!(story.driver().spec.unwrap().lease_ms(), submitted, "after an update");
        submitted
    };
    assert_eq!(lease_ms(3_000, None), 3_000);
    assert_eq!(lease_ms(3_000, Some(0)), 0);
    assert_eq!(lease_ms(3_000, Some(700)), 700);
    assert_eq!(lease_ms(1, None), 100, "the minimum");
}

#[test]
fn an_invalid_spec_is_rejected_with_the_field_name() {
    let mut story = Story::new();
    let bad = DriverSpec { resources: vec![], ..under(Policy::OnFailure) };
    let (status, reason) = rejected(story.harness.operator(OperatorCall::SubmitDriver(bad), None));
    assert_eq!(status, 400);
    assert!(reason.contains("spec.resources"), "{reason}");
    assert!(story.harness.registry.drivers.is_empty());
}

#[test]
fn unknown_drivers_are_not_found() {
    let mut story = Story::new();
    assert_eq!(rejected(story.kill()).0, 404);
    let call = call::RenewLease { name: Some("d".into()), generation: Some(1) };
    assert_eq!(rejected(story.harness.operator(OperatorCall::RenewLease(call), Some("t"))).0, 404);
    let call = call::StateCas {
        scope: Some("d".into()),
        key: Some("k".into()),
        expected_version: Some(0),
        generation: Some(1),
        value: Some(Bytes::new()),
    };
    assert_eq!(rejected(story.harness.operator(OperatorCall::StateCas(call.clone()), Some("t"))).0, 404);
    assert_eq!(rejected(story.harness.operator(OperatorCall::StateCas(call), None)).0, 403);
}

#[test]
fn only_the_current_generation_subscribes_as_the_driver() {
    let (mut story, mut agent, old) = Story::running(under(Policy::OnFailure));
    let nobody = Launched { token: "guess".into(), ..old.clone() };
    let peer = story.subscribe(&nobody);
    assert!(story.harness.error(&peer).contains("generation 1"));
    assert!(story.harness.is_closed(peer.connection));
    let first = story.subscribe(&old);
    assert_eq!(story.harness.event(&first).r#type(), v1::scheduler::event::Type::Subscribed);
    story.report(&mut agent, &old, TaskState::TaskFailed);
    // The old stream is still open and holds an offer, which must be rescinded first.
    story.quiet(&agent, 2_300);
    let new = story.take_launch(&mut agent);
    // The old stream was closed with an ERROR when the next generation was launched.
    let last = story.harness.events(&first).pop().unwrap();
    assert!(last.error.unwrap().message().contains("generation 2"));
    assert!(story.harness.is_closed(first.connection));
    let late = story.subscribe(&old);
    assert!(story.harness.error(&late).contains("generation 2"));
    let second = story.subscribe(&new);
    assert_eq!(story.harness.event(&second).r#type(), v1::scheduler::event::Type::Subscribed);
    assert_eq!(second.id, first.id);
}

#[test]
fn a_subscription_that_races_with_the_next_launch_is_rejected() {
    let (mut story, mut agent, old) = Story::running(under(Policy::OnFailure));
    story.report(&mut agent, &old, TaskState::TaskFailed);
    story.harness.hold();
    story.quiet(&agent, 1_200);
    // QUEUED is committed and the launch is in flight when the old process subscribes.
    story.harness.commit();
    story.harness.hold();
    story.harness.advance(50);
    assert_eq!(story.harness.queue.len(), 1, "the launch");
    let late = story.subscribe(&old);
    story.harness.commit();
    assert!(story.harness.error(&late).contains("generation 2"));
    assert!(story.harness.is_closed(late.connection));
}

#[test]
fn subscriptions_with_reserved_framework_ids_are_rejected() {
    let mut story = Story::new();
    for (id, text) in
        [("tepui-drivers", "belongs to the masters"), ("tepui-driver-x", "reserved for a supervised")]
    {
        let info = v1::FrameworkInfo {
            id: Some(v1::FrameworkId { value: Some(id.into()) }),
            ..framework_info("impostor")
        };
        let peer = story.harness.subscribe(info, None);
        let message = story.harness.error(&peer);
        assert!(message.contains(text), "{message}");
    }
}

/// A driver that was paused while its successor took over cannot change anything after it resumes.
#[test]
fn writes_of_an_old_generation_are_fenced() {
    use response::state_cas::Result::{Conflict, Fenced, Ok};
    let (mut story, mut agent, old) = Story::running(under(Policy::OnFailure));
    let answer = |cas: response::StateCas| (cas.result(), cas.version());
    assert_eq!(answer(story.write(&old, 0, "one")), (Ok, 1));
    assert_eq!(answer(story.write(&old, 0, "one")), (Ok, 1), "the same write again");
    assert_eq!(answer(story.write(&old, 0, "two")), (Conflict, 1));
    story.quiet(&agent, LEASE_MS + 100);
    let new = story.take_launch(&mut agent);
    let fenced = story.write(&old, 1, "late");
    assert_eq!((fenced.result(), fenced.generation()), (Fenced, 2));
    let guessed = Launched { token: old.token.clone(), ..new.clone() };
    assert_eq!(story.write(&guessed, 1, "late").result(), Fenced, "the generation alone is not enough");
    assert_eq!(answer(story.write(&new, 1, "two")), (Ok, 2));
    let register = story.harness.registry.register("d", "stream").unwrap();
    assert_eq!(&*register.value, b"two");
    assert_eq!(story.driver().registers[0].version(), 2);
}

#[test]
fn a_call_with_an_unknown_outcome_returns_503() {
    let mut story = Story::new();
    story.harness.hold();
    let request = story.harness.next_id();
    let call = OperatorCall::SubmitDriver(under(Policy::OnFailure));
    story.harness.input(crate::master::Input::Operator {
        request,
        call,
        principal: None,
        driver_token: None,
    });
    assert_eq!(story.harness.reply(request), None);
    story.harness.lose(true);
    assert_eq!(rejected(story.harness.reply(request)).0, 503);
    assert!(story.submit(under(Policy::OnFailure)).created());
}

#[test]
fn a_restart_or_update_uses_the_latest_spec_and_no_restart_budget() {
    let other = || DriverSpec { lease_ms: Some(77_000), ..under(Policy::Never) };
    for spec in [None, Some(other())] {
        let (mut story, mut agent, launched) = Story::running(under(Policy::Never));
        assert!(matches!(story.replace(spec.clone()), Some(Reply::Operator(_))));
        let order = story.harness.orders(&agent).into_iter().find_map(|order| order.kill_task).unwrap();
        assert_eq!(order.kill_policy.unwrap().grace_period.unwrap().nanoseconds(), 1_500_000_000);
        // The driver is relaunched although its policy is NEVER.
        story.report(&mut agent, &launched, TaskState::TaskFailed);
        let next = story.take_launch(&mut agent);
        assert_eq!((next.generation, next.framework_id), (launched.generation + 1, launched.framework_id));
        let record = story.harness.registry.driver("d").unwrap();
        assert!(record.failed_at_ms.is_empty() && record.replace.is_none());
        let expected = spec.map_or(LEASE_MS, |spec| spec.lease_ms());
        assert_eq!(record.spec.as_ref().unwrap().lease_ms(), expected);
    }
}

#[test]
fn an_update_cancels_a_pending_launch_of_the_old_spec() {
    let mut story = Story::new();
    let mut agent = story.harness.agent("cpus:4;mem:1024");
    story.submit(under(Policy::OnFailure));
    // The launch is proposed but not committed when the update arrives.
    story.harness.hold();
    story.harness.advance(50);
    story.replace(Some(DriverSpec { lease_ms: Some(77_000), ..under(Policy::OnFailure) }));
    story.harness.commit();
    story.harness.advance(2_000);
    let launched = story.take_launch(&mut agent);
    let record = story.harness.registry.driver("d").unwrap();
    assert_eq!((record.generation, record.spec.as_ref().unwrap().lease_ms()), (launched.generation, 77_000));
}

#[test]
fn a_restart_needs_an_active_driver_and_support_from_all_masters() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    story.report(&mut agent, &launched, TaskState::TaskFinished);
    let (status, reason) = rejected(story.replace(None));
    assert!(status == 409 && reason.contains("has ended"), "{reason}");
    let unknown = call::RestartDriver { name: Some("none".into()), grace_ms: None };
    assert_eq!(rejected(story.harness.operator(OperatorCall::RestartDriver(unknown), None)).0, 404);
    let mut harness = Harness::of_level(Default::default(), 3);
    let call = call::RestartDriver { name: Some("d".into()), grace_ms: None };
    let (status, reason) = rejected(harness.operator(OperatorCall::RestartDriver(call), None));
    assert!(status == 503 && reason.contains("not every master"), "{reason}");
}

#[test]
fn a_kill_that_races_with_the_end_of_a_run_takes_effect() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    story.harness.hold();
    story.kill();
    // BACKOFF is decided before the kill is committed, and committed after it.
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    story.harness.commit();
    story.no_launch(&agent, 5_000);
    assert_eq!(story.state(), DriverState::DriverKilled);
}

#[test]
fn the_latest_requested_grace_period_applies() {
    let (mut story, agent, _) = Story::running(under(Policy::OnFailure));
    let long = call::RestartDriver { name: Some("d".into()), grace_ms: Some(600_000) };
    story.harness.operator(OperatorCall::RestartDriver(long), None);
    story.kill();
    let orders = story.harness.orders(&agent);
    let graces: Vec<i64> = orders
        .into_iter()
        .filter_map(|order| order.kill_task?.kill_policy?.grace_period?.nanoseconds)
        .collect();
    assert_eq!(graces, [600_000_000_000, 1_500_000_000]);
}
