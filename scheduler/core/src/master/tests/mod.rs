//! Tests of the leading master, driven through the test harness.

mod accept;
mod access;
mod admission;
mod agents;
mod backpressure;
mod display_state;
mod drains;
mod executors;
mod feature_level;
mod frameworks;
mod kills;
mod leadership;
mod lost_acknowledgements;
mod maintenance;
mod metrics;
mod offers;
mod operation_errors;
mod operations;
mod operator_resources;
mod proposals;
mod reconciliation;
mod registration;
mod removal_limits;
mod reregistration;
mod role_list;
mod settings;
mod size_limits;
mod standby;
mod statuses;
mod suppression;
mod unreachable;
mod updates;
mod views;
mod volumes;
mod walk;
mod warnings;

use tepui_proto::v1::TaskState;

use crate::testing::{AgentPeer, FrameworkPeer, Harness, task};

/// Sets up an agent with four CPUs, a framework, and a running task `t` that uses one CPU. All pending events are
/// consumed.
fn running() -> (Harness, AgentPeer, FrameworkPeer) {
    let mut harness = Harness::new();
    let (mut agent, framework) = launched(&mut harness);
    harness.take_launch(&mut agent);
    harness.report(&mut agent, "t", TaskState::TaskRunning, crate::testing::uuid(1));
    let status = harness.update(&framework);
    harness.acknowledge(&framework, &status);
    harness.advance(200);
    harness.events(&framework);
    harness.agent_events(&agent);
    (harness, agent, framework)
}

/// Sets up an agent, a framework, and a task `t` whose launch has been sent. The rest of the offer is declined for a
/// year.
fn launched(harness: &mut Harness) -> (AgentPeer, FrameworkPeer) {
    let agent = harness.agent("cpus:4;mem:1024");
    let framework = harness.framework("f");
    let offer = harness.offer(&framework);
    let mut info = task("t", "cpus:1;mem:64");
    info.agent_id = Some(agent.id.to_proto());
    let operations = vec![crate::testing::launch(vec![info])];
    harness.accept_with(&framework, &[&offer], operations, Some(1e9));
    (agent, framework)
}
