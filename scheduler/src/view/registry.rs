//! The replicated state in the JSON format of the Mesos registry, for `/registrar(1)/registry`.

use serde_json::{Value, json};
use tepui_proto::v1::{MachineId, TimeInfo};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::authorization::Action;

use super::read_view::ReadView;
use crate::view::{maintenance, master, settings, time_info};

/// Renders the parts that the Mesos registry has. Tepui's also holds frameworks, tasks and operations, which other
/// endpoints serve.
pub(crate) fn registry(view: &ReadView) -> Value {
    let registry = &view.registry;
    let slaves: Vec<Value> = registry
        .agents
        .values()
        .filter(|record| record.unreachable_ms.is_none())
        .map(|record| {
            let mut slave = json!({ "info": record.info.as_deref() });
            if record.deactivated || record.is_draining() {
                slave["deactivated"] = json!(true);
            }
            slave
        })
        .collect();

    let unreachable: Vec<Value> = registry
        .agents
        .iter()
        .filter(|(_, record)| record.unreachable_ms.is_some())
        .map(|(id, record)| removed_agent(id.as_str(), time_info(record.unreachable_wall_ms)))
        .collect();

    let gone: Vec<Value> = registry
        .gone_agents
        .iter()
        .map(|(id, cluster_ms)| {
            // Only cluster time is stored, and it stops while there is no leader, so this is approximate.
            let ago = registry.cluster_ms.saturating_sub(*cluster_ms);
            removed_agent(id.as_str(), time_info(registry.wall_ms.saturating_sub(ago)))
        })
        .collect();

    let quota = settings::quota_status(registry);
    let quotas: Vec<Value> = quota.infos.iter().map(|info| json!({ "info": info })).collect();
    let weights = settings::get_weights(registry).weight_infos;
    let weights: Vec<Value> = weights.iter().map(|info| json!({ "info": info })).collect();

    let actions = [Action::GetMaintenanceSchedules, Action::GetMaintenanceStatuses];
    let machines = if actions.into_iter().all(|action| view.shows(action, None)) {
        machines(registry)
    } else {
        Vec::new()
    };

    let mut rendered = json!({
        "slaves": { "slaves": slaves },
        "machines": { "machines": machines },
        "schedules": registry.maintenance.schedule.iter().map(|_| json!(maintenance::schedule(view))).collect::<Vec<_>>(),
        "quotas": quotas,
        "quota_configs": quota.configs,
        "weights": weights,
        "unreachable": { "slaves": unreachable },
        "gone": { "slaves": gone },
    });
    if let Some(leader) = &registry.leader {
        rendered["master"] = json!({ "info": master::master_info(leader) });
    }
    rendered
}

fn removed_agent(id: &str, timestamp: Option<TimeInfo>) -> Value {
    json!({ "id": { "value": id }, "timestamp": timestamp })
}

fn machines(registry: &Registry) -> Vec<Value> {
    let render = |id: &MachineId, down: bool, unavailability: Value| {
        let mode = if down { "DOWN" } else { "DRAINING" };
        json!({ "info": { "id": id, "mode": mode, "unavailability": unavailability } })
    };
    let machines = registry.machines.values();
    machines.map(|machine| render(&machine.id, machine.down, json!(machine.unavailability))).collect()
}
