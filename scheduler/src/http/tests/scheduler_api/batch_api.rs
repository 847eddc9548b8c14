//! Tests of batched scheduler calls: each call gets the same result as if it had been sent alone.

use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode};
use tepui_proto::MediaType;
use tepui_proto::recordio::frame;
use tepui_proto::tepui::scheduler::Answer;
use tepui_proto::tepui::scheduler::answer::Outcome;
use tepui_proto::v1::FrameworkInfo;
use tepui_proto::v1::scheduler::Call;
use tepui_proto::wire;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::FrameworkRecord;

use super::contract_tables::{CALLS, ContractCase};
use super::contract_values::VALUES;
use crate::config::Authentication;
use crate::http::tests::core_fixture::{CoreFixture, encodings};
use crate::http::tests::fixture::{BODY_LIMIT, Fixture, json, serving, text};
use crate::rate_limits::parse_rate_limits;
use crate::runtime::handle::MAX_BATCH_CALLS;

const PATH: &str = "/tepui/v1/scheduler";
const REVIVE: &str = r#"{"type":"REVIVE","framework_id":{"value":"$LIVE"}}"#;

async fn post(world: &CoreFixture, media: MediaType, calls: &[Vec<u8>]) -> axum::response::Response {
    let body: Vec<u8> = calls.iter().flat_map(|call| frame(call)).collect();
    assert!(body.len() <= BODY_LIMIT, "too long for this master");
    let media = media.as_str();
    let stream = world.live.stream_id.as_str();
    let headers = [("content-type", media), ("accept", media), ("mesos-stream-id", stream)];
    world.fixture.send(Method::POST, PATH, &headers, body).await
}

async fn read_outcomes(media: MediaType, response: axum::response::Response) -> Vec<Outcome> {
    if response.status() == StatusCode::ACCEPTED {
        assert_eq!(text(response).await, "");
        return Vec::new();
    }
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.headers()["content-type"], media.as_str());
    let bytes = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
    wire::decode::<Answer>(media, &bytes).unwrap().outcomes
}

