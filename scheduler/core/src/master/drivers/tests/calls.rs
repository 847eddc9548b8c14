//! Tests of the supervisor API: submission, updates, tokens and fencing.

use super::*;
use crate::master::Config;
use crate::testing::status_code;

fn rejection_of(reply: Option<Reply>) -> (u16, String) {
    match reply {
        Some(Reply::Rejected { kind, reason }) => (status_code(kind), reason),
        other => panic!("expected a rejection, got {other:?}"),
    }
}

#[test]
fn submitting_is_idempotent() {
    let mut fixture = Fixture::new();
    let first = fixture.submit(spec_with(Policy::OnFailure));
    assert_eq!((first.name(), first.generation(), first.created()), ("d", 0, true));
    assert!(!fixture.submit(spec_with(Policy::OnFailure)).created());
    let other = OperatorCall::SubmitDriver(spec_with(Policy::Always));
    let (status, reason) = rejection_of(fixture.harness.operator(other, None));
    assert_eq!(status, 409);
    assert!(reason.contains("'d'"), "{reason}");
}

#[test]
fn a_spec_without_a_lease_gets_the_configured_one() {
    let lease_ms = |configured, specified| {
        let harness = Harness::with(Config { driver_lease_ms: configured, ..Config::default() });
        let mut fixture = Fixture { harness, updates: 0 };
        fixture.submit(DriverSpec { lease_ms: specified, ..spec_with(Policy::OnFailure) });
        let submitted = fixture.driver().spec.unwrap().lease_ms();
        fixture.replace(Some(DriverSpec { lease_ms: specified, ..spec_with(Policy::Always) }));
        assert_eq!(fixture.driver().spec.unwrap().lease_ms(), submitted, "after an update");
        submitted
    };
    assert_eq!(lease_ms(3_000, None), 3_000);
    assert_eq!(lease_ms(3_000, Some(0)), 0);
    assert_eq!(lease_ms(3_000, Some(700)), 700);
    assert_eq!(lease_ms(1, None), 100, "the minimum");
}

#[test]
fn an_invalid_spec_is_rejected_with_the_field_name() {
    let mut fixture = Fixture::new();
    let bad = DriverSpec { resources: vec![], ..spec_with(Policy::OnFailure) };
    let (status, reason) = rejection_of(fixture.harness.operator(OperatorCall::SubmitDriver(bad), None));
    assert_eq!(status, 400);
    assert!(reason.contains("spec.resources"), "{reason}");
    assert!(fixture.harness.registry.drivers.is_empty());
}

#[test]
fn unknown_drivers_are_not_found() {
    let mut fixture = Fixture::new();
    assert_eq!(rejection_of(fixture.kill()).0, 404);
    let call = call::RenewLease { name: Some("d".into()), generation: Some(1), ..Default::default() };
    assert_eq!(rejection_of(fixture.harness.operator(OperatorCall::RenewLease(call), Some("t"))).0, 404);
    let call = call::StateCas {
        scope: Some("d".into()),
        key: Some("k".into()),
        expected_version: Some(0),
        generation: Some(1),
        value: Some(Bytes::new()),
    };
    assert_eq!(
        rejection_of(fixture.harness.operator(OperatorCall::StateCas(call.clone()), Some("t"))).0,
        404
    );
    assert_eq!(rejection_of(fixture.harness.operator(OperatorCall::StateCas(call), None)).0, 403);
}

