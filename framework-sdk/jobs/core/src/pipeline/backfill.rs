//! `tepui job trigger`: queues runs of a job and its dependents, for now or for past times.

use std::collections::{BTreeMap, BTreeSet};

use super::queue::{self, MAX_TRIGGERED_RUNS};
use crate::command::{Rejection, Response, TriggerRequest, TriggeredJob, TriggeredTime};
use crate::context::JobName;
use crate::dispatch::{MAX_REMEMBERED_REQUESTS, not_found};
use crate::schedule::Schedule;
use crate::scheduler::JobScheduler;
use crate::storage::job::StoredJob;
use crate::storage::records::push_bounded;
use crate::storage::times::RunOrigin;

/// Bounds the response, and the searches of schedules in one turn.
const MAX_TRIGGERED_JOBS: usize = 64;

type Times = BTreeSet<u64>;

impl JobScheduler {
    pub(crate) fn on_trigger(
        &mut self,
        name: &str,
        request: &TriggerRequest,
        key: Option<u64>,
    ) -> Result<Response, Rejection> {
        let is_retry = self.find_request(name, key).is_some();
        let Some(job) = self.jobs.get(name).map(|job| &job.stored) else {
            return if is_retry { Ok(Response::Triggered(Vec::new())) } else { Err(not_found(name)) };
        };
        if job.is_service() {
            return Err(refuse(name, "it is a service; use `tepui job restart`"));
        }
        if job.record.stopped && !is_retry {
            return Err(refuse(name, "it is stopped; run its file to start it"));
        }

        // A retry means the same times as the first attempt.
        let first = job.times.triggers.iter().find(|(known, _)| Some(*known) == key);
        let now_ms = first.map_or(self.context.now_ms, |(_, at_ms)| *at_ms);
        let time_zone = job.calendar().time_zone;
        let plan = self.plan_trigger(job, request, now_ms)?;
        for (other, times) in plan.iter().filter(|(other, _)| self.find_request(other, key).is_none()) {
            check_room(&self.jobs[other].stored, times)?;
        }

        if !is_retry && let Some((job, key)) = self.jobs.get_mut(name).zip(key) {
            push_bounded(&mut job.stored.edit_times().triggers, (key, now_ms), MAX_REMEMBERED_REQUESTS);
        }

        let mut triggered = Vec::new();
        for (other, times) in plan {
            self.apply(&other, key, &|job, context| {
                queue_runs(&mut job.stored, context.now_ms, &times, &time_zone);
                Ok(true)
            })?;
            triggered.push(describe(&self.jobs[&other].stored, &times));
        }
        Ok(Response::Triggered(triggered))
    }

    /// Returns the times of each job that gets runs, in dependency order.
    fn plan_trigger(
        &self,
        job: &StoredJob,
        request: &TriggerRequest,
        now_ms: u64,
    ) -> Result<Vec<(JobName, Times)>, Rejection> {
        let mut plan = vec![(job.name.clone(), select_times(job, request, now_ms)?)];
        if !request.dependents {
            return Ok(plan);
        }

        let dependents = self.collect_dependents(&job.name);
        if dependents.len() >= MAX_TRIGGERED_JOBS {
            let problem = format!("it has {MAX_TRIGGERED_JOBS} or more dependents; trigger it without them");
            return Err(refuse(&job.name, &problem));
        }

        for name in self.sort_by_dependency(dependents) {
            let dependent = &self.jobs[&name].stored;
            let mut times = Times::new();
            for (other, other_times) in &plan {
                if dependent.spec().after.iter().any(|after| after.as_str() == &**other) {
                    times.extend(map_times(&self.jobs[other].stored, other_times, dependent, now_ms));
                }
            }
            if !times.is_empty() {
                plan.push((name, times));
            }
        }
        Ok(plan)
    }

    /// Returns the batch jobs that start after a job, directly or not. A stopped one ends its branch.
    fn collect_dependents(&self, name: &str) -> BTreeSet<JobName> {
        let mut direct: BTreeMap<&str, Vec<&JobName>> = BTreeMap::new();
        let all = self.jobs.values().map(|job| &job.stored);
        for job in all.filter(|job| !job.is_service() && !job.record.stopped) {
            for dependency in &job.spec().after {
                direct.entry(dependency.as_str()).or_default().push(&job.name);
            }
        }

        let mut found = BTreeSet::new();
        let mut pending = direct.remove(name).unwrap_or_default();
        while let Some(dependent) = pending.pop() {
            found.insert(JobName::clone(dependent));
            pending.extend(direct.remove(&**dependent).unwrap_or_default());
        }
        found
    }
}

