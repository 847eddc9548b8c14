//! Scenarios 34, 37–39, 41, 110: weights, capabilities, regions, the agent whitelist, offer constraints and
//! oversubscription.

use std::collections::BTreeMap;

use tepui_proto::tepui::operator;
use tepui_proto::v1;
use tepui_proto::v1::framework_info::capability::Type::{GpuResources, RegionAware, RevocableResources};
use tepui_proto::v1::scheduler::attribute_constraint::selector::{
    PseudoattributeType, Selector as SelectorKind,
};
use tepui_proto::v1::scheduler::attribute_constraint::{Predicate, Selector, predicate};
use tepui_proto::v1::scheduler::offer_constraints::{RoleConstraints, role_constraints::Group};
use tepui_proto::v1::scheduler::{AttributeConstraint, Call, OfferConstraints, call};

use super::contents::{fill_one_agent, next_offer};
use crate::conformance::Context;
use crate::conformance::context::{GPU_AGENT_SIZE, MIXED_HOSTS, QUIET_PERIOD};
use crate::conformance::scenarios::operator_api::quota::set_weights;
use crate::conformance::wire::Framework;
use crate::conformance::wire::messages::{
    accept, amount, bare_call, framework_id, in_roles, info, launch, revive, scalar, sized, sleeper,
    subscribe, with_capabilities,
};

pub(crate) async fn weights(cx: &mut Context) -> anyhow::Result<()> {
    set_weights(cx, &[("heavy", 2.0)]).await?;
    let _filler = fill_one_agent(cx).await?;
    let mut frameworks = Vec::new();
    for role in ["light", "heavy/inner"] {
        frameworks.push(cx.subscribe(in_roles(info(role), &[role])).await?);
    }
    let mut counts = [0_usize; 2];
    // Each framework uses 0.1 CPUs of an offer and returns the rest.
    for round in 0..18 {
        let (index, offer) = next_offer(&mut frameworks).await?;
        counts[index] += 1;
        frameworks[index].launch_on(&offer, vec![sized(sleeper(&format!("t{round}")), 0.1, 32.0)]).await?;
    }
    anyhow::ensure!(counts[0].abs_diff(6) <= 1, "expected a ratio of 1:2, got {counts:?}");
    Ok(())
}

/// Collects offers for a quiet period after the first one, and returns them by hostname.
async fn collect_offers(framework: &mut Framework) -> anyhow::Result<BTreeMap<String, v1::Offer>> {
    framework.wait("an offer", |this| (!this.offers.is_empty()).then_some(())).await?;
    framework.read_for(QUIET_PERIOD).await?;
    let named = |offer: v1::Offer| (offer.hostname.clone().unwrap_or_default(), offer);
    Ok(framework.offers.drain(..).map(named).collect())
}

fn expect_hosts<'a>(
    offers: &'a BTreeMap<String, v1::Offer>,
    expected: &[&str],
) -> anyhow::Result<Vec<&'a v1::Offer>> {
    let found: Vec<&str> = offers.keys().map(String::as_str).collect();
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    anyhow::ensure!(found == expected, "{found:?} instead of {expected:?}");
    Ok(offers.values().collect())
}

const PLAIN: &str = MIXED_HOSTS[0];
const GPUS: &str = MIXED_HOSTS[1];
const SOUTH: &str = MIXED_HOSTS[2];

