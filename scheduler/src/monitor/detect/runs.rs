//! Problems of the runs of batch jobs: a failure that no success has followed, and a run that holds up its schedule.

use tepui_jobs_status::FailedRun;
use tepui_std_ext::text::format_count;

use super::Inputs;
use crate::monitor::jobs::{status_command, with_drivers};
use crate::monitor::object::Subject;
use crate::monitor::problem::{self, Cause, Problem};

pub(super) fn find_problems(Inputs { registry, jobs, .. }: Inputs<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (driver, list) in with_drivers(registry, jobs) {
        for job in list.jobs.iter() {
            let Some(results) = &job.results else { continue };
            let describe = |kind, predicate: &str, why: &str, remedy| {
                let cause = Cause::new(why, remedy, &status_command(driver, &job.name));
                Problem::new(kind, Subject::job(registry, driver, &job.name), predicate, cause)
            };

            if let Some(failed) = &results.failed {
                let remedy = "Fix the cause. The next run that succeeds ends this problem.";
                let problem = describe(problem::JOB_FAILED, "has failed", &explain(failed), remedy);
                let occurrence = format!("{}/{}", failed.run, failed.finished_at_ms);
                problems.push(problem.since(failed.finished_at_ms).until_dismissed(&occurrence));
            }

            if let Some(run) = results.overdue_run {
                let why = format!("run {run} is still in progress, so the next ones do not start");
                let remedy = "If it hangs, kill its tasks, and give the job a `timeout`.";
                let problem = describe(problem::JOB_OVERDUE, "is behind its schedule", &why, remedy);
                problems.push(problem.until_dismissed(&run.to_string()));
            }
        }
    }
    problems
}

fn explain(failed: &FailedRun) -> String {
    let FailedRun { run, counts, .. } = failed;
    if failed.is_due_to_dependency {
        return format!("run {run} did not start, because a job in its `after` did not succeed");
    }
    format!("in run {run}, {} of {} succeeded", counts.succeeded, format_count(counts.desired, "task"))
}
