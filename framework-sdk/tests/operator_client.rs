//! Tests of the operator client, registers and leases against scripted masters, over real connections.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tepui_proto::observation::{Cause, Subject};
use tepui_sdk::leader_call::{CallError, Repeat};
use tepui_sdk::lease::{Lease, LeaseLost, waits};
use tepui_sdk::operator::{Client, OperatorError, Subscription};
use tepui_sdk::state_store::{Cas, RegisterClient, RegisterError, VALUE_LIMIT_BYTES};
use tepui_sdk::tepui::operator::{Call, DriverSpec, Response, response};
use tepui_sdk::testing::ScriptedMaster;
use tepui_sdk::transport::Request;
use tepui_sdk::{MediaType, v1};

const HOUR: Duration = Duration::from_hours(1);
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Received calls with their driver tokens.
type ReceivedCalls = Arc<Mutex<Vec<(Call, Option<String>)>>>;

fn client(masters: &[&ScriptedMaster]) -> Client {
    let masters = masters.iter().map(|master| master.address());
    Client::new(masters).expect("a client").retry_timeout(Duration::from_secs(5))
}

#[tokio::test]
async fn follows_a_redirect_in_both_encodings() {
    let leader = ScriptedMaster::start().await.unwrap();
    let standby = ScriptedMaster::start().await.unwrap();
    standby.stand_by(Some(leader.address()));
    leader.on_operator(|call, _| {
        let agents = v1::master::response::GetAgents::default();
        Ok(v1::master::Response { r#type: call.r#type, get_agents: Some(agents), ..Default::default() })
    });
    for media_type in [MediaType::Json, MediaType::Protobuf] {
        let client = client(&[&standby]).media_type(media_type);
        assert_eq!(client.get_agents().await.unwrap().agents, []);
        assert!(matches!(client.get_tasks().await, Err(OperatorError::Incomplete("get_tasks"))));
    }
}

#[tokio::test]
async fn retries_until_a_leader_responds_and_reports_a_rejection() {
    let master = ScriptedMaster::start().await.unwrap();
    let mut attempts = 0;
    master.on_tepui(move |call, _| {
        attempts += 1;
        match attempts {
            1 | 2 => Err((503, "recovering".into())),
            3 => {
                let name = call.submit_driver.as_ref().and_then(|submit| submit.spec.clone()).unwrap().name;
                let submit_driver = Some(response::SubmitDriver { name, ..Default::default() });
                Ok(Response { r#type: call.r#type, submit_driver, ..Default::default() })
            }
            _ => Err((409, "another spec".into())),
        }
    });
    let client = client(&[&master]);
    let spec = || DriverSpec {
        name: Some("d".into()),
        command: Some(v1::CommandInfo::default()),
        ..Default::default()
    };
    assert_eq!(client.submit_driver(spec()).await.unwrap().name(), "d");
    let error = client.submit_driver(spec()).await.unwrap_err();
    let expected = CallError::Refused { status: 409, reason: "another spec".into() };
    assert_eq!(error, OperatorError::Call(expected));
}

#[tokio::test]
async fn gives_up_at_its_deadline() {
    let master = ScriptedMaster::start().await.unwrap();
    let client = client(&[&master]).retry_timeout(Duration::from_millis(200));
    master.stand_by(None);
    let error = client.get_drivers(None).await.unwrap_err();
    assert!(matches!(error, OperatorError::Call(CallError::Unreachable(_))), "{error}");
    master.stop().await;
    let error = client.get_drivers(None).await.unwrap_err();
    assert!(matches!(error, OperatorError::Call(CallError::Unreachable(_))), "{error}");
}

fn cas_response(result: response::state_cas::Result, version: u64, generation: u64) -> Response {
    let state_cas = response::StateCas {
        result: Some(result as i32),
        version: Some(version),
        generation: Some(generation),
    };
    Response {
        r#type: Some(response::Type::StateCas as i32),
        state_cas: Some(state_cas),
        ..Default::default()
    }
}

#[tokio::test]
async fn retries_a_write_of_unknown_outcome_unchanged() {
    let master = ScriptedMaster::start().await.unwrap();
    let seen: ReceivedCalls = Arc::default();
    let log = seen.clone();
    master.on_tepui(move |call, token| {
        let mut log = log.lock().unwrap();
        log.push((call.clone(), token.map(str::to_owned)));
        match log.len() {
            1 => Err((503, "no longer the leader".into())),
            _ => Ok(cas_response(response::state_cas::Result::Ok, 8, 3)),
        }
    });
    let registers = RegisterClient::new(client(&[&master]), "flights", 3, "secret");
    let written = registers.cas("stream", 7, Bytes::from_static(b"{}")).await.unwrap();
    assert_eq!(written, Cas::Ok(8));
    let seen = seen.lock().unwrap();
    assert_eq!(seen.len(), 2);
    assert_eq!(seen[0], seen[1]);
    let cas = seen[0].0.state_cas.clone().unwrap();
    assert_eq!(
        (cas.scope(), cas.key(), cas.expected_version(), cas.generation()),
        ("flights", "stream", 7, 3)
    );
    assert_eq!(seen[0].1.as_deref(), Some("secret"));
}

#[tokio::test]
async fn distinguishes_conflicts_from_fencing() {
    let master = ScriptedMaster::start().await.unwrap();
    master.on_tepui(|call, _| {
        let key = call.state_cas.as_ref().map(|cas| cas.key().to_owned());
        Ok(match key.as_deref() {
            Some("old") => cas_response(response::state_cas::Result::Conflict, 9, 3),
            Some("mine") => cas_response(response::state_cas::Result::Fenced, 0, 4),
            _ => Response {
                r#type: Some(response::Type::StateGet as i32),
                state_get: Some(response::StateGet::default()),
                ..Default::default()
            },
        })
    });
    let registers = RegisterClient::new(client(&[&master]), "flights", 3, "secret");
    assert_eq!(registers.get("none").await.unwrap().version, 0);
    assert_eq!(registers.cas("old", 1, Bytes::new()).await.unwrap(), Cas::Conflict { version: 9 });
    assert_eq!(registers.cas("mine", 1, Bytes::new()).await.unwrap(), Cas::Fenced { generation: 4 });
    let large = registers.cas("large", 1, vec![0; VALUE_LIMIT_BYTES + 1].into()).await;
    assert!(matches!(large, Err(RegisterError::TooLarge(_))));
}

fn lease_response(valid: bool) -> Response {
    let renew_lease = response::RenewLease {
        valid: Some(valid),
        generation: Some(5),
        lease_ms: Some(400),
        suspicion_ms: None,
        renew_ms: None,
        ..Default::default()
    };
    Response {
        r#type: Some(response::Type::RenewLease as i32),
        renew_lease: Some(renew_lease),
        ..Default::default()
    }
}

fn lease(master: &ScriptedMaster) -> Lease {
    let timing = (Duration::from_millis(50), Duration::from_millis(400));
    Lease::new(client(&[master]), "flights", 3, "secret").timing(timing.0, timing.1)
}

#[tokio::test]
async fn a_lease_is_renewed_until_a_newer_generation_replaces_it() {
    let master = ScriptedMaster::start().await.unwrap();
    let mut renewals = 0;
    master.on_tepui(move |call, token| {
        assert_eq!(call.renew_lease.as_ref().unwrap().name(), "flights");
        assert_eq!(token, Some("secret"));
        renewals += 1;
        let mut renewed = lease_response(renewals < 4);
        // A short lease could expire during a stall of this process, before it is replaced.
        renewed.renew_lease.as_mut().unwrap().lease_ms = None;
        Ok(renewed)
    });

    let keeping = lease(&master).timing(Duration::from_millis(50), HOUR).keep();
    assert_eq!(tokio::time::timeout(HANG_TIMEOUT, keeping).await, Ok(LeaseLost::Replaced { generation: 5 }));
}

#[tokio::test]
async fn a_fenced_lease_is_renewed_within_the_suspicion_timeout() {
    let master = ScriptedMaster::start().await.unwrap();
    let mut renewals = 0;
    master.on_tepui(move |_, _| {
        renewals += 1;
        let renewed = response::RenewLease {
            valid: Some(renewals < 3),
            generation: Some(5),
            lease_ms: None,
            suspicion_ms: Some(500),
            renew_ms: None,
            ..Default::default()
        };
        Ok(Response { renew_lease: Some(renewed), ..lease_response(true) })
    });

    let (sender, suspicion_timeout) = tokio::sync::watch::channel(None);
    let keeping = lease(&master).timing(HOUR, HOUR).fenced(sender).keep();
    assert_eq!(tokio::time::timeout(HANG_TIMEOUT, keeping).await, Ok(LeaseLost::Replaced { generation: 5 }));
    assert_eq!(*suspicion_timeout.borrow(), Some(Duration::from_millis(500)));
}

#[tokio::test]
async fn a_wait_is_reported_at_once_but_only_to_a_leader_that_takes_it() {
    let sink = Subject::Service("sink:80".to_owned());
    waits().record_wait(&sink, Cause::Port, HOUR);

    let master = ScriptedMaster::start().await.unwrap();
    let mut renewals = 0;
    master.on_tepui(move |call, _| {
        renewals += 1;
        let observation = call.renew_lease.clone().unwrap().observation.unwrap_or_default();
        let renewed = response::RenewLease {
            valid: Some(!observation.waits.contains(&sink.to_wait(Cause::Port, 3_600_000))),
            generation: Some(renewals),
            takes_observations: Some(true),
            ..Default::default()
        };
        Ok(Response { renew_lease: Some(renewed), ..lease_response(true) })
    });

    let keeping = lease(&master).timing(HOUR, HOUR).keep();
    assert_eq!(tokio::time::timeout(HANG_TIMEOUT, keeping).await, Ok(LeaseLost::Replaced { generation: 2 }));
}

#[tokio::test]
async fn a_fenced_lease_is_renewed_at_the_interval_that_the_leader_names() {
    let master = ScriptedMaster::start().await.unwrap();
    let mut renewals = 0;
    master.on_tepui(move |_, _| {
        renewals += 1;
        let renewed = response::RenewLease {
            valid: Some(renewals < 3),
            generation: Some(5),
            lease_ms: None,
            suspicion_ms: Some(3_600_000),
            renew_ms: Some(10),
            ..Default::default()
        };
        Ok(Response { renew_lease: Some(renewed), ..lease_response(true) })
    });

    let keeping = lease(&master).timing(HOUR, HOUR).fenced(tokio::sync::watch::Sender::new(None)).keep();
    assert_eq!(tokio::time::timeout(HANG_TIMEOUT, keeping).await, Ok(LeaseLost::Replaced { generation: 5 }));
}

#[tokio::test]
async fn a_request_to_a_silent_leader_moves_to_its_successor() {
    let silent = ScriptedMaster::start().await.unwrap();
    let successor = ScriptedMaster::start().await.unwrap();
    let client = client(&[&silent, &successor]).retry_timeout(HOUR);
    client.caller().detector().confirmed(silent.address());
    silent.freeze();

    let request = Request::get("/health").answer_within(HOUR);
    let calling = client.caller().call(&request, Repeat::Idempotent, client.deadline());
    tokio::time::timeout(HANG_TIMEOUT, calling).await.unwrap().unwrap();
    assert_eq!(client.caller().detector().leader().as_deref(), Some(successor.address()));
}

#[tokio::test]
async fn a_request_that_cannot_be_repeated_ends_when_its_silent_leader_is_replaced() {
    let silent = ScriptedMaster::start().await.unwrap();
    let successor = ScriptedMaster::start().await.unwrap();
    let client = client(&[&silent, &successor]).retry_timeout(HOUR);
    client.caller().detector().confirmed(silent.address());
    silent.freeze();

    let request = Request::get("/health").answer_within(HOUR);
    let calling = client.caller().call(&request, Repeat::Never, client.deadline());
    let outcome = tokio::time::timeout(HANG_TIMEOUT, calling).await.unwrap();
    assert!(matches!(outcome, Err(CallError::Unknown(_))), "{outcome:?}");
}

#[tokio::test]
async fn a_lease_expires_when_renewals_fail() {
    let master = ScriptedMaster::start().await.unwrap();
    let mut renewals = 0;
    master.on_tepui(move |_, _| {
        renewals += 1;
        if renewals < 3 { Ok(lease_response(true)) } else { Err((503, "no leader".into())) }
    });
    let lost = tokio::time::timeout(Duration::from_secs(10), lease(&master).keep()).await.unwrap();
    assert!(matches!(lost, LeaseLost::Expired { unrenewed_ms } if unrenewed_ms >= 400), "{lost:?}");
}

#[tokio::test]
async fn a_rate_limited_call_honors_retry_after() {
    let master = ScriptedMaster::start().await.unwrap();
    let mut attempts = 0;
    master.on_operator(move |call, _| {
        attempts += 1;
        if attempts == 1 {
            return Err((429, "too many".into()));
        }
        let agents = v1::master::response::GetAgents::default();
        Ok(v1::master::Response { r#type: call.r#type, get_agents: Some(agents), ..Default::default() })
    });
    let start = std::time::Instant::now();
    assert_eq!(client(&[&master]).get_agents().await.unwrap().agents, []);
    assert!(start.elapsed() >= Duration::from_secs(1), "Retry-After was 1");
}

/// Polls the stream until `client` knows this master. Panics if the stream yields anything first.
async fn until_known(client: &Client, events: &mut Subscription, master: &str) {
    let is_known = || client.caller().detector().masters().iter().any(|address| address == master);
    let known = tepui_testkit::eventually(master, || async { is_known().then_some(()) });
    tokio::select! {
        event = events.next() => panic!("{event:?}"),
        result = known => result.expect("the client learns the master"),
    }
}

#[tokio::test]
async fn an_event_subscriber_learns_of_new_masters() {
    let (old, new) = (ScriptedMaster::start().await.unwrap(), ScriptedMaster::start().await.unwrap());
    new.stand_by(Some(old.address()));
    let client = client(&[&old]);
    let mut events = client.subscribe().await.unwrap();
    assert_eq!(events.master(), old.address());
    assert!(events.next().await.unwrap().unwrap().subscribed.is_some());
    old.name_masters(&[new.address()]);
    tokio::time::timeout(Duration::from_secs(60), until_known(&client, &mut events, new.address()))
        .await
        .expect("it learns of the new master");
    // The only configured master no longer knows the leader.
    old.stand_by(None);
    new.lead();
    while events.next().await.is_ok_and(|event| event.is_some()) {}
    let mut again = client.subscribe().await.unwrap();
    assert_eq!(again.master(), new.address());
    assert!(again.next().await.unwrap().unwrap().subscribed.is_some());
}

#[tokio::test]
async fn the_event_stream_of_a_frozen_leader_ends_when_it_is_replaced() {
    let (old, new) = (ScriptedMaster::start().await.unwrap(), ScriptedMaster::start().await.unwrap());
    new.stand_by(Some(old.address()));
    let client = client(&[&old, &new]);
    let mut events = client.subscribe().await.unwrap();
    assert!(events.next().await.unwrap().unwrap().subscribed.is_some());
    // Once the client knows the master that `old` names, it is watching both.
    old.name_masters(&["127.0.0.1:1"]);
    tokio::time::timeout(Duration::from_secs(60), until_known(&client, &mut events, "127.0.0.1:1"))
        .await
        .expect("the client watches the masters");
    old.freeze();
    new.lead();
    let end = tokio::time::timeout(Duration::from_secs(60), events.next()).await.expect("the stream ends");
    assert!(end.unwrap().is_none());
    assert!(events.next().await.unwrap().is_none(), "an ended stream stays ended");
    assert_eq!(client.subscribe().await.unwrap().master(), new.address());
}
