//! Tests of the admission order: the first check that fails determines the response, whatever else is wrong with the
//! request.

use bytes::Bytes;
use hyper::{Method, StatusCode};
use prost::Message as _;
use tepui_proto::tepui::agent_link;
use tepui_proto::v1::scheduler;
use tepui_scheduler_core::{OperatorCall, RejectionKind, Reply};

use crate::http::tests::fixture::{BODY_LIMIT, Fixture, serving, text};
use crate::replication::role::Role;
use crate::runtime::handle::{Message, OpenedStream};
use crate::runtime::streams::{QueueLimits, StreamTable};

type Headers<'a> = &'a [(&'a str, &'a str)];

const SCHEDULER: &str = "/api/v1/scheduler";
const JSON: (&str, &str) = ("content-type", "application/json");
const PROTOBUF: (&str, &str) = ("content-type", "application/x-protobuf");
const SUBSCRIBE: &str = r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n"}}}"#;
const TEARDOWN: &str = r#"{"type":"TEARDOWN","framework_id":{"value":"f"}}"#;

#[tokio::test]
async fn a_standby_redirects_before_validating_the_request() {
    let standby = Fixture::standby(Some("b:5050"));
    for (method, path) in [
        (Method::POST, "/api/v1/scheduler?x=%2F"),
        (Method::GET, "/api/v1/scheduler"),
        (Method::PUT, "/master/api/v1"),
        (Method::POST, "/tepui/v1/agent"),
        (Method::GET, "/state"),
        (Method::GET, "/master/slaves?slave_id=a"),
    ] {
        let response = standby.send(method, path, &[], "").await;
        assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT, "{path}");
        assert_eq!(response.headers()["location"], format!("//b:5050{path}"));
    }
    let leaderless = Fixture::standby(None);
    for path in ["/api/v1/scheduler", "/api/v1", "/state", "/tepui/v1/agent"] {
        let response = leaderless.get(path).await;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE, "{path}");
        assert_eq!(response.headers()["content-type"], "text/plain");
    }
}

