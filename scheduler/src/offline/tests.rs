//! Tests of the stored state of earlier builds that no interface shows.

use flate2::read::GzDecoder;

use super::*;

/// A secure master after a restore, and its backup. One agent has returned with a newer volume, and another was pruned.
const RESTORED_MASTER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/feature-level-11/restored-master.tar.gz");
/// A master that was killed under a stream. Only its journal has the stream's commits, which are patches.
const KILLED_MASTER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/feature-level-11/killed-master.tar.gz");

fn unpack(path: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    tar::Archive::new(GzDecoder::new(fs::File::open(path).unwrap())).unpack(dir.path()).unwrap();
    dir
}

#[tokio::test]
async fn a_register_is_rebuilt_from_the_patches_in_a_journal_of_level_11() {
    let dir = unpack(KILLED_MASTER);
    let value_sha256 = "5264a4aed095617de5107f132a52e375cb4ac469fe736002d26a53edfe541f7f";

    // The first read moves the journal to the database.
    for has_journal in [true, false] {
        assert_eq!(dir.path().join("raft/log.journal").exists(), has_journal);
        let (_, _, registry) = read_replica(dir.path()).await.unwrap();

        let register = registry.register("events", "stream").unwrap();
        assert_eq!((register.version, register.generation), (13, 1));
        assert_eq!(hex::encode(Sha256::digest(&register.value)), value_sha256);
    }
}

#[tokio::test]
async fn the_records_of_agents_and_hosts_of_level_11_are_read_from_a_log_and_a_backup() {
    let dir = unpack(RESTORED_MASTER);
    let (_, _, replayed) = read_replica(dir.path()).await.unwrap();
    let (_, saved, _) = read_backup(&dir.path().join("backup")).unwrap();

    for registry in [replayed, saved] {
        let agent = registry.agents.values().next().unwrap();
        let (id, _) = agent.list_job_volumes().next().unwrap();
        let confirmed = agent.confirmed_volumes.iter().map(|volume| (volume.role(), volume.persistence_id()));
        assert_eq!(Vec::from_iter(confirmed), [("db", format!("{id}.0").as_str())]);
        assert_eq!(agent.unclaimed_volumes, [id]);

        assert_eq!(registry.security.hosts.values().filter(|host| host.pruned_ms.is_some()).count(), 1);
    }
}