#[test]
fn only_the_current_generation_subscribes_as_the_driver() {
    let (mut fixture, mut agent, old) = Fixture::running(spec_with(Policy::OnFailure));
    let impostor = DriverLaunch { token: "guess".into(), ..old.clone() };
    let peer = fixture.subscribe(&impostor);
    assert!(fixture.harness.error(&peer).contains("generation 1"));
    assert!(fixture.harness.is_closed(peer.connection));
    let first = fixture.subscribe(&old);
    assert_eq!(fixture.harness.event(&first).r#type(), v1::scheduler::event::Type::Subscribed);
    fixture.report(&mut agent, &old, TaskState::TaskFailed);
    // The old stream is still open and holds an offer, which must be rescinded first.
    fixture.advance(&agent, 2_300);
    let new = fixture.take_launch(&mut agent);
    // The old stream was closed with an ERROR when the next generation was launched.
    let last = fixture.harness.events(&first).pop().unwrap();
    assert!(last.error.unwrap().message().contains("generation 2"));
    assert!(fixture.harness.is_closed(first.connection));
    let late = fixture.subscribe(&old);
    assert!(fixture.harness.error(&late).contains("generation 2"));
    let second = fixture.subscribe(&new);
    assert_eq!(fixture.harness.event(&second).r#type(), v1::scheduler::event::Type::Subscribed);
    assert_eq!(second.id, first.id);
}

#[test]
fn a_subscription_that_races_with_the_next_launch_is_rejected() {
    let (mut fixture, mut agent, old) = Fixture::running(spec_with(Policy::OnFailure));
    fixture.report(&mut agent, &old, TaskState::TaskFailed);
    fixture.harness.hold();
    fixture.advance(&agent, 1_200);
    // QUEUED is committed and the launch is in flight when the old process subscribes.
    fixture.harness.commit();
    fixture.harness.hold();
    fixture.harness.advance(50);
    assert_eq!(fixture.harness.queue.len(), 1, "the launch");
    let late = fixture.subscribe(&old);
    fixture.harness.commit();
    assert!(fixture.harness.error(&late).contains("generation 2"));
    assert!(fixture.harness.is_closed(late.connection));
}

#[test]
fn subscriptions_with_reserved_framework_ids_are_rejected() {
    let mut fixture = Fixture::new();
    for (id, text) in
        [("tepui-drivers", "belongs to the masters"), ("tepui-driver-x", "reserved for a supervised")]
    {
        let info = v1::FrameworkInfo {
            id: Some(v1::FrameworkId { value: Some(id.into()) }),
            ..framework_info("impostor")
        };
        let peer = fixture.harness.subscribe(info, None);
        let message = fixture.harness.error(&peer);
        assert!(message.contains(text), "{message}");
    }
}

/// A driver that was paused while its successor took over cannot change anything after it resumes.
#[test]
fn writes_of_an_old_generation_are_fenced() {
    use response::state_cas::Result::{Conflict, Fenced, Ok};
    let (mut fixture, mut agent, old) = Fixture::running(spec_with(Policy::OnFailure));
    let result_of = |cas: response::StateCas| (cas.result(), cas.version());
    assert_eq!(result_of(fixture.write(&old, 0, "one")), (Ok, 1));
    assert_eq!(result_of(fixture.write(&old, 0, "one")), (Ok, 1), "the same write again");
    assert_eq!(result_of(fixture.write(&old, 0, "two")), (Conflict, 1));
    assert!(fixture.renew(&old).valid());
    fixture.advance(&agent, LEASE_MS + 100);
    let new = fixture.take_launch(&mut agent);
    let fenced = fixture.write(&old, 1, "late");
    assert_eq!((fenced.result(), fenced.generation()), (Fenced, 2));
    let guessed = DriverLaunch { token: old.token.clone(), ..new.clone() };
    assert_eq!(fixture.write(&guessed, 1, "late").result(), Fenced, "the generation alone is not enough");
    assert_eq!(result_of(fixture.write(&new, 1, "two")), (Ok, 2));
    let register = fixture.harness.registry.register("d", "stream").unwrap();
    assert_eq!(&*register.value, b"two");
    assert_eq!(fixture.driver().registers[0].version(), 2);
}

#[test]
fn a_call_with_an_unknown_outcome_returns_503() {
    let mut fixture = Fixture::new();
    fixture.harness.hold();
    let request = fixture.harness.next_id();
    let call = OperatorCall::SubmitDriver(spec_with(Policy::OnFailure));
    fixture.harness.input(crate::master::Input::Operator {
        request,
        call,
        principal: None,
        driver_token: None,
    });
    assert_eq!(fixture.harness.reply(request), None);
    fixture.harness.lose(true);
    assert_eq!(rejection_of(fixture.harness.reply(request)).0, 503);
    assert!(fixture.submit(spec_with(Policy::OnFailure)).created());
}

#[test]
fn a_restart_or_update_uses_the_latest_spec_and_no_restart_budget() {
    let other = || DriverSpec { lease_ms: Some(77_000), ..spec_with(Policy::Never) };
    for spec in [None, Some(other())] {
        let (mut fixture, mut agent, launched) = Fixture::running(spec_with(Policy::Never));
        assert!(matches!(fixture.replace(spec.clone()), Some(Reply::Operator(_))));
        let kill = fixture.harness.agent_events(&agent).into_iter().find_map(|kill| kill.kill_task).unwrap();
        assert_eq!(kill.kill_policy.unwrap().grace_period.unwrap().nanoseconds(), 1_500_000_000);
        // The driver is relaunched although its policy is NEVER.
        fixture.report(&mut agent, &launched, TaskState::TaskFailed);
        let next = fixture.take_launch(&mut agent);
        assert_eq!((next.generation, next.framework_id), (launched.generation + 1, launched.framework_id));
        let record = fixture.harness.registry.driver("d").unwrap();
        assert!(record.failed_at_ms.is_empty() && record.replace.is_none());
        let expected = spec.map_or(LEASE_MS, |spec| spec.lease_ms());
        assert_eq!(record.spec.as_ref().unwrap().lease_ms(), expected);
    }
}

#[test]
fn a_driver_is_shown_as_replacing_until_its_next_launch() {
    let is_replacing = |fixture: &Fixture| {
        crate::master::drivers::view::get_drivers(&fixture.harness.registry, Some("d")).drivers[0].replacing()
    };
    let (mut fixture, mut agent, launched) = Fixture::running(spec_with(Policy::Never));
    assert!(!is_replacing(&fixture));

    fixture.replace(None);
    assert!(is_replacing(&fixture));

    fixture.report(&mut agent, &launched, TaskState::TaskFailed);
    fixture.take_launch(&mut agent);
    assert!(!is_replacing(&fixture));
}

#[test]
fn an_update_cancels_a_pending_launch_of_the_old_spec() {
    let mut fixture = Fixture::new();
    let mut agent = fixture.harness.agent("cpus:4;mem:1024");
    fixture.submit(spec_with(Policy::OnFailure));
    // The launch is proposed but not committed when the update arrives.
    fixture.harness.hold();
    fixture.harness.advance(50);
    fixture.replace(Some(DriverSpec { lease_ms: Some(77_000), ..spec_with(Policy::OnFailure) }));
    fixture.harness.commit();
    fixture.harness.advance(2_000);
    let launched = fixture.take_launch(&mut agent);
    let record = fixture.harness.registry.driver("d").unwrap();
    assert_eq!((record.generation, record.spec.as_ref().unwrap().lease_ms()), (launched.generation, 77_000));
}

#[test]
fn a_restart_needs_an_active_driver_and_support_from_all_masters() {
    let (mut fixture, mut agent, launched) = Fixture::running(spec_with(Policy::OnFailure));
    fixture.report(&mut agent, &launched, TaskState::TaskFinished);
    let (status, reason) = rejection_of(fixture.replace(None));
    assert!(status == 409 && reason.contains("has ended"), "{reason}");
    let unknown = call::RestartDriver { name: Some("none".into()), grace_ms: None };
    assert_eq!(rejection_of(fixture.harness.operator(OperatorCall::RestartDriver(unknown), None)).0, 404);
    let mut harness = Harness::at_level(Default::default(), 3);
    let call = call::RestartDriver { name: Some("d".into()), grace_ms: None };
    let (status, reason) = rejection_of(harness.operator(OperatorCall::RestartDriver(call), None));
    assert!(status == 503 && reason.contains("not every master"), "{reason}");
}

#[test]
fn a_kill_that_races_with_the_end_of_a_run_takes_effect() {
    let (mut fixture, mut agent, launched) = Fixture::running(spec_with(Policy::OnFailure));
    fixture.harness.hold();
    fixture.kill();
    // BACKOFF is decided before the kill is committed, and committed after it.
    fixture.report(&mut agent, &launched, TaskState::TaskFailed);
    fixture.harness.commit();
    fixture.assert_no_launch(&agent, 5_000);
    assert_eq!(fixture.state(), DriverState::DriverKilled);
}

#[test]
fn the_latest_requested_grace_period_applies() {
    let (mut fixture, agent, _) = Fixture::running(spec_with(Policy::OnFailure));
    let long = call::RestartDriver { name: Some("d".into()), grace_ms: Some(600_000) };
    fixture.harness.operator(OperatorCall::RestartDriver(long), None);
    fixture.kill();
    let events = fixture.harness.agent_events(&agent);
    let graces: Vec<i64> = events
        .into_iter()
        .filter_map(|event| event.kill_task?.kill_policy?.grace_period?.nanoseconds)
        .collect();
    assert_eq!(graces, [600_000_000_000, 1_500_000_000]);
}

#[test]
fn nothing_of_level_six_is_proposed_at_level_five() {
    let mut fixture = Fixture { harness: Harness::at_level(Config::default(), 5), updates: 0 };
    let mut agent = fixture.harness.agent("cpus:4;mem:1024");
    let spec = |exclusive| DriverSpec { exclusive: Some(exclusive), ..spec_with(Policy::OnFailure) };
    assert_eq!(rejection_of(fixture.harness.operator(OperatorCall::SubmitDriver(spec(true)), None)).0, 503);
    fixture.submit(spec(false));
    let launched = fixture.take_launch(&mut agent);
    assert_eq!(fixture.driver().spec.unwrap().exclusive, None);
    assert_eq!(fixture.harness.registry.drivers["d"].register_token, "");
    assert_eq!(rejection_of(fixture.replace(Some(spec(true)))).0, 503);
    let delete = OperatorCall::StateDelete(call::StateDelete {
        scope: Some("d".into()),
        key: Some("stream".into()),
        expected_version: Some(1),
        generation: Some(1),
    });
    assert_eq!(rejection_of(fixture.harness.operator(delete, Some(&launched.token))).0, 503);
}
