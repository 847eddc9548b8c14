//! Scenarios 34, 37–39, 41, 110: weights, capabilities, regions, the agent whitelist, offer constraints and
//! oversubscription.

use std::collections::BTreeMap;

use tepui_proto::tepui::operator;
use tepui_proto::v1;
use tepui_proto::v1::framework_info::capability::Type::{GpuResources, RegionAware, RevocableResources};
use tepui_proto::v1::scheduler::attribute_constraint::selector::{PseudoattributeType, Selector as Which};
use tepui_proto::v1::scheduler::attribute_constraint::{Predicate, Selector, predicate};
use tepui_proto::v1::scheduler::offer_constraints::{RoleConstraints, role_constraints::Group};
use tepui_proto::v1::scheduler::{AttributeConstraint, Call, OfferConstraints, call};

use super::b_offers::{next_of, one_agent};
use super::h_quota::set_weights;
use crate::conformance::Context;
use crate::conformance::context::{MIXED_HOSTS, QUIET, TINY};
use crate::conformance::wire::Framework;
use crate::conformance::wire::messages::{
    able, accept, amount, framework_id, in_roles, info, launch, of, revive, scalar, sized, sleeper, subscribe,
};

pub(crate) async fn weights(cx: &mut Context) -> anyhow::Result<()> {
    set_weights(cx, &[("heavy", 2.0)]).await?;
    let _filler = one_agent(cx).await?;
    let mut frameworks = Vec::new();
    for role in ["light", "heavy/inner"] {
        frameworks.push(cx.subscribe(in_roles(info(role), &[role])).await?);
    }
    let mut counts = [0_usize; 2];
    // Each framework uses 0.1 CPUs of an offer and returns the rest.
    for round in 0..18 {
        let (whose, offer) = next_of(&mut frameworks).await?;
        counts[whose] += 1;
        frameworks[whose].launch_on(&offer, vec![sized(sleeper(&format!("t{round}")), 0.1, 32.0)]).await?;
    }
    anyhow::ensure!(counts[0].abs_diff(6) <= 1, "expected a ratio of 1:2, got {counts:?}");
    Ok(())
}

/// Collects offers for a quiet period after the first one, and returns them by hostname.
async fn hosts(framework: &mut Framework) -> anyhow::Result<BTreeMap<String, v1::Offer>> {
    framework.wait("an offer", |this| (!this.offers.is_empty()).then_some(())).await?;
    framework.listen(QUIET).await?;
    let named = |offer: v1::Offer| (offer.hostname.clone().unwrap_or_default(), offer);
    Ok(framework.offers.drain(..).map(named).collect())
}

fn only<'a>(offers: &'a BTreeMap<String, v1::Offer>, wanted: &[&str]) -> anyhow::Result<Vec<&'a v1::Offer>> {
    let found: Vec<&str> = offers.keys().map(String::as_str).collect();
    let mut wanted = wanted.to_vec();
    wanted.sort_unstable();
    anyhow::ensure!(found == wanted, "{found:?} instead of {wanted:?}");
    Ok(offers.values().collect())
}

const PLAIN: &str = MIXED_HOSTS[0];
const GPUS: &str = MIXED_HOSTS[1];
const SOUTH: &str = MIXED_HOSTS[2];

pub(crate) async fn excluded_from_fairness(cx: &mut Context) -> anyhow::Result<()> {
    let in_role = |role: &str| able(in_roles(info(role), &[role]), &[GpuResources]);
    let mut rich = cx.subscribe(in_role("rich")).await?;
    let offers = hosts(&mut rich).await?;
    only(&offers, &[GPUS, PLAIN])?;
    // This framework holds all GPUs of the cluster and almost nothing else.
    let mut all = sized(sleeper("all"), TINY.0, TINY.1);
    all.resources.push(scalar("gpus", 2.0));
    all.agent_id.clone_from(&offers[GPUS].agent_id);
    rich.call(accept(&[&offers[GPUS]], vec![launch(vec![all])])).await?;
    rich.state("all", v1::TaskState::TaskRunning).await?;
    rich.decline(&offers[PLAIN], 3_600.0).await?;
    let mut other = cx.subscribe(in_role("other")).await?;
    let offer = other.offer().await?;
    rich.call(revive(&[])).await?;
    let mut half = sized(sleeper("half"), 0.5, 64.0);
    half.agent_id.clone_from(&offer.agent_id);
    other.call(accept(&[&offer], vec![launch(vec![half])])).await?;
    // The dominant shares are 1/20 against 1/8 of the CPUs. If GPUs counted, they would be 1 against 1/8.
    let (whose, offer) = next_of(&mut [other, rich]).await?;
    anyhow::ensure!(whose == 1, "GPUs counted toward the fair share: {offer:?}");
    Ok(())
}

