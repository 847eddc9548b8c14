//! Tests of how the read endpoints report fault domains and completed frameworks.

use tepui_proto::v1;
use tepui_proto::v1::scheduler::call;
use tepui_scheduler_testing::Harness;

use super::fixture::{Fixture, json};

fn domain() -> v1::DomainInfo {
    use v1::domain_info::{FaultDomain, fault_domain};
    v1::DomainInfo {
        fault_domain: Some(FaultDomain {
            region: Some(fault_domain::RegionInfo { name: Some("north".to_owned()) }),
            zone: Some(fault_domain::ZoneInfo { name: Some("n-1".to_owned()) }),
        }),
    }
}

#[tokio::test]
async fn the_domains_of_masters_and_agents_are_shown() {
    let mut harness = Harness::new();
    let mut agent = harness.agent("cpus:4");
    harness.domain = Some(domain());
    harness.elect();
    agent.info.domain = Some(domain());
    harness.register(&mut agent);
    let leader = Fixture::leader();
    leader.publish(harness.registry.clone());
    let state = json(leader.get("/state").await).await;
    let slaves = json(leader.get("/slaves").await).await;
    for reported in [&state, &state["leader_info"], &state["slaves"][0], &slaves["slaves"][0]] {
        assert_eq!(reported["domain"]["fault_domain"]["region"]["name"], "north", "{reported}");
        assert_eq!(reported["domain"]["fault_domain"]["zone"]["name"], "n-1", "{reported}");
    }
}

#[tokio::test]
async fn a_removed_framework_is_reported_as_completed_by_both_apis() {
    let mut harness = Harness::new();
    let peer = harness.framework("f");
    harness.bare_call(&peer, call::Type::Teardown);
    let leader = Fixture::leader();
    leader.publish(harness.registry.clone());
    leader.applied_state.publish_local(Some(harness.master.local_view()));
    let response = json(leader.post_json("/api/v1", r#"{"type":"GET_FRAMEWORKS"}"#).await).await;
    let completed = &response["get_frameworks"]["completed_frameworks"][0];
    assert_eq!(completed["framework_info"]["id"]["value"], peer.id.as_str());
    assert!(completed["unregistered_time"]["nanoseconds"].as_i64() > Some(0), "{completed}");
    let legacy = json(leader.get(&format!("/frameworks?framework_id={}", peer.id)).await).await;
    assert!(legacy["frameworks"].as_array().unwrap().is_empty(), "{legacy}");
    let reported = &legacy["completed_frameworks"][0];
    assert!(reported["unregistered_time"].as_f64() > Some(0.0), "{reported}");
    for framework in [completed, reported] {
        assert_eq!(
            (&framework["active"], &framework["connected"]),
            (&false.into(), &false.into()),
            "{framework}"
        );
    }
}
