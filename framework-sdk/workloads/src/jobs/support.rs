//! The checks of a job against the cluster before its submission: whether the agents have the features that it uses,
//! and whether its DNS name is free.
//!
//! A submission is refused only for harm that it would begin. A job that is already affected gets a warning, so that
//! it can still be repaired.

use std::time::Duration;

use tepui_jobs_core::JobStatus;
use tepui_jobs_core::needs::{AgentLimit, JobNeeds, LimitedAgent, UnmetNeed};
use tepui_jobs_core::spec::{JobKind, JobSpec};
use tepui_proto::dns;
use tepui_sdk::v1::master::response::GetAgents;
use tepui_views::agents::Support;
use tokio::time::timeout;

use super::scope::{JobHandle, JobScope};
use crate::api;
use crate::error::{ErrorKind, Result, WorkloadError};
use crate::requester::{Notices, Requester};

const SUPPORT_PATH: &str = "/tepui/v1/view/support";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Something that would go wrong.
enum Finding {
    Outdated(UnmetNeed),
    Unresolvable(UnmetNeed),
    /// With the service's DNS name.
    NameTaken(String),
}

/// Warns of each finding, or refuses the job.
pub(super) async fn check(scope: &JobScope, job: &JobHandle, spec: &JobSpec) -> Result<()> {
    let needs = spec.find_needs();
    if needs.is_empty() && spec.kind != JobKind::Service {
        return Ok(());
    }

    // The submission reports masters that do not respond.
    let notices = &scope.requester.notices;
    let lookup = timeout(LOOKUP_TIMEOUT, Box::pin(list_findings(scope, job, spec, &needs))).await;
    let findings = lookup.unwrap_or_else(|_| {
        warn(
            notices,
            &job.name,
            "the masters did not say in time whether the agents suit it and its DNS name is free",
        );
        Vec::new()
    });

    let mut current = JobNeeds::default();
    if findings.iter().any(|finding| finding.is_refusal(&needs, &current))
        && let Some(status) = job.find_status(None).await?
    {
        current = status.summary.needs;
    }

    for finding in findings {
        if finding.is_refusal(&needs, &current) {
            return Err(WorkloadError::conflict(format!(
                "job {} is refused: {}",
                job.name,
                finding.describe()
            )));
        }
        warn(notices, &job.name, &finding.describe());
    }
    Ok(())
}

/// Warns if the driver has accepted a job without noticing that it uses names. A driver outlasts its agent's upgrade.
pub(super) fn warn_if_driver_is_older(
    notices: &Notices,
    job: &JobHandle,
    spec: &JobSpec,
    status: &JobStatus,
) {
    if spec.kind == JobKind::Service && spec.find_needs().names.is_some() && status.summary.needs.is_empty() {
        let text = format!(
            "its job driver is of an older release, and gives instances no DNS names. \
             Upgrade the agents, then run `tepui restart-driver {}`.",
            job.driver.driver_name()
        );
        warn(notices, &job.name, &text);
    }
}

fn warn(notices: &Notices, job: &str, text: &str) {
    notices.warn(&format!("job {job}: {text}"));
}

async fn list_findings(scope: &JobScope, job: &JobHandle, spec: &JobSpec, needs: &JobNeeds) -> Vec<Finding> {
    let Requester { client, notices } = &scope.requester;
    let directory = scope.directory();
    let role = job.driver.role();
    let service = if spec.kind == JobKind::Service { spec.name.as_str() } else { "" };
    let path = api::with_query(
        SUPPORT_PATH,
        &[("role", role), ("id", service), ("parent", job.driver.driver_name())],
    );
    // Whether a service's name is taken must be current. All batch jobs of a driver get the same response.
    let view = match spec.kind {
        JobKind::Service => api::get(client, &path).await,
        _ => directory.read_support(client, &path).await,
    };
    let support = view.unwrap_or_else(|error| {
        if needs.names.is_some() && error.kind == ErrorKind::Rejected(404) {
            warn(notices, &job.name, "it uses DNS names, which these masters do not provide. Upgrade them.");
        }
        Support::default()
    });

    let mut findings = Vec::new();
    if support.name_taken == Some(true) {
        findings.push(Finding::NameTaken(dns::service_name(role, service)));
    }
    if needs.is_empty() {
        return findings;
    }

    match directory.list_agents(client).await {
        Ok(agents) => {
            let limited = list_limited(&agents, &support);
            findings.extend(needs.check_releases(&limited).map(Finding::Outdated));
            findings.extend(needs.check_names(&limited).map(Finding::Unresolvable));
        }
        Err(error) => warn(notices, &job.name, &format!("failed to check that the agents suit it: {error}")),
    }
    findings
}

