//! Contract tests for inputs that the JSON tables cannot express: corrupt protobuf, protobuf from other versions and
//! invalid UTF-8.
//!
//! Also covers unusual but valid subscriptions, and operator calls that lack required fields.

use hyper::Method;
use tepui_proto::MediaType;
use tepui_proto::recordio::Decoder;
use tepui_proto::v1::master;
use tepui_proto::v1::scheduler::{Call, Event, event};
use tepui_proto::wire;

use crate::http::tests::core_fixture::{CoreFixture, encodings};
use crate::http::tests::fixture::{Fixture, json, text};

const PATH: &str = "/api/v1/scheduler";

/// Encodes a length-delimited field: tag, length, bytes.
fn field(tag: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![tag];
    prost::encoding::encode_varint(bytes.len() as u64, &mut out);
    out.extend_from_slice(bytes);
    out
}

#[tokio::test]
async fn raw_protobuf_gets_the_expected_response() {
    const REVIVE: &[u8] = &[0x10, 5];
    let world = CoreFixture::new(Fixture::leader());
    let live = field(0x0a, &field(0x0a, world.live.id.as_str().as_bytes()));
    let with = |parts: &[&[u8]]| [live.as_slice()].iter().chain(parts).copied().collect::<Vec<_>>().concat();
    let table: Vec<(&str, Vec<u8>, u16, &[&str])> = vec![
        ("a type from a newer version", with(&[&[0x10, 99]]), 400, &["'type'"]),
        ("the type UNKNOWN", with(&[&[0x10, 0]]), 501, &["not implemented"]),
        (
            "a string for the type",
            with(&[&field(0x12, b"REVIVE")]),
            400,
            &["mesos.v1.scheduler.Call", "protobuf"],
        ),
        (
            "text that is not UTF-8",
            [field(0x0a, &field(0x0a, &[0xff])), REVIVE.to_vec()].concat(),
            400,
            &["protobuf"],
        ),
        ("a length beyond the end", with(&[REVIVE, &[0x7a, 9, 1]]), 400, &["protobuf"]),
        ("an unterminated varint", with(&[&[0x10], &[0xff; 11]]), 400, &["protobuf"]),
        ("a field of number zero", with(&[REVIVE, &[0x02, 0]]), 400, &["protobuf"]),
        ("an unterminated group", with(&[REVIVE, &[0x0b]]), 400, &["protobuf"]),
        // KILL without a task.
        ("a missing required field", with(&[&[0x10, 6], &field(0x32, &[])]), 400, &["'kill.task_id'"]),
        ("an unknown field", with(&[REVIVE, &[0xa0, 0x06, 1]]), 202, &[]),
        (
            "an unknown nested field",
            [
                field(0x0a, &[field(0x0a, world.live.id.as_str().as_bytes()), vec![0x50, 1]].concat()),
                REVIVE.to_vec(),
            ]
            .concat(),
            202,
            &[],
        ),
        ("the type twice: the last wins", with(&[&[0x10, 6], REVIVE]), 202, &[]),
    ];
    let headers =
        [("content-type", "application/x-protobuf"), ("mesos-stream-id", world.live.stream_id.as_str())];
    for (description, body, status, words) in table {
        let response = world.fixture.send(Method::POST, PATH, &headers, body).await;
        assert_eq!(response.status().as_u16(), status, "{description}");
        let kind = response.headers().get("content-type").map(|kind| kind.to_str().unwrap().to_owned());
        assert_eq!(kind.as_deref(), (status >= 400).then_some("text/plain"), "{description}");
        let reason = text(response).await;
        assert!(
            words.iter().all(|word| reason.contains(word)),
            "{description}: {reason:?} instead of {words:?}"
        );
    }
}

#[tokio::test]
async fn json_that_is_not_utf_8_is_a_400() {
    let world = CoreFixture::new(Fixture::leader());
    for body in [&b"{\"type\":\"\xff\"}"[..], b"\xff\xfe{\0}\0", b"\xef\xbb\xbf{}"] {
        let headers = [("content-type", "application/json")];
        let response = world.fixture.send(Method::POST, PATH, &headers, body).await;
        assert_eq!(response.status().as_u16(), 400, "{body:?}");
        assert!(text(response).await.contains("JSON"), "{body:?}");
    }
}

