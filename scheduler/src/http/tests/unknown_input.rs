//! Tests of unknown values and keys: Tepui's routes report them, and Mesos' routes do not.

use http_body_util::BodyExt;
use hyper::Method;
use tepui_proto::tepui::operator;
use tepui_proto::{MediaType, recordio, wire};

use super::fixture::{Fixture, json, text};
use super::secure_fixture::TEPUI_API;

#[tokio::test]
async fn an_unknown_value_is_refused_with_its_key_and_the_valid_values() {
    let leader = Fixture::leader();
    let submit =
        r#"{"type": "SUBMIT_DRIVER", "submit_driver": {"spec": {"supervise": {"policy": "never"}}}}"#;
    let action = r#"{"kind": "driver", "action": "stop", "id": "a"}"#;

    for (path, body, key, valid) in [
        ("operator", submit, "submit_driver.spec.supervise.policy", "ALWAYS, ON_FAILURE, NEVER"),
        ("operator?consistent=yes", r#"{"type": "GET_RAFT"}"#, "consistent", "true, false"),
        ("actions", action, "action", "kill, restart"),
        ("endpoints?consistent=1", "", "consistent", "true, false"),
        ("backup?files=all", "", "files", "true, false"),
        ("view/drivers?state=dead", "", "state", "failed, killed"),
        ("view/agents?state=up", "", "state", "active, disk_fault"),
        ("view/jobs?kind=cron", "", "kind", "service, batch"),
    ] {
        let path = format!("/tepui/v1/{path}");
        let response =
            if body.is_empty() { leader.get(&path).await } else { leader.post_json(&path, body).await };
        assert_eq!(response.status(), 400, "{path}");
        assert_eq!(response.headers()["tepui-error-class"], "UNKNOWN_VALUE", "{path}");
        let reason = text(response).await;
        assert!(reason.starts_with(&format!("'{key}' has")) && reason.contains(valid), "{reason}");
    }

    for state in ["running", "DRIVER_RUNNING"] {
        assert_eq!(leader.get(&format!("/tepui/v1/view/drivers?state={state}")).await.status(), 200);
    }

    let call = recordio::frame(br#"{"type": "ACCEPT", "accept": {"operations": [{"type": "launch"}]}}"#);
    let batch = leader.post_json("/tepui/v1/scheduler", str::from_utf8(&call).unwrap()).await;
    assert_eq!(json(batch).await["outcomes"][0]["error_class"], "UNKNOWN_VALUE");
}

#[tokio::test]
async fn an_unknown_key_causes_a_warning_in_the_header_and_the_body() {
    let leader = Fixture::leader();
    let expected = [
        "the unknown parameter 'consistant' is ignored; did you mean 'consistent'?",
        "the unknown field 'get_drivers.nme' is ignored; did you mean 'name'?",
    ];
    let call = r#"{"type": "GET_DRIVERS", "get_drivers": {"nme": "a"}}"#;

    for media in [MediaType::Json, MediaType::Protobuf] {
        let headers = [("content-type", "application/json"), ("accept", media.as_str())];
        let response = leader.send(Method::POST, "/tepui/v1/operator?consistant=true", &headers, call).await;
        assert_eq!(response.headers()["tepui-warning"], expected.join("; "));

        let body = response.into_body().collect().await.unwrap().to_bytes();
        let message: operator::Response = wire::decode(media, &body).unwrap();
        assert!(message.get_drivers.is_some());
        assert_eq!(message.warnings, expected);
    }

    let refused = leader.post_json(TEPUI_API, r#"{"type": "KILL_DRIVER", "killDriver": {}}"#).await;
    assert!(text(refused).await.ends_with("did you mean 'kill_driver'?"));
}

#[tokio::test]
async fn mesos_routes_stay_lenient() {
    let call =
        r#"{"type": "GET_HEALTH", "x": 1, "reserve_resources": {"agent_id": {"value": "a"}, "y": "z"}}"#;
    let response = Fixture::leader().post_json("/api/v1?consistent=yes&z=1", call).await;
    assert_eq!(response.status(), 200);
    assert!(!response.headers().contains_key("tepui-warning"));
}
