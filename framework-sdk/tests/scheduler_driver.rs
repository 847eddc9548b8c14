//! Tests of the scheduler driver against scripted masters, over real connections.

#[expect(dead_code, reason = "its `main` reads the command line; the test calls `run`")]
#[path = "../examples/hello.rs"]
pub mod hello;

use std::time::Duration;

use bytes::Bytes;
use tepui_sdk::scheduler::{Driver, DriverError, Event, Events, Handle, Outcome};
use tepui_sdk::testing::{Received, Reply, ScriptedMaster};
use tepui_sdk::v1::scheduler::call::Type;
use tepui_sdk::{MediaType, v1};
use tokio::task::JoinSet;

type Running = JoinSet<Result<(), DriverError>>;

fn framework() -> v1::FrameworkInfo {
    v1::FrameworkInfo { user: Some("u".into()), name: Some("n".into()), ..Default::default() }
}

fn start(masters: &[&ScriptedMaster], media_type: MediaType) -> (Running, Handle, Events) {
    let masters = masters.iter().map(|master| master.address());
    let builder = Driver::builder(framework()).masters(masters).media_type(media_type).driver_token("secret");
    let (driver, handle, events) = builder.build().expect("a driver");
    let mut running = JoinSet::new();
    running.spawn(driver.run());
    (running, handle, events)
}

async fn next(events: &mut Events) -> Event {
    tokio::time::timeout(Duration::from_secs(10), events.next())
        .await
        .expect("an event")
        .expect("not the end")
}

async fn subscribed(events: &mut Events) -> bool {
    loop {
        if let Event::Subscribed { again, .. } = next(events).await {
            return again;
        }
    }
}

fn offer() -> v1::Offer {
    v1::Offer {
        id: Some(v1::OfferId { value: Some("o".into()) }),
        framework_id: Some(v1::FrameworkId { value: Some("scripted-0000".into()) }),
        agent_id: Some(v1::AgentId { value: Some("a".into()) }),
        hostname: Some("h".into()),
        ..Default::default()
    }
}

fn status(task_id: &str, state: v1::TaskState, uuid: Option<&'static [u8]>) -> v1::TaskStatus {
    v1::TaskStatus {
        task_id: Some(v1::TaskId { value: Some(task_id.into()) }),
        agent_id: Some(v1::AgentId { value: Some("a".into()) }),
        state: Some(state as i32),
        uuid: uuid.map(Bytes::from_static),
        ..Default::default()
    }
}

fn task(name: &str) -> v1::TaskInfo {
    v1::TaskInfo {
        name: Some(name.into()),
        task_id: Some(v1::TaskId { value: Some(name.into()) }),
        agent_id: Some(v1::AgentId { value: Some("a".into()) }),
        ..Default::default()
    }
}

#[tokio::test]
async fn the_example_runs_its_task_and_tears_down() {
    let mut master = ScriptedMaster::start().await.unwrap();
    let address = master.address().to_owned();
    let script = async {
        assert_eq!(master.next_call().await.unwrap().kind(), Type::Subscribe);
        master.offer(vec![offer()]);
        let accept = master.next_call().await.unwrap();
        let launched = &accept.call.accept.unwrap().operations[0].launch.clone().unwrap().task_infos[0];
        assert_eq!(launched.command.as_ref().unwrap().value(), "echo hello");
        master.update(status("hello-1", v1::TaskState::TaskRunning, Some(b"0123456789abcdef")));
        assert_eq!(master.next_call().await.unwrap().kind(), Type::Acknowledge);
        master.update(status("hello-1", v1::TaskState::TaskFinished, Some(b"fedcba9876543210")));
        let last = master.next_call_of(Type::Teardown).await.unwrap();
        assert_eq!(last.call.framework_id.unwrap().value(), "scripted-0000");
    };
    let (state, ()) = tokio::join!(hello::run(&address), script);
    assert_eq!(state.unwrap(), v1::TaskState::TaskFinished);
}

#[tokio::test]
async fn follows_the_leader_to_another_master_with_its_id_and_token() {
    for media_type in [MediaType::Json, MediaType::Protobuf] {
        let mut first = ScriptedMaster::start().await.unwrap();
        let mut second = ScriptedMaster::start().await.unwrap();
        second.stand_by(Some(first.address()));
        let (_running, _handle, mut events) = start(&[&second, &first], media_type);
        assert!(!subscribed(&mut events).await);
        let subscribe = first.next_call().await.unwrap();
        assert_eq!(subscribe.driver_token.as_deref(), Some("secret"));
        assert_eq!(subscribe.call.framework_id, None);
        first.update(status("t", v1::TaskState::TaskRunning, None));
        assert!(matches!(next(&mut events).await, Event::Update(_)));

        second.lead();
        first.stop().await;
        assert!(matches!(next(&mut events).await, Event::Disconnected { .. }));
        assert!(subscribed(&mut events).await);
        let subscribe = second.next_call().await.unwrap();
        assert_eq!(subscribe.call.framework_id.unwrap().value(), "scripted-0000");
        let reconcile = second.next_call().await.unwrap();
        assert_eq!(reconcile.stream_id.as_deref(), Some("stream-1"));
        assert_eq!(reconcile.call.reconcile.unwrap().tasks[0].task_id.as_ref().unwrap().value(), "t");
    }
}

