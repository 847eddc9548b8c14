//! Registry tests for epochs, cluster time and the fencing of former leaders.

use super::*;
use crate::registry::RejectReason;

#[test]
fn every_leadership_raises_the_epoch() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.registry.epoch, 1);
    assert_eq!(&*fixture.registry.cluster_id, "c");
    assert_eq!(fixture.changes, [Change::Leadership, Change::Cluster]);
    assert_eq!(fixture.take_lead(2), Outcome::TookLead { epoch: 2 });
    assert_eq!(fixture.changes, [Change::Leadership]);
    let leader = fixture.registry.leader.clone().unwrap();
    assert_eq!((leader.node_id, leader.since_ms), (2, 21));
}

#[test]
fn the_cluster_id_is_set_only_once() {
    let mut fixture = Fixture::new();
    fixture.apply(Operation::TakeLead(TakeLead { cluster_id: "other".to_owned(), ..Default::default() }));
    assert_eq!(&*fixture.registry.cluster_id, "c");
}

#[test]
fn an_older_leader_changes_nothing() {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:1");
    fixture.take_lead(2);
    let before = fixture.registry.clone();
    let late = Envelope {
        epoch: 1,
        cluster_ms: 99_999,
        operation: Some(Operation::RemoveAgent(RemoveAgent {
            agent_id: "a".to_owned(),
            reason: String::new(),
        })),
        ..Default::default()
    };
    assert_eq!(fixture.registry.apply(&late), (Outcome::Stale { epoch: 2 }, Vec::new()));
    assert_eq!(fixture.registry, before, "not even the time");
}

#[test]
fn a_leader_change_disconnects_all_agents_and_frameworks() {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:1");
    fixture.framework("f");
    let connected = |fixture: &Fixture| {
        let registry = &fixture.registry;
        let agents = registry.agents.values().filter(|record| registry.is_agent_connected(record)).count();
        let frameworks =
            registry.frameworks.values().filter(|record| registry.is_framework_connected(record));
        (agents, frameworks.count())
    };
    assert_eq!(connected(&fixture), (1, 1));
    fixture.take_lead(2);
    assert_eq!(connected(&fixture), (0, 0));
}

#[test]
fn cluster_time_is_monotonic() {
    let mut fixture = Fixture::new();
    fixture.cluster_ms = 5_000;
    fixture.apply(Operation::Tick(Tick {}));
    assert_eq!(fixture.registry.cluster_ms, 5_010);
    fixture.cluster_ms = 100;
    fixture.apply(Operation::Tick(Tick {}));
    assert_eq!(fixture.registry.cluster_ms, 5_010);
}

#[test]
fn an_envelope_without_an_operation_is_rejected() {
    let mut fixture = Fixture::new();
    let empty = Envelope { epoch: 1, ..Default::default() };
    assert_eq!(fixture.registry.apply(&empty).0, Outcome::Rejected(RejectReason::Malformed));
}
