//! Fixed ports: at most one task or service instance claims a port number on an agent.
//!
//! Claims are labels of tasks and reservations, so the registry stores nothing else about them. The leader checks a new
//! claim against the committed ones and those in flight. A port within the agent's `ports` is claimed by holding it.

use tepui_proto::placement::{find_owner, parse_stand_in_ports, parse_task_ports};
use tepui_proto::resources::{Ranges, Resources};
use tepui_proto::v1::{self, TaskState};

use super::accept::AcceptState;
use crate::ids::AgentId;
use crate::master::Context;
use crate::registry::unallocated;

/// Why a fixed port cannot be claimed.
#[derive(Debug, thiserror::Error)]
#[error("fixed port {0} is taken on this agent")]
pub(crate) struct PortTaken(u16);

/// The claim of a task or a reservation on a port number.
#[derive(Clone, Debug)]
pub(crate) struct PortClaim {
    pub(crate) port: u16,
    /// The service instance that owns the claim. Its task and its reservation do not conflict.
    owner: Option<String>,
}

impl PortClaim {
    fn of_task(labels: Option<&v1::Labels>, resources: &[v1::Resource]) -> Vec<Self> {
        let ports = parse_task_ports(labels);
        if ports.is_empty() {
            return Vec::new();
        }

        let resources = unallocated(resources);
        let owner = resources.iter().find_map(|(identity, _)| find_owner(identity));
        ports.into_iter().map(|port| Self { port, owner: owner.map(str::to_owned) }).collect()
    }

    /// Returns the claims of the stand-ins among these resources.
    pub(crate) fn of_reservations(resources: &Resources) -> Vec<Self> {
        let mut claims = Vec::new();
        for (identity, _) in resources.iter() {
            for port in parse_stand_in_ports(identity) {
                claims.push(Self { port, owner: find_owner(identity).map(str::to_owned) });
            }
        }
        claims
    }
}

/// The claims on one agent, sorted by port.
pub(crate) struct PortClaims(Vec<PortClaim>);

impl PortClaims {
    fn insert(&mut self, claim: PortClaim) {
        let position = self.0.partition_point(|other| other.port < claim.port);
        self.0.insert(position, claim);
    }

    fn conflicts_with(&self, claim: &PortClaim) -> bool {
        let first = self.0.partition_point(|other| other.port < claim.port);
        let mut same_port = self.0.iter().skip(first).take_while(|other| other.port == claim.port);
        same_port.any(|other| other.owner.is_none() || other.owner != claim.owner)
    }

    pub(crate) fn ports(&self) -> Ranges {
        Ranges::new(self.0.iter().map(|claim| (claim.port.into(), claim.port.into())))
    }
}

impl AcceptState {
    /// Records the claims of a task that has passed all checks.
    pub(super) fn add_task_claims(&mut self, task: &v1::TaskInfo) {
        if self.port_claims.is_some() {
            self.add_port_claims(PortClaim::of_task(task.labels.as_ref(), &task.resources));
        }
    }

    pub(crate) fn add_port_claims(&mut self, claims: Vec<PortClaim>) {
        let Some(known) = &mut self.port_claims else { return };
        for claim in claims {
            known.insert(claim);
        }
    }
}

/// Checks that a task may have its fixed ports.
pub(super) fn check_task_ports(
    cx: &Context,
    state: &mut AcceptState,
    task: &v1::TaskInfo,
) -> Result<(), PortTaken> {
    let claims = PortClaim::of_task(task.labels.as_ref(), &task.resources);
    if claims.is_empty() {
        return Ok(());
    }
    check_port_claims(cx, state, &claims, &unallocated(&task.resources))
}

/// Checks the claims of a task or a reservation that holds `resources`.
pub(crate) fn check_port_claims(
    cx: &Context,
    state: &mut AcceptState,
    claims: &[PortClaim],
    resources: &Resources,
) -> Result<(), PortTaken> {
    if claims.is_empty() {
        return Ok(());
    }

    // Any other task may be given such a port.
    let not_held = state.total.ports().difference(&resources.ports());
    let known = state.port_claims.get_or_insert_with(|| list_port_claims(cx, &state.agent));
    for claim in claims {
        let port = Ranges::new([(claim.port.into(), claim.port.into())]);
        if not_held.contains(&port) || known.conflicts_with(claim) {
            return Err(PortTaken(claim.port));
        }
    }
    Ok(())
}

/// Returns the claims on an agent, including those that are not committed yet.
pub(crate) fn list_port_claims(cx: &Context, agent: &AgentId) -> PortClaims {
    let total = cx.registry.agents.get(agent).map(|record| unallocated(record.total()));
    let mut claims = PortClaim::of_reservations(&total.unwrap_or_default());

    for row in cx.registry.rows_on(agent) {
        // A framework may launch a successor before the end that it was sent is committed.
        if row.state().is_terminal() || cx.last_sent_state(&row.key).is_some_and(TaskState::is_terminal) {
            continue;
        }
        if let Some(task) = row.decode().task {
            claims.extend(PortClaim::of_task(task.labels.as_ref(), &task.resources));
        }
    }

    for launch in cx.proposals.launches_on(agent) {
        for task in &launch.tasks {
            claims.extend(PortClaim::of_task(task.info.labels.as_ref(), &task.info.resources));
        }
        claims.extend(launch.operations.iter().flat_map(|operation| &operation.port_claims).cloned());
    }

    claims.sort_by_key(|claim| claim.port);
    PortClaims(claims)
}