#[tokio::test]
async fn unusual_but_valid_subscriptions_are_accepted() {
    let world = CoreFixture::new(Fixture::leader());
    for (description, call) in [
        (
            "an empty id",
            r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n","id":{"value":""}}}}"#,
        ),
        (
            "an empty id in both places",
            r#"{"type":"SUBSCRIBE","framework_id":{"value":""},"subscribe":{"framework_info":{"user":"u","name":"n","id":{"value":""}}}}"#,
        ),
        (
            "an id of its own",
            r#"{"type":"SUBSCRIBE","framework_id":{"value":"singularity"},"subscribe":{"framework_info":{"user":"u","name":"n","id":{"value":"singularity"}}}}"#,
        ),
        (
            "an unknown capability",
            r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n","capabilities":[{"type":"TIME_TRAVEL"},{}]}}}"#,
        ),
        (
            "an empty name and user",
            r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"","name":""}}}"#,
        ),
        (
            "as mesoshttp sends it",
            r#"{"type":"SUBSCRIBE","subscribe":{"credentials":{"principal":"p"},"framework_info":{"user":"u","name":"n","hostname":"","webui_url":"","role":"*"}}}"#,
        ),
        (
            "as mesos-framework (npm) sends it",
            r#"{"type":"SUBSCRIBE","framework_id":null,"accept":null,"subscribe":{"suppressed_roles":null,"framework_info":{"user":"u","name":"n","id":null,"roles":null,"labels":null,"principal":null,"capabilities":null,"failover_timeout":null}}}"#,
        ),
        (
            "a negative timeout",
            r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n","failover_timeout":-1}}}"#,
        ),
        (
            "several roles, one of them suppressed",
            r#"{"type":"SUBSCRIBE","subscribe":{"suppressed_roles":"a/b","framework_info":{"user":"u","name":"n","roles":["a/b","c.d_e-f"],"capabilities":{"type":"MULTI_ROLE"}}}}"#,
        ),
        (
            "no role at all",
            r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n","capabilities":[{"type":"MULTI_ROLE"}]}}}"#,
        ),
    ] {
        for (media, body) in encodings::<Call>(call) {
            let headers = [("content-type", media.as_str()), ("accept", media.as_str())];
            let response = world.fixture.send(Method::POST, PATH, &headers, body).await;
            assert_eq!(response.status().as_u16(), 200, "{description} in {media}");
            let first = first_event(media, response).await;
            assert_eq!(first.r#type(), event::Type::Subscribed, "{description} in {media}: {first:?}");
            let id = first.subscribed.unwrap().framework_id.unwrap();
            let id_prefix = if description == "an id of its own" { "singularity" } else { "m1-0" };
            assert!(id.value().starts_with(id_prefix), "{description} in {media}: {id:?}");
        }
    }
}

/// Returns the first event of a stream that stays open.
async fn first_event(media: MediaType, response: axum::response::Response) -> Event {
    let mut body = response.into_body();
    let mut decoder = Decoder::new(1 << 20);
    loop {
        let frame = http_body_util::BodyExt::frame(&mut body).await.unwrap().unwrap();
        decoder.push(&frame.into_data().unwrap());
        if let Some(record) = decoder.next_record().unwrap() {
            return wire::decode(media, &record).unwrap();
        }
    }
}

/// Operator calls that have a payload message, each with a field that the message requires.
const PAYLOAD_CALLS: &[(&str, Option<&str>)] = &[
    ("GET_METRICS", None),
    ("SET_LOGGING_LEVEL", Some("level")),
    ("LIST_FILES", Some("path")),
    ("READ_FILE", Some("path")),
    ("UPDATE_WEIGHTS", None),
    ("RESERVE_RESOURCES", Some("agent_id")),
    ("UNRESERVE_RESOURCES", Some("agent_id")),
    ("CREATE_VOLUMES", Some("agent_id")),
    ("DESTROY_VOLUMES", Some("agent_id")),
    ("GROW_VOLUME", Some("volume")),
    ("SHRINK_VOLUME", Some("volume")),
    ("UPDATE_MAINTENANCE_SCHEDULE", Some("schedule")),
    ("START_MAINTENANCE", None),
    ("STOP_MAINTENANCE", None),
    ("UPDATE_QUOTA", None),
    ("SET_QUOTA", Some("quota_request")),
    ("REMOVE_QUOTA", Some("role")),
    ("TEARDOWN", Some("framework_id")),
    ("MARK_AGENT_GONE", Some("agent_id")),
    ("DRAIN_AGENT", Some("agent_id")),
    ("DEACTIVATE_AGENT", Some("agent_id")),
    ("REACTIVATE_AGENT", Some("agent_id")),
];

