//! Reconfiguration policy: which changes to an agent's `AgentInfo` are allowed across a restart.
//!
//! Running tasks and reservations must keep what they were offered.

use std::collections::BTreeSet;

use tepui_proto::resources::{ResourceError, Resources, apply_dynamic};
use tepui_proto::v1;

use crate::checkpoint::{State, TaskRecord};

/// How far the `AgentInfo` may change across an agent restart. The policy names match those of Mesos.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReconfigurationPolicy {
    /// Only the port may change.
    Equal,
    /// Resources and attributes may be added. While nothing runs on the agent, any change is allowed as long as the
    /// reservations still fit.
    #[default]
    Additive,
}

/// A change to the `AgentInfo` that the policy does not allow.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ReconfigurationError {
    #[error("hostname was '{before}' and is now '{current}'")]
    Hostname { before: String, current: String },
    #[error("resources were '{before}' and are now '{current}'")]
    Resources { before: Resources, current: Resources },
    #[error("less {} than frameworks have reserved: the agent now has '{current}'", .names.join(", "))]
    Reservations { names: Vec<String>, current: Resources },
    #[error("attribute '{name}' was changed or removed")]
    Attribute { name: String },
    #[error("domain changed")]
    Domain,
    #[error("attributes or domain changed")]
    AttributesOrDomain,
    #[error(transparent)]
    InvalidResource(#[from] ResourceError),
}

impl ReconfigurationPolicy {
    /// Returns the policy's name as a flag value.
    pub fn name(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::Additive => "additive",
        }
    }

    /// Compares the new `AgentInfo` with the one that the masters know. `rebooted` means that the host has rebooted, so
    /// no task is running.
    ///
    /// # Errors
    /// Returns the change that is not allowed.
    pub fn check(
        self,
        state: &State,
        current: &v1::AgentInfo,
        rebooted: bool,
    ) -> Result<(), ReconfigurationError> {
        // The agent has never registered, or last registered with an older build.
        let Some(before) = &state.registered_info else { return Ok(()) };
        let current = stable_info(current);
        if *before == current {
            return Ok(());
        }

        match self {
            Self::Equal => check_hostname(before, &current)
                .and_then(|()| check_resources(before, &current, |before, current| before == current))
                .and(Err(ReconfigurationError::AttributesOrDomain)),
            Self::Additive if rebooted || !has_workload(state) => check_reservations(state, &current),
            Self::Additive => {
                check_hostname(before, &current)?;
                check_resources(before, &current, |before, current| current.covers(before))?;

                let removed =
                    before.attributes.iter().find(|attribute| !current.attributes.contains(attribute));
                if let Some(removed) = removed {
                    return Err(ReconfigurationError::Attribute { name: removed.name().to_owned() });
                }

                match &before.domain {
                    Some(_) if before.domain != current.domain => Err(ReconfigurationError::Domain),
                    _ => Ok(()),
                }
            }
        }
    }
}

fn has_workload(state: &State) -> bool {
    let is_terminal =
        |task: &TaskRecord| task.latest.as_ref().is_some_and(|status| status.state().is_terminal());
    let tasks = state.tasks.iter().filter(|(_, task)| !is_terminal(task)).map(|(key, _)| &key.framework_id);
    // Tasks and executors of frameworks without checkpointing terminated with the agent.
    state.executors.keys().map(|key| &key.framework_id).chain(tasks).any(|id| state.outlives_agent(id))
}

/// Checks that the reservations and volumes still fit, since they hold data or are promised to a role.
fn check_reservations(state: &State, current: &v1::AgentInfo) -> Result<(), ReconfigurationError> {
    let base = Resources::from_proto(&current.resources)?;
    let (_, unfit) = apply_dynamic(&base, &state.resources.dynamic);
    let names: BTreeSet<&str> = unfit.iter().map(v1::Resource::name).collect();
    if names.is_empty() {
        return Ok(());
    }

    let names = names.into_iter().map(str::to_owned).collect();
    Err(ReconfigurationError::Reservations { names, current: base })
}

/// Returns the part of the `AgentInfo` that masters and frameworks may rely on. The port may change at each start.
pub(crate) fn stable_info(info: &v1::AgentInfo) -> v1::AgentInfo {
    v1::AgentInfo { id: None, port: None, ..info.clone() }
}

