//! Problems of the runs of batch jobs: a failure or a skip that no success has followed, and a run that hangs.

use std::collections::BTreeMap;

use tepui_jobs_status::{FailedRun, JobSummary, RunResults};
use tepui_proto::tepui::operator::DriverState;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{DriverRecord, Notice, NoticeState};
use tepui_std_ext::text::format_count;

use super::Inputs;
use crate::monitor::jobs::{JobList, JobLists, job_command, role_of, status_command, with_drivers};
use crate::monitor::object::{Subject, quote, shorten};
use crate::monitor::problem::{self, Cause, Problem};

pub(super) fn find_problems(Inputs { registry, jobs, .. }: Inputs<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (driver, list) in with_drivers(registry, jobs) {
        problems.extend(check_killed_driver(registry, driver, list));
        for job in list.jobs.iter() {
            match &job.results {
                Some(results) => problems.extend(check_job(registry, driver, &job.name, results)),
                None => problems.extend(check_release(registry, driver, job)),
            }
        }
    }

    let posted = registry.webhooks.values().flat_map(|webhook| &webhook.notices);
    let recalled: BTreeMap<_, _> =
        posted.filter_map(|notice| Some((&notice.id, recall_problem(registry, jobs, notice)?))).collect();
    problems.extend(recalled.into_values());
    problems
}

/// Reports a killed driver whose jobs this leader has never seen, and whose failed runs it therefore cannot list.
fn check_killed_driver(registry: &Registry, driver: &DriverRecord, list: &JobList) -> Option<Problem> {
    if driver.state() != DriverState::DriverKilled || list.was_received() {
        return None;
    }

    // Each stored job has a register `job.NAME.spec.VERSION`.
    let registers = registry.registers_of(driver.name());
    if !registers.iter().any(|register| register.key.starts_with("job.") && register.key.contains(".spec.")) {
        return None;
    }

    let owner = driver.principal().map(|owner| format!(" --owner {}", quote(owner))).unwrap_or_default();
    let cause = Cause::new(
        "it was killed, so its jobs do not run, and their earlier failures may be missing here",
        "Check its jobs. Running or stopping one starts the driver again.",
        &format!("tepui job status --role {}{owner}", quote(role_of(driver))),
    );
    let subject = Subject::driver(registry, driver);
    let problem = Problem::new(problem::DRIVER_UNRESPONSIVE, subject, "does not list its jobs", cause);
    Some(problem.until_dismissed(&driver.generation.to_string()))
}

/// Restores a problem that an earlier leader has posted, if its driver has since been killed or has failed.
///
/// This leader gets no list from that driver. Without the problem, it would post an end although nothing succeeded.
fn recall_problem(registry: &Registry, jobs: &JobLists, notice: &Notice) -> Option<Problem> {
    let kinds = [problem::JOB_FAILED, problem::JOB_OVERDUE, problem::JOB_SKIPPED];
    let kind = kinds.into_iter().find(|kind| kind.name == notice.kind)?;
    let driver = registry.driver(notice.object_parent())?;

    let is_down = matches!(driver.state(), DriverState::DriverKilled | DriverState::DriverFailed);
    let has_list = jobs.get(driver.name()).is_some_and(JobList::was_received);
    if notice.state() != NoticeState::Firing || !is_down || has_list {
        return None;
    }

    let subject = Subject::job(registry, driver, &notice.object_id);
    let cause = Cause::reported(&notice.why, &notice.remedy, &notice.command);
    let problem = Problem::new(kind, subject, "", cause).since(notice.since_ms);
    Some(Problem { what: notice.what.clone(), failure_id: notice.failure_id.clone(), ..problem })
}

fn check_release(registry: &Registry, driver: &DriverRecord, job: &JobSummary) -> Option<Problem> {
    if !job.needs_newer_driver(|key| registry.register(driver.name(), key).map(|record| &record.value[..])) {
        return None;
    }

    let cause = Cause::new(
        "its job driver is older than 0.4.0, and starts no followed or triggered runs",
        "Upgrade or drain the older agents, then restart the job driver.",
        &format!("tepui restart-driver {}", quote(driver.name())),
    );
    let problem =
        Problem::new(problem::JOB_SKIPPED, Subject::job(registry, driver, &job.name), "is paused", cause);
    Some(problem.until_dismissed(&format!("release/{}", driver.generation)))
}