#[tokio::test]
async fn waits_until_a_leader_is_elected() {
    let master = ScriptedMaster::start().await.unwrap();
    master.stand_by(None);
    let (_running, handle, mut events) = start(&[&master], MediaType::Protobuf);
    handle.launch(Vec::new(), vec![task("early")]).await.unwrap();
    let Event::CallFailed(failed) = next(&mut events).await else { panic!("expected a failed call") };
    assert!(matches!(failed.outcome, Outcome::NotSent { .. }));
    master.lead();
    assert!(!subscribed(&mut events).await);
}

#[tokio::test]
async fn acknowledges_when_the_framework_asks_for_the_next_event() {
    let mut master = ScriptedMaster::start().await.unwrap();
    let (_running, handle, mut events) = start(&[&master], MediaType::Protobuf);
    subscribed(&mut events).await;
    master.update(status("t", v1::TaskState::TaskRunning, Some(b"0123456789abcdef")));
    assert!(matches!(next(&mut events).await, Event::Update(_)));
    // Calls keep their order, so an acknowledgement sent too early would come before this one.
    handle.revive(Vec::new()).await.unwrap();
    assert_eq!(master.next_call().await.unwrap().kind(), Type::Subscribe);
    assert_eq!(master.next_call().await.unwrap().kind(), Type::Revive);
    master.offer(Vec::new());
    assert!(matches!(next(&mut events).await, Event::Offers(_)));
    let acknowledge = master.next_call().await.unwrap().call.acknowledge.unwrap();
    assert_eq!(acknowledge.uuid(), b"0123456789abcdef");
}

#[tokio::test]
async fn reconciles_tasks_whose_launch_has_an_unknown_outcome() {
    let mut master = ScriptedMaster::start().await.unwrap();
    let (_running, handle, mut events) = start(&[&master], MediaType::Json);
    subscribed(&mut events).await;
    master.reply_once(Type::Accept, Reply::Broken);
    handle.launch(offer().id.into_iter().collect(), vec![task("t")]).await.unwrap();
    assert!(matches!(next(&mut events).await, Event::Disconnected { .. }));
    let Event::CallFailed(failed) = next(&mut events).await else { panic!("expected a failed call") };
    assert!(matches!(failed.outcome, Outcome::Unknown { .. }), "{failed:?}");
    assert!(subscribed(&mut events).await);
    let reconcile = master.next_call_of(Type::Reconcile).await.unwrap();
    assert_eq!(reconcile.stream_id.as_deref(), Some("stream-2"));
    let reconcile = reconcile.call.reconcile.unwrap();
    assert_eq!(reconcile.tasks[0].task_id.as_ref().unwrap().value(), "t");
    handle.teardown().await.unwrap();
    let rest = master.next_call().await.unwrap();
    assert_eq!(rest.kind(), Type::Teardown, "the launch was not retried");
}

#[tokio::test]
async fn resubscribes_after_missed_heartbeats() {
    let master = ScriptedMaster::start().await.unwrap();
    master.set_heartbeat(Duration::from_millis(50));
    let (_running, _handle, mut events) = start(&[&master], MediaType::Protobuf);
    assert!(!subscribed(&mut events).await);
    assert!(subscribed(&mut events).await);
}

#[tokio::test]
async fn resubscribes_when_a_frozen_leader_is_replaced() {
    let frozen = ScriptedMaster::start().await.unwrap();
    let other = ScriptedMaster::start().await.unwrap();
    other.stand_by(Some(frozen.address()));
    let (_running, _handle, mut events) = start(&[&frozen, &other], MediaType::Protobuf);
    assert!(!subscribed(&mut events).await);
    frozen.freeze();
    other.lead();
    assert!(subscribed(&mut events).await);
}

#[tokio::test]
async fn a_rejected_subscription_stops_the_driver() {
    let master = ScriptedMaster::start().await.unwrap();
    master.reply_once(Type::Subscribe, Reply::Status(403, "who are you".into()));
    let (mut running, _handle, mut events) = start(&[&master], MediaType::Protobuf);
    assert!(matches!(next(&mut events).await, Event::Error(_)));
    assert_eq!(events.next().await, None);
    let error = running.join_next().await.unwrap().unwrap().unwrap_err();
    assert!(error.to_string().contains("who are you"), "{error}");
}

#[tokio::test]
async fn dropping_the_handle_and_the_events_stops_the_driver() {
    let mut master = ScriptedMaster::start().await.unwrap();
    let (mut running, handle, mut events) = start(&[&master], MediaType::Protobuf);
    subscribed(&mut events).await;
    handle.revive(Vec::new()).await.unwrap();
    drop((handle, events));
    assert_eq!(running.join_next().await.unwrap().unwrap(), Ok(()));
    assert!(master.next_call_of(Type::Revive).await.is_some());
}

