//! Framework operations on resources (reservations and volumes) and their status updates.
//!
//! An operation is proposed together with the launches that depend on it. The registry is the authority on
//! reservations, so an operation is terminal once it is committed: FINISHED, or DROPPED if it no longer applies. The
//! status of an operation with an ID is kept in the registry, and the current leader resends it until the framework
//! acknowledges it.

use prost::Message;
use tepui_proto::resources::{ReservationFormat, ResourceError, Resources};
use tepui_proto::v1::framework_info::capability::Type as Capability;
use tepui_proto::v1::offer::{Operation, operation};
use tepui_proto::v1::scheduler::{Event, call, event};
use tepui_proto::v1::{self, OperationState};

use super::accept::AcceptState;
use super::accept_split::AcceptStep;
use super::fixed_ports::{PortClaim, PortTaken};
use super::reservation_quota::ConsumptionChange;
use crate::authorization::operation_requirements;
use crate::conversion;
use crate::ids::{AgentId, FrameworkId};
use crate::master::core::Master;
use crate::master::proposals::{PendingLaunch, PendingOperation};
use crate::master::timers::Timer;
use crate::registry::{
    Convert, Observation, ObservedOperationAcknowledgement, OperationKey, OperationRecord, Outcome,
};
use crate::validation::{self, Rejection, RejectionKind, Requester};

/// Maximum size of an operation. It is written to the log, and stored in the registry if it has an ID.
const MAX_OPERATION_BYTES: usize = 256 * 1024;

