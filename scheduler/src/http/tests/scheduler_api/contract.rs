//! Contract tests of the scheduler API: the response to each kind of valid and invalid call, in both encodings.
//! `admission` tests the order of the checks.

use http_body_util::BodyExt;
use hyper::Method;
use tepui_proto::MediaType;
use tepui_proto::basic::{Credentials, authorization};
use tepui_proto::recordio::Decoder;
use tepui_proto::v1::scheduler::{Call, Event};
use tepui_proto::wire;

use super::contract_tables::{CALLS, SUBSCRIPTIONS};
use super::contract_values::VALUES;
use crate::config::Authentication;
use crate::http::tests::core_fixture::{CoreFixture, encodings};
use crate::http::tests::fixture::{Fixture, serving, text};

const PATH: &str = "/api/v1/scheduler";

#[tokio::test]
async fn every_call_gets_the_expected_response() {
    let world = CoreFixture::new(Fixture::leader());
    let stream = world.live.stream_id.clone();
    let mut failures = Vec::new();
    for (description, call, status, words) in CALLS.iter().chain(VALUES) {
        for (media, body) in encodings::<Call>(&world.expand_ids(call)) {
            let headers = [("content-type", media.as_str()), ("mesos-stream-id", stream.as_str())];
            let response = world.fixture.send(Method::POST, PATH, &headers, body).await;
            let actual = response.status().as_u16();
            let warning =
                response.headers().get("tepui-warning").map(|text| text.to_str().unwrap().to_owned());
            let kind = response.headers().get("content-type").map(|kind| kind.to_str().unwrap().to_owned());
            let response_body = text(response).await;
            let expected_kind = (actual >= 300).then_some("text/plain");
            let reason =
                if actual < 300 { warning.clone().unwrap_or_default() } else { response_body.clone() };
            let reason_ok = words.iter().all(|word| reason.contains(&world.expand_ids(word)));
            let body_ok = actual >= 300 || response_body.is_empty();
            let warning_ok = actual >= 300 || warning.is_some() != words.is_empty();
            if actual != *status || !reason_ok || kind.as_deref() != expected_kind || !body_ok || !warning_ok
            {
                failures.push(format!(
                    "{description} in {media}: {actual} {kind:?} {reason:?}, not {status} with {words:?}"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn every_subscription_gets_the_expected_response() {
    let world = CoreFixture::new(Fixture::leader());
    let mut failures = Vec::new();
    for (description, call, status, words) in SUBSCRIPTIONS {
        for (media, body) in encodings::<Call>(&world.expand_ids(call)) {
            let headers = [("content-type", media.as_str()), ("accept", media.as_str())];
            let response = world.fixture.send(Method::POST, PATH, &headers, body).await;
            let actual = response.status().as_u16();
            let reason = match actual {
                200 => {
                    assert_eq!(response.headers()["content-type"], media.as_str(), "{description}");
                    assert!(response.headers().contains_key("mesos-stream-id"), "{description}");
                    // The stream ends after a single record.
                    let bytes = response.into_body().collect().await.unwrap().to_bytes();
                    let events = decode_events(media, &bytes);
                    assert_eq!(events.len(), 1, "{description}: {events:?}");
                    events[0].error.clone().and_then(|error| error.message).unwrap_or_default()
                }
                _ => text(response).await,
            };
            if actual != *status || !words.iter().all(|word| reason.contains(word)) {
                failures.push(format!(
                    "{description} in {media}: {actual} {reason:?}, not {status} with {words:?}"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn only_subscribe_and_reconcile_operations_look_at_accept() {
    let world = CoreFixture::new(Fixture::leader());
    let stream = world.live.stream_id.clone();
    let subscribe = r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n"}}}"#;
    let operations =
        r#"{"type":"RECONCILE_OPERATIONS","framework_id":{"value":"$LIVE"},"reconcile_operations":{}}"#;
    let revive = r#"{"type":"REVIVE","framework_id":{"value":"$LIVE"}}"#;
    let (json, protobuf) = (MediaType::Json.as_str(), MediaType::Protobuf.as_str());
    let accepts = [
        (None, Some(json)),
        (Some("*/*"), Some(json)),
        (Some("application/*"), Some(json)),
        (Some("application/x-protobuf"), Some(protobuf)),
        (Some("application/x-protobuf, application/json"), Some(json)),
        (Some("application/json;q=0, application/x-protobuf"), Some(protobuf)),
        (Some("application/json;q=0"), None),
        (Some("*/*;q=0"), None),
        (Some("text/html"), None),
        (Some("application/recordio"), None),
    ];
    for (accept, chosen) in accepts {
        let accept = accept.map(|accept| ("accept", accept));
        let send = async |body: &str, stream: Option<&str>| {
            let headers: Vec<_> = [("Content-Type", "application/json")]
                .into_iter()
                .chain(accept)
                .chain(stream.map(|stream| ("MESOS-STREAM-ID", stream)))
                .collect();
            world.fixture.send(Method::POST, PATH, &headers, world.expand_ids(body)).await
        };
        let response = send(subscribe, None).await;
        assert_eq!(response.status().as_u16(), if chosen.is_some() { 200 } else { 406 }, "{accept:?}");
        if let Some(chosen) = chosen {
            assert_eq!(response.headers()["content-type"], chosen, "{accept:?}");
            assert!(!response.headers().contains_key("content-length"), "a stream has no length");
        }
        let status = send(operations, Some(&stream)).await.status().as_u16();
        assert_eq!(status, if chosen.is_some() { 202 } else { 406 }, "{accept:?}");
        assert_eq!(send(revive, Some(&stream)).await.status().as_u16(), 202, "{accept:?}");
    }
}

#[tokio::test]
async fn the_stream_id_must_be_that_of_the_live_stream() {
    let world = CoreFixture::new(Fixture::leader());
    let revive = world.expand_ids(r#"{"type":"REVIVE","framework_id":{"value":"$LIVE"}}"#);
    let subscribe = r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n"}}}"#;
    let stream = world.live.stream_id.as_str();
    for (body, given, status) in [
        (revive.as_str(), None, 400),
        (&revive, Some("other"), 400),
        (&revive, Some(""), 400),
        (&revive, Some(stream), 202),
        (subscribe, Some(stream), 400),
        (subscribe, None, 200),
    ] {
        for (media, body) in encodings::<Call>(body) {
            let headers: Vec<_> = [("content-type", media.as_str())]
                .into_iter()
                .chain(given.map(|given| ("mesos-stream-id", given)))
                .collect();
            let response = world.fixture.send(Method::POST, PATH, &headers, body).await;
            assert_eq!(response.status().as_u16(), status, "{given:?} {media}");
        }
    }
}

#[tokio::test]
async fn a_framework_acts_as_its_authenticated_principal() {
    let credentials = Credentials::parse("alice secret\nbob other").unwrap();
    let authentication = Authentication { frameworks: true, credentials, ..Default::default() };
    let world = CoreFixture::new(Fixture::with_auth(serving(), authentication));
    let (alice, bob) = (authorization("alice", "secret"), authorization("bob", "other"));
    let subscribe = |extra_field: &str| {
        format!(
            r#"{{"type":"SUBSCRIBE","subscribe":{{"framework_info":{{"user":"u","name":"n"{extra_field}}}}}}}"#
        )
    };
    let revive = world.expand_ids(r#"{"type":"REVIVE","framework_id":{"value":"$LIVE"}}"#);
    let stream = Some(world.live.stream_id.as_str());
    for (auth_header, body, stream, status) in [
        (None, revive.clone(), stream, 401),
        (Some("Basic ?"), revive.clone(), stream, 401),
        (Some(alice.as_str()), revive.clone(), stream, 202),
        (Some(&bob), revive.clone(), stream, 400),
        (Some(&alice), subscribe(""), None, 200),
        (Some(&alice), subscribe(r#","principal":"alice""#), None, 200),
        (Some(&alice), subscribe(r#","principal":"bob""#), None, 400),
    ] {
        let headers: Vec<_> = [("content-type", "application/json")]
            .into_iter()
            .chain(auth_header.map(|auth_header| ("authorization", auth_header)))
            .chain(stream.map(|stream| ("mesos-stream-id", stream)))
            .collect();
        let response = world.fixture.send(Method::POST, PATH, &headers, body.clone()).await;
        assert_eq!(response.status().as_u16(), status, "{auth_header:?} {body}");
    }
}

#[tokio::test]
async fn corrupt_or_deeply_nested_bodies_return_400() {
    let world = CoreFixture::new(Fixture::leader());
    let valid = wire::encode(MediaType::Protobuf, &serde_json::from_str::<Call>(SUBSCRIPTIONS[7].1).unwrap());
    // Deeply nested messages: as the parent of a container ID, and as an unknown group.
    let nested = |tag: u8, levels: usize| {
        let mut inner: Vec<u8> = Vec::new();
        for _ in 0..levels {
            let mut outer = vec![tag];
            prost::encoding::encode_varint(inner.len() as u64, &mut outer);
            outer.extend_from_slice(&inner);
            inner = outer;
        }
        inner
    };
    let bodies: Vec<Vec<u8>> = vec![
        Vec::new(),
        vec![0xff; 64],
        vec![0x0a, 0x80],
        valid[..valid.len() - 1].to_vec(),
        vec![0x0b; 4000],
        nested(0x0a, 1000),
        nested(0x1a, 1000),
    ];
    for body in bodies {
        let headers = [("content-type", "application/x-protobuf")];
        let response = world.fixture.send(Method::POST, PATH, &headers, body.clone()).await;
        assert_eq!(response.status().as_u16(), 400, "{:02x?}", &body[..body.len().min(16)]);
    }
    for open in ["[", "{\"a\":", "{\"subscribe\":", "{\"type\":["] {
        let body = open.repeat(4000 / open.len());
        let response = world.fixture.post_json(PATH, &body).await;
        assert_eq!(response.status().as_u16(), 400, "{open}");
    }
}

fn decode_events(media: MediaType, bytes: &[u8]) -> Vec<Event> {
    let mut decoder = Decoder::new(1 << 20);
    decoder.push(bytes);
    let mut events = Vec::new();
    while let Some(record) = decoder.next_record().unwrap() {
        events.push(wire::decode(media, &record).unwrap());
    }
    decoder.finish().unwrap();
    events
}