fn list_limited<'a>(agents: &'a GetAgents, support: &Support) -> Vec<LimitedAgent<'a>> {
    let active = agents.agents.iter().filter(|agent| !agent.deactivated());
    let active = active.filter_map(|agent| Some((agent.agent_info.as_ref()?, agent.version())));
    let recovered = agents.recovered_agents.iter().map(|info| (info, ""));

    let limited = active.chain(recovered).filter_map(|(info, version)| {
        // Masters of earlier releases show only the version.
        let reported = support.agent_limits.get(info.id.as_ref()?.value()).copied();
        Some(LimitedAgent { info, limit: reported.or(AgentLimit::from_version(version))? })
    });
    limited.collect()
}

impl Finding {
    /// Returns whether this is a reason to refuse a definition with `needs` in place of one with `current`.
    fn is_refusal(&self, needs: &JobNeeds, current: &JobNeeds) -> bool {
        match self {
            Self::Outdated(_) => needs.new_keys.iter().any(|key| !current.new_keys.contains(key)),
            Self::NameTaken(_) => needs.names.is_some() && current.names.is_none(),
            Self::Unresolvable(_) => false,
        }
    }

    fn describe(&self) -> String {
        match self {
            Self::Outdated(unmet) | Self::Unresolvable(unmet) => format!("{}. {}", unmet.why, unmet.remedy),
            Self::NameTaken(name) => format!(
                "another owner has a service of this name in the role, so {name} and the DNS variables lead to \
                 that service's instances. Rename the job, or use another role."
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tepui_jobs_core::needs::NameNeeds;
    use tepui_sdk::v1;
    use tepui_sdk::v1::master::response::get_agents::Agent;

    use super::*;

    #[test]
    fn only_a_submission_that_begins_the_harm_is_refused() {
        let plain = JobNeeds::default();
        let with_key = JobNeeds { new_keys: vec!["`init`".to_owned()], names: None };
        let with_names = JobNeeds { new_keys: Vec::new(), names: Some(NameNeeds::default()) };
        let outdated = Finding::Outdated(UnmetNeed { why: String::new(), remedy: "" });
        let taken = Finding::NameTaken(String::new());

        assert!(outdated.is_refusal(&with_key, &plain));
        assert!(!outdated.is_refusal(&with_key, &with_key));
        assert!(!outdated.is_refusal(&with_names, &plain));
        assert!(taken.is_refusal(&with_names, &plain));
        assert!(!taken.is_refusal(&with_names, &with_names));
        assert!(!taken.is_refusal(&with_key, &plain));
    }

    #[test]
    fn older_agents_are_found_with_older_masters_and_after_a_failover_unless_they_are_drained() {
        let info = |id: &str| v1::AgentInfo {
            id: Some(v1::AgentId { value: Some(id.to_owned()) }),
            hostname: Some(id.to_owned()),
            ..Default::default()
        };
        let agent = |id, version: &str, deactivated| Agent {
            agent_info: Some(info(id)),
            version: Some(version.to_owned()),
            deactivated: Some(deactivated),
            ..Default::default()
        };
        let agents = GetAgents {
            agents: vec![
                agent("new", "0.3.0", false),
                agent("old", "0.1.0", false),
                agent("drained", "0.1.0", true),
            ],
            recovered_agents: vec![info("recovered")],
        };
        let agent_limits = BTreeMap::from([("recovered".to_owned(), AgentLimit::OlderRelease)]);

        let limited = list_limited(&agents, &Support { agent_limits, name_taken: None });
        assert_eq!(Vec::from_iter(limited.iter().map(|agent| agent.info.hostname())), ["old", "recovered"]);
    }
}