/// Error for an invalid operation. The framework receives it as OPERATION_ERROR.
#[derive(Debug, thiserror::Error)]
enum OperationError {
    #[error("the operation is larger than {MAX_OPERATION_BYTES} bytes")]
    TooLarge,
    #[error(transparent)]
    Invalid(#[from] Rejection),
    #[error(transparent)]
    Resource(#[from] ResourceError),
    #[error(transparent)]
    PortTaken(#[from] PortTaken),
    #[error("the operation needs {required}, more than the {remaining} that the offers have left")]
    ExceedsOffers { required: Resources, remaining: Resources },
    #[error("the volume '{0}' is in use")]
    VolumeInUse(String),
    #[error("the agent has a volume '{id}' of role '{role}' already")]
    VolumeExists { role: String, id: String },
    #[error("operation id '{0}' is in use")]
    IdInUse(String),
}

impl AcceptState {
    /// Returns the unreserved resources that the steps so far have taken.
    fn measure_consumption(&self) -> ConsumptionChange {
        let converted = self.entries.iter().filter_map(|step| match step {
            AcceptStep::Convert(convert) => Some(&convert.consumed),
            AcceptStep::Launch(_) => None,
        });

        let mut change = ConsumptionChange::default();
        for resources in converted.chain(self.tasks.iter().map(|task| &task.info.resources)) {
            change.charge(&self.role, &crate::registry::unallocated(resources));
        }
        change
    }
}

impl Master {
    /// Processes RESERVE, UNRESERVE, CREATE, DESTROY, GROW_VOLUME or SHRINK_VOLUME. An invalid operation fails without
    /// affecting the rest of the call.
    pub(crate) fn process_conversion(&mut self, state: &mut AcceptState, operation: &Operation) {
        match self.validate_conversion(state, operation) {
            Ok((convert, port_claims)) => {
                let kind = operation.r#type();
                self.count_operation_proposed(kind);
                // A framework reserves only for the role of its offers, which is charged for them.
                let uncharged = ConsumptionChange::default();
                state.operations.push(PendingOperation {
                    id: operation.id.clone(),
                    kind,
                    uncharged,
                    port_claims,
                });
                state.entries.push(AcceptStep::Convert(Box::new(convert)));
                if operation.r#type() == operation::Type::Destroy {
                    self.rescind_offers_of_volumes(&state.agent, operation);
                }
            }
            Err(error) => {
                let agent = state.agent.clone();
                let reason = error.to_string();
                self.count_operation_rejected(operation.r#type());
                self.send_operation_error(&state.framework, operation.id.clone(), Some(&agent), &reason);
            }
        }
    }

    fn validate_conversion(
        &mut self,
        state: &mut AcceptState,
        operation: &Operation,
    ) -> Result<(Convert, Vec<PortClaim>), OperationError> {
        if operation.encoded_len() > MAX_OPERATION_BYTES {
            return Err(OperationError::TooLarge);
        }
        let caller = Requester::Framework { record: &state.record, role: &state.role };
        let checked = validation::validate_operation(operation, caller)?;
        self.authorize(
            &state.subject,
            ("agent", state.agent.as_str()),
            &operation_requirements(operation, &checked),
        )?;

        let consumed = Resources::from_proto(&checked.consumed)?;
        let converted = Resources::from_proto(&checked.converted)?;
        let required = consumed.allocate(&state.role);
        if !state.remaining.contains(&required) {
            return Err(OperationError::ExceedsOffers { required, remaining: state.remaining.clone() });
        }
        if let Some(volume) = self.find_shared_volume_in_use(state, &consumed) {
            return Err(OperationError::VolumeInUse(volume));
        }

        let total = state.total.saturating_sub(&consumed) + &converted;
        if let Some(((role, id), _)) = conversion::volumes(&total).into_iter().find(|(_, copies)| *copies > 1)
        {
            return Err(OperationError::VolumeExists { role, id });
        }

        let is_reserve = operation.r#type() == operation::Type::Reserve;
        let port_claims = if is_reserve { PortClaim::of_reservations(&converted) } else { Vec::new() };
        self.check_port_claims(state, &port_claims, &converted)?;

        let record = match &operation.id {
            None => None,
            Some(id) => Some(self.build_operation_record(state, id, operation, &checked.converted)?),
        };

        if is_reserve && !self.registry.quotas.is_empty() {
            let reservation = ConsumptionChange::of_conversion(&consumed, &converted);
            self.admit_reservation(&reservation, state.measure_consumption())?;
        }

        // `state` changes only after every check has passed, so a failed operation does not affect later ones.
        state.total = total;
        state.remaining = state.remaining.saturating_sub(&required);
        if checked.usable {
            state.remaining += &converted.allocate(&state.role);
        }
        state.add_port_claims(port_claims.clone());

        let convert = Convert {
            consumed: checked.consumed,
            converted: checked.converted,
            operation: record.map(Box::new),
        };
        Ok((convert, port_claims))
    }

    /// Returns the ID of a shared volume in `consumed` that a running or pending task uses.
    fn find_shared_volume_in_use(&self, state: &AcceptState, consumed: &Resources) -> Option<String> {
        let shared = consumed.shared();
        if shared.is_empty() {
            return None;
        }

        let charged = self.registry.charges.get(&state.agent).map(|charges| charges.total.clone());
        let pending = self.proposals.launches_on(&state.agent).flat_map(|launch| &launch.tasks);
        let pending =
            pending.chain(&state.tasks).map(|task| crate::registry::unallocated(&task.info.resources));
        let used = pending.chain(charged).fold(Resources::new(), |sum, resources| sum + &resources);

        shared
            .iter()
            .find(|(identity, _)| used.iter().any(|(other, _)| other == *identity))
            .map(|(identity, _)| identity.persistence_id().unwrap_or_default().to_owned())
    }

    fn build_operation_record(
        &mut self,
        accept: &AcceptState,
        id: &v1::OperationId,
        operation: &Operation,
        converted: &[v1::Resource],
    ) -> Result<OperationRecord, OperationError> {
        let key = OperationKey::new(accept.framework.clone(), id.value());
        let in_call = accept.operations.iter().any(|pending| pending.id.as_ref() == Some(id));
        if in_call || self.registry.operations.contains_key(&key) || self.is_operation_pending(&key) {
            return Err(OperationError::IdInUse(id.value().to_owned()));
        }

        let uuid = self.next_uuid();
        let status = v1::OperationStatus {
            operation_id: Some(id.clone()),
            state: Some(OperationState::OperationFinished as i32),
            converted_resources: conversion::with_allocation_role(converted, &accept.role),
            uuid: Some(v1::Uuid { value: Some(self.next_uuid()) }),
            agent_id: Some(accept.agent.to_proto()),
            ..Default::default()
        };
        Ok(OperationRecord {
            framework_id: accept.framework.as_str().to_owned(),
            agent_id: accept.agent.as_str().to_owned(),
            info: Some(operation.clone()),
            uuid,
            status: Some(status),
        })
    }

    /// Returns a random UUID (version 4, variant 1).
    fn next_uuid(&mut self) -> bytes::Bytes {
        let mut uuid = [0_u8; 16];
        uuid.copy_from_slice(&self.id_generator.next_bytes()[..16]);
        uuid[6] = uuid[6] & 0x0f | 0x40;
        uuid[8] = uuid[8] & 0x3f | 0x80;
        bytes::Bytes::copy_from_slice(&uuid)
    }

    fn is_operation_pending(&self, key: &OperationKey) -> bool {
        let launches = self.proposals.launches().filter(|launch| launch.framework == key.framework);
        let mut ids =
            launches.flat_map(|launch| &launch.operations).filter_map(|pending| pending.id.as_ref());
        ids.any(|id| id.value() == &*key.operation)
    }

    /// Handles the outcome of a proposal's conversions. Updates the agent and the allocator before any launch is sent.
    pub(crate) fn on_operations_applied(&mut self, launch: &mut PendingLaunch, outcome: &Outcome) {
        let request = launch.request.take();
        let operations = std::mem::take(&mut launch.operations);
        if operations.is_empty() && request.is_none() {
            return;
        }

        let results = match outcome {
            Outcome::Operated { conversions, .. } => conversions.clone(),
            Outcome::Rejected(rejection) => vec![Err(*rejection); operations.len()],
            _ => Vec::new(),
        };
        if results.iter().any(Result::is_ok) {
            self.on_resources_changed(&launch.agent);
        }

        for (operation, result) in operations.into_iter().zip(&results) {
            self.count_operation_outcome(operation.kind, result.is_ok());
            let Some(id) = operation.id else { continue };
            let key = OperationKey::new(launch.framework.clone(), id.value());
            if self.registry.operations.contains_key(&key) {
                self.deliver_operation_status(&key);
            } else if let Err(rejection) = result {
                self.send_operation_dropped(&launch.framework, &launch.agent, id, &rejection.to_string());
            }
        }

        if let Some(request) = request {
            self.reply_to_operate(request, results.first().copied());
        }
    }

    pub(crate) fn on_operations_failed(&mut self, launch: &mut PendingLaunch, reason: &str) {
        for operation in std::mem::take(&mut launch.operations) {
            self.count_operation_outcome(operation.kind, false);
            if let Some(id) = operation.id {
                self.send_operation_dropped(&launch.framework, &launch.agent, id, reason);
            }
        }

        if let Some(request) = launch.request.take() {
            self.reject(
                request,
                RejectionKind::Unavailable,
                format!("the change was not committed: {reason}"),
            );
        }
    }

    fn send_operation_dropped(
        &mut self,
        framework: &FrameworkId,
        agent: &AgentId,
        id: v1::OperationId,
        text: &str,
    ) {
        let status = v1::OperationStatus {
            operation_id: Some(id),
            state: Some(OperationState::OperationDropped as i32),
            message: Some(text.to_owned()),
            agent_id: Some(agent.to_proto()),
            ..Default::default()
        };
        self.send_operation_status(framework, status);
    }

    fn send_operation_status(&mut self, framework: &FrameworkId, mut status: v1::OperationStatus) {
        let Some(connection) = self.framework_stream(framework) else { return };
        let record = self.registry.frameworks.get(framework);
        if record.is_some_and(|record| !record.has_capability(Capability::ReservationRefinement))
            && let Ok(resources) = Resources::from_proto(&status.converted_resources)
        {
            status.converted_resources = resources.to_proto_in(ReservationFormat::Single);
        }

        self.send_to_framework(connection, operation_event(status));
    }

    /// Sends all unacknowledged operation statuses to a framework that has just subscribed.
    pub(crate) fn resend_operation_statuses(&mut self, framework: &FrameworkId) {
        let keys: Vec<_> = self.registry.operations_of(framework).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.deliver_operation_status(&key);
        }
    }

    fn deliver_operation_status(&mut self, key: &OperationKey) {
        let backoff_ms = self.config.operation_retry_min_ms;
        self.deliver_with_backoff(key, backoff_ms);
    }

    /// Sends an operation status and schedules a retry after `backoff_ms`. A disconnected framework receives the status
    /// when it resubscribes.
    fn deliver_with_backoff(&mut self, key: &OperationKey, backoff_ms: u64) {
        let status = self.registry.operations.get(key).and_then(|record| record.status.clone());
        if let Some(status) = status
            && self.framework_stream(&key.framework).is_some()
        {
            self.send_operation_status(&key.framework, status);
            self.operation_backoffs.insert(key.clone(), backoff_ms);
            self.timers.arm(self.now.cluster_ms.saturating_add(backoff_ms), Timer::Operation(key.clone()));
        } else {
            self.operation_backoffs.remove(key);
        }
    }

    pub(crate) fn retry_operation_status(&mut self, key: &OperationKey) {
        let Some(backoff_ms) = self.operation_backoffs.get(key).copied() else { return };
        self.deliver_with_backoff(key, backoff_ms.saturating_mul(2).min(self.config.operation_retry_max_ms));
    }

    pub(crate) fn on_acknowledge_operation(
        &mut self,
        id: &FrameworkId,
        call: call::AcknowledgeOperationStatus,
    ) {
        let operation = call.operation_id.unwrap_or_default();
        let key = OperationKey::new(id.clone(), operation.value());
        let uuid = call.uuid.unwrap_or_default();
        let agent = call.agent_id.unwrap_or_default();

        let error = match self.registry.operations.get(&key) {
            None => {
                Some(format!("operation_id' is '{}', which has no unacknowledged status", operation.value()))
            }
            Some(known) if known.agent_id != agent.value() => {
                Some(format!("agent_id' is '{}' but the operation is on '{}'", agent.value(), known.agent_id))
            }
            Some(known) if known.status_uuid() != uuid => {
                Some(format!("uuid' is not that of the last status of operation '{}'", operation.value()))
            }
            Some(_) => None,
        };
        if let Some(error) = error {
            self.warn(format!("'acknowledge_operation_status.{error}: ignored"));
            return;
        }

        self.operation_backoffs.remove(&key);
        self.timers.cancel(&Timer::Operation(key));
        self.report(Observation::OperationAcknowledged(ObservedOperationAcknowledgement {
            framework_id: id.as_str().to_owned(),
            operation_id: operation.value().to_owned(),
            uuid,
        }));
    }

    /// Handles RECONCILE_OPERATIONS for the listed operations, or for all of them if the list is empty.
    pub(crate) fn on_reconcile_operations(&mut self, id: &FrameworkId, call: call::ReconcileOperations) {
        if call.operations.is_empty() {
            let known: Vec<_> =
                self.registry.operations_of(id).filter_map(|(_, record)| record.status.clone()).collect();
            for status in known {
                self.send_operation_status(id, v1::OperationStatus { uuid: None, ..status });
            }
            return;
        }

        for query in call.operations {
            let operation = query.operation_id.clone().unwrap_or_default();
            let key = OperationKey::new(id.clone(), operation.value());
            let known = self.registry.operations.get(&key).and_then(|record| record.status.clone());
            let status = known.unwrap_or_else(|| v1::OperationStatus {
                operation_id: query.operation_id,
                state: Some(self.state_of_unknown_operation(&key, query.agent_id.as_ref()) as i32),
                agent_id: query.agent_id,
                resource_provider_id: query.resource_provider_id,
                ..Default::default()
            });
            self.send_operation_status(id, v1::OperationStatus { uuid: None, ..status });
        }
    }

    fn state_of_unknown_operation(&self, key: &OperationKey, agent: Option<&v1::AgentId>) -> OperationState {
        if self.is_operation_pending(key) {
            return OperationState::OperationPending;
        }

        let Some(agent) = agent.map(AgentId::from) else { return OperationState::OperationUnknown };
        match self.registry.agents.get(&agent) {
            None if self.registry.is_gone(&agent) => OperationState::OperationGoneByOperator,
            Some(record) if record.unreachable_ms.is_some() => OperationState::OperationUnreachable,
            Some(record) if self.registry.is_agent_awaited(record) => OperationState::OperationRecovering,
            _ => OperationState::OperationUnknown,
        }
    }
}

/// Wraps a status in an UPDATE_OPERATION_STATUS event.
pub(crate) fn operation_event(status: v1::OperationStatus) -> Event {
    Event {
        r#type: Some(event::Type::UpdateOperationStatus as i32),
        update_operation_status: Some(event::UpdateOperationStatus { status: Some(status) }),
        ..Default::default()
    }
}