pub(crate) async fn excluded_from_fairness(cx: &mut Context) -> anyhow::Result<()> {
    let in_role = |role: &str| with_capabilities(in_roles(info(role), &[role]), &[GpuResources]);
    let mut rich = cx.subscribe(in_role("rich")).await?;
    let offers = collect_offers(&mut rich).await?;
    expect_hosts(&offers, &[GPUS, PLAIN])?;
    // This framework holds all GPUs of the cluster and almost nothing else.
    let mut all = sized(sleeper("all"), GPU_AGENT_SIZE.0, GPU_AGENT_SIZE.1);
    all.resources.push(scalar("gpus", 2.0));
    all.agent_id.clone_from(&offers[GPUS].agent_id);
    rich.call(accept(&[&offers[GPUS]], vec![launch(vec![all])])).await?;
    rich.wait_for_state("all", v1::TaskState::TaskRunning).await?;
    rich.decline(&offers[PLAIN], 3_600.0).await?;
    let mut other = cx.subscribe(in_role("other")).await?;
    let offer = other.offer().await?;
    rich.call(revive(&[])).await?;
    let mut half = sized(sleeper("half"), 0.5, 64.0);
    half.agent_id.clone_from(&offer.agent_id);
    other.call(accept(&[&offer], vec![launch(vec![half])])).await?;
    // The dominant shares are 1/20 against 1/8 of the CPUs. If GPUs counted, they would be 1 against 1/8.
    let (index, offer) = next_offer(&mut [other, rich]).await?;
    anyhow::ensure!(index == 1, "GPUs counted toward the fair share: {offer:?}");
    Ok(())
}

pub(crate) async fn gpu_capability(cx: &mut Context) -> anyhow::Result<()> {
    let mut plain = cx.subscribe(info("plain")).await?;
    expect_hosts(&collect_offers(&mut plain).await?, &[PLAIN])?;
    let mut capable = cx.subscribe(with_capabilities(info("able"), &[GpuResources])).await?;
    let offers = collect_offers(&mut capable).await?;
    let offer = expect_hosts(&offers, &[GPUS])?[0];
    anyhow::ensure!(amount(&offer.resources, "gpus") == 2.0, "{offer:?}");
    Ok(())
}

/// Checks that revocable CPUs are offered only to frameworks with the capability, and are accounted separately.
pub(crate) async fn oversubscription(cx: &mut Context) -> anyhow::Result<()> {
    let mut plain = cx.subscribe(info("plain")).await?;
    let offers = collect_offers(&mut plain).await?;
    let offer = expect_hosts(&offers, &[PLAIN])?[0];
    anyhow::ensure!(offer.resources.iter().all(|resource| resource.revocable.is_none()), "{offer:?}");
    plain.tear_down().await?;
    let mut modest = cx.subscribe(with_capabilities(info("modest"), &[RevocableResources])).await?;
    let offers = collect_offers(&mut modest).await?;
    let offer = expect_hosts(&offers, &[PLAIN])?[0];
    let revocable: Vec<_> =
        offer.resources.iter().filter(|resource| resource.revocable.is_some()).cloned().collect();
    anyhow::ensure!(amount(&revocable, "cpus") == 1.0, "{offer:?}");
    let mut guest = sized(sleeper("guest"), 0.5, 32.0);
    guest.resources[0].revocable = Some(v1::resource::RevocableInfo {});
    modest.launch_on(offer, vec![guest]).await?;
    modest.wait_for_state("guest", v1::TaskState::TaskRunning).await?;
    let metrics = cx.http.get_json(&cx.leader().await?, "/metrics/snapshot").await?;
    let used = ["master/cpus_revocable_used", "master/cpus_used"].map(|name| metrics[name].as_f64());
    anyhow::ensure!(used == [Some(0.5), Some(0.0)], "{used:?}");
    // The allocator's total includes both kinds.
    let metric = |name: &str| metrics[name].as_f64().unwrap_or_default();
    let both = metric("master/cpus_total") + metric("master/cpus_revocable_total");
    anyhow::ensure!(metric("allocator/mesos/resources/cpus/total") == both, "{both}");
    Ok(())
}

/// Returns the reasons why agents are not offered to the framework, each with its number of agents.
async fn offer_obstacles(cx: &Context, framework: &str) -> anyhow::Result<BTreeMap<String, u64>> {
    let call = operator::Call {
        r#type: Some(operator::call::Type::ExplainOffers as i32),
        explain_offers: Some(operator::call::ExplainOffers { framework_id: Some(framework_id(framework)) }),
        ..Default::default()
    };
    let response = cx.http.post(&cx.leader().await?, "/tepui/v1/operator", &[], &call).await?;
    let explained = response.expect(200)?.message::<operator::Response>(cx.media)?.explain_offers;
    let roles = explained.unwrap_or_default().roles;
    let named = roles.into_iter().flat_map(|role| role.obstacles);
    Ok(named.map(|obstacle| (obstacle.reason().to_owned(), obstacle.agents())).collect())
}

