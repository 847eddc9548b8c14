//! Tests of scheduled backups, of what a backup says about itself, and of damaged ones.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tepui_proto::artifact::ArtifactId;
use tepui_raft_store::{NewCluster, Peer};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::AuthorityRecord;

use super::archive::ArchiveWriter;
use super::schedule::find_delay;
use super::series::{BackupId, BackupSeries};
use super::{Coverage, StoredFile};
use crate::config::backup::{BackupContent, BackupDirectory};
use crate::offline::{BackupReport, verify_backup};

/// Returns a bare snapshot, and an archive of it with a file and a warning.
async fn create_backups(dir: &Path) -> [Vec<u8>; 2] {
    let me = Peer { peer_addr: "a:1".to_owned(), api_addr: "a:2".to_owned() };
    let cluster = NewCluster { cluster_id: "c".to_owned(), node_id: 1, me, after: None, term: 0 };
    let write_state = |out: &mut dyn Write| Registry::default().write_snapshot(out);
    tepui_raft_store::bootstrap_from_state(&dir.join("raft"), cluster, write_state).await.unwrap();
    let snapshot = find_snapshot(&dir.join("raft")).unwrap();

    let files = [StoredFile::Artifact(ArtifactId::from_content(b"content"))];
    fs::write(dir.join("artifact"), "content").unwrap();
    let mut archive = Vec::new();
    let mut writer = ArchiveWriter::new(&mut archive, &files, vec!["a warning ".repeat(30)]).unwrap();
    writer.append_snapshot(snapshot.len() as u64, &mut snapshot.as_slice()).unwrap();
    writer.append_file(&files[0], &dir.join("artifact")).unwrap();
    writer.finish().unwrap();
    [snapshot, archive]
}

fn find_snapshot(path: &Path) -> Option<Vec<u8>> {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.find_map(|entry| find_snapshot(&entry.unwrap().path())),
        Err(_) => verify_backup(path).ok().map(|_| fs::read(path).unwrap()),
    }
}

fn to_content(bytes: &[u8]) -> BackupContent {
    let bytes = bytes.to_vec();
    Box::new(move |out| out.write_all(&bytes))
}

#[tokio::test]
async fn damage_sweep_of_a_backup_fails_its_verification_or_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let verify = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        verify_backup(&path).map(|report| BackupReport { bytes: 0, sha256: String::new(), ..report })
    };

    for intact in create_backups(dir.path()).await {
        let expected = verify(&intact).unwrap();
        for seed in 0..tepui_testkit::scale(200, 20_000) {
            let mut random = StdRng::seed_from_u64(seed);
            let mut damaged = intact.clone();
            let offset = random.random_range(0..damaged.len());
            match seed % 4 {
                0 => damaged.truncate(offset),
                _ => damaged[offset] ^= 1_u8 << random.random_range(0..8_u8),
            }

            match verify(&damaged) {
                // The padding of a tar file has no checksum.
                Ok(report) => assert_eq!(report, expected, "seed {seed}"),
                Err(error) => {
                    assert!(error.to_string().contains(path.to_str().unwrap()), "seed {seed}: {error}")
                }
            }
        }
    }
}

#[tokio::test]
async fn only_verified_backups_displace_older_ones_of_their_cluster_whatever_the_clock_says() {
    let dir = tempfile::tempdir().unwrap();
    let [_, archive] = create_backups(dir.path()).await;
    let root = dir.path().join("backups");
    let series =
        BackupSeries { target: Arc::new(BackupDirectory(root.clone())), cluster_id: "a-1".to_owned() };
    let former = BackupSeries { cluster_id: "b-1".to_owned(), ..series.clone() };
    let id = |index| BackupId { index, unix_seconds: 1_800_000_000 - index, omits_files: index >= 20 };

    former.add(id(1), to_content(&archive)).unwrap();
    fs::write(root.join(format!("{}.partial", series.format_name(id(2)))), "torn").unwrap();
    assert!(series.verify_newest().unwrap().is_none());

    for index in 8..=11 {
        series.prune(&series.add(id(index), to_content(&archive)).unwrap(), 2).unwrap();
    }
    series.add(id(12), to_content(&archive[..2000])).unwrap_err();
    series.add(id(13), Box::new(|_| Err(std::io::Error::other("full")))).unwrap_err();

    let mut names = series.target.list().unwrap();
    names.sort();
    assert_eq!(names, [series.format_name(id(11)), series.format_name(id(10)), former.format_name(id(1))]);
    assert_eq!(names[0], "tepui-20270115T075949Z-11-a-1.backup");
    assert_eq!(series.verify_newest().unwrap().unwrap().id, id(11));

    for index in [20, 21] {
        series.prune(&series.add(id(index), to_content(&archive)).unwrap(), 1).unwrap();
    }
    assert_eq!([10, 11, 20, 21].map(|index| series.contains(id(index)).unwrap()), [false, true, false, true]);
}

#[tokio::test]
async fn a_new_ca_outdates_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let [_, archive] = create_backups(dir.path()).await;
    let target = Arc::new(BackupDirectory(dir.path().join("backups")));
    let series = BackupSeries { target, cluster_id: "c".to_owned() };
    let id = BackupId { index: 1, unix_seconds: 1, omits_files: false };
    let backup = series.add(id, to_content(&archive)).unwrap();

    let mut registry = Registry::default();
    assert!(!backup.has_outdated_keys(&registry));
    Arc::make_mut(&mut registry.security.settings).authorities.push(AuthorityRecord::default());
    assert!(backup.has_outdated_keys(&registry));
}

#[test]
fn a_new_leader_waits_for_the_rest_of_the_interval_unless_a_clock_is_wrong() {
    let newest = Some(BackupId { index: 1, unix_seconds: 100, omits_files: false });
    let delays =
        [99, 100, 140, 170].map(|now| find_delay(newest, Duration::from_secs(60), now * 1000).as_secs());
    assert_eq!(delays, [0, 60, 20, 0]);
}

#[test]
fn a_backup_warns_of_each_stream_that_may_not_resume() {
    for (checkpoint, waiting, warning) in [
        ("cluster://a", json!(null), None),
        ("cluster://a", json!({ "rows": 1, "is_copied": true }), None),
        ("cluster://a", json!({ "rows": 1 }), Some("waiting rows")),
        ("s3://bucket", json!(null), Some("`checkpoint.path`")),
    ] {
        let paths = json!({ "checkpoint.path": checkpoint, "sink.path": "/out" });
        let register = json!({ "finished": false, "source_kind": "receivers", "paths": paths, "waiting_output": waiting });
        let mut coverage = Coverage::default();
        coverage.add_stream("a", serde_json::from_value(register.clone()).unwrap(), true);

        assert_eq!(coverage.warnings.is_empty(), warning.is_none(), "{register}");
        assert!(coverage.warnings.concat().contains(warning.unwrap_or_default()), "{register}");
        assert_eq!(coverage.not_covered.len(), 2);
    }
}
