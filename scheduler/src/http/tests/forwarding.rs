//! Tests of a standby's forwarding, with the test in the leader's place, and of the health checks.

use axum::response::Response;
use http_body_util::BodyExt;
use hyper::Method;
use tepui_scheduler_core::registry::SecurityMode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::fixture::{Fixture, json, serving, text};
use super::secure_fixture::{TEPUI_API, bearer, driver_token, start};
use crate::replication::role::Role;

const CURL: (&str, &str) = ("user-agent", "curl/8");
const JSON: (&str, &str) = ("content-type", "application/json");
const KILL: &str = r#"{"type": "KILL_DRIVER", "kill_driver": {"name": "a", "graceMs": 1}}"#;

fn describe(response: &Response) -> (u16, &str) {
    let class = response.headers().get("tepui-error-class");
    (response.status().as_u16(), class.map_or("", |class| class.to_str().unwrap()))
}

async fn start_standby() -> (Fixture, TcpListener) {
    let leader = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (Fixture::standby(Some(&leader.local_addr().unwrap().to_string())), leader)
}

async fn kill(standby: &Fixture) -> Response {
    let forged = ("tepui-forwarded-for", "192.0.2.1 99999999999999 00");
    standby.send(Method::POST, TEPUI_API, &[CURL, JSON, ("authorization", "Bearer t"), forged], KILL).await
}

/// Accepts a connection, reads the request and writes `response`.
async fn respond(leader: &TcpListener, response: &str) -> (TcpStream, String) {
    let (mut stream, _) = leader.accept().await.unwrap();
    let mut request = Vec::new();
    while !request.ends_with(KILL.as_bytes()) {
        request.push(stream.read_u8().await.unwrap());
    }
    stream.write_all(response.as_bytes()).await.unwrap();
    (stream, String::from_utf8(request).unwrap())
}

#[tokio::test]
async fn only_mesos_routes_and_clients_that_follow_the_leader_are_redirected() {
    // Nothing listens on it.
    let leader = TcpSocket::new_v4().unwrap();
    leader.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let standby = Fixture::standby(Some(&leader.local_addr().unwrap().to_string()));
    let forwarded = (503, "NOT_SENT");
    let redirected = (307, "");

    for (path, headers, expected) in [
        (TEPUI_API, vec![CURL], forwarded),
        (TEPUI_API, vec![("accept-encoding", "identity")], forwarded),
        (TEPUI_API, vec![("x-forwarded-for", "192.0.2.1")], forwarded),
        (TEPUI_API, vec![("tepui-standby", "forward")], forwarded),
        ("/tepui/v1/scheduler", vec![CURL], forwarded),
        ("/tepui/v1/secrets", vec![CURL], forwarded),
        ("/tepui/v1/security/tokens", vec![CURL], forwarded),
        (TEPUI_API, vec![("accept", "application/json")], redirected),
        (TEPUI_API, vec![("user-agent", "tepui-sdk-jvm")], redirected),
        (TEPUI_API, vec![CURL, ("tepui-standby", "redirect")], redirected),
        (TEPUI_API, vec![("tepui-standby", "forward"), ("tepui-forwarded-by", "2")], redirected),
        ("/tepui/v1/security/join", vec![CURL], redirected),
        ("/api/v1/scheduler", vec![CURL, ("tepui-standby", "forward")], redirected),
        ("/teardown", vec![CURL], redirected),
    ] {
        let response = standby.send(Method::POST, path, &[&headers[..], &[JSON]].concat(), KILL).await;
        assert_eq!(describe(&response), expected, "{path} {headers:?}");
    }

    assert_eq!(describe(&kill(&Fixture::standby(None)).await), forwarded);
}