pub(crate) async fn gpu_capability(cx: &mut Context) -> anyhow::Result<()> {
    let mut plain = cx.subscribe(info("plain")).await?;
    only(&hosts(&mut plain).await?, &[PLAIN])?;
    let mut able = cx.subscribe(able(info("able"), &[GpuResources])).await?;
    let offers = hosts(&mut able).await?;
    let offer = only(&offers, &[GPUS])?[0];
    anyhow::ensure!(amount(&offer.resources, "gpus") == 2.0, "{offer:?}");
    Ok(())
}

/// Checks that revocable CPUs are offered only to frameworks with the capability, and are accounted separately.
pub(crate) async fn oversubscription(cx: &mut Context) -> anyhow::Result<()> {
    let mut plain = cx.subscribe(info("plain")).await?;
    let offers = hosts(&mut plain).await?;
    let offer = only(&offers, &[PLAIN])?[0];
    anyhow::ensure!(offer.resources.iter().all(|one| one.revocable.is_none()), "{offer:?}");
    plain.tear_down().await?;
    let mut modest = cx.subscribe(able(info("modest"), &[RevocableResources])).await?;
    let offers = hosts(&mut modest).await?;
    let offer = only(&offers, &[PLAIN])?[0];
    let lent: Vec<_> = offer.resources.iter().filter(|one| one.revocable.is_some()).cloned().collect();
    anyhow::ensure!(amount(&lent, "cpus") == 1.0, "{offer:?}");
    let mut guest = sized(sleeper("guest"), 0.5, 32.0);
    guest.resources[0].revocable = Some(v1::resource::RevocableInfo {});
    modest.launch_on(offer, vec![guest]).await?;
    modest.state("guest", v1::TaskState::TaskRunning).await?;
    let numbers = cx.http.get_json(&cx.leader().await?, "/metrics/snapshot").await?;
    let used = ["master/cpus_revocable_used", "master/cpus_used"].map(|name| numbers[name].as_f64());
    anyhow::ensure!(used == [Some(0.5), Some(0.0)], "{used:?}");
    // The allocator's total includes both kinds.
    let number = |name: &str| numbers[name].as_f64().unwrap_or_default();
    let both = number("master/cpus_total") + number("master/cpus_revocable_total");
    anyhow::ensure!(number("allocator/mesos/resources/cpus/total") == both, "{both}");
    Ok(())
}

/// Returns the reasons why agents are not offered to the framework, each with its number of agents.
async fn obstacles(cx: &Context, framework: &str) -> anyhow::Result<BTreeMap<String, u64>> {
    let call = operator::Call {
        r#type: Some(operator::call::Type::ExplainOffers as i32),
        explain_offers: Some(operator::call::ExplainOffers { framework_id: Some(framework_id(framework)) }),
        ..Default::default()
    };
    let answer = cx.http.post(&cx.leader().await?, "/tepui/v1/operator", &[], &call).await?;
    let explained = answer.expect(200)?.message::<operator::Response>(cx.media)?.explain_offers;
    let roles = explained.unwrap_or_default().roles;
    let named = roles.into_iter().flat_map(|role| role.obstacles);
    Ok(named.map(|one| (one.reason().to_owned(), one.agents())).collect())
}

pub(crate) async fn whitelist_and_regions(cx: &mut Context) -> anyhow::Result<()> {
    let mut plain = cx.subscribe(info("plain")).await?;
    only(&hosts(&mut plain).await?, &[PLAIN])?;
    let reasons = obstacles(cx, &plain.id).await?;
    // The offered agent still has a revocable CPU, which requires a capability.
    for (reason, agents) in [("OTHER_REGION", 1), ("GPU_AGENT", 1), ("RESERVED_FOR_OTHERS", 1)] {
        anyhow::ensure!(reasons.get(reason) == Some(&agents), "{reasons:?} instead of {reason}");
    }
    let mut aware = cx.subscribe(able(info("aware"), &[RegionAware])).await?;
    let offers = hosts(&mut aware).await?;
    let offer = only(&offers, &[SOUTH])?[0];
    let fault = offer.domain.as_ref().and_then(|domain| domain.fault_domain.as_ref());
    let region = fault.and_then(|fault| fault.region.as_ref()).map(|region| region.name().to_owned());
    anyhow::ensure!(region.as_deref() == Some("south"), "{offer:?}");
    aware.tear_down().await?;
    plain.tear_down().await?;

    // The whitelist is reloaded automatically. Outstanding offers stay valid, but their resources are not offered
    // again.
    let mut aware = cx.subscribe(able(info("aware"), &[RegionAware, GpuResources])).await?;
    let before = hosts(&mut aware).await?;
    only(&before, &MIXED_HOSTS)?;
    cx.whitelist(&[SOUTH])?;
    cx.eventually("the whitelist to be reloaded", async || {
        let reasons = obstacles(cx, &aware.id).await.ok()?;
        (reasons.get("NOT_LISTED") == Some(&2)).then_some(())
    })
    .await?;
    aware.listen(QUIET).await?;
    anyhow::ensure!(aware.rescinded().is_empty(), "outstanding offers were rescinded");
    for offer in before.values() {
        aware.decline(offer, 0.0).await?;
    }
    let offers = hosts(&mut aware).await?;
    only(&offers, &[SOUTH])?;
    cx.whitelist(&MIXED_HOSTS)?;
    let offers = hosts(&mut aware).await?;
    only(&offers, &[GPUS, PLAIN])?;
    Ok(())
}

