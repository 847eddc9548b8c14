//! Tests of individual Mesos allocator rules that the scenarios do not cover: share accounting, framework capabilities
//! and decline filter durations.

use std::collections::BTreeMap;

use tepui_proto::resources::Resources;
use tepui_proto::v1::framework_info::capability::Type as Capability;
use tepui_proto::v1::{self, FrameworkInfo};

use super::scenarios::{TestCluster, framework, id};
use crate::allocator::{Allocation, DEFAULT_REFUSE_MS, MAX_REFUSE_MS, Options, refuse_ms};
use crate::ids::AgentId;
use crate::testing::{reserved, resources, shared, volume};

fn add_agent(cluster: &mut TestCluster, name: &str, all: Vec<v1::Resource>, attributes: &str) {
    let info = v1::AgentInfo {
        resources: all,
        attributes: tepui_proto::resources::parse_attributes(attributes).unwrap(),
        ..v1::AgentInfo::default()
    };
    cluster.allocator.set_agent(&AgentId::from(name), &info);
}

fn offered_frameworks(cluster: &mut TestCluster) -> Vec<String> {
    cluster.offer().iter().map(|offer| offer.framework.to_string()).collect()
}

#[test]
fn excluded_kinds_do_not_count_for_shares() {
    for (excluded, next) in [(false, "g"), (true, "f")] {
        let names = excluded.then(|| "gpus".to_owned());
        let options = Options { excluded_from_shares: names.into_iter().collect(), ..Options::default() };
        let mut cluster = TestCluster::with_options(options).agent("big", "cpus:100;mem:6400;gpus:1");
        for name in ["f", "g"] {
            cluster.allocator.set_framework(
                &id(name),
                &framework(&["r"], &[Capability::GpuResources]),
                &[],
                true,
            );
        }
        // All GPUs of the cluster versus 5% of its CPUs.
        cluster.charge("f", "r", "big", "gpus:1;cpus:1");
        cluster.charge("g", "r", "big", "cpus:5");
        assert_eq!(offered_frameworks(&mut cluster), [next], "excluded: {excluded}");
    }
}

#[test]
fn non_scalars_and_unallocated_reservations_do_not_count_for_shares() {
    let mut cluster = TestCluster::new()
        .agent("big", "cpus:100;mem:6400;ports:[1-100]")
        .agent("own", "cpus(f):50;mem(f):3200")
        .framework("f", &["f"])
        .framework("g", &["g"]);
    // `f` has half of the cluster reserved and holds all ports; `g` holds one CPU.
    cluster.charge("f", "f", "big", "ports:[1-100]");
    cluster.charge("g", "g", "big", "cpus:1");
    cluster.allocator.deactivate_agent(&AgentId::from("own"));
    assert_eq!(offered_frameworks(&mut cluster), ["f"]);
    // An allocated reservation does count.
    let mut cluster = TestCluster::new()
        .agent("big", "cpus:100;mem:6400")
        .agent("own", "cpus(f):50;mem(f):3200")
        .framework("f", &["f"])
        .framework("g", &["g"]);
    cluster.charge("f", "f", "own", "cpus(f):50;mem(f):3200");
    cluster.charge("g", "g", "big", "cpus:1");
    assert_eq!(offered_frameworks(&mut cluster), ["g"]);
}

#[test]
fn ties_are_broken_by_allocation_count_and_then_by_name() {
    let mut cluster = TestCluster::new().framework("f", &["y", "x"]).framework("e", &["y"]);
    let mut order = Vec::new();
    for round in 0..4 {
        cluster = cluster.agent(&format!("a{round}"), "cpus:1;mem:64");
        let offer: Allocation = cluster.offer().remove(0);
        cluster.recover(&offer);
        cluster.allocator.remove_agent(&offer.agent);
        order.push(format!("{}/{}", offer.role, offer.framework));
    }
    assert_eq!(order, ["x/f", "y/e", "x/f", "y/f"]);
}

/// Returns what a framework in role `a/b` with these capabilities is offered from an agent with every type of resource.
fn offered_to(capabilities: &[Capability]) -> Resources {
    let mut all = resources("cpus:2;mem:64");
    all.extend(reserved("disk:3", &["a", "a/b"]));
    all.push(shared(volume(10, "a", "v")));
    let mut revocable = resources("cpus:7").remove(0);
    revocable.revocable = Some(v1::resource::RevocableInfo {});
    all.push(revocable);
    let mut cluster = TestCluster::new();
    cluster.allocator.set_framework(&id("f"), &framework(&["a/b"], capabilities), &[], true);
    add_agent(&mut cluster, "a", all, "");
    cluster.offer().iter().map(|offer| &offer.resources).sum()
}

#[test]
fn offers_omit_resources_that_need_a_missing_capability() {
    let plain = (2_000, 64_000, 0);
    let amounts = |capabilities: &[Capability]| {
        let offered = offered_to(capabilities);
        (offered.scalar("cpus").0, offered.scalar("mem").0, offered.scalar("disk").0)
    };
    assert_eq!(amounts(&[]), plain);
    assert_eq!(amounts(&[Capability::SharedResources]), (2_000, 64_000, 10_000));
    assert_eq!(amounts(&[Capability::RevocableResources]), (9_000, 64_000, 0));
    assert_eq!(amounts(&[Capability::ReservationRefinement]), (2_000, 64_000, 3_000));
    let all =
        [Capability::SharedResources, Capability::RevocableResources, Capability::ReservationRefinement];
    assert_eq!(amounts(&all), (9_000, 64_000, 13_000));
}

