//! Idle offers: finds the frameworks that neither accept nor decline their offers while others get none.
//!
//! An offer has no timestamp, so its age is known from earlier copies of the table of offers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use tepui_proto::resources::Millis;
use tepui_proto::tepui::operator::DriverState;
use tepui_proto::v1;
use tepui_scheduler_core::LocalView;
use tepui_scheduler_core::ids::{AgentId, FrameworkId};
use tepui_scheduler_core::registry::FrameworkRecord;
use tepui_std_ext::duration::DurationStyle;
use tepui_std_ext::text::format_count;

use super::Inputs;
use super::placement::{format_amount, sum};
use crate::monitor::object::{Subject, quote};
use crate::monitor::problem::{self, Cause, Problem};

/// An offer counts as idle after one to two such intervals.
const SAMPLE_INTERVAL_MS: u64 = 10_000;

#[derive(Default)]
pub(in crate::monitor) struct OfferWatcher {
    /// The last two samples with their times, the older first.
    samples: VecDeque<(u64, LocalView)>,
}

impl OfferWatcher {
    /// Takes a sample if one is due, and returns a problem for each framework whose idle offers others lack.
    pub(in crate::monitor) fn find_problems(&mut self, inputs: Inputs<'_>) -> Vec<Problem> {
        let Some(local) = inputs.local else {
            self.samples.clear();
            return Vec::new();
        };

        if self.samples.back().is_none_or(|(at_ms, _)| at_ms.abs_diff(inputs.now_ms) >= SAMPLE_INTERVAL_MS) {
            let sample = LocalView { offers: local.offers.clone(), ..LocalView::default() };
            self.samples.push_back((inputs.now_ms, sample));
        }
        if self.samples.len() > 2 {
            self.samples.pop_front();
        }
        if self.samples.len() < 2 {
            return Vec::new();
        }

        let (sampled_ms, sample) = &self.samples[0];
        let mut idle: BTreeMap<&str, Vec<&Arc<v1::Offer>>> = BTreeMap::new();
        for offer in sample.offers.keys().filter_map(|id| local.offers.get(id)) {
            idle.entry(get_holder(offer)).or_default().push(offer);
        }
        idle.retain(|id, _| !is_driver_absent(inputs, id));
        if idle.is_empty() {
            return Vec::new();
        }

        let starved = count_starved(inputs, local);
        if starved == 0 {
            return Vec::new();
        }

        let problems = idle.iter().filter_map(|(id, offers)| describe(inputs, id, offers, starved));
        problems.map(|problem| problem.since(*sampled_ms)).collect()
    }
}

fn get_holder(offer: &v1::Offer) -> &str {
    offer.framework_id.as_ref().map_or("", v1::FrameworkId::value)
}

/// Returns whether the framework's scheduler is a driver that does not run, or whose host is silent. Its connection
/// can outlive it, and other problems name the cause.
fn is_driver_absent(Inputs { registry, .. }: Inputs<'_>, framework_id: &str) -> bool {
    let driver = registry.drivers.values().find(|driver| driver.framework_id == framework_id);
    driver.is_some_and(|driver| {
        driver.state() != DriverState::DriverRunning
            || registry.is_agent_silent(&AgentId::from(driver.agent_id.as_str()))
    })
}

/// Returns the number of connected frameworks that want offers and have none.
fn count_starved(inputs: Inputs<'_>, local: &LocalView) -> usize {
    let holders: BTreeSet<&str> = local.offers.values().map(|offer| get_holder(offer)).collect();
    let wants_offers =
        |record: &FrameworkRecord| record.roles().iter().any(|role| !record.suppressed_roles.contains(role));

    let others = local.connected_frameworks.iter().filter(|id| !holders.contains(id.as_str()));
    others.filter_map(|id| inputs.registry.frameworks.get(id)).filter(|record| wants_offers(record)).count()
}

fn describe(inputs: Inputs<'_>, id: &str, offers: &[&Arc<v1::Offer>], starved: usize) -> Option<Problem> {
    let record = inputs.registry.frameworks.get(&FrameworkId::from(id))?;
    let [cpus, mem] = ["cpus", "mem"].map(|name| {
        let total: Millis = sum(&mut offers.iter().flat_map(|offer| &offer.resources), name);
        format_amount(name, total)
    });

    let why = format!(
        "for over {}, it has neither accepted nor declined {} with {cpus} and {mem}. Meanwhile there are none for {}",
        DurationStyle::Exact.format_ms(SAMPLE_INTERVAL_MS),
        format_count(offers.len(), "offer"),
        format_count(starved, "other framework"),
    );
    let remedy = "Fix or stop its scheduler, or lower the masters' --offer-timeout.";
    let cause = Cause::new(&why, remedy, &format!("tepui explain {}", quote(id)));
    Some(Problem::new(
        problem::OFFERS_IDLE,
        Subject::framework(inputs.registry, record),
        "holds idle offers",
        cause,
    ))
}
