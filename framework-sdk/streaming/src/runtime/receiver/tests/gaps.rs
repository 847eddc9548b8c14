//! Tests of gaps in the numbers of senders: skipping a gap drops no request that a WAL holds.

use super::*;
use crate::storage::wal::block::encode;

/// Starts a receiver on WALs with requests such as `b3`, which has the sender `b` and the number 3.
async fn start_with_wals(on_gap: &str, wals: &[&str]) -> Fixture {
    let mut fixture = Fixture::new(&format!("kind = 'http'\ncopies = 1\non_gap = '{on_gap}'"));
    let dir = fixture.wal_dir("a1");
    std::fs::create_dir_all(&dir).unwrap();

    for (index, requests) in wals.iter().enumerate() {
        let blocks = requests.split(' ').flat_map(|request| {
            let (sender, number) = request.split_at(1);
            let record = format!("{{\"sender\":\"{sender}\",\"n\":{number}}}");
            encode(Some((sender.to_owned(), number.parse().unwrap())), record.as_bytes()).unwrap().0
        });
        std::fs::write(dir.join(format!("{index}-disk-alone.log")), Vec::from_iter(blocks)).unwrap();
    }

    fixture.start("a1");
    wait_for_address(&fixture.job).await;
    fixture
}

/// Runs the job until it has deleted its WALs, and returns the requests in its output.
async fn process(on_gap: &str, wals: &[&str]) -> Result<String, EngineError> {
    let fixture = start_with_wals(on_gap, wals).await;
    let is_deleted = |index| !fixture.wal_dir("a1").join(format!("{index}-disk-alone.log")).exists();
    let is_done = async || (0..wals.len()).all(is_deleted) && fixture.committed().await.published;
    fixture.with_driver(wait_until("the end of the WALs", is_done)).await?;

    let output = fixture.output();
    assert!(output.values().all(|count| *count == 1), "{output:?}");
    Ok(Vec::from_iter(output.into_keys()).join(" ").replace('-', ""))
}

#[tokio::test]
async fn a_skip_keeps_the_requests_behind_the_gap_of_another_sender() {
    let output = process("skip", &["a1 b1 b5", "a3 b3 b4"]).await;
    assert_eq!(output.unwrap(), "a1 a3 b1 b3 b4 b5");
}

#[tokio::test]
async fn a_new_sender_starts_at_its_lowest_number_in_any_wal() {
    let output = process("fail", &["a8", "b1 b3", "a7 b2"]).await;
    assert_eq!(output.unwrap(), "a7 a8 b1 b2 b3");
}

#[tokio::test]
async fn a_loss_names_only_the_requests_that_no_wal_holds() {
    let error = process("fail", &["a1 b1 a3", "b6", "b4 a2 b5"]).await.unwrap_err().to_string();
    assert!(error.contains("requests 2 to 3 of sender b"), "{error}");
}

#[tokio::test]
async fn the_reordered_requests_of_a_new_sender_stop_the_job() {
    let error = process("fail", &["a2 a1"]).await.unwrap_err().to_string();
    assert!(error.contains("requests 1 to 1 of sender a"), "{error}");
}
