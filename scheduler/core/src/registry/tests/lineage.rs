//! Registry tests for bootstrapping a cluster from existing state, and for feature levels.

use super::*;
use crate::registry::lineage::{EPOCH_MARGIN, GENERATION_MARGIN, MAX_FORMER_CLUSTERS, RaiseLevel, Refound};
use crate::registry::{DriverRecord, Refusal};
use crate::testing::driver_spec;

fn refound(cluster_id: &str) -> Operation {
    Operation::Refound(Refound { cluster_id: cluster_id.to_owned() })
}

#[test]
fn bootstrapping_keeps_everything_but_the_cluster_id_and_epoch() {
    let mut story = Story::new();
    story.agent("a", "cpus:4");
    story.framework("f");
    story.launch("f", "a", &[("t", "cpus:1")]);
    let before = story.registry.clone();
    assert_eq!(story.apply(refound("new")), Outcome::Done);
    assert_eq!(story.changes, [Change::Leadership, Change::Cluster]);
    let after = &story.registry;
    assert_eq!((&*after.cluster_id, after.epoch), ("new", 1 + EPOCH_MARGIN));
    assert_eq!(
        (&after.tasks, &after.agents, &after.charges),
        (&before.tasks, &before.agents, &before.charges)
    );
    assert!(after.leader.is_none() && !after.agents.values().any(|one| after.agent_connected(one)));
    let former = after.former_clusters.iter().map(|one| (one.cluster_id.as_str(), one.epoch));
    assert_eq!(former.collect::<Vec<_>>(), [("c", 1)]);
    // The cluster ID in the first `TakeLead` does not replace the new one.
    assert_eq!(story.take_lead(1), Outcome::TookLead { epoch: 2 + EPOCH_MARGIN });
    assert_eq!(&*story.registry.cluster_id, "new");
}

#[test]
fn each_bootstrap_raises_the_driver_generation_floor() {
    let mut story = Story::new();
    let next = |story: &Story, generation| {
        story.registry.next_generation(&DriverRecord { generation, ..Default::default() })
    };
    assert_eq!((next(&story, 0), next(&story, 7)), (1, 8));
    let spec = Some(driver_spec("d", "cpus:1"));
    let driver = DriverRecord { spec, generation: 7, ..Default::default() };
    story.registry.drivers.insert("d".into(), std::sync::Arc::new(driver));
    story.apply(refound("e"));
    let floor = 7 + GENERATION_MARGIN;
    assert_eq!(
        (next(&story, 0), next(&story, 7), next(&story, floor + 3)),
        (floor + 1, floor + 1, floor + 4)
    );
    story.apply(refound("f"));
    assert_eq!(next(&story, 7), floor + GENERATION_MARGIN + 1);
    let mut bytes = Vec::new();
    story.registry.write_snapshot(&mut bytes).unwrap();
    let again = Registry::read_snapshot(&mut bytes.as_slice()).unwrap();
    assert_eq!(again.generation_floor, story.registry.generation_floor);
}

#[test]
fn a_cluster_id_is_never_reused() {
    let mut story = Story::new();
    for name in ["", "c"] {
        assert_eq!(story.apply(refound(name)), Outcome::Refused(Refusal::Malformed), "{name}");
    }
    story.apply(refound("d"));
    for name in ["c", "d"] {
        assert_eq!(story.apply(refound(name)), Outcome::Refused(Refusal::Malformed), "{name}");
    }
}

#[test]
fn former_clusters_are_bounded() {
    let mut story = Story::new();
    for number in 0..=MAX_FORMER_CLUSTERS {
        story.apply(refound(&format!("c{number}")));
    }
    let former = &story.registry.former_clusters;
    assert_eq!((former.len(), former[0].cluster_id.as_str()), (MAX_FORMER_CLUSTERS, "c0"));
}

#[test]
fn the_feature_level_never_decreases() {
    let mut story = Story::new();
    assert_eq!(story.registry.feature_level, 0);
    for (level, then) in [(2, 2), (1, 2), (3, 3), (0, 3)] {
        assert_eq!(story.apply(Operation::RaiseLevel(RaiseLevel { level })), Outcome::Done);
        assert_eq!(story.registry.feature_level, then);
    }
    assert_eq!(story.changes, [], "the last operation changed nothing");
}
