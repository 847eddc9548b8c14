//! Tests of the scheduler APIs while the launch window is full.

use std::pin::pin;
use std::time::Duration;

use axum::response::Response;
use hyper::Method;
use serde_json::{Value, json};
use tepui_proto::recordio::frame;
use tokio::time::timeout;

use crate::http::tests::core_fixture::CoreFixture;
use crate::http::tests::fixture::{self, Fixture};
use crate::replication::role::Role;

/// The clock is paused, so this passes only when nothing else can happen.
const IDLE: Duration = Duration::from_millis(1);

fn overloaded() -> CoreFixture {
    let world = CoreFixture::new(Fixture::leader());
    world.fixture.applied_state.launch_gate.set_capacity(Some(0));
    world
}

fn accept() -> Value {
    let task = json!({"name": "t", "task_id": {"value": "t"}, "agent_id": {"value": "a"}});
    let launch = json!({"type": "LAUNCH", "launch": {"task_infos": [task]}});
    json!({"type": "ACCEPT", "accept": {"offer_ids": [{"value": "o"}], "operations": [launch]}})
}

fn kill(task: &str) -> Value {
    json!({"type": "KILL", "kill": {"task_id": {"value": task}}})
}

/// Sends one call to Mesos' endpoint, or several as a batch.
async fn post(world: &CoreFixture, mut calls: Vec<Value>) -> Response {
    calls.iter_mut().for_each(|call| call["framework_id"] = json!({"value": world.live.id.as_str()}));
    let (path, body) = match &calls[..] {
        [call] => ("/api/v1/scheduler", call.to_string().into_bytes()),
        all => {
            ("/tepui/v1/scheduler", all.iter().flat_map(|call| frame(call.to_string().as_bytes())).collect())
        }
    };
    let headers = [("content-type", "application/json"), ("mesos-stream-id", world.live.stream_id.as_str())];
    world.fixture.send(Method::POST, path, &headers, body).await
}

#[tokio::test(start_paused = true)]
async fn a_launch_waits_for_room_and_is_rejected_if_none_appears() {
    let world = overloaded();
    let rejected = post(&world, vec![accept()]).await;
    assert_eq!(rejected.status(), 429);
    assert_eq!(rejected.headers()["retry-after"], "1");
    assert_eq!(rejected.headers()["tepui-error-class"], "OVERLOADED");
    assert!(fixture::text(rejected).await.starts_with("the leader is overloaded:"));
    let mut launch = pin!(post(&world, vec![accept()]));
    assert!(timeout(IDLE, &mut launch).await.is_err());
    world.fixture.applied_state.launch_gate.set_capacity(Some(1));
    assert_eq!(launch.await.status(), 202);
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_shed_from_its_first_launch_unless_it_has_a_kill() {
    let (world, revive) = (overloaded(), json!({"type": "REVIVE"}));
    for (last, expected) in [(revive.clone(), vec![1, 2]), (kill("t"), vec![])] {
        let response = fixture::json(post(&world, vec![revive.clone(), accept(), last]).await).await;
        let shed = response["outcomes"].as_array().unwrap().iter().filter(|outcome| outcome["status"] == 429);
        assert_eq!(shed.map(|outcome| outcome["index"].as_u64().unwrap()).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_overtakes_a_waiting_launch_unless_it_names_its_task() {
    let world = overloaded();
    for call in
        [kill("t"), json!({"type": "RECONCILE", "reconcile": {"tasks": [{"task_id": {"value": "t"}}]}})]
    {
        let (mut launch, mut call) = (pin!(post(&world, vec![accept()])), pin!(post(&world, vec![call])));
        assert!(timeout(IDLE, &mut launch).await.is_err());
        assert_eq!(timeout(IDLE, post(&world, vec![kill("other")])).await.unwrap().status(), 202);
        assert!(timeout(IDLE, &mut call).await.is_err());
        assert_eq!([launch.await.status(), call.await.status()], [202, 202]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_launch_is_redirected_to_the_next_leader() {
    let world = overloaded();
    let mut launch = pin!(post(&world, vec![accept()]));
    assert!(timeout(IDLE, &mut launch).await.is_err());
    world.fixture.role.send_replace(Role::Following { leader: Some("b:5050".to_owned()) });
    world.fixture.applied_state.launch_gate.set_capacity(None);
    assert_eq!(launch.await.status(), 307);
}
