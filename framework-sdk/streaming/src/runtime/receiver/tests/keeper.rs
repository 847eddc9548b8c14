//! Tests of the replica keeper: handovers, zones and missing directories, mostly while no batch runs.

use tepui_proto::stream_status::WalLocations;
use tokio::time::Instant;

use super::*;
use crate::storage::wal::custody::VacateReason;

async fn drain(fixture: &Fixture, client: &WalClient, agent: &str) {
    let has_left = async || {
        client.custody().record_notice(agent, VacateReason::Drain, Instant::now());
        fixture.endpoints().await.iter().all(|disk| disk.agent != agent)
    };
    wait_until("the handover", has_left).await;
    assert!(fixture.read_wals(agent).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_receivers_hand_over_their_records_and_leave() {
    let run = async |copies: u64, has_endpoint_files| {
        let mut fixture = Fixture::new(&format!("kind = 'http'\ncopies = {copies}"));
        fixture.has_endpoint_files = has_endpoint_files;
        let (client, mut driver) = fixture.start_stalled_driver().await;
        fixture.start("a1");
        fixture.start("a2");

        for (old, new) in [("a1", "a3"), ("a2", "a4")] {
            fixture.send_record(old, 1).await;
            fixture.start(new);
            drain(&fixture, &client, old).await;
        }
        fixture.kill("a1");
        fixture.kill("a2");
        driver.shutdown().await;

        assert_eq!(fixture.run_driver(2, TIMEOUT).await, 2);
        assert_eq!(Vec::from_iter(fixture.output().into_keys()), ["a1-1", "a2-1"]);
    };
    tokio::join!(Box::pin(run(2, false)), Box::pin(run(2, true)), Box::pin(run(1, false)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receiver_accepts_records_again_once_its_notice_has_ended() {
    if !tepui_testkit::require_ci_tier() {
        return;
    }

    let mut fixture = Fixture::new("kind = 'http'");
    fixture.has_endpoint_files = false;
    let (client, mut driver) = fixture.start_stalled_driver().await;
    AGENTS.into_iter().for_each(|agent| fixture.start(agent));
    fixture.send_record("a1", 1).await;
    drain(&fixture, &client, "a1").await;
    driver.shutdown().await;

    fixture.with_driver(fixture.send_record("a1", 2)).await.unwrap();
    assert_eq!(fixture.run_driver(2, TIMEOUT).await, 2);
    assert_eq!(Vec::from_iter(fixture.output().into_keys()), ["a1-1", "a1-2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_span_zones_and_windows_close_without_one_zone() {
    let mut fixture =
        Fixture::new("kind = 'http'\nevent_time = { column = 'n', format = 'unix_ms', max_idle = '0s' }");
    let counted = "[window]\nsize = '10ms'\n[aggregate]\nvalues = [{ function = 'count', as = 'all' }]";
    fixture.job = Job::from_toml_str(&format!("{}\n{counted}", fixture.job.as_toml())).unwrap();
    fixture.has_zones = true;
    let (client, mut driver) = fixture.start_stalled_driver().await;

    // The first WAL starts before there is another zone.
    ["a1", "a2"].into_iter().for_each(|agent| fixture.start(agent));
    fixture.send_record("a1", 1).await;
    ["b3", "b4"].into_iter().for_each(|agent| fixture.start(agent));
    let store = fixture.register.writer(0);
    let is_spread = async || {
        let roster = client.roster().borrow().clone();
        roster.spread.len() == 4 && store.read_note(RECEIVERS_KEY).await.unwrap() == roster.encode()
    };
    wait_until("a replica in the other zone", is_spread).await;
    driver.shutdown().await;

    fixture.send_record("a1", 2).await;
    fixture.send_record("a2", 3).await;
    ["a1", "a2"].into_iter().for_each(|agent| fixture.kill(agent));
    let close_window = async {
        fixture.send_record("b3", 1_000).await;
        wait_until("the window", async || !fixture.output().is_empty()).await;
    };
    fixture.with_driver(close_window).await.unwrap();

    let rows = Vec::from_iter(fixture.output().into_keys());
    assert!(matches!(&rows[..], [row] if row.ends_with("-3")), "{rows:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_directories_are_reported_only_if_they_may_have_held_both_replicas() {
    let mut fixture = Fixture::new("kind = 'http'");
    fixture.has_endpoint_files = false;
    let (client, mut driver) = fixture.start_stalled_driver().await;
    let unmount = |fixture: &mut Fixture, agents: &[&'static str]| {
        for agent in agents {
            fixture.kill(agent);
            let hidden = fixture.dir.path().join(uuid::Uuid::new_v4().to_string());
            std::fs::rename(fixture.wal_dir(agent), hidden).unwrap();
        }
        agents.iter().for_each(|agent| fixture.start(agent));
    };
    ["a1", "a2"].into_iter().for_each(|agent| fixture.start(agent));
    fixture.send_record("a1", 1).await;

    unmount(&mut fixture, &["a1"]);
    let is_restored = async || {
        fixture.read_wals("a1") == fixture.read_wals("a2") && client.roster().borrow().absent.is_empty()
    };
    wait_until("the second replica", is_restored).await;
    let store = fixture.register.writer(0);
    let is_stored =
        async || store.read_note(RECEIVERS_KEY).await.unwrap() == client.roster().borrow().encode();
    wait_until("the stored roster", is_stored).await;
    driver.shutdown().await;

    let ids = Vec::from_iter(fixture.endpoints().await.into_iter().map(|disk| disk.id));
    unmount(&mut fixture, &["a1", "a2"]);
    let is_reported =
        async || fixture.committed().await.warning.is_some_and(|text| ids.iter().all(|id| text.contains(id)));
    fixture.with_driver(wait_until("the warning", is_reported)).await.unwrap();

    fixture.edit("source.retired_agents", ids);
    let (client, _driver) = fixture.start_stalled_driver().await;
    assert_eq!(client.roster().borrow().absent, []);
    assert_eq!(client.endpoints().unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_receiver_holds_a_retirement_only_while_its_disk_may_be_needed() {
    let mut fixture = Fixture::new("kind = 'http'");
    fixture.has_endpoint_files = false;
    let (client, _driver) = fixture.start_stalled_driver().await;
    let is_held = || WalLocations::parse(&client.roster().borrow().encode()).includes("a1");
    ["a1", "a2"].into_iter().for_each(|agent| fixture.start(agent));
    fixture.send_record("a1", 1).await;

    fixture.kill("a1");
    fixture.start("a3");
    wait_until("the release", async || !is_held()).await;
    assert_eq!(fixture.read_wals("a3"), fixture.read_wals("a1"));

    fixture.kill("a2");
    wait_until("the hold", async || is_held()).await;
}
