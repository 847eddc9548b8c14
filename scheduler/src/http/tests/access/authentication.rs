//! Tests of authentication realms and principal propagation, and of form endpoints and response compression.

use std::io::Read;

use hyper::{Method, StatusCode};
use tepui_proto::basic::{Credentials, authorization};
use tepui_scheduler_core::{OperatorCall, Registry, Reply};

use crate::config::Authentication;
use crate::http::tests::fixture::{Fixture, serving, text};
use crate::replication::role::Role;
use crate::runtime::handle::Message;

const JSON: (&str, &str) = ("content-type", "application/json");
const TEARDOWN: &str = r#"{"type":"TEARDOWN","teardown":{"framework_id":{"value":"f"}}}"#;

fn with_auth(role: Role) -> Fixture {
    let credentials = Credentials::parse("alice secret").unwrap();
    Fixture::with_auth(
        role,
        Authentication { readonly: true, readwrite: true, frameworks: true, credentials },
    )
}

#[tokio::test]
async fn each_realm_challenges_under_its_own_name_before_anything_else() {
    for fixture in [with_auth(serving()), with_auth(Role::Following { leader: Some("b:1".into()) })] {
        let wrong = authorization("alice", "guess");
        for (path, realm) in [
            ("/api/v1/scheduler", "scheduler"),
            ("/api/v1", "readwrite"),
            ("/tepui/v1/operator", "readwrite"),
            ("/tepui/v1/backup", "readwrite"),
            ("/teardown", "readwrite"),
            ("/master/state.json", "readonly"),
            ("/metrics", "readonly"),
            ("/metrics/snapshot", "readonly"),
            ("/tepui/v1/events", "readonly"),
            ("/", "readonly"),
        ] {
            let headers: [&[(&str, &str)]; 3] =
                [&[], &[("authorization", &wrong)], &[("authorization", "Bearer x")]];
            for headers in headers {
                let response = fixture.send(Method::POST, path, headers, "").await;
                assert_eq!(response.status(), StatusCode::UNAUTHORIZED, "{path}");
                let challenge = format!("Basic realm=\"mesos-master-{realm}\"");
                assert_eq!(response.headers()["www-authenticate"], challenge.as_str(), "{path}");
            }
        }
        for path in ["/health", "/version"] {
            assert_eq!(fixture.get(path).await.status(), StatusCode::OK, "{path}");
        }
        assert_eq!(fixture.get("/redirect").await.status(), StatusCode::TEMPORARY_REDIRECT);
    }
}

#[tokio::test]
async fn an_authenticated_request_is_handled_as_on_an_open_master() {
    let right = authorization("alice", "secret");
    let credentials = ("authorization", right.as_str());
    let leader = with_auth(serving());
    assert_eq!(leader.send(Method::GET, "/state", &[credentials], "").await.status(), StatusCode::OK);
    assert_eq!(leader.send(Method::GET, "/api/v1", &[credentials], "").await.status().as_u16(), 405);
    let standby = with_auth(Role::Following { leader: Some("b:1".into()) });
    assert_eq!(standby.send(Method::GET, "/state", &[credentials], "").await.status().as_u16(), 307);
}

#[tokio::test]
async fn the_principal_is_passed_with_the_call_and_must_match_the_framework() {
    let mut leader = with_auth(serving());
    let mut messages =
        std::mem::replace(&mut leader.messages, crate::runtime::handle::EventLoopHandle::new(1).1);
    let right = authorization("alice", "secret");
    let headers = [JSON, ("authorization", right.as_str())];
    let bob =
        r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n","principal":"bob"}}}"#;
    let response = leader.send(Method::POST, "/api/v1/scheduler", &headers, bob).await;
    assert_eq!(response.status(), StatusCode::BAD_REQUEST);
    assert!(text(response).await.contains("bob"));

    let call = r#"{"type":"TEARDOWN","framework_id":{"value":"f"}}"#;
    for (path, body) in [("/api/v1/scheduler", call), ("/api/v1", TEARDOWN), ("/teardown", "frameworkId=f")] {
        let fake_core = async {
            let (principal, reply) = match messages.recv().await {
                Some(Message::Call { principal, reply, .. } | Message::Operator { principal, reply, .. }) => {
                    (principal, reply)
                }
                _ => panic!("no call arrived"),
            };
            assert_eq!(principal.as_deref(), Some("alice"), "{path}");
            reply.send(Reply::Accepted).unwrap();
        };
        let (response, ()) = tokio::join!(leader.send(Method::POST, path, &headers, body), fake_core);
        assert_eq!(response.status(), StatusCode::ACCEPTED, "{path}");
    }
}

#[tokio::test]
async fn teardown_takes_a_form() {
    let mut leader = Fixture::leader();
    let mut messages =
        std::mem::replace(&mut leader.messages, crate::runtime::handle::EventLoopHandle::new(1).1);
    for (method, body, status) in [
        (Method::GET, "frameworkId=f", 405),
        (Method::POST, "", 400),
        (Method::POST, "framework_id=f", 400),
        (Method::POST, "frameworkId=%zz", 400),
    ] {
        let response = leader.send(method, "/teardown", &[], body).await;
        assert_eq!(response.status().as_u16(), status, "{body}");
    }
    let fake_core = async {
        let Some(Message::Operator { call, reply, .. }) = messages.recv().await else { panic!("no call") };
        assert!(matches!(*call, OperatorCall::Teardown(id) if id.as_str() == "f/1"));
        reply.send(Reply::Ok).unwrap();
    };
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let (response, ()) =
        tokio::join!(leader.send(Method::POST, "/master/teardown", &form, "frameworkId=f%2F1"), fake_core);
    assert_eq!(response.status(), StatusCode::OK);
    assert!(!response.headers().contains_key("content-type"));
    let standby = Fixture::standby(Some("b:1"));
    assert_eq!(standby.send(Method::POST, "/teardown", &[], "").await.status().as_u16(), 307);
}

#[tokio::test]
async fn large_responses_are_compressed_on_request() {
    let leader = Fixture::leader();
    leader.publish(Registry::default());
    let gzip = [("accept-encoding", "gzip, deflate")];
    let plain = leader.get("/tepui/assets/app.css").await;
    assert!(!plain.headers().contains_key("content-encoding"));
    let plain = text(plain).await;
    let compressed = leader.send(Method::GET, "/tepui/assets/app.css", &gzip, "").await;
    assert_eq!(compressed.headers()["content-encoding"], "gzip");
    let bytes = http_body_util::BodyExt::collect(compressed.into_body()).await.unwrap().to_bytes();
    assert!(bytes.len() < plain.len());
    let mut decompressed = String::new();
    flate2::read::GzDecoder::new(bytes.as_ref()).read_to_string(&mut decompressed).unwrap();
    assert_eq!(decompressed, plain);

    for (path, headers) in [
        ("/version", gzip),
        ("/tepui/assets/app.css", [("accept-encoding", "gzip;q=0")]),
        ("/tepui/v1/events", gzip),
    ] {
        let response = leader.send(Method::GET, path, &headers, "").await;
        assert!(!response.headers().contains_key("content-encoding"), "{path}");
    }
}
