//! Tests of the journal: crashes, corruption, reads, its format, and what a release without it finds.

use std::fs;
use std::path::Path;

use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tepui_testkit::scale;

use super::crash::{CrashingDisk, LogModel, WriteLoss, recover_model};
use super::{assert_rejected, entry, is_intact_or_rejected, open_at, read_all, vote};
use crate::codec::{LogIdRecord, VoteRecord};
use crate::history::boundaries::TermBoundaries;
use crate::history::serials::SerialVector;
use crate::log::LogStore;
use crate::log::disk::{Commit, LogChange, LogDisk, LogTail};
use crate::log::faults::FaultInjector;
use crate::log::guard::GuardFile;
use crate::log::journal::{Journal, PAGE_BYTES, encode, read_commits};
use crate::log::journaled_disk::{JOURNAL_PAGES, JournaledDisk};
use crate::log::open::{GUARD_FILE, JOURNAL_FILE, LOG_FILE, check_guard};
use crate::log::redb_disk::RedbDisk;
use crate::types::{Command, RaftEntry, log_id};

/// Commits a vote, and then each entry on its own.
async fn write_log(dir: &Path, entries: u64) -> LogStore {
    let mut log = open_at(dir).unwrap();
    log.allow_journal();
    log.save_vote(&vote(1)).await.unwrap();
    for index in 0..entries {
        log.blocking_append([entry(1, index)]).await.unwrap();
    }
    log
}

/// Returns the directory as a kill would leave it.
fn copy_dir(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for file in fs::read_dir(dir).unwrap() {
        let name = file.unwrap().file_name();
        fs::copy(dir.join(&name), copy.path().join(&name)).unwrap();
    }
    copy
}

/// Checks a copy of the directory as releases before 0.4.0 do.
fn opens_without_journal(dir: &Path) -> bool {
    let copy = copy_dir(dir);
    let recovered = RedbDisk::open(&copy.path().join(LOG_FILE)).unwrap().recover(0).unwrap();
    check_guard(recovered.tail, GuardFile::read(&copy.path().join(GUARD_FILE)).unwrap()).is_ok()
}

fn commit_of(serial: u64, command: Vec<u8>) -> Commit {
    let payload = EntryPayload::Normal(Command { term: 1, bytes: command.into() });
    let entry = RaftEntry { log_id: log_id(1, 1, serial), payload };
    let tail = LogTail { serial, last: Some(entry.log_id.into()) };
    Commit { changes: vec![LogChange::Append(vec![entry])], tail }
}

/// Commits until one of the two files fails. Returns the acknowledged log, and the log with the interrupted commit.
fn commit_until_failure(disk: &JournaledDisk, rng: &mut StdRng) -> [LogModel; 2] {
    let mut model = LogModel::default();
    loop {
        let (commit, after) = model.next_commit(rng);
        if disk.commit(&commit).is_err() {
            assert!(disk.commit(&commit).is_err(), "written after an error");
            return [model, after];
        }

        model = after;
        for (index, entry) in &model.entries {
            assert_eq!(disk.read(*index..u64::MAX, 1).unwrap(), std::slice::from_ref(entry));
        }
    }
}