pub(crate) async fn whitelist_and_regions(cx: &mut Context) -> anyhow::Result<()> {
    let mut plain = cx.subscribe(info("plain")).await?;
    expect_hosts(&collect_offers(&mut plain).await?, &[PLAIN])?;
    let reasons = offer_obstacles(cx, &plain.id).await?;
    // The offered agent still has a revocable CPU, which requires a capability.
    for (reason, agents) in [("OTHER_REGION", 1), ("GPU_AGENT", 1), ("RESERVED_FOR_OTHERS", 1)] {
        anyhow::ensure!(reasons.get(reason) == Some(&agents), "{reasons:?} instead of {reason}");
    }
    let mut aware = cx.subscribe(with_capabilities(info("aware"), &[RegionAware])).await?;
    let offers = collect_offers(&mut aware).await?;
    let offer = expect_hosts(&offers, &[SOUTH])?[0];
    let fault = offer.domain.as_ref().and_then(|domain| domain.fault_domain.as_ref());
    let region = fault.and_then(|fault| fault.region.as_ref()).map(|region| region.name().to_owned());
    anyhow::ensure!(region.as_deref() == Some("south"), "{offer:?}");
    aware.tear_down().await?;
    plain.tear_down().await?;

    // The whitelist is reloaded automatically. Outstanding offers stay valid, but their resources are not offered
    // again.
    let mut aware = cx.subscribe(with_capabilities(info("aware"), &[RegionAware, GpuResources])).await?;
    let before = collect_offers(&mut aware).await?;
    expect_hosts(&before, &MIXED_HOSTS)?;
    cx.set_whitelist(&[SOUTH])?;
    cx.eventually("the whitelist to be reloaded", async || {
        let reasons = offer_obstacles(cx, &aware.id).await.ok()?;
        (reasons.get("NOT_LISTED") == Some(&2)).then_some(())
    })
    .await?;
    aware.read_for(QUIET_PERIOD).await?;
    anyhow::ensure!(aware.rescinded().is_empty(), "outstanding offers were rescinded");
    for offer in before.values() {
        aware.decline(offer, 0.0).await?;
    }
    let offers = collect_offers(&mut aware).await?;
    expect_hosts(&offers, &[SOUTH])?;
    cx.set_whitelist(&MIXED_HOSTS)?;
    let offers = collect_offers(&mut aware).await?;
    expect_hosts(&offers, &[GPUS, PLAIN])?;
    Ok(())
}

fn matches(regex: &str) -> predicate::Predicate {
    predicate::Predicate::TextMatches(predicate::TextMatches { regex: Some(regex.to_owned()) })
}

fn equals(value: &str) -> predicate::Predicate {
    predicate::Predicate::TextEquals(predicate::TextEquals { value: Some(value.to_owned()) })
}

fn attribute(name: &str) -> SelectorKind {
    SelectorKind::AttributeName(name.to_owned())
}

/// Offer constraints: an agent must satisfy all predicates of at least one group.
type ConstraintGroups = Vec<Vec<(SelectorKind, predicate::Predicate)>>;

fn constraints(groups: ConstraintGroups) -> OfferConstraints {
    let constraint = |(which, predicate)| AttributeConstraint {
        selector: Some(Selector { selector: Some(which) }),
        predicate: Some(Predicate { predicate: Some(predicate) }),
    };
    let group = |all: Vec<_>| Group { attribute_constraints: all.into_iter().map(constraint).collect() };
    let of_role = RoleConstraints { groups: groups.into_iter().map(group).collect() };
    OfferConstraints { role_constraints: BTreeMap::from([("*".to_owned(), of_role)]) }
}

fn subscribe_with(constraints: OfferConstraints) -> Call {
    let mut call = subscribe(with_capabilities(info("constrained"), &[RegionAware, GpuResources]));
    call.subscribe.get_or_insert_default().offer_constraints = Some(constraints);
    call
}

