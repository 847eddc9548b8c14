//! Tests of demands, directed offers, claims and backfill.

use super::*;

#[test]
fn an_idle_offer_is_rescinded_for_a_demand_after_five_seconds() {
    let mut cluster = Cluster::new(&[4]);
    cluster.team("idle").conduct = Conduct::Holds;
    cluster.run(100);
    cluster.submit("a", batch("job", 1, 2));

    cluster.run(4_500);
    assert!(cluster.running("job").is_empty());
    cluster.run(1_000);
    assert_eq!(cluster.running("job").len(), 1);
}

#[test]
fn a_large_task_claims_the_agent_that_lacks_the_least() {
    let mut cluster = Cluster::new(&[4, 4]);
    cluster.start("small", batch("first", 8, 1));
    cluster.submit("large", batch("large", 1, 4));
    cluster.run(1_000);
    cluster.submit("small", batch("more", 100, 1));
    cluster.run(10_000);

    let DemandState::Claiming { agents, start_by_wall_ms: None } = cluster.state_of("large") else {
        panic!()
    };
    let claimed = cluster.agents.iter().position(|agent| agents == [agent.id.clone()]).unwrap();
    let (on_claimed, elsewhere): (Vec<_>, Vec<_>) =
        cluster.running("first").into_iter().partition(|(agent, _)| *agent == claimed);
    for (_, id) in on_claimed.iter().chain(&elsewhere[..1]) {
        cluster.finish(id);
        cluster.run(500);
    }

    assert_eq!(cluster.running("large"), [(claimed, "large.0".to_owned())]);
    assert_eq!(cluster.running("more").len(), 1, "the other agent stays in use");
}

#[test]
fn only_tasks_that_end_before_a_claim_starts_are_backfilled() {
    let mut cluster = Cluster::new(&[2, 2]);
    cluster.start("a", batch("running", 1, 2).limited_to(100));
    cluster.submit("b", batch("gang", 2, 2).gang());
    cluster.run(11_000);
    let DemandState::Claiming { start_by_wall_ms: Some(start_ms), .. } = cluster.state_of("gang") else {
        panic!()
    };
    assert!((86_000..=90_000).contains(&(start_ms - cluster.harness.now.wall_ms)));

    cluster.submit("c", batch("endless", 1, 1));
    cluster.submit("c", batch("long", 1, 1).limited_to(90));
    cluster.submit("c", batch("short", 1, 1).limited_to(60));
    cluster.run(2_000);
    assert_eq!(cluster.running("short").len(), 1);
    assert!(cluster.running("long").is_empty() && cluster.running("endless").is_empty());
    assert!(
        matches!(cluster.state_of("long"), DemandState::Waiting(WaitReason::Behind(key)) if *key.name == *"gang")
    );

    cluster.finish("short.0");
    cluster.finish("running.0");
    cluster.run(500);
    assert_eq!(cluster.running("gang").len(), 2);
}

#[test]
fn nothing_is_claimed_for_a_demand_that_waiting_cannot_help() {
    let mut cluster = Cluster::new(&[4]);
    cluster.start("a", batch("web", 1, 1).service());
    cluster.submit("b", batch("huge", 1, 5));
    cluster.submit("b", batch("whole", 1, 4));
    cluster.run(11_000);

    cluster.assert_waits("huge", WaitReason::NeverFits);
    cluster.assert_waits("whole", WaitReason::LongRunningTasks);
    cluster.start("c", batch("small", 3, 1));
}

#[test]
fn an_open_ended_claim_that_wasted_resources_is_followed_by_a_pause() {
    let mut cluster = Cluster::new(&[4]);
    cluster.start("a", batch("small", 1, 1));
    cluster.submit("b", batch("large", 2, 4));
    cluster.run(20_000);
    cluster.finish("small.0");
    cluster.run(12_000);

    assert_eq!(cluster.running("large").len(), 1);
    assert!(matches!(cluster.state_of("large"), DemandState::Waiting(WaitReason::ClaimsPaused { .. })));
    cluster.run(90_000);
    assert!(matches!(cluster.state_of("large"), DemandState::Claiming { .. }));
}

#[test]
fn a_framework_without_demands_and_with_a_lower_share_gets_the_first_offer() {
    let mut cluster = Cluster::new(&[4]);
    cluster.start("a", batch("first", 4, 1));
    cluster.submit("a", batch("more", 100, 1));
    cluster.team("silent");
    cluster.run(12_000);

    cluster.team("silent").conduct = Conduct::Holds;
    cluster.finish("first.0");
    cluster.run(1_000);
    assert_eq!(cluster.team("silent").held.len(), 1);
    assert!(cluster.running("more").is_empty());
}

#[test]
fn constraints_and_the_limit_for_each_agent_decide_the_placement() {
    let mut cluster = Cluster::new(&[4, 4, 4]);
    let mut work = batch("spread", 2, 1).gang();
    work.demand.max_per_agent = Some(1);
    work.demand.constraints = vec![format!("hostname != {}", cluster.agents[0].info.hostname())];
    cluster.start("a", work);

    let agents: Vec<usize> = cluster.running("spread").into_iter().map(|(agent, _)| agent).collect();
    assert_eq!(agents, [1, 2]);
}