#[test]
fn a_power_cut_keeps_acknowledged_commits_and_splits_none() {
    const PAGES: usize = 6;
    let mut replays = 0;
    for seed in 0..scale(40, 1000) {
        let mut rng = StdRng::seed_from_u64(seed);
        let database_file = CrashingDisk::new(Vec::new(), u64::MAX);
        let journal_file = CrashingDisk::new(Vec::new(), u64::MAX);
        let dir = tempfile::tempdir().unwrap();
        let guard_path = dir.path().join(GUARD_FILE);
        let disk = JournaledDisk::new(
            RedbDisk::open_backend(database_file.clone()).unwrap(),
            GuardFile::open(&guard_path, LogTail::default()).unwrap(),
            dir.path().join(JOURNAL_FILE),
            FaultInjector::default(),
        );
        disk.set_journal(Journal::format(journal_file.clone(), PAGES).unwrap());

        database_file.0.lock().unwrap().operations_left = rng.random_range(0..100);
        journal_file.0.lock().unwrap().operations_left = rng.random_range(0..40);
        let allowed = commit_until_failure(&disk, &mut rng);
        assert_eq!(GuardFile::read(&guard_path).unwrap().unwrap().serial, allowed[0].serial);

        for loss in [WriteLoss::All, WriteLoss::Some, WriteLoss::Torn] {
            let journal = journal_file.0.lock().unwrap().crash(loss, &mut rng);
            let database = database_file.0.lock().unwrap().crash(loss, &mut rng);
            let database = RedbDisk::open_backend(CrashingDisk::new(database, u64::MAX)).unwrap();
            let commits = read_commits(&journal, recover_model(&database).serial).unwrap();
            if let Some(commit) = Commit::merge(commits) {
                database.commit(&commit).unwrap();
                replays += 1;
            }

            let recovered = recover_model(&database);
            assert!(allowed.contains(&recovered), "seed {seed}, {loss:?}");
            assert!(read_commits(&journal, recovered.serial).unwrap().is_empty(), "replayed twice");
        }
    }
    assert!(replays > 20, "only {replays} crashes left commits in the journal");
}

#[tokio::test]
async fn a_journal_that_has_wrapped_around_is_replayed() {
    let entries = JOURNAL_PAGES as u64 + 5;
    let dir = tempfile::tempdir().unwrap();
    let log = write_log(dir.path(), entries).await;
    let killed = copy_dir(dir.path());
    log.close().await;

    assert!(!opens_without_journal(killed.path()));
    assert!(is_intact_or_rejected(killed.path(), entries, "after a kill").await);
    assert!(opens_without_journal(killed.path()));
}

#[tokio::test]
async fn a_read_spans_the_database_the_journal_and_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    write_log(dir.path(), 3).await.close().await;
    let mut log = open_at(dir.path()).unwrap();
    log.allow_journal();
    log.blocking_append((3..9).map(|index| entry(1, index))).await.unwrap();

    log.save_committed(Some(log_id(1, 1, 5))).await.unwrap();
    log.memory().trim(0);
    log.memory().trim(0);
    assert_eq!(log.memory().first_cached(), 6);

    assert_eq!(read_all(&mut log).await, Vec::from_iter((0..9).map(|index| entry(1, index))));
}

/// A close does not sync the removal, so a power cut can undo it.
#[tokio::test]
async fn a_removed_journal_that_reappears_restores_no_truncated_entry() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(JOURNAL_FILE);
    let mut log = write_log(dir.path(), 3).await;
    let journal = fs::read(&path).unwrap();
    log.truncate_after(Some(log_id(1, 1, 0))).await.unwrap();
    log.close().await;

    fs::write(&path, journal).unwrap();
    assert_eq!(read_all(&mut open_at(dir.path()).unwrap()).await, [entry(1, 0)]);
    assert!(!path.exists());
}

#[tokio::test]
async fn a_journal_that_lost_acknowledged_commits_is_rejected_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let log = write_log(dir.path(), 2).await;
    let killed = copy_dir(dir.path());
    log.close().await;

    let path = killed.path().join(JOURNAL_FILE);
    let intact = fs::read(&path).unwrap();
    for start in [0, PAGE_BYTES, 2 * PAGE_BYTES] {
        let mut flipped = intact.clone();
        flipped[start + 12] ^= 1;
        for bytes in [flipped.as_slice(), &intact[..start]] {
            fs::write(&path, bytes).unwrap();
            assert!(assert_rejected(killed.path(), LOG_FILE).contains(JOURNAL_FILE));
            assert!(fs::read(&path).unwrap() == bytes);
        }
    }
    fs::remove_file(&path).unwrap();
    assert_rejected(killed.path(), LOG_FILE);

    fs::write(&path, intact).unwrap();
    assert!(is_intact_or_rejected(killed.path(), 2, "with the restored journal").await);
}

