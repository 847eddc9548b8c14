//! Tests that the agent's endpoints report the drain state and the operations that the master sends.

use serde_json::{Value, json};
use tepui_proto::tepui::agent_link::event::{Type as EventType, UpdateDrain, UpdateOperations};
use tepui_proto::v1;
use v1::offer::operation;

use crate::api::executor_state::call_ok;
use crate::fixture::TestAgent;
use crate::mock_master::{Master, TEST_TIMEOUT, framework};

const START_MS: u64 = 1_700_000_000_999;

/// Repeats a call until its response satisfies the predicate.
pub(crate) async fn eventually(agent: &TestAgent, kind: &str, satisfies: impl Fn(&Value) -> bool) -> Value {
    let polling = async {
        loop {
            let response = call_ok(agent, json!({"type": kind})).await;
            if satisfies(&response) {
                return response;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, polling).await.expect("the expected response")
}

async fn send_drain(master: &Master, config: Option<v1::DrainConfig>) {
    let update = UpdateDrain { start_wall_ms: config.map(|_| START_MS), config };
    master.send(EventType::UpdateDrain, |event| event.update_drain = Some(update)).await;
}

async fn send_operations(master: &Master, reset: bool, ids: &[&str]) {
    let operation = |id: &&str| {
        let operation_id = Some(v1::OperationId { value: Some((*id).to_owned()) });
        let status = v1::OperationStatus {
            operation_id: operation_id.clone(),
            state: Some(v1::OperationState::OperationFinished.into()),
            ..Default::default()
        };
        v1::Operation {
            framework_id: framework().id,
            agent_id: Some(v1::AgentId { value: Some("master-S0".to_owned()) }),
            info: Some(v1::offer::Operation {
                r#type: Some(operation::Type::Reserve.into()),
                id: operation_id,
                ..Default::default()
            }),
            latest_status: Some(status),
            statuses: Vec::new(),
            uuid: Some(v1::Uuid { value: Some(vec![7; 16].into()) }),
        }
    };
    let update = UpdateOperations {
        reset: Some(reset),
        operations: ids.iter().map(operation).collect(),
        settled: Vec::new(),
    };
    master.send(EventType::UpdateOperations, |event| event.update_operations = Some(update)).await;
}

#[tokio::test]
async fn a_drain_is_reported_even_after_a_restart() {
    let master = Master::start().await;
    let mut agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let none = call_ok(&agent, json!({"type": "GET_AGENT"})).await;
    assert!(none.get("drain_config").is_none() && none.get("estimated_drain_start_time").is_none(), "{none}");
    let grace = v1::DurationInfo { nanoseconds: Some(5_000_000_000) };
    send_drain(&master, Some(v1::DrainConfig { max_grace_period: Some(grace), mark_gone: Some(true) })).await;
    let reported = eventually(&agent, "GET_AGENT", |response| response.get("drain_config").is_some()).await;
    let config = json!({"max_grace_period": {"nanoseconds": 5_000_000_000_u64}, "mark_gone": true});
    assert_eq!(reported["drain_config"], config);
    assert_eq!(reported["estimated_drain_start_time"]["nanoseconds"], 1_700_000_000_000_000_000_u64);
    // The master is unreachable when the agent restarts.
    agent.stop_agent().await;
    master.redirect_to("127.0.0.1:1");
    agent.start_agent(|_| {}).await;
    let state = agent.get_json("/state").await;
    assert_eq!(state["drain_config"], config, "{state}");
    assert_eq!(state["estimated_drain_start_time_seconds"], 1_700_000_000);
    let again = call_ok(&agent, json!({"type": "GET_AGENT"})).await;
    for field in ["drain_config", "estimated_drain_start_time"] {
        assert_eq!(again[field], reported[field], "{again}");
    }
}

#[tokio::test]
async fn a_finished_drain_is_no_longer_reported() {
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    send_drain(&master, Some(v1::DrainConfig::default())).await;
    eventually(&agent, "GET_AGENT", |response| response.get("drain_config").is_some()).await;
    send_drain(&master, None).await;
    let reported = eventually(&agent, "GET_AGENT", |response| response.get("drain_config").is_none()).await;
    assert!(reported.get("estimated_drain_start_time").is_none(), "{reported}");
    let state = agent.get_json("/state").await;
    assert!(state.get("drain_config").is_none(), "{state}");
    assert!(state.get("estimated_drain_start_time_seconds").is_none(), "{state}");
}

#[tokio::test]
async fn operations_are_reported_as_the_master_sent_them() {
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let listed = |response: &Value| -> Vec<String> {
        let list = response["operations"].as_array().cloned().unwrap_or_default();
        list.iter().map(|operation| operation["info"]["id"]["value"].as_str().unwrap().to_owned()).collect()
    };
    send_operations(&master, false, &["one"]).await;
    let reported = eventually(&agent, "GET_OPERATIONS", |response| listed(response) == ["one"]).await;
    let operation = &reported["operations"][0];
    assert_eq!(operation["framework_id"]["value"], "fw");
    assert_eq!(operation["agent_id"]["value"], "master-S0");
    assert_eq!(
        (&operation["info"]["type"], &operation["latest_status"]["state"]),
        (&json!("RESERVE"), &json!("OPERATION_FINISHED"))
    );
    assert!(operation["uuid"]["value"].is_string(), "{operation}");
    send_operations(&master, true, &["three", "two"]).await;
    eventually(&agent, "GET_OPERATIONS", |response| listed(response) == ["three", "two"]).await;
    send_operations(&master, true, &[]).await;
    eventually(&agent, "GET_OPERATIONS", |response| listed(response).is_empty()).await;
}