fn check_job(registry: &Registry, driver: &DriverRecord, name: &str, results: &RunResults) -> Vec<Problem> {
    let describe = |kind, predicate: &str, why: &str, remedy: &str| {
        let cause = Cause::reported(why, remedy, &status_command(driver, name));
        Problem::new(kind, Subject::job(registry, driver, name), predicate, cause)
    };

    let mut problems = Vec::new();
    if let Some(failed) = &results.failed {
        let remedy = match &failed.scheduled_time {
            Some(_) if failed.is_due_to_dependency => {
                "Fix that job, and run both with `tepui job trigger`.".to_owned()
            }
            time => advise(driver, name, time.as_deref()),
        };
        let problem = describe(problem::JOB_FAILED, "has failed", &explain(failed), &remedy);
        let occurrence = format!("{}/{}", failed.run, failed.finished_at_ms);
        problems.push(problem.since(failed.finished_at_ms).until_dismissed(&occurrence));
    }

    if let Some(run) = results.overdue_run {
        let why = format!("run {run} is still in progress, and takes unusually long");
        let remedy = "If it hangs, kill its tasks, and give the job a `timeout`.";
        let problem = describe(problem::JOB_OVERDUE, "is behind its schedule", &why, remedy);
        problems.push(problem.until_dismissed(&run.to_string()));
    }

    if results.is_orphaned
        && let Some(followed) = &results.follows
    {
        let why = format!("it follows job {followed}, which is stopped or no longer exists");
        let remedy = "Run the file of that job, or stop this one.";
        let problem = describe(problem::JOB_SKIPPED, "gets no runs", &why, remedy);
        let last_ms = results.recent.last().map_or(0, |time| time.at_ms);
        problems.push(problem.until_dismissed(&format!("after/{last_ms}")));
    } else if let Some(skipped) = &results.skipped {
        let remedy = advise(driver, name, skipped.scheduled_time.as_deref());
        let problem = describe(problem::JOB_SKIPPED, "has missed a run", &skipped.message, &remedy);
        problems
            .push(problem.since(skipped.skipped_at_ms).until_dismissed(&skipped.skipped_at_ms.to_string()));
    }
    problems
}

fn advise(driver: &DriverRecord, name: &str, scheduled_time: Option<&str>) -> String {
    let Some(time) = scheduled_time else {
        return "Fix the cause. The next run that succeeds ends this problem.".to_owned();
    };
    format!(
        "Fix the cause, then run `{} --at {}`.",
        job_command("trigger", driver, name),
        quote(&shorten(time))
    )
}

fn explain(failed: &FailedRun) -> String {
    let cause = explain_run(failed);
    let times = failed.other_times.join(", ");
    match failed.omitted_times {
        _ if times.is_empty() => cause,
        0 => format!("{cause}. It also failed for {times}"),
        omitted => format!("{cause}. It also failed for {times} and {omitted} more"),
    }
}

fn explain_run(failed: &FailedRun) -> String {
    let FailedRun { run, counts, .. } = failed;
    let time = failed.scheduled_time.as_ref().map(|time| format!(" for {time}")).unwrap_or_default();
    if failed.is_due_to_dependency {
        let why = failed.unmet_dependency.as_deref().unwrap_or("a job in its `after` did not succeed");
        return format!("run {run}{time} did not start, because {why}");
    }

    let exit = match (failed.signal, failed.exit_code) {
        (Some(signal), _) => format!(" (signal {signal})"),
        (None, Some(code)) => format!(" (exit code {code})"),
        (None, None) => String::new(),
    };
    let tasks = format_count(counts.desired, "task");
    format!("in run {run}{time}, {} of {tasks} succeeded{exit}", counts.succeeded)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tepui_scheduler_core::registry::RegisterKey;

    use super::*;

    #[test]
    fn a_killed_driver_with_unlisted_jobs_is_a_dismissible_problem() {
        let driver = DriverRecord { state: DriverState::DriverKilled.into(), ..Default::default() };
        let mut registry = Registry::default();

        for (key, is_problem) in [("job.scheduler", false), ("job.load.spec.1", true)] {
            registry.registers.insert(RegisterKey { scope: "".into(), key: key.into() }, Arc::default());
            let found = check_killed_driver(&registry, &driver, &JobList::default());
            assert_eq!(found.is_some_and(|problem| problem.failure_id.is_some()), is_problem, "{key}");
        }
    }
}
