//! Constructors of scheduler API messages.

use tepui_proto::drain::guard_label;
use tepui_proto::resources::Resources;
use tepui_proto::v1;
use tepui_proto::v1::framework_info::capability::Type as Capability;
use tepui_proto::v1::offer::{Operation, operation};
use tepui_proto::v1::scheduler::{Call, call};

use crate::io::{Config, Effect};
use crate::tasks::parse_task_id;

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

/// Returns whether a call does nothing but launch tasks whose launch numbers are at most `last_launch`.
pub(crate) fn launches_only_up_to(call: &Call, last_launch: u64) -> bool {
    let Some(accept) = &call.accept else { return false };
    let [Operation { launch: Some(launch), .. }] = accept.operations.as_slice() else { return false };

    launch.task_infos.iter().all(|task| {
        let id = task.task_id.as_ref().map_or("", v1::TaskId::value);
        parse_task_id(id).is_some_and(|(.., number)| number <= last_launch)
    })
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
