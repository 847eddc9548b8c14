//! Commands that only read, for a job driver that has ended or never existed. They start nothing.
//!
//! The masters kill a driver's tasks when it ends, but its records still list them. Responses are corrected for that.

use tepui_jobs_core::spec::{JobKind, JobSpec};
use tepui_jobs_core::{Command, Config, JobState, JobStatus, JobSummary, Plan, Response, WaitingCause};
use tepui_sdk::state_store::{RegisterEntry, RegisterReader};

use super::{JobClient, JobClientError};
use crate::driver::queued::OfflineScheduler;

const DRIVER_ENDED: &str = "its job driver has ended";

impl JobClient {
    /// Responds from the registers of a driver that has ended.
    pub(super) async fn read_ended(&self, command: &Command) -> Result<Response, JobClientError> {
        let entries = RegisterReader::new(self.client.clone(), &self.name).list("").await;
        let entries = entries.map_err(|error| self.to_unreadable(&error))?;
        let mut response = self.read_records(command, entries)?;

        let reason =
            format!("{DRIVER_ENDED}; `tepui job run FILE` starts {} and all its jobs again", self.name);
        match (&mut response, command) {
            (Response::Jobs(jobs), _) => jobs.iter_mut().for_each(|job| correct_summary(job, &reason)),
            (Response::Status(status), _) => correct_status(status, &reason),
            (Response::Plan(plan), Command::Plan { spec }) => {
                (self.reporter)(&format!("job {}: {reason}", spec.name));
                correct_plan(plan, spec);
            }
            _ => {}
        }
        Ok(response)
    }

    /// Responds as a driver with these registers would.
    pub(super) fn read_records(
        &self,
        command: &Command,
        entries: Vec<RegisterEntry>,
    ) -> Result<Response, JobClientError> {
        let config = Config { role: self.role.clone(), principal: self.owner.clone() };
        let mut scheduler =
            OfflineScheduler::recover(config, entries).map_err(|error| self.to_unreadable(&error))?;
        Ok(scheduler.execute("", command.clone())?)
    }

    fn to_unreadable(&self, error: &dyn std::error::Error) -> JobClientError {
        JobClientError::Unreadable { driver: self.name.clone(), reason: error.to_string() }
    }
}

fn correct_summary(job: &mut JobSummary, reason: &str) {
    if matches!(job.state, JobState::Succeeded | JobState::Failed | JobState::Stopped) {
        return;
    }

    let counts = &mut job.counts;
    if job.state != JobState::Stopping {
        job.state = JobState::Pending;
        counts.waiting = counts.desired.saturating_sub(counts.succeeded + counts.failed);
    }
    counts.active = 0;
    counts.healthy = 0;
    counts.updated = 0;

    job.next_run_at_ms = None;
    job.demand = None;
    job.waiting_reason = Some(reason.to_owned());
    job.waiting_cause = Some(WaitingCause::DriverEnded);
}

fn correct_status(status: &mut JobStatus, reason: &str) {
    correct_summary(&mut status.summary, reason);
    status.endpoints.clear();

    for run in status.runs.iter_mut().filter(|run| run.state == JobState::Running) {
        run.state = JobState::Pending;
        run.counts.waiting += std::mem::take(&mut run.counts.active);
    }

    for task in &mut status.tasks {
        if !matches!(task.state.as_str(), "succeeded" | "failed" | "lost" | "stopped") {
            task.state = "stopped".to_owned();
            task.message = DRIVER_ENDED.to_owned();
        }
    }
}

fn correct_plan(plan: &mut Plan, spec: &JobSpec) {
    if spec.kind == JobKind::Service {
        plan.start = if spec.per_agent { 0 } else { spec.count };
        plan.replace = 0;
        plan.stop = 0;
    }
}