#[tokio::test]
async fn the_leader_gets_the_credentials_and_the_address_and_its_response_is_passed_on() {
    let (standby, leader) = start_standby().await;
    let conflict =
        "HTTP/1.1 409 Conflict\r\ncontent-type: text/plain\r\nretry-after: 7\r\ncontent-length: 2\r\n\r\nno";
    let (response, (_, request)) = tokio::join!(kill(&standby), respond(&leader, conflict));

    for line in
        ["authorization: Bearer t\r\n", "tepui-forwarded-by: 1\r\n", "tepui-forwarded-for: 127.0.0.1 "]
    {
        assert!(request.contains(line), "{request}");
    }
    assert!(!request.contains("192.0.2.1"), "{request}");

    assert_eq!(describe(&response), (409, ""));
    assert_eq!(response.headers()["retry-after"], "7");
    assert_eq!(response.headers()["tepui-leader"], leader.local_addr().unwrap().to_string());
    // A leader of an older release does not warn, so the standby does.
    assert!(text(response).await.starts_with("no\nwarning: the unknown field 'kill_driver.graceMs'"));
}

#[tokio::test]
async fn a_lost_response_is_told_from_a_call_that_had_no_effect() {
    for (reply, expected) in [
        ("", (504, "OUTCOME_UNKNOWN")),
        ("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{", (504, "OUTCOME_UNKNOWN")),
        ("HTTP/1.1 307 Moved\r\nlocation: /\r\ncontent-length: 0\r\n\r\n", (503, "NOT_SENT")),
    ] {
        let (standby, leader) = start_standby().await;
        let (response, ()) = tokio::join!(kill(&standby), async { drop(respond(&leader, reply).await) });
        assert_eq!(describe(&response), expected, "{reply}");
        assert!(leader.into_std().unwrap().accept().is_err(), "the call is sent once");
    }
}

#[tokio::test]
async fn a_change_of_leader_ends_a_wait() {
    let (standby, leader) = start_standby().await;
    let replace = async {
        let (open, _) = respond(&leader, "").await;
        standby.role.send_replace(serving());
        tokio::time::pause();
        (open, tokio::time::Instant::now())
    };
    let (response, (_open, replaced_at)) = tokio::join!(kill(&standby), replace);

    assert_eq!(describe(&response), (504, "OUTCOME_UNKNOWN"));
    assert_eq!(replaced_at.elapsed().as_secs(), 3);
}

#[tokio::test]
async fn a_large_response_is_streamed_and_fails_when_the_leader_changes() {
    let (standby, leader) = start_standby().await;
    let start = "HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\nfirst";
    let (response, _open) = tokio::join!(kill(&standby), respond(&leader, start));

    let mut body = response.into_body();
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "first");
    standby.role.send_replace(Role::Following { leader: None });
    tokio::time::pause();
    assert!(body.frame().await.unwrap().is_err());
}

#[tokio::test]
async fn a_standby_rejects_a_token_only_after_catching_up() {
    let master = start(SecurityMode::Strict, false);
    master.role.send_replace(Role::Following { leader: Some("b:1".to_owned()) });

    for (client, is_current, expected) in [
        (bearer("ana"), false, (200, "")),
        (bearer("new"), false, (503, "NOT_SENT")),
        (bearer("new"), true, (401, "")),
        (driver_token("replaced"), false, (503, "NOT_SENT")),
        (driver_token("replaced"), true, (401, "FENCED")),
    ] {
        master.is_current.send_replace(is_current);
        let response =
            master.send(Method::GET, "/tepui/v1/auth/whoami", &[CURL, (client.0, &client.1)], "").await;
        assert_eq!(describe(&response), expected, "{client:?}");
    }
}

#[tokio::test]
async fn the_health_checks_need_neither_tls_nor_credentials() {
    let mut master = start(SecurityMode::Strict, true);
    master.is_tls = false;

    for (role, name, statuses) in [
        (serving(), "leader", [200, 200]),
        (Role::Following { leader: Some("b:1".to_owned()) }, "standby", [503, 200]),
        (Role::Following { leader: None }, "standby", [503, 503]),
        (Role::Recovering, "recovering", [503, 503]),
        (Role::Draining, "draining", [503, 503]),
    ] {
        master.role.send_replace(role);
        for (probe, status) in ["leader", "ready"].into_iter().zip(statuses) {
            let response = master.get(&format!("/tepui/v1/health/{probe}")).await;
            assert_eq!(response.status(), status, "{probe} as {name}");
            assert_eq!(json(response).await["role"], name);
        }
    }
}
