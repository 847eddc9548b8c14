//! Tests of the sandbox proxy's checks before it contacts an agent. `tests/system/it/commands` covers the rest, with
//! real agents.

use hyper::{Method, StatusCode};

use crate::http::tests::fixture::{Fixture, text};

#[tokio::test]
async fn every_master_looks_up_the_requested_agent() {
    for fixture in [Fixture::leader(), Fixture::standby(Some("b:1"))] {
        let response = fixture.send(Method::POST, "/tepui/v1/sandbox", &[], "").await;
        assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
        let response = fixture.get("/tepui/v1/sandbox?task_id=t").await;
        assert_eq!(response.status(), StatusCode::BAD_REQUEST);
        assert!(text(response).await.contains("'agent_id'"));
        let response = fixture.get("/tepui/v1/sandbox?agent_id=none&task_id=t").await;
        assert_eq!(response.status(), StatusCode::NOT_FOUND);
        assert!(text(response).await.contains("agent 'none'"));
    }
}