fn matches(regex: &str) -> predicate::Predicate {
    predicate::Predicate::TextMatches(predicate::TextMatches { regex: Some(regex.to_owned()) })
}

fn equals(value: &str) -> predicate::Predicate {
    predicate::Predicate::TextEquals(predicate::TextEquals { value: Some(value.to_owned()) })
}

fn attribute(name: &str) -> Which {
    Which::AttributeName(name.to_owned())
}

/// Offer constraints: an agent must satisfy all predicates of at least one group.
type Groups = Vec<Vec<(Which, predicate::Predicate)>>;

fn constraints(groups: Groups) -> OfferConstraints {
    let constraint = |(which, predicate)| AttributeConstraint {
        selector: Some(Selector { selector: Some(which) }),
        predicate: Some(Predicate { predicate: Some(predicate) }),
    };
    let group = |all: Vec<_>| Group { attribute_constraints: all.into_iter().map(constraint).collect() };
    let of_role = RoleConstraints { groups: groups.into_iter().map(group).collect() };
    OfferConstraints { role_constraints: BTreeMap::from([("*".to_owned(), of_role)]) }
}

fn constrained(constraints: OfferConstraints) -> Call {
    let mut call = subscribe(able(info("constrained"), &[RegionAware, GpuResources]));
    call.subscribe.get_or_insert_default().offer_constraints = Some(constraints);
    call
}

pub(crate) async fn offer_constraints(cx: &mut Context) -> anyhow::Result<()> {
    let not_exists = predicate::Predicate::NotExists(predicate::NotExists {});
    let pseudo = |kind: PseudoattributeType| Which::PseudoattributeType(kind as i32);
    let table: Vec<(Groups, &[&str])> = vec![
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
    for (groups, wanted) in table {
        let mut framework = cx.subscribe_call(&constrained(constraints(groups.clone()))).await?;
        let offers = hosts(&mut framework).await?;
        only(&offers, wanted).map_err(|error| error.context(format!("{groups:?}")))?;
        framework.tear_down().await?;
    }
    // Invalid constraints are rejected with a message that names the problem.
    for (bad, says) in [
        (constraints(vec![vec![(attribute("rack"), matches("(a{50}){50}"))]]), "too complex"),
        (constraints(vec![vec![(attribute("rack"), matches("("))]]), "("),
        (constraints(vec![vec![]]), "empty group"),
        (constraints(vec![]), "no groups"),
    ] {
        let reason = cx.refused(&constrained(bad)).await?;
        anyhow::ensure!(reason.contains(says), "{reason} does not name {says}");
    }
    // Updated constraints apply to future offers, and the operator API reports them.
    let first = constraints(vec![vec![(attribute("rack"), equals("r1"))]]);
    let mut framework = cx.subscribe_call(&constrained(first)).await?;
    let offers = hosts(&mut framework).await?;
    let second = constraints(vec![vec![(attribute("rack"), equals("r2"))]]);
    let framework_info = v1::FrameworkInfo {
        id: Some(framework_id(&framework.id)),
        ..able(info("constrained"), &[RegionAware, GpuResources])
    };
    let update = call::UpdateFramework {
        framework_info: Some(framework_info),
        suppressed_roles: Vec::new(),
        offer_constraints: Some(second.clone()),
    };
    let call = Call {
        framework_id: Some(framework_id(&framework.id)),
        update_framework: Some(update),
        ..of(call::Type::UpdateFramework)
    };
    framework.post(&call).await?.expect(200)?;
    let shown = cx.framework(&framework.id).await?.and_then(|shown| shown.offer_constraints);
    anyhow::ensure!(shown.as_ref() == Some(&second), "{shown:?}");
    only(&hosts(&mut framework).await?, &[SOUTH])?;
    anyhow::ensure!(framework.rescinded().is_empty(), "outstanding offers were rescinded");
    framework.decline(&offers[PLAIN], 0.0).await?;
    framework.listen(QUIET).await?;
    anyhow::ensure!(
        framework.offers.is_empty(),
        "offers that violate the new constraints: {:?}",
        framework.offers
    );
    Ok(())
}
