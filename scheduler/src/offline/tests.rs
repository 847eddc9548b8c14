//! Tests of the stored state of earlier builds that no interface shows.

use flate2::read::GzDecoder;

use super::*;

/// A secure master after a restore, and its backup. One agent has returned with a newer volume, and another was pruned.
const RESTORED_MASTER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/feature-level-11/restored-master.tar.gz");

#[tokio::test]
async fn the_records_of_agents_and_hosts_of_level_11_are_read_from_a_log_and_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    tar::Archive::new(GzDecoder::new(fs::File::open(RESTORED_MASTER).unwrap())).unpack(dir.path()).unwrap();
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
