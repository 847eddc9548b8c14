//! Operator calls for reservations and persistent volumes, and the resource updates sent to agents.

use tepui_proto::resources::Resources;
use tepui_proto::tepui::agent_link::{Event, event};
use tepui_proto::v1::offer::Operation;
use tepui_proto::v1::offer::operation::Type;

use crate::authorization::operation_requirements;
use crate::conversion;
use crate::ids::{AgentId, FrameworkId, OfferId};
use crate::master::access::Subject;
use crate::master::core::Master;
use crate::master::effect::{LogLevel, Reply};
use crate::master::input::RequestId;
use crate::master::offers::reservation_quota::ConsumptionChange;
use crate::master::proposals::{Pending, PendingLaunch, PendingOperation};
use crate::registry::{
    self, Convert, Observation, ObservedResources, Operate, OperateStep, RejectReason, operate_step,
    unallocated,
};
use crate::validation::{self, Rejection, RejectionKind, Requester};

impl Master {
    /// Handles an operator's reservation or volume operation. Conflicting offers are rescinded, and their frameworks
    /// get a decline filter of the default duration.
    pub(crate) fn on_operate(
        &mut self,
        request: RequestId,
        agent: &AgentId,
        operation: &Operation,
        principal: Option<&str>,
    ) {
        let checked = match self.validate_operate(agent, operation, principal) {
            Ok(checked) => checked,
            Err(rejection) => return self.reject(request, rejection.kind, rejection.reason),
        };
        let Ok(consumed) = Resources::from_proto(&checked.consumed) else {
            return self.reject(request, RejectionKind::Invalid, "the operation's resources are invalid");
        };
        let Ok(converted) = Resources::from_proto(&checked.converted) else {
            return self.reject(request, RejectionKind::Invalid, "the operation's resources are invalid");
        };

        let total = self.registry.agents.get(agent).map(|record| unallocated(record.total()));
        let total = total.unwrap_or_default();
        let after = total.saturating_sub(&consumed) + &converted;
        if let Some(((role, id), _)) = conversion::volumes(&after).into_iter().find(|(_, copies)| *copies > 1)
        {
            let reason = format!("the agent has a volume '{id}' of role '{role}' already");
            return self.reject(request, RejectionKind::Conflict, reason);
        }
        if !total.contains(&consumed) {
            let reason = format!("agent {agent} does not have {consumed}");
            return self.reject(request, RejectionKind::Conflict, reason);
        }

        let mut uncharged = ConsumptionChange::default();
        if operation.r#type() == Type::Reserve {
            uncharged = ConsumptionChange::of_conversion(&consumed, &converted);
            if let Err(rejection) = self.admit_operator_reservation(&uncharged) {
                return self.reject(request, rejection.kind, rejection.reason);
            }
        }