pub(crate) async fn offer_constraints(cx: &mut Context) -> anyhow::Result<()> {
    let not_exists = predicate::Predicate::NotExists(predicate::NotExists {});
    let pseudo = |kind: PseudoattributeType| SelectorKind::PseudoattributeType(kind as i32);
    let table: Vec<(ConstraintGroups, &[&str])> = vec![
        (vec![vec![(attribute("rack"), equals("r1"))]], &[PLAIN]),
        // Only the first attribute with the name counts.
        (vec![vec![(attribute("rack"), equals("r9"))], vec![(attribute("rack"), equals("r2"))]], &[SOUTH]),
        (vec![vec![(attribute("rack"), matches("r[0-9]"))]], &[PLAIN, SOUTH]),
        // A regular expression must match the whole value.
        (vec![vec![(attribute("rack"), matches("r|g1"))]], &[GPUS]),
        (vec![vec![(attribute("row"), not_exists)]], &[GPUS, PLAIN]),
        // A scalar attribute satisfies every text predicate.
        (vec![vec![(attribute("row"), equals("no number"))]], &[SOUTH]),
        (vec![vec![(pseudo(PseudoattributeType::Hostname), matches("(gpus|south)[.].*"))]], &[GPUS, SOUTH]),
        (vec![vec![(pseudo(PseudoattributeType::Region), equals("south"))]], &[SOUTH]),
        (
            vec![vec![
                (pseudo(PseudoattributeType::Zone), equals("south-1")),
                (attribute("rack"), matches("r.*")),
            ]],
            &[SOUTH],
        ),
    ];
    for (groups, expected) in table {
        let mut framework = cx.subscribe_call(&subscribe_with(constraints(groups.clone()))).await?;
        let offers = collect_offers(&mut framework).await?;
        expect_hosts(&offers, expected).map_err(|error| error.context(format!("{groups:?}")))?;
        framework.tear_down().await?;
    }
    // Invalid constraints are rejected with a message that names the problem.
    for (bad, expected) in [
        (constraints(vec![vec![(attribute("rack"), matches("(a{50}){50}"))]]), "too complex"),
        (constraints(vec![vec![(attribute("rack"), matches("("))]]), "("),
        (constraints(vec![vec![]]), "empty group"),
        (constraints(vec![]), "no groups"),
    ] {
        let reason = cx.subscribe_error(&subscribe_with(bad)).await?;
        anyhow::ensure!(reason.contains(expected), "{reason} does not name {expected}");
    }
    // Updated constraints apply to future offers, and the operator API reports them.
    let first = constraints(vec![vec![(attribute("rack"), equals("r1"))]]);
    let mut framework = cx.subscribe_call(&subscribe_with(first)).await?;
    let offers = collect_offers(&mut framework).await?;
    let second = constraints(vec![vec![(attribute("rack"), equals("r2"))]]);
    let framework_info = v1::FrameworkInfo {
        id: Some(framework_id(&framework.id)),
        ..with_capabilities(info("constrained"), &[RegionAware, GpuResources])
    };
    let update = call::UpdateFramework {
        framework_info: Some(framework_info),
        suppressed_roles: Vec::new(),
        offer_constraints: Some(second.clone()),
    };
    let call = Call {
        framework_id: Some(framework_id(&framework.id)),
        update_framework: Some(update),
        ..bare_call(call::Type::UpdateFramework)
    };
    framework.post(&call).await?.expect(200)?;
    let reported = cx.framework(&framework.id).await?.and_then(|reported| reported.offer_constraints);
    anyhow::ensure!(reported.as_ref() == Some(&second), "{reported:?}");
    expect_hosts(&collect_offers(&mut framework).await?, &[SOUTH])?;
    anyhow::ensure!(framework.rescinded().is_empty(), "outstanding offers were rescinded");
    framework.decline(&offers[PLAIN], 0.0).await?;
    framework.read_for(QUIET_PERIOD).await?;
    anyhow::ensure!(
        framework.offers.is_empty(),
        "offers that violate the new constraints: {:?}",
        framework.offers
    );
    Ok(())
}