#[tokio::test]
async fn a_recovering_or_draining_leader_returns_503() {
    for role in [Role::Recovering, Role::Draining] {
        let fixture = Fixture::new(role, None);
        assert_eq!(fixture.get(SCHEDULER).await.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
}

#[tokio::test]
async fn method_content_type_size_and_syntax_are_checked_in_order() {
    let leader = Fixture::leader();
    let long = "x".repeat(BODY_LIMIT + 1);
    let text_plain = ("content-type", "text/plain");
    let cases: [(Method, Headers, &str, u16); 8] = [
        (Method::GET, &[], "", 405),
        (Method::PUT, &[text_plain], &long, 405),
        (Method::POST, &[], &long, 400),
        (Method::POST, &[text_plain], &long, 415),
        (Method::POST, &[JSON], &long, 413),
        (Method::POST, &[JSON], "{", 400),
        (Method::POST, &[JSON], "[]", 400),
        (Method::POST, &[("content-type", "Application/JSON; charset=utf-8")], "{}", 400),
    ];
    for path in [SCHEDULER, "/api/v1", "/tepui/v1/operator"] {
        for (method, headers, body, status) in &cases {
            let response = leader.send(method.clone(), path, headers, (*body).to_owned()).await;
            assert_eq!(response.status().as_u16(), *status, "{method} {path} {headers:?}");
            if *status == 405 {
                assert_eq!(response.headers()["allow"], "POST");
            }
            assert_eq!(response.headers()["content-type"], "text/plain");
        }
    }
}

#[tokio::test]
async fn a_call_is_validated_before_accept_and_stream_id() {
    let leader = Fixture::leader();
    let stream = ("mesos-stream-id", "s");
    let foo = ("accept", "foo/bar");
    let no_name = r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u"}}}"#;
    let cases: [(Headers, &str, u16, &str); 8] = [
        (&[JSON], "{}", 400, "type"),
        (&[JSON], r#"{"type":"NOT_A_CALL"}"#, 400, "type"),
        (&[JSON, foo], r#"{"type":"SUBSCRIBE"}"#, 400, "subscribe"),
        (&[JSON, foo], no_name, 400, "name"),
        (&[JSON], r#"{"type":"TEARDOWN"}"#, 400, "framework_id"),
        (&[JSON, foo, stream], SUBSCRIBE, 406, "Accept"),
        (&[JSON, stream], SUBSCRIBE, 400, "Mesos-Stream-Id"),
        (&[PROTOBUF], "\u{1}\u{1}\u{1}", 400, "protobuf"),
    ];
    for (headers, body, status, expected) in cases {
        let response = leader.send(Method::POST, SCHEDULER, headers, body).await;
        assert_eq!(response.status().as_u16(), status, "{body}");
        let reason = text(response).await;
        assert!(reason.contains(expected), "{reason:?} does not name {expected}");
    }
}

#[tokio::test]
async fn subscribe_immediately_returns_a_stream_in_the_accepted_encoding() {
    for (accept, chosen) in [
        (None, "application/json"),
        (Some("*/*"), "application/json"),
        (Some("application/x-protobuf, application/json"), "application/json"),
        (Some("application/x-protobuf"), "application/x-protobuf"),
    ] {
        let mut leader = Fixture::leader();
        let mut messages =
            std::mem::replace(&mut leader.messages, crate::runtime::handle::EventLoopHandle::new(1).1);
        let headers: Vec<_> = [JSON].into_iter().chain(accept.map(|accept| ("accept", accept))).collect();
        let (mut streams, _closed) = StreamTable::new(QueueLimits { records: 4, bytes: 100 });
        let fake_core = async {
            let Some(Message::Subscribe { call, media, opened, driver_token, .. }) = messages.recv().await
            else {
                panic!("no SUBSCRIBE arrived")
            };
            assert_eq!(call.subscribe.unwrap().framework_info.unwrap().name.as_deref(), Some("n"));
            assert_eq!(driver_token, None);
            let (id, receiver) = streams.open(media);
            streams.push(id, Bytes::from_static(b"5\nhello")).unwrap();
            streams.close(id);
            assert!(opened.send(OpenedStream { stream_id: "s-1".into(), receiver }).is_ok());
        };
        let (response, ()) =
            tokio::join!(leader.send(Method::POST, SCHEDULER, &headers, SUBSCRIBE), fake_core);
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers()["content-type"], chosen);
        assert_eq!(response.headers()["mesos-stream-id"], "s-1");
        assert!(!response.headers().contains_key("content-length"));
        assert_eq!(text(response).await, "5\nhello");
    }
}

#[tokio::test]
async fn core_replies_have_a_content_type_only_if_they_have_a_body() {
    let rejected = |kind| Reply::Rejected { kind, reason: "why".into() };
    for (reply, status, content_type) in [
        (Reply::Accepted, 202, None),
        (Reply::Ok, 200, None),
        (rejected(RejectionKind::Invalid), 400, Some("text/plain")),
        (rejected(RejectionKind::Forbidden), 403, Some("text/plain")),
        (rejected(RejectionKind::NotFound), 404, Some("text/plain")),
        (rejected(RejectionKind::Conflict), 409, Some("text/plain")),
        (rejected(RejectionKind::TooLarge), 413, Some("text/plain")),
        (rejected(RejectionKind::Unsupported), 501, Some("text/plain")),
        (rejected(RejectionKind::Unavailable), 503, Some("text/plain")),
        (rejected(RejectionKind::LimitReached), 507, Some("text/plain")),
    ] {
        let mut leader = Fixture::leader();
        let mut messages =
            std::mem::replace(&mut leader.messages, crate::runtime::handle::EventLoopHandle::new(1).1);
        let headers = [JSON, ("mesos-stream-id", "s"), ("accept", "foo/bar")];
        let fake_core = async {
            let Some(Message::Call { stream_id, reply: response, .. }) = messages.recv().await else {
                panic!("no call arrived")
            };
            assert_eq!(stream_id.as_deref(), Some("s"));
            response.send(reply).unwrap();
        };
        let (response, ()) =
            tokio::join!(leader.send(Method::POST, SCHEDULER, &headers, TEARDOWN), fake_core);
        assert_eq!(response.status().as_u16(), status);
        assert_eq!(response.headers().get("content-type").map(|value| value.to_str().unwrap()), content_type);
    }
}

#[tokio::test]
async fn losing_leadership_during_a_call_returns_503() {
    let mut leader = Fixture::leader();
    let mut messages =
        std::mem::replace(&mut leader.messages, crate::runtime::handle::EventLoopHandle::new(1).1);
    let (response, _) =
        tokio::join!(leader.post_json(SCHEDULER, TEARDOWN), async { messages.recv().await.is_some() });
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    drop(messages);
    assert_eq!(leader.post_json(SCHEDULER, SUBSCRIBE).await.status(), StatusCode::SERVICE_UNAVAILABLE);
}

/// Clients time out after ten seconds or more, and then do not know the outcome of the call.
#[tokio::test(start_paused = true)]
async fn an_unresponsive_core_returns_503_before_clients_time_out() {
    let leader = Fixture::leader();
    for call in [TEARDOWN, SUBSCRIBE] {
        let start = tokio::time::Instant::now();
        let response = leader.post_json(SCHEDULER, call).await;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()["retry-after"], "1");
        assert!(start.elapsed() < std::time::Duration::from_secs(10), "{call}");
    }
}

#[tokio::test]
async fn agents_need_the_secret_the_format_and_protobuf() {
    let leader = Fixture::new(serving(), Some("hush"));
    let secret = ("tepui-cluster-secret", "hush");
    let call = |format| agent_link::Call {
        format,
        r#type: Some(agent_link::call::Type::Pong as i32),
        agent_id: Some(tepui_proto::v1::AgentId { value: Some("a".into()) }),
        ..Default::default()
    };
    let body = call(Some(1)).encode_to_vec();
    let cases: [(Headers, Vec<u8>, u16); 6] = [
        (&[PROTOBUF], body.clone(), 403),
        (&[PROTOBUF, ("tepui-cluster-secret", "hus")], body.clone(), 403),
        (&[JSON, secret], b"{}".to_vec(), 415),
        (&[PROTOBUF, secret], vec![1, 1, 1], 400),
        (&[PROTOBUF, secret], call(Some(7)).encode_to_vec(), 400),
        (&[PROTOBUF, secret], call(None).encode_to_vec(), 400),
    ];
    for (headers, body, status) in cases {
        let response = leader.send(Method::POST, "/tepui/v1/agent", headers, body).await;
        assert_eq!(response.status().as_u16(), status, "{headers:?}");
    }
}

#[tokio::test]
async fn operator_calls_need_their_field_and_an_acceptable_encoding() {
    let leader = Fixture::leader();
    let foo = ("accept", "foo/bar");
    let cases: [(Headers, &str, u16); 6] = [
        (&[JSON], "{}", 400),
        (&[JSON], r#"{"type":"TEARDOWN"}"#, 400),
        (&[JSON, foo], r#"{"type":"GET_HEALTH"}"#, 406),
        (&[JSON], r#"{"type":"UNKNOWN"}"#, 501),
        (&[JSON], r#"{"type":"GET_HEALTH"}"#, 200),
        (&[JSON, ("accept", "application/x-protobuf")], r#"{"type":"GET_VERSION"}"#, 200),
    ];
    for path in ["/api/v1", "/api/v1/operator"] {
        for (headers, body, status) in &cases {
            let response = leader.send(Method::POST, path, headers, *body).await;
            assert_eq!(response.status().as_u16(), *status, "{body}");
        }
    }
}

#[tokio::test]
async fn teardown_reaches_the_core() {
    let mut leader = Fixture::leader();
    let mut messages =
        std::mem::replace(&mut leader.messages, crate::runtime::handle::EventLoopHandle::new(1).1);
    let fake_core = async {
        let Some(Message::Operator { call, reply, .. }) = messages.recv().await else { panic!("no call") };
        assert!(matches!(*call, OperatorCall::Teardown(id) if id.as_str() == "f"));
        reply.send(Reply::Ok).unwrap();
    };
    let body = r#"{"type":"TEARDOWN","teardown":{"framework_id":{"value":"f"}}}"#;
    let (response, ()) = tokio::join!(leader.post_json("/api/v1", body), fake_core);
    assert_eq!(response.status(), StatusCode::OK);
    assert!(!response.headers().contains_key("content-type"));
}

#[tokio::test]
async fn protobuf_and_json_are_validated_identically() {
    let leader = Fixture::leader();
    let call = scheduler::Call { r#type: Some(scheduler::call::Type::Teardown as i32), ..Default::default() };
    let response = leader.send(Method::POST, SCHEDULER, &[PROTOBUF], call.encode_to_vec()).await;
    assert_eq!(response.status(), StatusCode::BAD_REQUEST);
    let protobuf = text(response).await;
    assert_eq!(protobuf, text(leader.post_json(SCHEDULER, r#"{"type":"TEARDOWN"}"#).await).await);
}