fn refuse(name: &str, problem: &str) -> Rejection {
    Rejection::Conflict(format!("cannot trigger job '{name}': {problem}"))
}

fn select_times(job: &StoredJob, request: &TriggerRequest, now_ms: u64) -> Result<Times, Rejection> {
    let schedule = job.effective_schedule().unwrap_or_else(|| job.calendar());
    let parse = |key: &str, text: &str| {
        schedule.parse_period(text).ok_or_else(|| {
            Rejection::Invalid(format!(
                "{key}: expected a date or a time since 1970, \
                 such as 2026-03-29, 2026-03-29T02:30 or 2026-03-29T02:30:00+01:00"
            ))
        })
    };

    let (from_ms, until_ms) = match (&request.at, &request.until) {
        (None, None) => return Ok(Times::from([now_ms - now_ms % 1000])),
        (None, Some(_)) => return Err(Rejection::Invalid("until: it needs `at`, the first time".to_owned())),
        (Some(at), None) => parse("at", at)?,
        (Some(at), Some(until)) => (parse("at", at)?.0, parse("until", until)?.1),
    };

    let from = schedule.format_time(from_ms);
    if from_ms > now_ms {
        return Err(Rejection::Invalid(format!("at: {from} is in the future; omit it to run the job now")));
    }
    if from_ms > until_ms {
        return Err(Rejection::Invalid(format!("until: it is before the first time, {from}")));
    }
    if from_ms == until_ms {
        return Ok(Times::from([from_ms]));
    }

    let until_ms = until_ms.min(now_ms);
    let times: Times = schedule.iter_between(from_ms, until_ms).take(MAX_TRIGGERED_RUNS + 1).collect();
    if times.is_empty() {
        let until = schedule.format_time(until_ms);
        let message = format!("at: the job was not due from {from} to {until}; give an exact time");
        return Err(Rejection::Invalid(message));
    }
    Ok(times)
}

/// Returns the times of a dependent that need these runs of its dependency. It stops once there are too many.
fn map_times(dependency: &StoredJob, times: &Times, dependent: &StoredJob, now_ms: u64) -> Times {
    let is_same =
        |left: &Schedule, right: &Schedule| left.cron == right.cron && left.time_zone == right.time_zone;
    let schedules = dependency.effective_schedule().zip(dependent.effective_schedule());
    let Some((upstream, downstream)) = schedules.filter(|(left, right)| !is_same(left, right)) else {
        return times.clone();
    };

    let map_one = |&time_ms: &u64| {
        if upstream.latest_until(time_ms) != Some(time_ms) {
            return vec![time_ms];
        }
        let until_ms = upstream.next_after(time_ms).map_or(now_ms, |next_ms| now_ms.min(next_ms - 1));
        downstream.iter_between(time_ms, until_ms).take(MAX_TRIGGERED_RUNS + 1).collect()
    };
    times.iter().flat_map(map_one).take(MAX_TRIGGERED_RUNS + 1).collect()
}

fn check_room(job: &StoredJob, times: &Times) -> Result<(), Rejection> {
    let new = times.iter().filter(|time_ms| !queue::is_upcoming(job, **time_ms)).count();
    if times.len().max(job.times.queue.len() + new) > MAX_TRIGGERED_RUNS {
        let problem = format!(
            "it would have over {MAX_TRIGGERED_RUNS} queued runs; trigger a shorter period at a time"
        );
        return Err(refuse(&job.name, &problem));
    }
    Ok(())
}

fn queue_runs(job: &mut StoredJob, now_ms: u64, times: &Times, time_zone: &str) {
    // All steps must see the same date.
    if job.spec().schedule.is_none() {
        job.edit_times().inherited.time_zone = Some(time_zone.to_owned());
    }
    for time_ms in times {
        queue::push(job, now_ms, *time_ms, RunOrigin::Triggered);
    }

    let message = format!("triggered for {}", describe(job, times).describe_times());
    job.log(now_ms, &message);
}

fn describe(job: &StoredJob, times: &Times) -> TriggeredJob {
    // Several times come from the schedule itself, and need no search.
    let find_previous = |at_ms: u64| match times.len() {
        1 => job.find_due_time(at_ms).filter(|due_ms| *due_ms != at_ms),
        _ => None,
    };
    let times = times.iter().map(|&at_ms| TriggeredTime {
        at_ms,
        time: job.format_time(at_ms),
        previous_due_time: find_previous(at_ms).map(|due_ms| job.format_time(due_ms)),
    });
    TriggeredJob { name: job.name.to_string(), version: job.record.version, times: times.collect() }
}