#[tokio::test]
async fn every_batched_call_gets_the_same_result_as_when_sent_alone() {
    for media in [MediaType::Json, MediaType::Protobuf] {
        let world = CoreFixture::new(Fixture::leader());
        let encode_case = |case: &'static ContractCase| {
            let mut bodies = encodings::<Call>(&world.expand_ids(case.1)).into_iter();
            let (_, body) = bodies.find(|(encoding, body)| *encoding == media && !body.is_empty())?;
            // UPDATE_FRAMEWORK needs its own response, so it cannot be batched.
            (!case.1.contains("UPDATE_FRAMEWORK")).then_some((case, body))
        };
        let cases: Vec<_> = CALLS.iter().chain(VALUES).filter_map(encode_case).collect();
        assert!(cases.len() > 30, "only {} calls", cases.len());
        for batch in cases.chunks(3) {
            let bodies: Vec<_> = batch.iter().map(|(_, body)| body.clone()).collect();
            let outcomes = read_outcomes(media, post(&world, media, &bodies).await).await;
            assert!(outcomes.is_sorted_by_key(|outcome| outcome.index()));
            for (index, ((description, _, status, words), _)) in (0..).zip(batch) {
                let outcome = outcomes.iter().find(|outcome| outcome.index() == index);
                let Some(outcome) = outcome else {
                    assert!(
                        *status == 202 && words.is_empty(),
                        "{description} in {media} was accepted without an outcome"
                    );
                    continue;
                };
                assert_eq!(outcome.status(), u32::from(*status), "{description} in {media}: {outcome:?}");
                let reason_ok = words.iter().all(|word| outcome.reason().contains(&world.expand_ids(word)));
                assert!(reason_ok, "{description} in {media}: {outcome:?}, not {words:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_malformed_batch_is_rejected_as_a_whole() {
    let world = CoreFixture::new(Fixture::leader());
    let revive = world.expand_ids(REVIVE).into_bytes();
    let headers = [("content-type", "application/json")];
    let cases: [(&[u8], &str); 4] = [
        (b"", "body is empty"),
        (b"{}", "length"),
        (b"3\n{}", "inside a record"),
        (b"0\n", "record is empty"),
    ];
    for (body, word) in cases {
        let response = world.fixture.send(Method::POST, PATH, &headers, body).await;
        assert_eq!(response.status(), StatusCode::BAD_REQUEST);
        let reason = text(response).await;
        assert!(reason.contains(word), "{reason:?} does not contain {word}");
    }
    let max_calls = MAX_BATCH_CALLS as usize;
    // The batch fits the body limit, and each call is rejected individually.
    let calls = vec![b"{}".to_vec(); max_calls];
    assert_eq!(
        read_outcomes(MediaType::Json, post(&world, MediaType::Json, &calls).await).await.len(),
        max_calls
    );
    let response = post(&world, MediaType::Json, &vec![b"{}".to_vec(); max_calls + 1]).await;
    assert_eq!(response.status(), StatusCode::BAD_REQUEST);

    let long = vec![b' '; BODY_LIMIT + 1];
    assert_eq!(world.fixture.send(Method::POST, PATH, &headers, long).await.status().as_u16(), 413);
    assert_eq!(world.fixture.get(PATH).await.status().as_u16(), 405);
    let foo = [("content-type", "application/json"), ("accept", "foo/bar")];
    let body = frame(&revive);
    assert_eq!(world.fixture.send(Method::POST, PATH, &foo, body.clone()).await.status().as_u16(), 406);
    let standby = Fixture::standby(Some("b:5050"));
    let redirect = standby.send(Method::POST, PATH, &headers, body).await;
    assert_eq!(redirect.headers()["location"], format!("//b:5050{PATH}"));
}

#[tokio::test]
async fn only_calls_that_need_their_own_response_are_rejected_in_a_batch() {
    let world = CoreFixture::new(Fixture::leader());
    let update = r#"{"type":"UPDATE_FRAMEWORK","framework_id":{"value":"$LIVE"},"update_framework":{"framework_info":{"id":{"value":"$LIVE"},"user":"nobody","name":"live"}}}"#;
    let subscribe = r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n"}}}"#;
    let calls = [REVIVE, subscribe, REVIVE, update].map(|call| world.expand_ids(call).into_bytes());
    let outcomes = read_outcomes(MediaType::Json, post(&world, MediaType::Json, &calls).await).await;
    let actual: Vec<_> = outcomes.iter().map(|outcome| (outcome.index(), outcome.status())).collect();
    assert_eq!(actual, [(1, 400), (3, 400)]);
    assert!(outcomes[0].reason().contains("SUBSCRIBE") && outcomes[1].reason().contains("alone"));
    let metrics = json(world.fixture.get("/metrics/snapshot").await).await;
    assert_eq!(metrics["master/messages_revive_offers"], 2.0);
    assert_eq!(metrics["master/messages_register_framework"], 0.0);
}

#[tokio::test]
async fn batches_require_the_same_credentials_as_single_calls() {
    let authentication = Authentication { frameworks: true, ..Authentication::default() };
    let leader = Fixture::with_auth(serving(), authentication);
    let response = leader.post_json(PATH, "").await;
    assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    assert_eq!(response.headers()["www-authenticate"], "Basic realm=\"mesos-master-scheduler\"");
}

#[tokio::test(start_paused = true)]
async fn no_call_overtakes_a_rate_limited_one() {
    let limits = r#"{"limits":[{"principal":"alice","qps":0.5,"capacity":2}]}"#;
    let world = CoreFixture::new(Fixture::with_rate_limits(
        Authentication::default(),
        &parse_rate_limits(limits).unwrap(),
    ));
    let info = FrameworkInfo { principal: Some("alice".to_owned()), ..Default::default() };
    let mut registry = Registry::default();
    let record = FrameworkRecord { info: Some(info), ..Default::default() };
    registry.frameworks.insert(world.live.id.clone(), Arc::new(record));
    world.fixture.publish(registry);

    let calls = vec![world.expand_ids(REVIVE).into_bytes(); 4];
    let response = post(&world, MediaType::Json, &calls).await;
    assert_eq!(response.headers()["retry-after"], "2");
    let reported = read_outcomes(MediaType::Json, response).await;
    let actual: Vec<_> = reported.iter().map(|outcome| (outcome.index(), outcome.status())).collect();
    assert_eq!(actual, [(2, 429), (3, 429)]);
    assert!(reported[1].reason().contains("qps 0.5"), "{reported:?}");
    tokio::time::advance(Duration::from_secs(4)).await;
    let response = post(&world, MediaType::Json, &calls[2..]).await;
    assert_eq!(response.status(), StatusCode::ACCEPTED);
    let metrics = json(world.fixture.get("/metrics/snapshot").await).await;
    assert_eq!(metrics["frameworks/alice/messages_processed"], 4.0);
    assert_eq!(
        metrics["frameworks/alice/messages_received"], 5.0,
        "calls after the first 429 are not counted"
    );
}
