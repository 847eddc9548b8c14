//! A backlog in the WALs of several receivers.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn windows_close_while_the_job_catches_up_and_no_record_is_late() {
    let mut fixture = Fixture::new(
        "kind = 'http'\nnumbered = true\nevent_time = { column = 'n', format = 'unix_ms', max_idle = '0s' }",
    );
    let counted = "[window]\nsize = '10ms'\n[aggregate]\nvalues = [{ function = 'count', as = 'all' }]";
    fixture.job = Job::from_toml_str(&format!("{}\n{counted}", fixture.job.as_toml())).unwrap();
    fixture.edit("batch.max_records", 4);
    AGENTS.into_iter().for_each(|agent| fixture.start(agent));
    for n in 0..24 {
        for agent in AGENTS {
            fixture.send_record(agent, 10 * n).await;
        }
    }

    assert_eq!(fixture.run_driver(72, TIMEOUT).await, 72);
    assert_eq!(fixture.committed().await.totals.dropped_late, 0);
    let rows = fixture.output();
    assert!(rows.len() == 23 && rows.keys().all(|row| row.ends_with("-3")), "{rows:?}");

    // One after the other, the last WAL would begin in batch 13.
    let files = published_files(&fixture.job.sink.path).unwrap();
    let batches =
        files.iter().filter_map(|file| file.parent()?.to_str()?.rsplit_once('=')?.1.parse::<u64>().ok());
    assert!(batches.min().unwrap() < 10, "{files:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_numbered_sender_that_lags_is_not_late() {
    let source =
        "kind = 'http'\nnumbered = true\nevent_time = { column = 'n', format = 'unix_ms', max_idle = '1h' }";
    let mut fixture = Fixture::new(source);
    let counted = "[window]\nsize = '10ms'\n[aggregate]\nvalues = [{ function = 'count', as = 'all' }]";
    fixture.job = Job::from_toml_str(&format!("{}\n{counted}", fixture.job.as_toml())).unwrap();
    ["a1", "a2"].into_iter().for_each(|agent| fixture.start(agent));

    for round in 1..=3 {
        fixture.send_numbered("a1", "on-time", round, 60_000 + round).await;
        fixture.send_numbered("a1", "behind", round, round).await;
        assert_eq!(fixture.run_driver(2 * round, TIMEOUT).await, 2 * round);
    }
    assert_eq!(fixture.committed().await.totals.dropped_late, 0);

    let stored = fixture.register.writer(0).get().await.unwrap().unwrap();
    let stored: serde_json::Value = serde_json::from_slice(&stored.value).unwrap();
    assert_eq!(stored["watermark"]["producers"]["behind"]["time"]["confirmed_ms"], 3, "{stored}");
}
