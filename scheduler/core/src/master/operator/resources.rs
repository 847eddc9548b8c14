//! Admission of operator calls for reservations and persistent volumes, and the resource updates sent to agents.

use tepui_proto::tepui::agent_link::event;
use tepui_proto::v1::offer::Operation;

use crate::authorization::operation_requirements;
use crate::conversion;
use crate::ids::AgentId;
use crate::master::access::{Subject, authorize};
use crate::master::{Context, LogLevel, Outbox};
use crate::registry::{Registry, unallocated};
use crate::validation::{self, Rejection, Requester};

pub(crate) fn validate_operate(
    cx: &Context,
    out: &mut Outbox,
    agent: &AgentId,
    operation: &Operation,
    principal: Option<&str>,
) -> Result<validation::CheckedOperation, Rejection> {
    if !cx.is_registered(agent) {
        return Err(Rejection::new(format!("'agent_id' names '{agent}', which is not registered")));
    }
    let checked = validation::validate_operation(operation, Requester::Operator { principal })?;
    let requirements = operation_requirements(operation, &checked);
    authorize(cx, out, &Subject::authenticated(principal), ("agent", agent.as_str()), &requirements)?;
    Ok(checked)
}

/// Sends an agent its reservations and volumes. Sends nothing if they have never changed.
pub(crate) fn send_resources(cx: &Context, out: &mut Outbox, agent: &AgentId) {
    let Some(record) = cx.registry.agents.get(agent).filter(|record| record.resources_version > 0) else {
        return;
    };

    let update = event::UpdateResources {
        version: Some(record.resources_version),
        resources: conversion::converted_part(&unallocated(record.total())).to_proto(),
        destroyed: record.destroyed.clone(),
        confirmed: record.confirmed_volumes.clone(),
    };
    out.send_to_agent(cx, agent, update);
}

/// Has agents repeat the confirmations that a lower feature level could not record.
pub(crate) fn request_volume_confirmations(cx: &Context, out: &mut Outbox) {
    let registered = cx.agents.iter().filter(|(_, session)| session.registered().is_some());
    let mut agents: Vec<AgentId> = registered.map(|(id, _)| id.clone()).collect();
    agents.retain(|id| cx.registry.agents.get(id).is_some_and(|record| record.has_unconfirmed_volumes()));
    for agent in agents {
        send_resources(cx, out, &agent);
    }
}

pub(crate) fn log_orphaned_volumes(registry: &Registry, out: &mut Outbox, agent: &AgentId) {
    let Some(record) = registry.agents.get(agent) else { return };
    let names: Vec<String> = record
        .orphaned
        .iter()
        .filter_map(conversion::volume_name)
        .map(|(role, id)| format!("{role}/{id}"))
        .collect();

    if !names.is_empty() {
        let fields = vec![("agent_id", agent.to_string()), ("volumes", names.join(", "))];
        out.log(LogLevel::Warn, "agent holds volumes that the cluster does not know", fields);
    }
}