#[test]
fn an_agent_whose_attributes_change_is_offered_again() {
    let mut cluster = TestCluster::new().framework("f", &["*"]);
    add_agent(&mut cluster, "a", resources("cpus:1;mem:64"), "rack:one");
    let offer = cluster.offer().remove(0);
    cluster.recover(&offer);
    cluster.allocator.add_decline_filter(
        &offer.framework,
        &offer.role,
        &offer.agent,
        &offer.resources,
        u64::MAX,
    );
    add_agent(&mut cluster, "a", resources("cpus:1;mem:64"), "rack:one");
    assert!(cluster.offer().is_empty());
    add_agent(&mut cluster, "a", resources("cpus:1;mem:64"), "rack:two");
    assert_eq!(offered_frameworks(&mut cluster), ["f"]);
}

#[test]
fn a_decline_filter_lasts_for_refuse_seconds_within_bounds() {
    for (seconds, interval_ms, held_ms) in [
        (None, 1_000, DEFAULT_REFUSE_MS),
        (None, 8_000, 8_000),
        (Some(-1.0), 1_000, DEFAULT_REFUSE_MS),
        (Some(f64::NAN), 1_000, DEFAULT_REFUSE_MS),
        (Some(0.0), 1_000, 0),
        (Some(0.01), 1_000, 1_000),
        (Some(2.5), 1_000, 2_500),
        (Some(4_294_967_295.0), 1_000, MAX_REFUSE_MS),
        (Some(f64::INFINITY), 1_000, MAX_REFUSE_MS),
    ] {
        assert_eq!(refuse_ms(seconds, interval_ms), held_ms, "{seconds:?}");
    }
}

#[test]
fn a_role_gets_its_unmet_guarantee_and_the_surplus_in_one_offer() {
    // Of four CPUs, one is guaranteed to `r` and two to a role without frameworks; those two are held back. Memory and
    // ports are included in the offer.
    let mut cluster = TestCluster::new().agent("a", "cpus:4;mem:512;ports:[1-9]").framework("f", &["r"]);
    let guarantee = |milli: u64| BTreeMap::from([("cpus".to_owned(), milli)]);
    cluster.allocator.set_quota("r", &guarantee(1_000), &BTreeMap::new()).unwrap();
    cluster.allocator.set_quota("absent", &guarantee(2_000), &BTreeMap::new()).unwrap();
    let offers = cluster.offer();
    assert_eq!(offers.len(), 1, "expected a single offer: {offers:?}");
    assert_eq!(offers[0].resources, Resources::parse("cpus:2;mem:512;ports:[1-9]").unwrap());
}

#[test]
fn a_guarantee_is_met_from_another_agent_after_an_agent_is_lost() {
    // `r` is guaranteed five CPUs, and one is held back for a role without frameworks. `r` gets the one CPU of the
    // small agent and four of the large agent's five.
    let mut cluster = TestCluster::new().framework("f", &["r"]).agent("small", "cpus:1");
    let guarantee = |milli: u64| BTreeMap::from([("cpus".to_owned(), milli)]);
    cluster.allocator.set_quota("r", &guarantee(5_000), &BTreeMap::new()).unwrap();
    cluster.allocator.set_quota("absent", &guarantee(1_000), &BTreeMap::new()).unwrap();
    assert_eq!(offered_frameworks(&mut cluster), ["f"]);
    cluster = cluster.agent("large", "cpus:5");
    assert_eq!(cluster.offer()[0].resources.scalar("cpus").0, 4_000);
    // The new agent triggers one more pass over all agents; after that there is no work.
    cluster.allocator.expire(0);
    assert!(cluster.offer().is_empty() && !cluster.allocator.has_headroom_grown());
    cluster.allocator.remove_agent(&AgentId::from("small"));
    // The large agent is unchanged, but `r` is one CPU below its guarantee again and may take the one held back there.
    assert!(cluster.allocator.has_headroom_grown());
    cluster.allocator.expire(u64::MAX);
    assert_eq!(cluster.offer()[0].resources.scalar("cpus").0, 1_000);
    assert!(!cluster.allocator.has_headroom_grown());
}

#[test]
fn any_alternative_of_a_role_minimum_suffices() {
    let min_quantities = |amounts: &[(&str, f64)]| {
        let scalar = |value| v1::value::Scalar { value: Some(value) };
        v1::offer_filters::ResourceQuantities {
            quantities: amounts.iter().map(|(name, value)| ((*name).to_owned(), scalar(*value))).collect(),
        }
    };
    let quantities = vec![min_quantities(&[("cpus", 2.0), ("mem", 128.0)]), min_quantities(&[("disk", 5.0)])];
    let minimum = v1::offer_filters::MinAllocatableResources { quantities };
    let filters = v1::OfferFilters { min_allocatable_resources: Some(minimum) };
    let mut info: FrameworkInfo = framework(&["r", "s"], &[]);
    info.offer_filters.insert("r".to_owned(), filters);
    for (agent, role) in
        [("cpus:2;mem:64", "s"), ("cpus:2;mem:128", "r"), ("cpus:0.1;disk:5", "r"), ("cpus:0.1;disk:4", "s")]
    {
        let mut cluster = TestCluster::new().agent("a", agent);
        cluster.allocator.set_framework(&id("f"), &info, &[], true);
        assert_eq!(&*cluster.offer()[0].role, role, "{agent}");
    }
}
