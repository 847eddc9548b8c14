//! Executors of older releases: acts on the decisions of `ExecutorUpgrade`, and reports what is left.

use tepui_proto::release::Release;
use tepui_proto::resources::Resources;
use tepui_proto::upgrade::MAX_REPORTED_EXECUTORS;
use tepui_sdk::scheduler::DriverGone;
use tepui_sdk::v1;
use tracing::info;

use super::FrameworkScheduler;

impl FrameworkScheduler {
    pub(super) async fn replace_outdated_executors(&mut self, now_ms: u64) -> Result<(), DriverGone> {
        // Before that, the fleets may lack inherited tasks.
        if !self.may_launch() {
            return Ok(());
        }

        let outdated = self.connected.list_outdated();
        let are_live = self.receivers.as_ref().is_none_or(|receivers| receivers.are_all_live(&self.fleet));
        let is_ready = are_live && self.next_probe_at.is_some();
        let mut targets = self.extra.take_outdated(&outdated);
        targets.extend(self.upgrade.advance(now_ms, &mut self.fleet, &outdated, is_ready));

        for (task, agent) in targets {
            info!(task, "killing executor of an older release");
            self.connected.mark_surplus(&task);
            self.kill(&task, agent).await?;
        }

        let mut executors = self.upgrade.list_outdated(&self.fleet, &outdated);
        executors.extend(self.upgrade.list_outdated(&self.extra, &outdated));
        executors.truncate(MAX_REPORTED_EXECUTORS);
        self.upgrade_report.update(|report| {
            report.generation = self.environment.generation;
            report.release = Some(Release::current());
            report.outdated = executors;
            report.is_pending = self.upgrade.is_pending(now_ms, &self.fleet);
        });
        Ok(())
    }

    /// Returns the successor of an outdated executor, if one is wanted on the offer's agent and fits into `available`.
    pub(super) fn place_successor(
        &mut self,
        offer: &v1::Offer,
        available: &mut Resources,
        now_ms: u64,
    ) -> Option<v1::TaskInfo> {
        if self.upgrade.find_wanted_agent(&self.fleet)? != offer.agent_id.as_ref()?.value() {
            return None;
        }

        let taken = self.take_standing_reservation(available)?;
        let task = self.upgrade.launch(now_ms, &mut self.fleet)?;
        Some(self.standing_task_info(&task, offer, &taken))
    }
}