fn check_hostname(before: &v1::AgentInfo, current: &v1::AgentInfo) -> Result<(), ReconfigurationError> {
    let before = before.hostname();
    let current = current.hostname();
    if before == current {
        return Ok(());
    }
    Err(ReconfigurationError::Hostname { before: before.to_owned(), current: current.to_owned() })
}

fn check_resources(
    before: &v1::AgentInfo,
    current: &v1::AgentInfo,
    is_allowed: impl Fn(&Resources, &Resources) -> bool,
) -> Result<(), ReconfigurationError> {
    let before = Resources::from_proto(&before.resources)?;
    let current = Resources::from_proto(&current.resources)?;
    if is_allowed(&before, &current) {
        Ok(())
    } else {
        Err(ReconfigurationError::Resources { before, current })
    }
}

#[cfg(test)]
mod tests {
    use tepui_proto::resources::{Reservation, ReservationKind};

    use super::ReconfigurationPolicy::{Additive, Equal};
    use super::*;
    use crate::TaskKey;

    fn info(resources: &str, attributes: &str) -> v1::AgentInfo {
        v1::AgentInfo {
            hostname: Some("h".to_owned()),
            port: Some(5051),
            resources: Resources::parse(resources).unwrap().to_proto(),
            attributes: tepui_proto::resources::parse_attributes(attributes).unwrap(),
            ..Default::default()
        }
    }

    fn recovered_state(busy: bool) -> State {
        let mut state = State {
            registered_info: Some(stable_info(&info("cpus:4;mem:100", "rack:a"))),
            ..State::default()
        };
        if busy {
            state
                .frameworks
                .insert("f".to_owned(), v1::FrameworkInfo { checkpoint: Some(true), ..Default::default() });
            state.tasks.insert(TaskKey::new("f", "t"), crate::checkpoint::TaskRecord::default());
        }
        state
    }

    #[test]
    fn a_busy_agent_accepts_only_additive_changes() {
        let more = info("cpus:8;mem:100;gpus:1", "rack:a;disk:ssd");
        let less = info("cpus:2;mem:200", "rack:a");
        let moved = info("cpus:4;mem:100", "rack:b");
        let renamed = v1::AgentInfo { hostname: Some("i".to_owned()), ..more.clone() };
        for (policy, busy, current, expected_error) in [
            (Additive, true, &more, None),
            (Additive, true, &renamed, Some("hostname")),
            (Additive, false, &renamed, None),
            (Additive, true, &less, Some("cpus")),
            (Additive, true, &moved, Some("'rack'")),
            (Additive, false, &less, None),
            (Additive, false, &moved, None),
            (Equal, false, &more, Some("gpus")),
            (Equal, false, &moved, Some("attributes")),
        ] {
            let result = policy.check(&recovered_state(busy), current, false);
            assert_eq!(result.is_err(), expected_error.is_some(), "{policy:?} {busy} {result:?}");
            assert!(
                expected_error.is_none_or(|text| result.unwrap_err().to_string().contains(text)),
                "{expected_error:?}"
            );
        }
    }

    #[test]
    fn a_reboot_terminates_tasks_but_keeps_reservations() {
        let less = info("cpus:2;mem:100", "rack:a");
        let mut state = recovered_state(true);
        assert!(Additive.check(&state, &less, false).is_err());
        assert_eq!(Additive.check(&state, &less, true), Ok(()));
        let reserved = |text: &str| {
            let role = "web".into();
            let by =
                Reservation { kind: ReservationKind::Dynamic, role, principal: None, labels: Vec::new() };
            Resources::parse(text).unwrap().reserve(&by).to_proto()
        };
        state.resources.dynamic = reserved("cpus:2");
        assert_eq!(Additive.check(&state, &less, true), Ok(()));
        state.resources.dynamic = reserved("cpus:3");
        assert!(Additive.check(&state, &less, true).unwrap_err().to_string().contains("cpus"));
    }

    #[test]
    fn a_port_change_and_a_first_start_are_always_allowed() {
        let elsewhere = v1::AgentInfo { port: Some(1), ..info("cpus:4;mem:100", "rack:a") };
        assert_eq!(Equal.check(&recovered_state(true), &elsewhere, false), Ok(()));
        assert_eq!(Equal.check(&State::default(), &elsewhere, false), Ok(()));
    }
}