#[tokio::test]
async fn the_database_is_complete_before_the_journal_is_allowed_and_after_a_close() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open_at(dir.path()).unwrap();
    log.blocking_append([entry(1, 0)]).await.unwrap();
    assert!(opens_without_journal(dir.path()));

    let database = fs::read(dir.path().join(LOG_FILE)).unwrap();
    log.allow_journal();
    log.blocking_append([entry(1, 1)]).await.unwrap();
    assert!(fs::read(dir.path().join(LOG_FILE)).unwrap() == database);

    log.close().await;
    assert!(opens_without_journal(dir.path()));
    assert!(!dir.path().join(JOURNAL_FILE).exists());
}

#[tokio::test]
async fn commits_bypass_a_journal_that_cannot_be_created() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open_at(dir.path()).unwrap();
    fs::create_dir(dir.path().join(JOURNAL_FILE)).unwrap();
    log.allow_journal();
    log.blocking_append([entry(1, 0)]).await.unwrap();

    fs::remove_dir(dir.path().join(JOURNAL_FILE)).unwrap();
    assert!(opens_without_journal(dir.path()));
}

#[test]
fn no_flipped_bit_changes_a_commit() {
    let intact = encode(&commit_of(7, vec![9; PAGE_BYTES])).unwrap();
    assert_eq!(read_commits(&intact, 6).unwrap().len(), 1);
    for byte in 0..PAGE_BYTES + 100 {
        let mut flipped = intact.clone();
        flipped[byte] ^= 1 << (byte % 8);
        for commit in read_commits(&flipped, 6).unwrap() {
            assert!(encode(&commit).unwrap() == intact, "byte {byte}");
        }
    }
}

#[test]
fn an_outdated_command_that_looks_like_a_record_is_not_replayed() {
    let imitation = encode(&commit_of(9, Vec::new())).unwrap();
    for padding in PAGE_BYTES - 64..PAGE_BYTES {
        let command = [vec![0; padding], imitation.clone()].concat();
        let mut journal = encode(&commit_of(1, command)).unwrap();
        journal[..PAGE_BYTES].copy_from_slice(&encode(&commit_of(8, Vec::new())).unwrap());
        assert_eq!(read_commits(&journal, 7).unwrap().len(), 1);
    }
}

#[test]
fn a_merged_commit_has_the_latest_commit_index() {
    let commits = [1, 2].map(|serial| {
        let mut commit = commit_of(serial, Vec::new());
        commit.changes.extend(commit.tail.last.map(LogChange::Committed));
        commit
    });
    let merged = Commit::merge(commits.to_vec()).unwrap();
    assert_eq!(merged.tail, commits[1].tail);
    assert!(matches!(merged.changes[..], [_, _, LogChange::Committed(LogIdRecord { index: 2, .. })]));
}

#[test]
fn a_journal_of_version_1_is_read() {
    let mut page: Vec<u8> = vec![
        1, 38, 0, 0, 0, 1, 103, 233, 139, 244, 7, 1, 1, 1, 7, 1, 2, 3, 1, 1, 1, 1, 6, 1, 0, 1, 0, 1, 7, 13,
        1, 53, 71, 248, 68, 1, 1, 7, 1, 1, 97, 98, 99,
    ];
    page.resize(PAGE_BYTES, 0);

    let mut commit = commit_of(7, b"abc".to_vec());
    commit.changes.extend([
        LogChange::Vote(VoteRecord { term: 2, node: 3, committed: true }),
        LogChange::Committed(LogIdRecord { term: 1, node: 1, index: 6 }),
        LogChange::PeerSerials(SerialVector::default()),
        LogChange::TermBoundaries(TermBoundaries::default()),
    ]);
    assert_eq!(encode(&commit).unwrap(), page);
    assert_eq!(encode(&read_commits(&page, 6).unwrap()[0]).unwrap(), page);
}
