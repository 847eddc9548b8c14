//! Constructors of scheduler API messages.

use tepui_proto::drain::guard_label;
use tepui_proto::resources::Resources;
use tepui_proto::v1;
use tepui_proto::v1::framework_info::capability::Type as Capability;
use tepui_proto::v1::offer::{Operation, operation};
use tepui_proto::v1::scheduler::{Call, call};

use crate::io::{Config, Effect};

/// Services must outlive any outage of their driver.
const FAILOVER_TIMEOUT_SECONDS: f64 = 365.0 * 86_400.0;

/// Returns the roles, capabilities and failover settings that the scheduler relies on.
pub fn framework_info(config: &Config) -> v1::FrameworkInfo {
    let capabilities = [
        Capability::MultiRole,
        Capability::PartitionAware,
        Capability::ReservationRefinement,
        Capability::GpuResources,
        Capability::TaskKillingState,
    ];
    v1::FrameworkInfo {
        roles: vec![config.role.clone()],
        principal: config.principal.clone(),
        checkpoint: Some(true),
        labels: Some(v1::Labels { labels: vec![guard_label()] }),
        failover_timeout: Some(FAILOVER_TIMEOUT_SECONDS),
        capabilities: capabilities
            .map(|kind| v1::framework_info::Capability { r#type: Some(kind as i32) })
            .into(),
        ..Default::default()
    }
}

fn effect(kind: call::Type, call: Call) -> Effect {
    Effect::Call(Box::new(Call { r#type: Some(kind as i32), ..call }))
}

fn filters(refuse_seconds: f64) -> Option<v1::Filters> {
    Some(v1::Filters { refuse_seconds: Some(refuse_seconds) })
}

pub(crate) fn revive() -> Effect {
    effect(call::Type::Revive, Call::default())
}

pub(crate) fn suppress() -> Effect {
    effect(call::Type::Suppress, Call::default())
}

pub(crate) fn request(requests: Vec<v1::Request>) -> Effect {
    effect(call::Type::Request, Call { request: Some(call::Request { requests }), ..Call::default() })
}

pub(crate) fn accept(offer_ids: Vec<v1::OfferId>, operations: Vec<Operation>) -> Effect {
    let accept = Some(call::Accept { offer_ids, operations, filters: filters(0.0) });
    effect(call::Type::Accept, Call { accept, ..Call::default() })
}

/// Joins each `ACCEPT` that only launches tasks to the preceding call, if that does the same on the same agent.
pub(crate) fn merge_launches(effects: Vec<Effect>) -> Vec<Effect> {
    let mut merged: Vec<Effect> = Vec::with_capacity(effects.len());
    for mut effect in effects {
        let preceding = merged.iter_mut().rfind(|other| matches!(other, Effect::Call(_)));
        if let Some(earlier) = preceding.and_then(as_launch)
            && let Some(later) = as_launch(&mut effect)
            && earlier.agent() == later.agent()
        {
            earlier.offer_ids.append(later.offer_ids);
            earlier.tasks.append(later.tasks);
        } else {
            merged.push(effect);
        }
    }
    merged
}

/// The parts of an `ACCEPT` whose only operation is a launch.
struct LaunchCall<'a> {
    offer_ids: &'a mut Vec<v1::OfferId>,
    tasks: &'a mut Vec<v1::TaskInfo>,
}

impl LaunchCall<'_> {
    fn agent(&self) -> Option<&v1::AgentId> {
        self.tasks.first()?.agent_id.as_ref()
    }
}

fn as_launch(effect: &mut Effect) -> Option<LaunchCall<'_>> {
    let Effect::Call(call) = effect else { return None };
    let accept = call.accept.as_mut()?;
    let [operation] = accept.operations.as_mut_slice() else { return None };
    Some(LaunchCall { offer_ids: &mut accept.offer_ids, tasks: &mut operation.launch.as_mut()?.task_infos })
}

pub(crate) fn decline(offer_ids: Vec<v1::OfferId>, refuse_seconds: f64) -> Effect {
    let decline = Some(call::Decline { offer_ids, filters: filters(refuse_seconds) });
    effect(call::Type::Decline, Call { decline, ..Call::default() })
}

pub(crate) fn accept_inverse_offers(inverse_offer_ids: Vec<v1::OfferId>, refuse_seconds: f64) -> Effect {
    let accept = call::AcceptInverseOffers { inverse_offer_ids, filters: filters(refuse_seconds) };
    effect(call::Type::AcceptInverseOffers, Call { accept_inverse_offers: Some(accept), ..Call::default() })
}

pub(crate) fn decline_inverse_offers(inverse_offer_ids: Vec<v1::OfferId>, refuse_seconds: f64) -> Effect {
    let decline = call::DeclineInverseOffers { inverse_offer_ids, filters: filters(refuse_seconds) };
    effect(
        call::Type::DeclineInverseOffers,
        Call { decline_inverse_offers: Some(decline), ..Call::default() },
    )
}

pub(crate) fn task_reference(task: String, agent: &str) -> call::reconcile::Task {
    call::reconcile::Task {
        task_id: Some(v1::TaskId { value: Some(task) }),
        agent_id: Some(v1::AgentId { value: Some(agent.to_owned()) }),
    }
}

pub(crate) fn kill(task: call::reconcile::Task) -> Effect {
    let kill = Some(call::Kill { task_id: task.task_id, agent_id: task.agent_id, kill_policy: None });
    effect(call::Type::Kill, Call { kill, ..Call::default() })
}

pub(crate) fn reconcile(tasks: Vec<call::reconcile::Task>) -> Effect {
    effect(call::Type::Reconcile, Call { reconcile: Some(call::Reconcile { tasks }), ..Call::default() })
}

pub(crate) fn operation(kind: operation::Type) -> Operation {
    Operation { r#type: Some(kind as i32), ..Operation::default() }
}

pub(crate) fn reserve(reserved: &Resources) -> Operation {
    let reserve = Some(operation::Reserve { resources: reserved.to_proto(), ..Default::default() });
    Operation { reserve, ..operation(operation::Type::Reserve) }
}

pub(crate) fn unreserve(resources: Vec<v1::Resource>) -> Operation {
    Operation { unreserve: Some(operation::Unreserve { resources }), ..operation(operation::Type::Unreserve) }
}
