//! Registry tests for the records of hosts whose agents are pruned.

use super::*;
use crate::registry::{DURABILITY_LEVEL, HostRecord, MAX_ABSENT_HOSTS};

fn put_host(fixture: &mut Fixture, id: &str, host: HostRecord) {
    fixture.registry.security.hosts.insert(id.into(), HostRecord { id: id.to_owned(), ..host }.into());
}

fn list_hosts(fixture: &Fixture) -> Vec<&str> {
    fixture.registry.security.hosts.keys().map(|id| &**id).collect()
}

#[test]
fn a_host_loses_its_key_when_its_last_gone_agent_is_pruned() {
    let all = ["joining", "migrated", "retired", "reused"];
    for (level, expected) in [(DURABILITY_LEVEL - 1, &all[..]), (DURABILITY_LEVEL, &["joining", "reused"])] {
        let fixture = &mut Fixture::new();
        fixture.registry.feature_level = level;
        for id in all {
            put_host(fixture, id, HostRecord::default());
        }
        put_host(fixture, "migrated", HostRecord { agent_id: "plain-S1".to_owned(), ..Default::default() });

        let gone = ["plain-S1", "retired-S1", "reused-S1"].map(str::to_owned).to_vec();
        for id in &gone {
            fixture.agent(id, "cpus:1");
            fixture
                .apply(Operation::RemoveAgent(RemoveAgent { agent_id: id.clone(), reason: String::new() }));
        }
        fixture.agent("reused-S2", "cpus:1");
        assert_eq!(list_hosts(fixture), all);

        fixture.apply(Operation::PruneAgents(PruneAgents { gone, unreachable: Vec::new() }));
        assert_eq!(list_hosts(fixture), expected);
    }
}

#[test]
fn the_hosts_of_pruned_unreachable_agents_are_kept_up_to_a_bound() {
    let fixture = &mut Fixture::new();
    fixture.registry.feature_level = DURABILITY_LEVEL;
    let pruned_at = |ms| HostRecord { pruned_ms: Some(ms), ..Default::default() };
    put_host(fixture, "returned", pruned_at(0));
    put_host(fixture, "oldest", pruned_at(1));
    for number in 1..MAX_ABSENT_HOSTS {
        put_host(fixture, &number.to_string(), pruned_at(2));
    }
    put_host(fixture, "off", HostRecord::default());
    fixture.agent("returned-S1", "cpus:1");
    fixture.agent("off-S1", "cpus:1");

    let agent_id = "off-S1".to_owned();
    fixture.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: agent_id.clone() }));
    fixture.apply(Operation::PruneAgents(PruneAgents { gone: Vec::new(), unreachable: vec![agent_id] }));
    assert_eq!(list_hosts(fixture)[MAX_ABSENT_HOSTS - 1..], ["off", "returned"]);
}
