//! Elastic executors: applies the scaler's decisions to the fleets, launches the extra executors, and reports both.
//!
//! The job does not depend on an extra executor. So those evict nothing, take only what offers have left within the
//! role's quota, and may be preempted. They also yield to a driver that needs more memory.

use std::time::Duration;

use tepui_proto::resources::Resources;
use tepui_proto::stream_scaling::{ScalingReason, StreamScaling};
use tepui_sdk::scheduler::DriverGone;
use tepui_sdk::v1;
use tepui_std_ext::clock::unix_time_ms;
use tokio::time::Instant;
use tracing::info;

use super::FrameworkScheduler;
use super::health::SHORTAGE_REPORT_DELAY;
use crate::runtime::driver::{demands, resources};
use crate::storage::shared_dirs;

/// With this many executors, a new job tries another agent than its driver's.
const SHARING_CHECK_EXECUTORS: u32 = 2;
/// How long a new job waits for room for those, before its driver runs its slots.
const SHARING_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// A driver that still runs this long after it has found room has not been relaunched.
const OFFER_HOLD_TIMEOUT: Duration = Duration::from_secs(10);

impl FrameworkScheduler {
    /// Gives a new job the executors that show whether other agents share its directories, for the first hold.
    pub(super) fn start_sharing_check(&mut self) {
        let has_shared_dirs = !shared_dirs::list_shared(&self.job).is_empty();
        if let Some(scaler) = &mut self.scaler
            && has_shared_dirs
            && !self.job.source.has_receivers()
        {
            scaler.start_with(SHARING_CHECK_EXECUTORS);
            self.fleet.resize(SHARING_CHECK_EXECUTORS);
        }
    }

    /// Sizes the fleets for the current load.
    pub(super) fn scale(&mut self, now_ms: u64) {
        let is_starting = !self.may_launch();
        let Some(scaler) = &mut self.scaler else {
            return self.scaling_report.update(|scaling| *scaling = StreamScaling::default());
        };
        let range = scaler.range();

        // The previous driver had a reason for its executors, which this one has yet to measure.
        let mut standing = self.fleet.configured();
        if is_starting {
            if !self.job.source.has_receivers() {
                standing = standing.max(self.fleet.count_working().min(SHARING_CHECK_EXECUTORS));
            }
            scaler.start_with(standing.max(range.max.min(standing + self.extra.count_working())));
        }

        let working = self.fleet.count_working() + self.extra.count_working();
        let decision = if self.fleet.awaits_sharing() {
            None
        } else {
            scaler.decide(now_ms, self.connected.read_load(), working)
        };

        let wanted = scaler.wanted();
        let standing = standing.min(wanted);
        self.fleet.resize(standing);
        self.extra.resize(wanted - standing);
        if let Some(reason) = decision {
            info!(executors = wanted, reason = reason.describe(), "scaling");
            self.revived = false;
        }

        let lacks_room = self.shortage_since.is_some_and(|since| since.elapsed() >= SHARING_CHECK_TIMEOUT)
            && self.fleet.unshared_agents().len() == 0;
        if range.min == 0 && (standing == 0 || lacks_room || !self.is_new_job) {
            self.connected.allow_driver_worker();
        }

        if decision.is_some() || !is_starting {
            let unplaced = self.count_unplaced(now_ms);
            self.scaling_report.update(|scaling| {
                scaling.min = range.min;
                scaling.max = range.max;
                scaling.unplaced = unplaced;
                scaling.record(unix_time_ms(), wanted, decision.unwrap_or(ScalingReason::Start));
            });
        }
    }

    fn count_unplaced(&mut self, now_ms: u64) -> u32 {
        let missing = self.extra.missing(now_ms);
        if missing == 0 {
            self.extra_missing_since = None;
            return 0;
        }

        let since = self.extra_missing_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= SHORTAGE_REPORT_DELAY { missing } else { 0 }
    }

    /// Takes the offer that has room for a larger driver out of `offers`. Holding it until this driver exits keeps
    /// other streams from counting on the same room.
    pub(super) fn hold_room_for_driver(&mut self, offers: &mut Vec<v1::Offer>, now_ms: u64) {
        if self.held_offer.is_some() {
            return;
        }

        let is_suitable =
            |agent: &str| self.fleet.may_launch_on(now_ms, agent) && self.extra.may_launch_on(now_ms, agent);
        if let Some(index) = self.room_search.on_offers(offers, is_suitable) {
            self.held_offer = offers.remove(index).id.map(|id| (id, Instant::now()));
        }
    }

    pub(super) async fn release_held_offer(&mut self) -> Result<(), DriverGone> {
        match self.held_offer.take_if(|(_, held_at)| held_at.elapsed() >= OFFER_HOLD_TIMEOUT) {
            Some((id, _)) => self.handle.decline(vec![id], Some(1.0)).await,
            None => Ok(()),
        }
    }

    /// Returns the extra executors to launch in `available`, the rest of an offer. They are spread over it and the
    /// `later_offers` of the same event.
    pub(super) fn place_extra_executors(
        &mut self,
        offer: &v1::Offer,
        mut available: Resources,
        later_offers: usize,
        now_ms: u64,
    ) -> Vec<v1::TaskInfo> {
        let agent = offer.agent_id.as_ref().map_or("", |id| id.value());
        let is_suitable = self.may_launch()
            && offer.tepui_demand.is_none()
            && offer.unavailability.is_none()
            && self.fleet.may_launch_on(now_ms, agent)
            && self.extra.may_launch_on(now_ms, agent);
        if !is_suitable {
            return Vec::new();
        }

        let mut tasks = Vec::new();
        for _ in 0..(self.extra.missing(now_ms) as usize).div_ceil(later_offers + 1) {
            let executors = &self.job.executors;
            let Some(taken) = resources::take(&available, executors.cpus, executors.mem_mib) else { break };
            let Some(rest) = available.checked_sub(&taken) else { break };
            available = rest;

            let task = self.extra.launch(now_ms, Some(agent.to_owned()));
            tasks.push(self.task_info(&task, offer, &taken, &demands::describe_extra_executor()));
        }

        // The later offers may have no room, and the masters would filter the rest of this one for a while.
        if !tasks.is_empty() {
            self.revived = false;
        }
        tasks
    }
}