#[tokio::test]
async fn invalid_operator_calls_are_rejected_naming_the_field() {
    let leader = Fixture::leader();
    let mut table = Vec::new();
    for (kind, required) in PAYLOAD_CALLS {
        let member = kind.to_lowercase();
        table.push((format!(r#"{{"type":"{kind}"}}"#), 400, format!("'{member}'")));
        table.push((format!(r#"{{"type":"{kind}","{member}":[]}}"#), 400, format!("`{member}`")));
        if let Some(required) = required {
            table.push((
                format!(r#"{{"type":"{kind}","{member}":{{}}}}"#),
                400,
                format!("'{member}.{required}'"),
            ));
        }
    }
    for (body, status, word) in [
        ("", 400, ""),
        ("{", 400, "mesos.v1.master.Call"),
        ("[]", 400, "an object"),
        ("{}", 400, "'type'"),
        (r#"{"type":null}"#, 400, "'type'"),
        (r#"{"type":"NONSENSE"}"#, 400, "'type'"),
        (r#"{"type":4}"#, 400, "type"),
        (r#"{"type":"UNKNOWN"}"#, 501, "not implemented"),
        (
            r#"{"type":"SET_LOGGING_LEVEL","set_logging_level":{"level":1}}"#,
            400,
            "set_logging_level.duration",
        ),
        (
            r#"{"type":"SET_LOGGING_LEVEL","set_logging_level":{"level":-1,"duration":{"nanoseconds":1}}}"#,
            400,
            "set_logging_level.level",
        ),
        (r#"{"type":"READ_FILE","read_file":{"path":"/master/log"}}"#, 400, "read_file.offset"),
        (r#"{"type":"READ_FILE","read_file":{"path":"/nowhere","offset":0}}"#, 404, ""),
        (r#"{"type":"LIST_FILES","list_files":{"path":"/nowhere"}}"#, 404, ""),
        (r#"{"type":"DRAIN_AGENT","drain_agent":{"agent_id":{"value":""}}}"#, 400, "agent_id"),
        (
            r#"{"type":"DRAIN_AGENT","drain_agent":{"agent_id":{"value":"a"},"max_grace_period":"soon"}}"#,
            400,
            "drain_agent.max_grace_period",
        ),
        (
            r#"{"type":"DRAIN_AGENT","drain_agent":{"agent_id":{"value":"a"},"max_grace_period":{"seconds":-1}}}"#,
            400,
            "max_grace_period",
        ),
        (
            r#"{"type":"GROW_VOLUME","grow_volume":{"volume":{"name":"disk","type":"SCALAR"}}}"#,
            400,
            "grow_volume.addition",
        ),
        (
            r#"{"type":"SHRINK_VOLUME","shrink_volume":{"volume":{"name":"disk","type":"SCALAR"}}}"#,
            400,
            "shrink_volume.subtract",
        ),
        (
            r#"{"type":"UPDATE_WEIGHTS","update_weights":{"weight_infos":[{"role":"a"}]}}"#,
            400,
            "weight_infos[0].weight",
        ),
        (
            r#"{"type":"UPDATE_WEIGHTS","update_weights":{"weight_infos":[{"role":"a","weight":"heavy"}]}}"#,
            400,
            "weight",
        ),
        (
            r#"{"type":"RESERVE_RESOURCES","reserve_resources":{"agent_id":{"value":"a"},"resources":[{"name":"cpus"}]}}"#,
            400,
            "resources[0].type",
        ),
    ] {
        table.push((body.to_owned(), status, word.to_owned()));
    }
    for (call_json, status, word) in &table {
        for (media, body) in encodings::<master::Call>(call_json) {
            let headers = [("content-type", media.as_str())];
            let response = leader.send(Method::POST, "/api/v1", &headers, body).await;
            assert_eq!(response.status().as_u16(), *status, "{call_json} in {media}");
            assert_eq!(response.headers()["content-type"], "text/plain", "{call_json} in {media}");
            let reason = text(response).await;
            assert!(reason.contains(word), "{call_json} in {media}: {reason:?} does not name {word}");
        }
    }
}

#[tokio::test]
async fn the_error_for_an_unknown_type_names_it() {
    let leader = Fixture::leader();
    let mesos = "\"FOO\" is not known";
    let tepui = "unknown value 'FOO'; expecting one of SUBMIT_DRIVER";
    for (path, words) in [("/api/v1", mesos), ("/api/v1/scheduler", mesos), ("/tepui/v1/operator", tepui)] {
        let response = leader.post_json(path, r#"{"type":"FOO"}"#).await;
        assert_eq!(response.status().as_u16(), 400, "{path}");
        let reason = text(response).await;
        assert!(reason.contains("'type'") && reason.contains(words), "{path}: {reason}");
    }
}

#[tokio::test]
async fn unknown_paths_are_a_404_in_plain_text_on_every_master() {
    for fixture in [Fixture::leader(), Fixture::standby(Some("b:1")), Fixture::standby(None)] {
        for path in ["/nothing", "/api", "/api/v2", "/master/nothing", "/redirect/x", "/tepui/v1/nothing"] {
            for method in [Method::GET, Method::POST] {
                let response = fixture.send(method, path, &[], "").await;
                assert_eq!(response.status().as_u16(), 404, "{path}");
                assert_eq!(response.headers()["content-type"], "text/plain", "{path}");
            }
        }
    }
    let version = json(Fixture::leader().get("/version").await).await;
    let version = version["version"].as_str().unwrap();
    assert!(
        version.split('.').all(|part| part.parse::<u32>().is_ok()),
        "{version} is not a dotted version number"
    );
}
