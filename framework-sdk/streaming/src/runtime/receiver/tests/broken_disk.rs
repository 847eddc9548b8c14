//! Tests of a receiver whose disk hangs while its process responds.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_disk_holds_up_neither_senders_nor_scans_and_is_used_again_later() {
    let mut fixture = Fixture::new("kind = 'http'\nnumbered = true");
    ["a1", "a2"].into_iter().for_each(|agent| fixture.start(agent));
    fixture.send_record("a1", 0).await;
    fixture.send_record("a2", 1).await;
    fixture.start("a3");
    fixture.send_record("a3", 2).await;

    // Closing this WAL blocks until the pipe has a reader, and all later writes to the disk wait for that.
    let hung = fixture.endpoints().await.into_iter().find(|disk| disk.agent == "a1").unwrap();
    let log = fixture.read_wals("a1").pop_first().unwrap().0.replace(".log", "");
    let pipe = fixture.wal_dir("a1").join(format!("{log}.closed"));
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();

    let client = WalClient::of(&fixture.load_job());
    let url = format!("http://{}/health", hung.listens.as_ref().unwrap());
    let is_refusing =
        async || fixture.http.get(&url).send().await.is_ok_and(|response| response.status() == 503);
    let has_processed = async |records| fixture.committed().await.totals.records >= records;

    let scenario = async {
        assert!(client.close(&hung, &log).await.is_err());
        wait_until("the refusal", is_refusing).await;
        wait_until("a read", async || client.read(&hung, &log, 0, 1).await.is_ok()).await;

        fixture.send_record("a2", 3).await;
        wait_until("the records", async || has_processed(4).await).await;
        wait_until("the warning", async || {
            let stored = fixture.register.writer(0).read_note(RECEIVERS_KEY).await.unwrap();
            String::from_utf8_lossy(&stored).contains("127.0.0.1 (agent a1) has a WAL disk that hangs")
                && crate::storage::wal::roster::list_receivers(&stored).unwrap().len() == 2
        })
        .await;

        let _reader = std::fs::File::open(&pipe).unwrap();
        crate::storage::remove_if_present(&pipe).unwrap();
        fixture.send_record("a1", 4).await;
    };
    fixture.with_driver(Box::pin(scenario)).await.unwrap();

    assert_eq!(fixture.run_driver(5, TIMEOUT).await, 5);
    assert_eq!(Vec::from_iter(fixture.output().into_values()), [1; 5]);
}
