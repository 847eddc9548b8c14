//! Proptest strategies that generate random cluster events.

use proptest::prelude::*;

pub(super) const ROLES: [&str; 6] = ["*", "a", "a/b", "a/b/c", "a/d", "b"];
/// Roles that can have a quota.
pub(super) const TOP_LEVEL_ROLES: [&str; 2] = ["a", "b"];
pub(super) const RACKS: [&str; 2] = ["r1", "r2"];

/// An agent's resources. For the bits of `features`, see [`AgentFeature`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Machine {
    pub(super) cpus: u8,
    pub(super) mem: u8,
    pub(super) rack: bool,
    pub(super) features: u8,
}

/// Agent features beyond unreserved CPUs and memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AgentFeature {
    Reserved,
    Refined,
    SharedVolume,
    Revocable,
    Gpus,
    Remote,
}

pub(super) const AGENT_FEATURES: [AgentFeature; 6] = [
    AgentFeature::Reserved,
    AgentFeature::Refined,
    AgentFeature::SharedVolume,
    AgentFeature::Revocable,
    AgentFeature::Gpus,
    AgentFeature::Remote,
];

impl Machine {
    pub(super) fn has(self, feature: AgentFeature) -> bool {
        AGENT_FEATURES
            .iter()
            .position(|other| *other == feature)
            .is_some_and(|bit| self.features >> bit & 1 == 1)
    }
}

/// A framework's configuration. Bits of `capabilities`: GPUs, regions, shared, revocable, refined.
#[derive(Clone, Debug)]
pub(super) struct FrameworkSpec {
    pub(super) roles: Vec<usize>,
    pub(super) suppressed: bool,
    pub(super) capabilities: u8,
    pub(super) rack: Option<bool>,
    /// Minimum CPUs per offer, in thousandths.
    pub(super) minimum: Option<u16>,
    pub(super) active: bool,
}

/// A cluster event. Agents, frameworks and roles are identified by number.
#[derive(Clone, Debug)]
pub(super) enum Event {
    Agent {
        agent: u8,
        machine: Machine,
        replace: bool,
    },
    LoseAgent {
        agent: u8,
        permanent: bool,
    },
    Reconnect {
        agent: u8,
    },
    /// An operator reserves or unreserves one CPU.
    Convert {
        agent: u8,
        role: usize,
    },
    /// A task that its agent reported, without a preceding offer.
    Task {
        agent: u8,
        framework: u8,
        role: usize,
    },
    Framework {
        framework: u8,
        spec: FrameworkSpec,
    },
    RemoveFramework {
        framework: u8,
    },
    Revive {
        framework: u8,
    },
    Suppress {
        framework: u8,
        role: usize,
    },
    Weight {
        role: usize,
        weight: u8,
    },
    Quota {
        top: usize,
        guarantee: u8,
        limit: Option<u8>,
        mem: bool,
    },
    Whitelist {
        bits: u8,
    },
    Demand {
        cpus: u8,
    },
    Plan,
    /// An offer is declined or a task terminates.
    Recover {
        nth: u8,
        decline: bool,
    },
    AdvanceTime {
        ms: u16,
    },
}

fn machine() -> impl Strategy<Value = Machine> {
    // Most machines are ordinary.
    let features = prop_oneof![2 => Just(0_u8), 1 => 0..64_u8];
    (1..12_u8, 0..12_u8, any::<bool>(), features).prop_map(|(cpus, mem, rack, features)| Machine {
        cpus,
        mem,
        rack,
        features,
    })
}

fn framework_spec() -> impl Strategy<Value = FrameworkSpec> {
    let roles = prop::collection::vec(0..ROLES.len(), 1..3);
    let capabilities = prop_oneof![2 => Just(0_u8), 1 => Just(31_u8), 1 => 0..32_u8];
    let rack = prop_oneof![3 => Just(None), 1 => any::<bool>().prop_map(Some)];
    let minimum = prop_oneof![3 => Just(None), 1 => (0..3_u16).prop_map(|cpus| Some(cpus * 1000))];
    (roles, prop::bool::weighted(0.2), capabilities, rack, minimum, prop::bool::weighted(0.9)).prop_map(
        |(roles, suppressed, capabilities, rack, minimum, active)| FrameworkSpec {
            roles,
            suppressed,
            capabilities,
            rack,
            minimum,
            active,
        },
    )
}

pub(super) fn event() -> impl Strategy<Value = Event> {
    let (agent, framework, role) = (0..6_u8, 0..5_u8, 0..ROLES.len());
    prop_oneof![
        6 => (agent.clone(), machine(), prop::bool::weighted(0.7))
            .prop_map(|(agent, machine, replace)| Event::Agent { agent, machine, replace }),
        1 => (agent.clone(), any::<bool>()).prop_map(|(agent, permanent)| Event::LoseAgent { agent, permanent }),
        1 => agent.clone().prop_map(|agent| Event::Reconnect { agent }),
        2 => (agent.clone(), role.clone()).prop_map(|(agent, role)| Event::Convert { agent, role }),
        2 => (agent, framework.clone(), role.clone())
            .prop_map(|(agent, framework, role)| Event::Task { agent, framework, role }),
        6 => (framework.clone(), framework_spec()).prop_map(|(framework, spec)| Event::Framework { framework, spec }),
        1 => framework.clone().prop_map(|framework| Event::RemoveFramework { framework }),
        1 => framework.clone().prop_map(|framework| Event::Revive { framework }),
        1 => (framework, role.clone()).prop_map(|(framework, role)| Event::Suppress { framework, role }),
        1 => (role, 1..9_u8).prop_map(|(role, weight)| Event::Weight { role, weight }),
        3 => (0..TOP_LEVEL_ROLES.len(), 0..9_u8, prop::option::of(0..9_u8), any::<bool>())
            .prop_map(|(top, guarantee, limit, mem)| Event::Quota { top, guarantee, limit, mem }),
        1 => (0..20_u8).prop_map(|bits| Event::Whitelist { bits }),
        1 => (1..9_u8).prop_map(|cpus| Event::Demand { cpus }),
        8 => Just(Event::Plan),
        6 => (any::<u8>(), any::<bool>()).prop_map(|(nth, decline)| Event::Recover { nth, decline }),
        1 => (0..9_000_u16).prop_map(|ms| Event::AdvanceTime { ms }),
    ]
}
