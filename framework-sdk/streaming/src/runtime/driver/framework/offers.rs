//! Offer handling: decides which executors each offer gets, and builds their tasks.

use std::time::Duration;

use tepui_proto::driver_limits;
use tepui_proto::resources::Resources;
use tepui_sdk::environment::{DRIVER_NAME, MASTERS};
use tepui_sdk::scheduler::{DriverGone, TaskTraits};
use tepui_sdk::v1;
use tepui_std_ext::clock::unix_time_ms;
use tracing::info;

use super::{FrameworkScheduler, user};
use crate::runtime::driver::{demands, resources};
use crate::runtime::program::attach_program;
use crate::runtime::python::placement::attach_image;
use crate::runtime::wire::ExecutorKind;
use crate::runtime::{environment, fail_point};

/// How long to try spreading executors across agents before accepting any agent.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(3);
/// Decline filter while no executor is missing. Offers are revived when one is needed.
const REFUSE_SECONDS: f64 = 600.0;

impl FrameworkScheduler {
    pub(super) async fn on_offers(&mut self, mut offers: Vec<v1::Offer>) -> Result<(), DriverGone> {
        let now_ms = self.now_ms();
        self.update_fleet(now_ms);

        self.update_placement().await?;
        if let Some(placement) = &self.placement {
            offers.sort_by_key(|offer| !placement.has_disk(offer));
        }
        // The masters may have evicted tasks for a directed offer, so it goes first and is used in full.
        offers.sort_by_key(|offer| offer.tepui_demand.is_none());

        self.hold_room_for_driver(&mut offers, now_ms);

        for (index, offer) in offers.iter().enumerate() {
            let Some(id) = offer.id.clone() else { continue };
            let mut available = Resources::from_proto(&offer.resources).unwrap_or_default();

            let mut tasks = self.place_standing_executors(offer, &mut available, now_ms);
            tasks.extend(self.place_successor(offer, &mut available, now_ms));
            if self.held_offer.is_none() {
                tasks.extend(self.place_extra_executors(offer, available, offers.len() - index - 1, now_ms));
            }

            if tasks.is_empty() {
                let wanted = self.needs_offers(now_ms) || !self.may_launch();
                self.handle.decline(vec![id], Some(if wanted { 1.0 } else { REFUSE_SECONDS })).await?;
            } else {
                info!(
                    agent = offer.agent_id.as_ref().map(|id| id.value()),
                    count = tasks.len(),
                    "executors launched"
                );
                self.handle.launch(vec![id], tasks).await?;
            }
        }
        Ok(())
    }

    /// Returns the standing executors to launch on an offer, and takes their resources from `available`.
    fn place_standing_executors(
        &mut self,
        offer: &v1::Offer,
        available: &mut Resources,
        now_ms: u64,
    ) -> Vec<v1::TaskInfo> {
        let agent = offer.agent_id.as_ref().map_or("", |id| id.value());
        let spread = self.missing_since.is_none_or(|since| since.elapsed() < SPREAD_TIMEOUT);
        let per_agent = if self.job.source.has_receivers() {
            // Only one receiver can use an agent's disk.
            1
        } else if offer.tepui_demand.is_some() || !spread {
            u32::MAX
        } else {
            // Spread over at least two agents if possible.
            self.fleet.desired().div_ceil(2)
        };

        let mut tasks = Vec::new();
        while self.may_launch()
            && self.fleet.missing(now_ms) > 0
            && self.fleet.may_launch_on(now_ms, agent)
            && self.fleet.count_on_agent(agent) < per_agent
            && self.suits_receiver(offer, spread, now_ms)
        {
            let Some(taken) = self.take_standing_reservation(available) else { break };
            let task = self.fleet.launch(now_ms, Some(agent.to_owned()));
            tasks.push(self.standing_task_info(&task, offer, &taken));
        }
        tasks
    }

    /// Returns whether the offer's agent may get a receiver. While the job `spreads`, the last one needs a second zone.
    fn suits_receiver(&self, offer: &v1::Offer, spreads: bool, now_ms: u64) -> bool {
        let Some((receivers, placement)) = self.receivers.as_ref().zip(self.placement.as_ref()) else {
            return true;
        };
        let missing = self.fleet.missing(now_ms);
        let running = self.fleet.desired() - missing;
        if !placement.accepts(offer, running) {
            return false;
        }
        if placement.has_disk(offer) {
            return true;
        }

        let is_last = missing.min(placement.count_unbound(running)) == 1;
        let awaits_zone = spreads && is_last && receivers.is_in_only_zone(offer, placement, &self.fleet);
        !awaits_zone && !receivers.is_unavailable(offer, running, unix_time_ms())
    }

    /// Takes the resources of one standing executor from `available`.
    pub(super) fn take_standing_reservation(&self, available: &mut Resources) -> Option<Resources> {
        let (cpus, mem_mib) = self.job.find_standing_reservation();
        let taken = resources::take(available, cpus, mem_mib)?;
        *available = available.checked_sub(&taken)?;
        Some(taken)
    }

    pub(super) fn standing_task_info(
        &mut self,
        task: &str,
        offer: &v1::Offer,
        taken: &Resources,
    ) -> v1::TaskInfo {
        let mut info = self.task_info(task, offer, taken, &demands::describe_executor(&self.job, offer));

        let (cpus, _) = self.job.find_standing_reservation();
        if cpus < self.job.executors.cpus {
            info.limits = driver_limits::to_task_limits(self.job.executors.mem_mib as f64);
        }
        if let Some(receivers) = &mut self.receivers {
            receivers.on_launch(offer.agent_id.as_ref().map_or("", |id| id.value()), offer, &mut info);
        }
        info
    }

    pub(super) fn task_info(
        &self,
        task: &str,
        offer: &v1::Offer,
        resources: &Resources,
        traits: &TaskTraits,
    ) -> v1::TaskInfo {
        let variables = [
            (MASTERS, self.environment.current_masters().join(",")),
            (DRIVER_NAME, self.environment.name.clone()),
            (environment::JOB, environment::encode(&self.job)),
        ];
        let mut command = environment::command("stream-executor", variables);
        let has_receiver =
            self.job.source.has_receivers() && ExecutorKind::of(task) == ExecutorKind::Standing;
        if self.scaler.is_some() && !has_receiver {
            environment::set(&mut command, environment::DISPOSABLE, "1".to_owned());
        }
        environment::forward_access(&mut command);
        fail_point::forward_to_executor(self.environment.generation, &mut command);

        let mut info = v1::TaskInfo {
            name: Some(format!("{} executor", self.job.name)),
            task_id: Some(v1::TaskId { value: Some(task.to_owned()) }),
            agent_id: offer.agent_id.clone(),
            resources: resources.to_proto(),
            command: Some(attach_program(&self.job, command)),
            ..v1::TaskInfo::default()
        };
        attach_image(&self.job, user, &mut info);
        traits.add_to(&mut info);
        info
    }
}
