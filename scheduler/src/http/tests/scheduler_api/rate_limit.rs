//! Tests of rate limiting: which calls are counted, which pass, and how the rest are rejected.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tepui_proto::v1::FrameworkInfo;
use tepui_scheduler_core::registry::FrameworkRecord;
use tepui_scheduler_core::{Registry, Reply};

use crate::config::Authentication;
use crate::http::tests::fixture::{Fixture, json, text};
use crate::rate_limits::parse_rate_limits;
use crate::runtime::handle::Message;

const SCHEDULER: &str = "/api/v1/scheduler";

fn registry(principals: &[(&str, Option<&str>)]) -> Registry {
    let mut registry = Registry::default();
    for (id, principal) in principals {
        let info = FrameworkInfo { principal: principal.map(str::to_owned), ..Default::default() };
        let record = FrameworkRecord { info: Some(info), ..Default::default() };
        registry.frameworks.insert((*id).into(), Arc::new(record));
    }
    registry
}

/// Creates a leader with these limits and frameworks, whose core accepts every call.
fn rate_limited_leader(limits: &str, frameworks: &[(&str, Option<&str>)]) -> Fixture {
    let limits = parse_rate_limits(limits).unwrap();
    let mut fixture = Fixture::with_rate_limits(Authentication::default(), &limits);
    fixture.publish(registry(frameworks));
    let mut messages =
        std::mem::replace(&mut fixture.messages, crate::runtime::handle::EventLoopHandle::new(1).1);
    tokio::task::spawn_local(async move {
        while let Some(message) = messages.recv().await {
            if let Message::Call { reply, .. } = message {
                reply.send(Reply::Accepted).unwrap();
            }
        }
    });
    fixture
}

async fn revive(fixture: &Fixture, framework: &str) -> axum::response::Response {
    let body = format!(r#"{{"type":"REVIVE","framework_id":{{"value":"{framework}"}}}}"#);
    fixture.post_json(SCHEDULER, &body).await
}

async fn run_local(test: impl Future<Output = ()>) {
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn excess_calls_get_429_until_retry_after_has_passed() {
    run_local(async {
        let limits = r#"{"limits":[{"principal":"foo","qps":0.5,"capacity":2}]}"#;
        let master =
            rate_limited_leader(limits, &[("f", Some("foo")), ("g", Some("foo")), ("free", Some("bar"))]);
        assert_eq!(revive(&master, "f").await.status(), StatusCode::ACCEPTED);
        assert_eq!(revive(&master, "g").await.status(), StatusCode::ACCEPTED);
        for framework in ["f", "g"] {
            let rejected = revive(&master, framework).await;
            assert_eq!(rejected.status(), StatusCode::TOO_MANY_REQUESTS);
            assert_eq!(rejected.headers()["retry-after"], "2");
            assert_eq!(rejected.headers()["content-type"], "text/plain");
            let reason = text(rejected).await;
            assert!(reason.contains("'foo'") && reason.contains("qps 0.5, capacity 2"), "{reason}");
        }
        for _ in 0..100 {
            assert_eq!(revive(&master, "free").await.status(), StatusCode::ACCEPTED);
        }
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(revive(&master, "f").await.status(), StatusCode::ACCEPTED);
        assert_eq!(revive(&master, "f").await.status(), StatusCode::TOO_MANY_REQUESTS);

        let metrics = json(master.get("/metrics/snapshot").await).await;
        assert_eq!(metrics["frameworks/foo/messages_received"], 6.0);
        assert_eq!(metrics["frameworks/foo/messages_processed"], 3.0);
        assert_eq!(metrics["frameworks/bar/messages_processed"], 100.0);
        assert_eq!(metrics["master/messages_revive_offers"], 103.0, "rate-limited calls are not counted");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn unlisted_principals_share_the_default_limit_and_unknown_frameworks_are_not_counted() {
    run_local(async {
        let limits = r#"{"aggregate_default_qps":1,"aggregate_default_capacity":2}"#;
        let master = rate_limited_leader(limits, &[("f", Some("foo")), ("g", None)]);
        for _ in 0..10 {
            assert_eq!(revive(&master, "stranger").await.status(), StatusCode::ACCEPTED);
        }
        assert_eq!(revive(&master, "f").await.status(), StatusCode::ACCEPTED);
        assert_eq!(revive(&master, "g").await.status(), StatusCode::ACCEPTED);
        let rejected = revive(&master, "g").await;
        assert_eq!(rejected.status(), StatusCode::TOO_MANY_REQUESTS);
        assert!(text(rejected).await.contains("aggregate_default_qps 1"));
        let metrics = json(master.get("/metrics/snapshot").await).await;
        assert!(metrics.as_object().unwrap().keys().all(|name| !name.contains("stranger")));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn validation_precedes_rate_limiting_and_subscribe_is_never_counted() {
    run_local(async {
        let master = rate_limited_leader(r#"{"aggregate_default_qps":1,"aggregate_default_capacity":1}"#, &[("f", None)]);
        assert_eq!(revive(&master, "f").await.status(), StatusCode::ACCEPTED);
        for (body, status) in [("{", 400), (r#"{"type":"KILL","framework_id":{"value":"f"}}"#, 400)] {
            assert_eq!(master.post_json(SCHEDULER, body).await.status().as_u16(), status, "{body}");
        }
        let body = r#"{"type":"RECONCILE_OPERATIONS","framework_id":{"value":"f"},"reconcile_operations":{}}"#;
        let headers = [("content-type", "application/json"), ("accept", "foo/bar")];
        let response = master.send(hyper::Method::POST, SCHEDULER, &headers, body).await;
        assert_eq!(response.status(), StatusCode::NOT_ACCEPTABLE);
        // The fixture's core opens no stream, so the 503 comes from it and not from the rate limiter.
        let again = r#"{"type":"SUBSCRIBE","framework_id":{"value":"f"},"subscribe":{"framework_info":{"user":"u","name":"n","id":{"value":"f"}}}}"#;
        assert_eq!(master.post_json(SCHEDULER, again).await.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(revive(&master, "f").await.status(), StatusCode::TOO_MANY_REQUESTS);
    })
    .await;
}
