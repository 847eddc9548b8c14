//! Access to a driver's checkpoint store, and to the secret in its register.

use std::sync::Arc;

use hyper::Method;
use serde_json::json;
use tepui_checkpoints::protocol::PATH;
use tepui_checkpoints::{REGISTER_KEY, StoreRecord};
use tepui_proto::stream_status::JOB_VARIABLE;
use tepui_proto::tepui::operator::DriverState;
use tepui_scheduler_core::registry::{RegisterKey, RegisterRecord, SecurityMode};

use crate::checkpoints::{PEER_HEADER, derive_peer_token};
use crate::http::tests::fixture::Fixture;
use crate::http::tests::secure_fixture::{
    PASSWORD, TEPUI_API, anonymous, basic, bearer, driver_token, registry, start,
};
use crate::view::registers::to_redacted_json;

fn encode_record() -> Vec<u8> {
    StoreRecord::new("1".to_owned(), PASSWORD.to_owned()).encode()
}

fn start_with_store() -> Fixture {
    let mut registry = registry(SecurityMode::Strict);
    let record = RegisterRecord { value: encode_record().into(), ..Default::default() };
    registry
        .registers
        .insert(RegisterKey { scope: "ana-job".into(), key: REGISTER_KEY.into() }, Arc::new(record));

    let master = start(SecurityMode::Strict, false);
    master.publish(registry);
    master
}

#[tokio::test]
async fn only_the_driver_and_those_who_manage_it_reach_its_files() {
    let master = start_with_store();
    // A listing, a read of an absent file, a write and a purge without a checksum, and the masters' inventory.
    let requests = [
        (Method::GET, "/ana-job.1/state"),
        (Method::GET, "/ana-job.1/state/b1"),
        (Method::POST, "/ana-job.1/state/b1"),
        (Method::POST, "/ana-job.1/purged/dead-letters.z"),
        (Method::POST, ""),
    ];
    let clients = [
        (driver_token("ana"), [200, 410, 400, 403, 403]),
        (bearer("ana"), [200, 410, 400, 400, 403]),
        (bearer("admin"), [200, 410, 400, 400, 403]),
        (driver_token("bob"), [403; 5]),
        (bearer("bob"), [403; 5]),
        (bearer("reader"), [403; 5]),
        (basic("guest", "secret"), [403; 5]),
        (anonymous(), [401; 5]),
        ((PEER_HEADER, derive_peer_token(None)), [401; 5]),
    ];

    for ((name, value), statuses) in clients {
        for ((method, path), status) in requests.clone().into_iter().zip(statuses) {
            let response = master.send(method, &format!("{PATH}{path}"), &[(name, value.as_str())], "").await;
            assert_eq!(response.status().as_u16(), status, "{path} with {name}: {value}");
        }
    }
}

#[tokio::test]
async fn a_single_master_without_a_cluster_secret_accepts_no_peer() {
    let master = start(SecurityMode::Off, true);
    let response = master.post_as(&(PEER_HEADER, derive_peer_token(None)), PATH, &json!({})).await;
    assert_eq!(response.status(), 401);
}

#[tokio::test]
async fn a_viewer_cannot_read_the_secret() {
    let master = start_with_store();
    let get = json!({"scope": "ana-job", "key": REGISTER_KEY});
    assert_eq!(master.call_as(&bearer("reader"), TEPUI_API, "STATE_GET", &get).await.status(), 403);
    assert!(!to_redacted_json(&encode_record()).unwrap().to_string().contains(PASSWORD));
}

#[tokio::test]
async fn the_rows_of_a_stream_need_the_rights_of_its_dead_letters() {
    for (user, role, is_allowed) in [
        ("ana", "ana-role", true),
        ("admin", "ana-role", true),
        ("bob", "ana-role", false),
        ("reader", "ana-role", false),
        // The rights follow the owner, not the role.
        ("ana", "bob-role", true),
    ] {
        let mut registry = registry(SecurityMode::Strict);
        let record = RegisterRecord { value: encode_record().into(), ..Default::default() };
        registry
            .registers
            .insert(RegisterKey { scope: "ana-job".into(), key: REGISTER_KEY.into() }, Arc::new(record));

        // A request to a driver that has ended does not wait for a response.
        let driver = Arc::make_mut(&mut registry.drivers["ana-job"]);
        driver.state = DriverState::DriverKilled as i32;
        let spec = driver.spec.as_mut().unwrap();
        let command = json!({"environment": {"variables": [{"name": JOB_VARIABLE, "value": ""}]}});
        spec.command = serde_json::from_value(command).unwrap();
        spec.role = Some(role.to_owned());

        let master = start(SecurityMode::Strict, false);
        master.publish(registry);

        let client = bearer(user);
        let request = json!({"name": "ana-job", "body": "", "read_only": true});
        let responses = [
            master.get_as(&client, &format!("{PATH}/ana-job.1/dead-letters")).await,
            master.call_as(&client, TEPUI_API, "SEND_REQUEST", &request).await,
            master
                .call_as(&client, TEPUI_API, "STATE_GET", &json!({"scope": "ana-job", "key": "tail"}))
                .await,
            master
                .call_as(&client, TEPUI_API, "STATE_GET", &json!({"scope": "ana-job", "key": "output"}))
                .await,
        ];
        assert_eq!(responses.map(|response| response.status() != 403), [is_allowed; 4], "{user} {role}");
    }
}
