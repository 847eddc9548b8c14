//! Tests of the `/tepui/v1/masters` stream and the `Tepui-Masters` header.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use hyper::Method;
use tepui_proto::MediaType;
use tepui_proto::recordio::Decoder;
use tepui_proto::tepui::masters::News;
use tepui_proto::wire;

use super::fixture::Fixture;
use crate::runtime::background::announcer::EncodedLeaderUpdate;

const PATH: &str = "/tepui/v1/masters";
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn leader_update(epoch: u64) -> News {
    News {
        leader: Some("a:1".to_owned()),
        serving: Some(true),
        epoch: Some(epoch),
        masters: vec!["a:1".to_owned(), "b:2".to_owned()],
        ..News::default()
    }
}

fn publish(fixture: &Fixture, update: News) {
    fixture.masters.send_replace(Arc::new(EncodedLeaderUpdate::new(update)));
}

#[tokio::test]
async fn the_stream_sends_the_current_state_then_changes_in_either_encoding() {
    for media in [MediaType::Json, MediaType::Protobuf] {
        let fixture = Fixture::standby(None);
        let response = fixture.send(Method::GET, PATH, &[("accept", media.as_str())], "").await;
        assert_eq!(response.headers()["content-type"], media.as_str());
        let mut body = response.into_body().into_data_stream();
        let mut decoder = Decoder::new(1 << 20);
        let leaderless = News { serving: Some(false), ..News::default() };
        for expected in [leaderless, leader_update(3), leader_update(4)] {
            let chunk = tokio::time::timeout(TEST_TIMEOUT, body.next()).await.unwrap().unwrap().unwrap();
            decoder.push(&chunk);
            let record = decoder.next_record().unwrap().unwrap();
            assert_eq!(wire::decode::<News>(media, &record).unwrap(), expected);
            publish(&fixture, leader_update(expected.epoch.map_or(3, |epoch| epoch + 1)));
        }
        fixture.stop.cancel();
        assert!(body.next().await.is_none(), "shutdown ends the stream");
    }
}

#[tokio::test]
async fn subscribers_are_limited_and_must_use_get() {
    let fixture = Fixture::standby(None);
    let first = fixture.get(PATH).await;
    let second = fixture.get(PATH).await;
    assert_eq!((first.status(), second.status()), (200.try_into().unwrap(), 200.try_into().unwrap()));
    assert_eq!(fixture.get(PATH).await.status(), 503);
    drop(first);
    assert_eq!(fixture.get(PATH).await.status(), 200);
    assert_eq!(fixture.post_json(PATH, "{}").await.status(), 405);
}

#[tokio::test]
async fn a_leading_master_names_all_masters_in_a_header() {
    let fixture = Fixture::standby(None);
    assert!(fixture.get("/redirect").await.headers().get("tepui-masters").is_none());
    publish(&fixture, leader_update(3));
    assert_eq!(fixture.get("/redirect").await.headers()["tepui-masters"], "a:1,b:2");
    assert!(fixture.get("/health").await.headers().get("tepui-masters").is_none());
}
