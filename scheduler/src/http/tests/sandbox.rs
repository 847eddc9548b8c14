//! Tests of the sandbox proxy's checks before it contacts an agent. `tests/it/logs.rs` covers the rest, with real
//! agents.

use hyper::{Method, StatusCode};

use super::fixture::{Fixture, text};

#[tokio::test]
async fn every_master_looks_up_the_requested_agent() {
    for fixture in [Fixture::leading(), Fixture::standby(Some("b:1"))] {
        let answer = fixture.send(Method::POST, "/tepui/v1/sandbox", &[], "").await;
        assert_eq!(answer.status(), StatusCode::METHOD_NOT_ALLOWED);
        let answer = fixture.get("/tepui/v1/sandbox?task_id=t").await;
        assert_eq!(answer.status(), StatusCode::BAD_REQUEST);
        assert!(text(answer).await.contains("'agent_id'"));
        let answer = fixture.get("/tepui/v1/sandbox?agent_id=none&task_id=t").await;
        assert_eq!(answer.status(), StatusCode::NOT_FOUND);
        assert!(text(answer).await.contains("agent 'none'"));
    }
}
