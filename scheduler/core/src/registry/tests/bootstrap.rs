//! Registry tests for bootstrapping a cluster from existing state, and for feature levels.

use super::*;
use crate::registry::lineage::{Bootstrap, EPOCH_MARGIN, GENERATION_MARGIN, MAX_FORMER_CLUSTERS, RaiseLevel};
use crate::registry::{DriverRecord, RejectReason};
use crate::testing::driver_spec;

fn bootstrap(cluster_id: &str) -> Operation {
    Operation::Bootstrap(Bootstrap { cluster_id: cluster_id.to_owned() })
}

#[test]
fn bootstrapping_keeps_everything_but_the_cluster_id_and_epoch() {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:4");
    fixture.framework("f");
    fixture.launch("f", "a", &[("t", "cpus:1")]);
    let before = fixture.registry.clone();
    assert_eq!(fixture.apply(bootstrap("new")), Outcome::Done);
    assert_eq!(fixture.changes, [Change::Leadership, Change::Cluster]);
    let after = &fixture.registry;
    assert_eq!((&*after.cluster_id, after.epoch), ("new", 1 + EPOCH_MARGIN));
    assert_eq!(
        (&after.tasks, &after.agents, &after.charges),
        (&before.tasks, &before.agents, &before.charges)
    );
    assert!(after.leader.is_none() && !after.agents.values().any(|entry| after.is_agent_connected(entry)));
    let former = after.former_clusters.iter().map(|entry| (entry.cluster_id.as_str(), entry.epoch));
    assert_eq!(former.collect::<Vec<_>>(), [("c", 1)]);
    // The cluster ID in the first `TakeLead` does not replace the new one.
    assert_eq!(fixture.take_lead(1), Outcome::TookLead { epoch: 2 + EPOCH_MARGIN });
    assert_eq!(&*fixture.registry.cluster_id, "new");
}

#[test]
fn each_bootstrap_raises_the_driver_generation_floor() {
    let mut fixture = Fixture::new();
    let next = |fixture: &Fixture, generation| {
        fixture.registry.next_generation(&DriverRecord { generation, ..Default::default() })
    };
    assert_eq!((next(&fixture, 0), next(&fixture, 7)), (1, 8));
    let spec = Some(driver_spec("d", "cpus:1"));
    let driver = DriverRecord { spec, generation: 7, ..Default::default() };
    fixture.registry.drivers.insert("d".into(), std::sync::Arc::new(driver));
    fixture.apply(bootstrap("e"));
    let floor = 7 + GENERATION_MARGIN;
    assert_eq!(
        (next(&fixture, 0), next(&fixture, 7), next(&fixture, floor + 3)),
        (floor + 1, floor + 1, floor + 4)
    );
    fixture.apply(bootstrap("f"));
    assert_eq!(next(&fixture, 7), floor + GENERATION_MARGIN + 1);
    let mut bytes = Vec::new();
    fixture.registry.write_snapshot(&mut bytes).unwrap();
    let again = Registry::read_snapshot(&mut bytes.as_slice()).unwrap();
    assert_eq!(again.generation_floor, fixture.registry.generation_floor);
}

#[test]
fn a_cluster_id_is_never_reused() {
    let mut fixture = Fixture::new();
    for name in ["", "c"] {
        assert_eq!(fixture.apply(bootstrap(name)), Outcome::Rejected(RejectReason::Malformed), "{name}");
    }
    fixture.apply(bootstrap("d"));
    for name in ["c", "d"] {
        assert_eq!(fixture.apply(bootstrap(name)), Outcome::Rejected(RejectReason::Malformed), "{name}");
    }
}

#[test]
fn former_clusters_are_bounded() {
    let mut fixture = Fixture::new();
    for number in 0..=MAX_FORMER_CLUSTERS {
        fixture.apply(bootstrap(&format!("c{number}")));
    }
    let former = &fixture.registry.former_clusters;
    assert_eq!((former.len(), former[0].cluster_id.as_str()), (MAX_FORMER_CLUSTERS, "c0"));
}

#[test]
fn the_feature_level_never_decreases() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.registry.feature_level, 0);
    for (level, expected) in [(2, 2), (1, 2), (3, 3), (0, 3)] {
        assert_eq!(fixture.apply(Operation::RaiseLevel(RaiseLevel { level })), Outcome::Done);
        assert_eq!(fixture.registry.feature_level, expected);
    }
    assert_eq!(fixture.changes, [], "the last operation changed nothing");
}
