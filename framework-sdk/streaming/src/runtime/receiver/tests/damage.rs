//! Tests of corrupt, truncated and removed WAL files: the result is a repair or a stop, never a wrong record.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::*;
use crate::storage::Disk;
use crate::storage::probe::{Point, Stopped};
use crate::storage::wal::block::encode;
use crate::storage::wal::store::WalStore;

const DISKS: [&str; 2] = ["a1", "a2"];
const REQUESTS: u64 = 4;

/// Writes both replicas of a WAL whose sender has the same number.
fn write_wal(fixture: &Fixture, index: u64) -> [PathBuf; 2] {
    let blocks = (1..=REQUESTS).flat_map(|number| {
        // Some WALs span several entries of the index.
        let padding = " ".repeat(if index.is_multiple_of(4) { 5_000 } else { 0 });
        let record = format!("{{\"sender\":\"s{index}\",{padding}\"n\":{number}}}");
        encode(Some((format!("s{index}"), number)), record.as_bytes()).unwrap().0
    });
    let blocks = Vec::from_iter(blocks);

    DISKS.map(|agent| {
        fs::create_dir_all(fixture.wal_dir(agent)).unwrap();
        let path = fixture.wal_dir(agent).join(format!("{index}-x-y.log"));
        fs::write(&path, &blocks).unwrap();
        path
    })
}

fn flip_bit(path: &Path, at: usize, bit: u32) {
    let byte = fs::read(path).unwrap()[at] ^ (1 << bit);
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[byte], at as u64).unwrap();
}

fn flip_record(path: &Path, number: u64) {
    let text = format!("\"n\":{number}}}");
    flip_bit(path, memchr::memmem::find(&fs::read(path).unwrap(), text.as_bytes()).unwrap() + 4, 2);
}

fn damage(path: &Path, rng: &mut StdRng) {
    let at = rng.random_range(0..fs::metadata(path).unwrap().len());
    match rng.random_range(0..4) {
        0 => fs::remove_file(path).unwrap(),
        1 => fs::File::options().write(true).open(path).unwrap().set_len(at).unwrap(),
        _ => flip_bit(path, at as usize, rng.random_range(0..8)),
    }
}

async fn start_both(fixture: &mut Fixture) {
    DISKS.into_iter().for_each(|agent| fixture.start(agent));
    wait_until("both receivers", async || listen_addresses(&fixture.job).len() == 2).await;
}

async fn assert_exact(fixture: &Fixture, wals: u64) {
    assert_eq!(fixture.run_driver(wals * REQUESTS, TIMEOUT).await, wals * REQUESTS);
    let sent =
        (0..wals).flat_map(|index| (1..=REQUESTS).map(move |number| (format!("s{index}-{number}"), 1)));
    assert_eq!(fixture.output(), BTreeMap::from_iter(sent));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_sweep_wals() {
    const WALS: u64 = 40;
    for seed in 0..tepui_testkit::scale(1, 20) {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut fixture = Fixture::new("kind = 'http'");
        let wals = Vec::from_iter((0..WALS).map(|index| write_wal(&fixture, index)));
        let intact = fixture.read_wals("a1");

        // Damage at rest is repaired without a batch.
        let id = fixture.wal_dir("a1").join("id");
        fs::write(&id, "0123456789ab").unwrap();
        damage(&id, &mut rng);
        for replicas in &wals {
            damage(&replicas[rng.random_range(0..2)], &mut rng);
        }
        start_both(&mut fixture).await;
        let (_, mut driver) = fixture.start_stalled_driver().await;
        wait_until("the repairs", async || DISKS.iter().all(|agent| fixture.read_wals(agent) == intact))
            .await;
        driver.shutdown().await;

        // Damage under running receivers does not reach the output.
        for replicas in &wals {
            damage(&replicas[rng.random_range(0..2)], &mut rng);
        }
        assert_exact(&fixture, WALS).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_are_corrupt_in_different_blocks_lose_nothing() {
    let mut fixture = Fixture::new("kind = 'http'");
    let [first, second] = write_wal(&fixture, 0);
    start_both(&mut fixture).await;

    flip_record(&first, 2);
    flip_record(&second, 3);
    assert_exact(&fixture, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wal_that_ended_at_a_truncated_replica_resumes_when_the_other_returns() {
    let mut fixture = Fixture::new("kind = 'http'");
    let [first, _] = write_wal(&fixture, 0);
    let blocks = fs::read(&first).unwrap();
    fs::write(&first, &blocks[..blocks.len() / 2 + 100]).unwrap();

    fixture.start("a1");
    fixture.start("a3");
    fixture.with_driver(wait_until("its deletion", async || !first.exists())).await.unwrap();
    fixture.start("a2");
    assert_exact(&fixture, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_that_is_corrupt_on_both_disks_stops_the_job_and_only_it_is_skipped() {
    if !tepui_testkit::require_ci_tier() {
        return;
    }

    let mut fixture = Fixture::new("kind = 'http'");
    write_wal(&fixture, 0).iter().for_each(|path| flip_record(path, 2));
    start_both(&mut fixture).await;
    let error = fixture.with_driver(sleep(TIMEOUT)).await.unwrap_err().to_string();
    assert!(error.contains("of WAL 0-x-y were acknowledged"), "{error}");

    fixture.edit("source.on_gap", "skip");
    assert_eq!(fixture.run_driver(3, TIMEOUT).await, 3);
    assert_eq!(Vec::from_iter(fixture.output().into_keys()), ["s0-1", "s0-3", "s0-4"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_wal_that_is_truncated_on_both_disks_while_no_receiver_runs_stops_the_job() {
    if !tepui_testkit::require_ci_tier() {
        return;
    }

    let mut fixture = Fixture::new("kind = 'http'");
    let block = encode(None, b"{\"sender\":\"s\",\"n\":1}").unwrap().0;
    for dir in DISKS.map(|agent| fixture.wal_dir(agent)) {
        let store = WalStore::open(&dir, Disk::VOLATILE).unwrap().unwrap();
        store.append("0-x-y", 0, &block.repeat(2)).unwrap();
        fs::write(dir.join("0-x-y.log"), &block).unwrap();
    }

    start_both(&mut fixture).await;
    let error = fixture.with_driver(sleep(TIMEOUT)).await.unwrap_err().to_string();
    assert!(error.contains("of WAL 0-x-y were acknowledged"), "{error}");
}

/// Corrupts these replicas once the first batch is planned.
struct DamageAfterPlan([PathBuf; 2]);

impl Probe for DamageAfterPlan {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        if point == Point::Planned && batch == 1 {
            self.0.iter().for_each(|path| flip_record(path, 2));
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_records_that_are_skipped_raise_a_problem() {
    if !tepui_testkit::require_ci_tier() {
        return;
    }

    let mut fixture = Fixture::new("kind = 'http'\non_gap = 'skip'");
    let probe = DamageAfterPlan(write_wal(&fixture, 0));
    start_both(&mut fixture).await;

    let reported = wait_until("the problem", async || {
        let register = fixture.register.writer(0).get().await.unwrap().unwrap();
        String::from_utf8_lossy(&register.value).contains("of a planned batch")
    });
    fixture.with_probed_driver(probe, reported).await.unwrap();
}
