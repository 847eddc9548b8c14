//! Problems of jobs that need something that an agent lacks.

use std::collections::BTreeMap;

use tepui_jobs_status::needs::{AgentLimit, LimitedAgent};

use crate::monitor::detect::Inputs;
use crate::monitor::jobs::with_drivers;
use crate::monitor::object::Subject;
use crate::monitor::problem::{self, Cause, Problem};

const MAX_PROBLEMS_PER_DRIVER: usize = 100;

pub(in crate::monitor) fn find_problems(Inputs { registry, jobs, .. }: Inputs<'_>) -> Vec<Problem> {
    let usable =
        registry.agents.values().filter(|agent| !agent.deactivated && agent.unreachable_ms.is_none());
    let limited = usable.filter_map(|agent| {
        Some(LimitedAgent { limit: AgentLimit::from_version(&agent.version)?, info: agent.info.as_deref()? })
    });
    let agents: Vec<_> = limited.collect();
    if agents.is_empty() {
        return Vec::new();
    }

    // Most jobs have the same needs, and each check visits all of these agents.
    let mut results = BTreeMap::new();
    let mut problems = Vec::new();

    // A list that is out of date counts too: its driver may fail on an older agent.
    for (driver, list) in with_drivers(registry, jobs).filter(|(driver, _)| !driver.has_ended()) {
        let limit = problems.len() + MAX_PROBLEMS_PER_DRIVER;
        for job in list.jobs.iter().filter(|job| !job.needs.is_empty()) {
            if problems.len() >= limit {
                break;
            }

            let checks = results.entry(&job.needs).or_insert_with(|| {
                [
                    (problem::AGENT_OUTDATED, "needs newer agents", job.needs.check_releases(&agents)),
                    (problem::DNS_UNAVAILABLE, "may run without DNS names", job.needs.check_names(&agents)),
                ]
            });
            for (kind, predicate, unmet) in &*checks {
                let Some(unmet) = unmet else { continue };
                let cause = Cause::new(&unmet.why, unmet.remedy, "tepui agents");
                problems.push(Problem::new(
                    kind,
                    Subject::job(registry, driver, &job.name),
                    predicate,
                    cause,
                ));
            }
        }
    }
    problems
}