#[tokio::test]
async fn a_rate_limited_call_honors_retry_after() {
    let mut master = ScriptedMaster::start().await.unwrap();
    let (_running, handle, mut events) = start(&[&master], MediaType::Json);
    assert!(!subscribed(&mut events).await);
    assert_eq!(master.next_call().await.unwrap().kind(), Type::Subscribe);
    master.reply_once(Type::Revive, Reply::Status(429, "principal 'n' exceeds its rate limit".into()));
    let start = std::time::Instant::now();
    handle.revive(Vec::new()).await.unwrap();
    for _ in 0..2 {
        assert_eq!(master.next_call().await.unwrap().kind(), Type::Revive);
    }
    assert!(start.elapsed() >= Duration::from_secs(1), "Retry-After was 1");
}

/// Rate-limits one call for a second so that three KILL calls queue up behind it, and returns the `count` calls that
/// the master receives next.
async fn queue_kills(master: &mut ScriptedMaster, handle: &Handle, count: usize) -> Vec<Received> {
    master.reply_once(Type::Revive, Reply::Status(429, "slower".into()));
    handle.revive(Vec::new()).await.expect("the driver is running");
    for name in ["a", "b", "c"] {
        let task_id = v1::TaskId { value: Some(name.into()) };
        handle.kill(task_id, None, None).await.expect("the driver is running");
    }
    for _ in 0..2 {
        assert_eq!(master.next_call().await.expect("a call").kind(), Type::Revive);
    }
    let mut received = Vec::new();
    while received.len() < count {
        received.push(master.next_call().await.expect("a call"));
    }
    let killed = received.iter().filter_map(|received| received.call.kill.as_ref()?.task_id.as_ref());
    let killed: Vec<_> = killed.map(|task_id| task_id.value().to_owned()).collect();
    assert_eq!(killed[count - 3..], ["a", "b", "c"], "in order");
    assert!(received.iter().all(|received| received.stream_id.as_deref() == Some("stream-1")));
    received
}

async fn next_failed_kill(events: &mut Events) -> (Option<String>, Outcome) {
    let Event::CallFailed(mut failed) = next(events).await else { panic!("expected a failed call") };
    assert_eq!(failed.call, Type::Kill);
    (failed.task_ids.pop().and_then(|task_id| task_id.value), failed.outcome)
}

#[tokio::test]
async fn queued_calls_are_batched_if_the_master_supports_it() {
    for media_type in [MediaType::Json, MediaType::Protobuf] {
        let mut master = ScriptedMaster::start().await.unwrap();
        let (_running, handle, mut events) = start(&[&master], media_type);
        assert!(!subscribed(&mut events).await);
        assert_eq!(master.next_call().await.unwrap().kind(), Type::Subscribe);
        let alone = queue_kills(&mut master, &handle, 3).await;
        assert!(alone[0].request < alone[1].request && alone[1].request < alone[2].request);

        master.take_together(64);
        let rejection = Outcome::Refused { status: 400, reason: "no".repeat(250) };
        // The batch limit is published on another stream, which the driver may read slightly later.
        for round in 0.. {
            assert!(round < 10, "the calls were never batched");
            master.reply_once(Type::Kill, Reply::Status(400, "no".repeat(300)));
            let received = queue_kills(&mut master, &handle, 3).await;
            assert_eq!(
                next_failed_kill(&mut events).await,
                (Some("a".into()), rejection.clone()),
                "only the first call is rejected"
            );
            if received[0].request == received[2].request {
                break;
            }
        }

        // Simulates a replacement master that does not support batching.
        master.reply_once(Type::Kill, Reply::Status(404, "nothing is at this path".into()));
        let received = queue_kills(&mut master, &handle, 4).await;
        let requests: Vec<_> = received.iter().map(|received| received.request).collect();
        assert!(requests.is_sorted_by(|previous, next| previous < next), "{requests:?}");
        master.offer(Vec::new());
        assert!(matches!(next(&mut events).await, Event::Offers(_)), "nothing was rejected");
    }
}

#[tokio::test]
async fn a_batch_is_resent_from_its_first_rate_limited_call() {
    let mut master = ScriptedMaster::start().await.unwrap();
    master.take_together(64);
    let (_running, handle, mut events) = start(&[&master], MediaType::Protobuf);
    assert!(!subscribed(&mut events).await);
    assert_eq!(master.next_call().await.unwrap().kind(), Type::Subscribe);
    for _ in 0..2 {
        master.reply_once(Type::Kill, Reply::Status(429, "slower".into()));
    }
    // The first KILL arrives three times, batched or not, and all calls arrive in order.
    queue_kills(&mut master, &handle, 5).await;
    master.offer(Vec::new());
    assert!(matches!(next(&mut events).await, Event::Offers(_)), "nothing was rejected");
}
