//! Tests of the list of disks: no acknowledged record is left on a disk that the driver does not read.

use super::*;
use crate::runtime::receiver::list_receivers;
use crate::testing::Minio;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_current_driver_admits_and_admission_outlives_it() {
    let mut fixture = Fixture::new("kind = 'http'\ncopies = 1");
    let address = format!("127.0.0.1:{}", tepui_testkit::reserve_port());
    fixture.has_endpoint_files = false;
    fixture.edit("source.listen", address.as_str());

    // A driver that has published its address is replaced, and keeps running.
    let job = fixture.load_job();
    let stale = fixture.register.writer(fixture.register.next_generation());
    crate::runtime::receiver::load_disks(&job, &stale, 1, &[], Disk::VOLATILE).await.unwrap();
    let Input::Received(_) = &job.source.input else { unreachable!("the job has a receiver source") };
    let client = WalClient::of(&job);
    let rejected = async {
        let is_published =
            async || stale.read_note(RECEIVERS_KEY).await.unwrap() == client.roster().borrow().encode();
        wait_until("the registrar", async || client.roster().borrow().registrar.is_some()).await;
        wait_until("its address", is_published).await;
        fixture.register.next_generation();

        fixture.start("a1");
        let is_announced = async || client.endpoints().unwrap().iter().any(|disk| disk.listens.is_some());
        wait_until("the announcement", is_announced).await;
        fixture.http.post(format!("http://{address}/records")).body("{}").send().await.unwrap()
    };
    let response = tokio::select! {
        result = run_local_registrar(&job, &stale) => panic!("{result:?}"),
        response = rejected => response,
    };
    assert_eq!(response.status(), 503);
    assert!(response.text().await.unwrap().contains("not admitted"));

    fixture.with_driver(fixture.send_record("a1", 1)).await.unwrap();
    fixture.send_record("a1", 2).await;
    assert_eq!(fixture.run_driver(2, TIMEOUT).await, 2);
    assert_eq!(fixture.output().into_keys().collect::<Vec<_>>(), ["a1-1", "a1-2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_checkpoint_in_s3_a_wiped_host_loses_nothing() {
    let Some(server) = tokio::task::block_in_place(|| Minio::start(false)) else { return };
    let mut fixture = Fixture::new("kind = 'http'");
    fixture.job = server.keep(&fixture.job);
    fixture.job.checkpoint.location().run_blocking(JobKey::load_or_create).await.unwrap();
    fixture.start("a1");
    fixture.start("a2");
    fixture.with_driver(fixture.send_record("a1", 1)).await.unwrap();

    fixture.send_record("a1", 2).await;
    fixture.kill("a1");
    std::fs::remove_dir_all(fixture.wal_dir("a1")).unwrap();
    fixture.start("b1");
    fixture.with_driver(fixture.send_record("b1", 3)).await.unwrap();

    assert_eq!(fixture.run_driver(3, TIMEOUT).await, 3);
    assert_eq!(fixture.output().into_keys().collect::<Vec<_>>(), ["a1-1", "a1-2", "b1-3"]);
    assert_eq!(fixture.endpoints().await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wals_follow_a_new_agent_id_and_a_new_directory() {
    let mut fixture = Fixture::new("kind = 'http'\ncopies = 1");
    fixture.start("a1");
    fixture.send_record("a1", 1).await;
    fixture.kill("a1");

    fixture.start("b1");
    fixture.send_record("b1", 2).await;
    fixture.kill("b1");

    fixture.edit("source.wal", fixture.dir.path().join("moved").display().to_string());
    fixture.start("b1");
    let has_moved = async || matches!(&fixture.endpoints().await[..], [only] if only.dir == Some(fixture.wal_dir("moved")));
    wait_until("the new disk to replace the others", has_moved).await;
    assert_eq!(fixture.run_driver(2, TIMEOUT).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_disk_is_not_offered_to_senders_but_is_kept_until_it_is_retired() {
    let mut fixture = Fixture::new("kind = 'http'\ncopies = 1");
    let store = fixture.register.writer(0);
    let live = async || list_receivers(&store.read_note(RECEIVERS_KEY).await.unwrap()).unwrap().len();
    fixture.start("a1");
    fixture.with_driver(wait_until("a live receiver", async || live().await == 1)).await.unwrap();

    // The checkpoint moves out of the directory and into another.
    fixture.kill("a1");
    fixture.has_endpoint_files = false;
    std::fs::remove_dir_all(fixture.job.checkpoint.path.join("receivers")).unwrap();
    fixture.with_driver(wait_until("no live receiver", async || live().await == 0)).await.unwrap();
    fixture.has_endpoint_files = true;
    fixture.with_driver(async {}).await.unwrap();
    assert_eq!(fixture.endpoints().await.len(), 1);

    fixture.edit("source.retired_agents", vec!["a1"]);
    fixture.with_driver(async {}).await.unwrap();
    assert_eq!(fixture.endpoints().await, []);
}

#[tokio::test]
async fn an_unreadable_endpoint_file_is_an_unreachable_disk() {
    let fixture = Fixture::new("kind = 'http'");
    let dir = fixture.job.checkpoint.path.join("receivers");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("torn.json"), "").unwrap();

    let endpoints = fixture.endpoints().await;
    assert!(matches!(&endpoints[..], [only] if only.id == "torn" && only.agent.contains("unreadable")));
}

/// Sets a position that has seen 9 unread bytes of a WAL on no disk.
async fn lose_wal(fixture: &Fixture) {
    fixture.with_driver(async {}).await.unwrap();
    let mut register = serde_json::to_value(fixture.committed().await).unwrap();
    register["committed"]["position"]["1-gone-alone"] =
        serde_json::json!({ "offset": 0, "records": 0, "size": 9, "done": false });
    fixture.register.replace(&register);
}

#[tokio::test(start_paused = true)]
async fn a_loss_stays_in_the_status_and_a_returning_wal_is_still_read() {
    let mut fixture = Fixture::new("kind = 'http'\ncopies = 1");
    lose_wal(&fixture).await;
    fixture.with_driver(sleep(TIMEOUT)).await.unwrap_err();

    let owner = fixture.job.checkpoint.path.join("owner");
    std::fs::write(&owner, "another").unwrap();
    fixture.with_driver(sleep(TIMEOUT)).await.unwrap_err();
    let error = fixture.committed().await.trouble.unwrap();
    assert!(error.contains("no longer on any disk") && error.contains("`another`"), "{error}");

    std::fs::remove_file(owner).unwrap();
    fixture.edit("source.on_gap", "skip");
    let has_resumed = async || fixture.committed().await.trouble.is_none();
    fixture.with_driver(wait_until("a commit", has_resumed)).await.unwrap();

    tokio::time::resume();
    let block = crate::storage::wal::block::encode(None, b"{}").unwrap().0;
    std::fs::create_dir_all(fixture.wal_dir("a1")).unwrap();
    std::fs::write(fixture.wal_dir("a1").join("1-gone-alone.log"), block).unwrap();
    fixture.start("a1");
    wait_for_address(&fixture.job).await;
    assert_eq!(fixture.run_driver(1, TIMEOUT).await, 1);
}