#[test]
fn a_plain_mesos_request_gets_one_offer_without_the_extension() {
    let mut cluster = Cluster::new(&[4]);
    cluster.team("idle").conduct = Conduct::Holds;
    cluster.run(100);
    cluster.team("mesos").conduct = Conduct::Holds;
    let requests = vec![v1::Request { resources: resources("cpus:4;mem:4096"), ..Default::default() }];
    let call = Call {
        r#type: Some(call::Type::Request as i32),
        request: Some(call::Request { requests }),
        ..Default::default()
    };
    assert_eq!(cluster.harness.send_call(&cluster.teams["mesos"].peer, call), Some(Reply::Accepted));
    cluster.run(6_000);

    let held = &cluster.teams["mesos"].held;
    assert_eq!((held.len(), held[0].tepui_demand.as_ref()), (1, None));
    assert!(cluster.harness.master.local_view().queue.entries.is_empty());
}

#[test]
fn an_invalid_demand_is_named_and_the_others_count() {
    let mut cluster = Cluster::new(&[1]);
    let valid = Demand { name: Some("valid".to_owned()), ..Demand::default() };
    let cases = [
        (Demand::default(), "'tepui_demand.name'"),
        (valid.clone(), "same name"),
        (Demand { name: Some("x".into()), role: Some("other".into()), ..Demand::default() }, "role 'other'"),
        (
            Demand { name: Some("x".into()), constraints: vec!["rack".into()], ..Demand::default() },
            "constraint 'rack'",
        ),
        (Demand { name: Some("x".into()), max_per_agent: Some(0), ..Demand::default() }, "max_per_agent"),
    ];
    let peer = cluster.team("a").peer.clone();

    for (invalid, fragment) in cases {
        let to_request = |demand| v1::Request {
            resources: resources("cpus:9"),
            tepui_demand: Some(demand),
            ..Default::default()
        };
        let request = Some(call::Request { requests: vec![to_request(valid.clone()), to_request(invalid)] });
        let call = Call { r#type: Some(call::Type::Request as i32), request, ..Default::default() };
        let Some(Reply::AcceptedWithWarning(text)) = cluster.harness.send_call(&peer, call) else {
            panic!("{fragment}")
        };

        assert!(text.contains("requests[1]") && text.contains(fragment), "{text}");
        cluster.run(100);
        assert_eq!(cluster.harness.master.local_view().queue.entries.len(), 1);
    }
}

#[test]
fn a_claim_that_starts_in_days_yields_to_a_service() {
    let mut cluster = Cluster::new(&[2]);
    cluster.start("a", batch("week", 1, 1).limited_to(604_800));
    cluster.submit("b", batch("large", 1, 2));
    cluster.run(11_000);
    cluster.submit("c", batch("untimed", 1, 1));
    cluster.run(2_000);
    assert!(cluster.running("untimed").is_empty());

    cluster.start("d", batch("web", 1, 1).service());
}

#[test]
fn a_constraint_sees_the_zone_of_an_agent() {
    use v1::domain_info::{FaultDomain, fault_domain};
    let domain = |zone: &str| v1::DomainInfo {
        fault_domain: Some(FaultDomain {
            region: Some(fault_domain::RegionInfo { name: Some("r".to_owned()) }),
            zone: Some(fault_domain::ZoneInfo { name: Some(zone.to_owned()) }),
        }),
    };
    let mut harness = Harness::new();
    harness.domain = Some(domain("a"));
    harness.elect();
    let mut cluster = Cluster::with(harness, &[1]);
    let mut agent = cluster.agents[0].clone();
    agent.id = "".into();
    agent.boot_id = "other".to_owned();
    agent.info.hostname = Some("other".to_owned());
    agent.info.domain = Some(domain("b"));
    cluster.harness.register(&mut agent);
    cluster.agents.push(agent);

    let mut work = batch("job", 1, 1);
    work.demand.constraints = vec!["zone == b".to_owned()];
    cluster.start("a", work);
    assert_eq!(cluster.running("job"), [(1, "job.0".to_owned())]);
}

#[test]
fn a_role_with_a_lower_share_overtakes_a_claim_for_a_task_of_the_same_size() {
    let mut cluster = Cluster::new(&[4]);
    cluster.start("hog", batch("first", 4, 1));
    cluster.submit("hog", batch("more", 100, 1));
    cluster.run(11_000);
    cluster.submit("web", batch("one", 1, 1));
    cluster.run(2_000);

    cluster.finish("first.0");
    cluster.run(500);
    assert_eq!((cluster.running("one").len(), cluster.running("more").len()), (1, 0));
}

#[test]
fn a_gang_that_exceeds_the_cluster_starts_once_an_agent_joins() {
    let mut cluster = Cluster::new(&[5, 5]);
    cluster.submit("a", batch("gang", 3, 3).gang());
    cluster.run(11_000);
    cluster.assert_waits("gang", WaitReason::NeverFits);

    cluster.agents.push(cluster.harness.agent("cpus:3;mem:4096"));
    cluster.run(2_000);
    assert_eq!(cluster.running("gang").len(), 3);
}
