//! Handlers of the queue's decisions: evicts victims, rescinds the offers in a claim's way, and delivers the room.

use crate::ids::{AgentId, TaskKey};
use crate::master::agents::registration::kill_event;
use crate::master::offers::lifecycle::send_offers;
use crate::master::queue::delivery::{Delivery, Grant, Round};
use crate::master::{DemandKey, Master, Pending};
use crate::registry::Operation;

impl Master {
    /// Runs a pass if one is due. It precedes the allocator's plan, which withholds what the pass claims.
    /// Returns its cost, in the units of the allocator's budget.
    pub(super) fn plan_queue(&mut self) -> usize {
        if let Some(is_paused) = self.queue.recover_evictions(&self.cx, &self.usage) {
            self.cx.allocator.pause_offers(is_paused);
        }
        let Some(result) = self.queue.run_due_pass(&self.cx, &self.out) else { return 0 };

        for (task, preemption) in &result.victims {
            self.queue.preempt(&self.cx, &mut self.out, task, preemption);
            self.propose_preemption(task);
        }
        self.queue.publish_claims(&mut self.cx.allocator);
        self.queue.publish_queue(&self.cx, &mut self.out, &result.order);
        result.cost
    }

    /// Delivers the urgent claims that can be met. It precedes the allocator's plan, whose offers could otherwise use
    /// up the guarantees and the headroom that the pass has counted on for these claims.
    pub(super) fn deliver_urgent_claims(&mut self) {
        if !self.queue.awaits_driver_restart(&self.cx) {
            self.deliver_round(Round::Urgent);
        }
    }

    /// Delivers every claim that can be met. It follows the allocator's plan, in which frameworks without demands had
    /// the first refusal of claimed resources; `is_plan_complete` says whether that plan has reached every agent.
    pub(super) fn deliver_claims(&mut self, is_plan_complete: bool) {
        self.deliver_round(if is_plan_complete { Round::AfterWholePlan } else { Round::AfterSlice });
    }

    fn deliver_round(&mut self, round: Round) {
        let agents_by_demand = self.queue.list_claimed_agents(round);
        if agents_by_demand.is_empty() {
            return;
        }

        self.sync_usage();
        self.queue.begin_deliveries(&self.cx);
        let mut has_delivered = false;
        for (key, agents) in agents_by_demand {
            has_delivered |= self.deliver_demand(&key, &agents, round);
        }

        if has_delivered {
            self.queue.mark_changed();
            self.sync_driver_demands();
            self.queue.publish_claims(&mut self.cx.allocator);
        }
    }

    /// Returns whether any of its claims were met.
    fn deliver_demand(&mut self, key: &DemandKey, agents: &[AgentId], round: Round) -> bool {
        let Some(delivery) = self.queue.plan_delivery(&self.cx, key, agents, round) else { return false };

        if delivery.is_for_driver() {
            return self.place_driver(key, &delivery);
        }

        let mut offers = Vec::new();
        for unit in delivery.units() {
            if self.clear_way(&delivery, unit) {
                for grant in unit {
                    if let Some((allocation, directed)) = self.queue.redeem(&self.cx, key, &delivery, grant) {
                        offers.extend(self.make_offer(&allocation, Some(directed)));
                    }
                }
                self.sync_usage();
            }
        }
        if offers.is_empty() {
            return false;
        }

        send_offers(&self.cx, &mut self.out, &key.framework, offers);
        self.queue.record_offered(key, &delivery, agents);
        true
    }

    fn place_driver(&mut self, key: &DemandKey, delivery: &Delivery) -> bool {
        let [grant] = delivery.grants() else { return false };
        let is_waiting =
            self.supervisor.demands(&self.cx.registry, self.cx.now).iter().any(|it| *it.driver == *key.name);
        if !is_waiting || !self.clear_way(delivery, delivery.grants()) {
            return false;
        }

        self.with_supervisor(|supervisor, cx| {
            supervisor.place(cx, &key.name, &grant.agent, &grant.resources)
        });
        self.sync_usage();
        self.queue.record_placed(grant);
        true
    }

    /// Rescinds the offers that hold the grants' resources or their quota, and returns whether the grants can be made.
    /// Nothing is rescinded unless they then can.
    fn clear_way(&mut self, delivery: &Delivery, grants: &[Grant]) -> bool {
        let Some(blockers) = self.queue.plan_rescissions(&self.cx, delivery, grants) else { return false };

        for id in &blockers {
            self.rescind(id);
        }
        self.sync_usage();
        true
    }

    fn propose_preemption(&mut self, task: &TaskKey) {
        if let Some(mark) = self.queue.build_kill_marker(&self.cx.registry, task) {
            self.propose(Operation::MarkKill(mark), Pending::Preemption { task: task.clone() });
        }
    }

    pub(super) fn on_preemption_applied(&mut self, task: &TaskKey) {
        let Some(record) = self.cx.registry.task(task) else { return };
        if let Some(marker) = &record.kill {
            self.out.send_to_agent(&self.cx, &record.agent_id(), kill_event(task, marker.kill_policy));
        }
    }

    pub(super) fn retry_preemptions(&mut self) {
        for task in self.queue.take_uncommitted_victims() {
            self.propose_preemption(&task);
        }
    }
}