        // Offers count as usage, so they are rescinded before the check. They stay rescinded if it fails.
        self.rescind_conflicting_offers(agent, &consumed);
        if operation.r#type() == Type::Destroy {
            self.rescind_offers_of_volumes(agent, operation);
        }
        let held: Resources = self.usage_on(agent).values().sum();
        // Unlike a subtraction, `less` leaves shared resources available while they are in use. It is the registry
        // that rejects the destruction of a shared volume in use, when it applies the operation.
        if !total.less(&held).contains(&consumed) && !mutant!("used-volume-destroyed") {
            return self.reject(
                request,
                RejectionKind::Conflict,
                format!("{consumed} is in use on agent {agent}"),
            );
        }

        // Like a launch, the proposal holds its resources until it is applied, so that they are not offered.
        // A new reservation is charged to its role at once, so that the role is offered no more than its limit.
        let role =
            consumed.iter().chain(converted.iter()).find_map(|(identity, _)| identity.reservation_role());
        let role: std::sync::Arc<str> = role.unwrap_or(tepui_proto::role::ANY).into();
        // The pending launch already charges the role for the unreserved part of `consumed`.
        uncharged.release(&role, &consumed);
        let pending = PendingLaunch {
            // An empty framework ID, here and in `Operate`, marks an operator's call.
            framework: FrameworkId::from(""),
            agent: agent.clone(),
            role,
            amounts: consumed,
            new_executors: Default::default(),
            tasks: Vec::new(),
            operations: vec![PendingOperation {
                id: None,
                kind: operation.r#type(),
                uncharged,
                port_claims: Vec::new(),
            }],
            request: Some(request),
            tag: None,
        };
        let convert = Convert { consumed: checked.consumed, converted: checked.converted, operation: None };
        let operate = Operate {
            framework_id: String::new(),
            agent_id: agent.as_str().to_owned(),
            steps: vec![OperateStep { step: Some(operate_step::Step::Convert(convert)) }],
        };

        self.usage.mark_dirty(agent);
        self.count_operation_proposed(operation.r#type());
        self.propose(registry::Operation::Operate(operate), Pending::Launch(pending));
    }

    fn admit_operator_reservation(&mut self, reservation: &ConsumptionChange) -> Result<(), Rejection> {
        // Until then, the allocator knows neither all consumption nor all free resources.
        if !self.registry.quotas.is_empty() && (self.is_catching_up() || self.is_recovering_quota()) {
            let reason = "the new leader cannot check quotas until most agents have returned; retry";
            return Err(Rejection::with_kind(RejectionKind::Unavailable, reason));
        }
        self.admit_reservation(reservation, ConsumptionChange::default())
    }

    fn validate_operate(
        &mut self,
        agent: &AgentId,
        operation: &Operation,
        principal: Option<&str>,
    ) -> Result<validation::CheckedOperation, Rejection> {
        if self.agents.get(agent).is_none_or(|session| session.registered().is_none()) {
            return Err(Rejection::new(format!("'agent_id' names '{agent}', which is not registered")));
        }
        let checked = validation::validate_operation(operation, Requester::Operator { principal })?;
        let requirements = operation_requirements(operation, &checked);
        self.authorize(&Subject::authenticated(principal), ("agent", agent.as_str()), &requirements)?;
        Ok(checked)
    }

    /// Rescinds an agent's offers one at a time until `wanted` is free or no conflicting offer remains.
    fn rescind_conflicting_offers(&mut self, agent: &AgentId, wanted: &Resources) {
        let total = self.registry.agents.get(agent).map(|record| unallocated(record.total()));
        let total = total.unwrap_or_default();

        for id in self.offers.of_agent(agent) {
            let held: Resources = self.usage_on(agent).values().sum();
            let missing = wanted.saturating_sub(&total.less(&held));
            if missing.is_empty() {
                return;
            }

            let conflicts = self.offers.get(&id).is_some_and(|offered| {
                missing
                    .iter()
                    .any(|(identity, _)| offered.resources.iter().any(|(other, _)| other == identity))
            });
            if conflicts {
                self.rescind_with_filter(&id);
            }
        }
    }

    /// Rescinds every offer that contains a volume which the operation destroys.
    pub(crate) fn rescind_offers_of_volumes(&mut self, agent: &AgentId, operation: &Operation) {
        let volumes =
            operation.destroy.as_ref().map(|destroy| destroy.volumes.as_slice()).unwrap_or_default();
        let volumes = unallocated(volumes);

        for id in self.offers.of_agent(agent) {
            let has_volume = self.offers.get(&id).is_some_and(|offered| {
                volumes
                    .iter()
                    .any(|(identity, _)| offered.resources.iter().any(|(other, _)| other == identity))
            });
            if has_volume {
                self.rescind_with_filter(&id);
            }
        }
    }

    fn rescind_with_filter(&mut self, id: &OfferId) {
        let Some(offered) = self.offers.get(id).cloned() else { return };
        self.rescind(id);
        self.add_decline_filter(&offered.framework, &offered.role, &offered.agent, &offered.resources, None);
    }

    pub(crate) fn reply_to_operate(&mut self, request: RequestId, result: Option<Result<(), RejectReason>>) {
        match result {
            Some(Ok(())) => self.reply(request, Reply::Accepted),
            Some(Err(
                RejectReason::UnknownAgent | RejectReason::AgentRemoved | RejectReason::AgentNotConnected,
            )) => {
                self.reject(
                    request,
                    RejectionKind::Invalid,
                    "'agent_id' names an agent that is not registered any more",
                );
            }
            Some(Err(rejection)) => self.reject(request, RejectionKind::Conflict, rejection.to_string()),
            None => self.reject(request, RejectionKind::Unavailable, "the outcome is unknown"),
        }
    }

    /// Updates the allocator and the agent after the agent's total resources changed.
    pub(crate) fn on_resources_changed(&mut self, agent: &AgentId) {
        if let Some(record) = self.registry.agents.get(agent).filter(|record| record.unreachable_ms.is_none())
        {
            let total = unallocated(record.total());
            self.allocator.convert_agent(agent, &total);
            self.rescind_destroyed_volume_offers(agent, &total);
        }

        self.usage.mark_dirty(agent);
        self.send_resources(agent);
    }

    /// Rescinds offers of destroyed shared volumes, which may have been made while the DESTROY was in flight.
    fn rescind_destroyed_volume_offers(&mut self, agent: &AgentId, total: &Resources) {
        for id in self.offers.of_agent(agent) {
            let Some(offered) = self.offers.get(&id) else { continue };
            let shared = offered.resources.shared();
            if shared.iter().any(|(identity, _)| total.iter().all(|(other, _)| other != identity)) {
                self.rescind(&id);
            }
        }
    }

    /// Sends an agent its reservations and volumes. Sends nothing if they have never changed.
    pub(crate) fn send_resources(&mut self, agent: &AgentId) {
        let Some(record) = self.registry.agents.get(agent).filter(|record| record.resources_version > 0)
        else {
            return;
        };

        let update = event::UpdateResources {
            version: Some(record.resources_version),
            resources: conversion::converted_part(&unallocated(record.total())).to_proto(),
            destroyed: record.destroyed.clone(),
            confirmed: record.confirmed_volumes.clone(),
        };
        self.send_to_agent(
            agent,
            Event {
                r#type: Some(event::Type::UpdateResources as i32),
                update_resources: Some(update),
                ..Default::default()
            },
        );
    }

    /// Has agents repeat the confirmations that a lower feature level could not record.
    pub(crate) fn request_volume_confirmations(&mut self) {
        let registered = self.agents.iter().filter(|(_, session)| session.registered().is_some());
        let mut agents: Vec<AgentId> = registered.map(|(id, _)| id.clone()).collect();
        agents
            .retain(|id| self.registry.agents.get(id).is_some_and(|record| record.has_unconfirmed_volumes()));
        for agent in agents {
            self.send_resources(&agent);
        }
    }

    pub(crate) fn on_resources_accepted(&mut self, agent: &AgentId, version: u64) {
        let Some(record) = self.registry.agents.get(agent) else { return };
        let may_confirm = self.registry.feature_level >= registry::DURABILITY_LEVEL;
        if !record.destroyed.is_empty() || (may_confirm && record.has_unconfirmed_volumes()) {
            let agent_id = agent.as_str().to_owned();
            self.report(Observation::Resources(ObservedResources { agent_id, version }));
        }
    }

    pub(crate) fn log_orphaned_volumes(&mut self, agent: &AgentId) {
        let Some(record) = self.registry.agents.get(agent) else { return };
        let names: Vec<String> = record
            .orphaned
            .iter()
            .filter_map(conversion::volume_name)
            .map(|(role, id)| format!("{role}/{id}"))
            .collect();

        if !names.is_empty() {
            let fields = vec![("agent_id", agent.to_string()), ("volumes", names.join(", "))];
            self.log(LogLevel::Warn, "agent holds volumes that the cluster does not know", fields);
        }
    }
}
