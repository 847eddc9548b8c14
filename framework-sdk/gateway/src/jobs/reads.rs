//! The job routes that read: list, status and wait.

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use tepui_jobs_core::{JobState, JobStatus};
use tepui_workloads::jobs::{WaitGoal, choose_goal, describe_missing, is_scheduled_later, list_page};
use tokio::time::Instant;

use super::views::{Job, JobList, JobSummary, JobWait};
use super::{CURSOR, FAILED, INDEX, PAGE_LIMIT, PREFIX, RUN, SCHEDULED_AT, STATE, UNTIL, VERSION, lookup};
use crate::call::{Call, Reply};
use crate::error::{ApiError, ErrorCode};

const DEFAULT_PAGE_JOBS: u64 = 100;
/// A long poll reads the status after an eighth of the time that it has waited, within these bounds.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// If the driver is away for this long after the timeout, a long poll ends with the status that it has.
const LAST_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The last job of a page.
#[derive(Default)]
struct Cursor {
    driver: String,
    job: String,
}

pub(super) async fn get(call: Call) -> Result<Reply, ApiError> {
    let index = call.integer(INDEX.name).and_then(|index| u32::try_from(index).ok());
    let (job, status) = lookup::get(&call, index).await?;
    Ok(Reply::ok(&Job::new(*status, job.driver.role())))
}

pub(super) async fn list(call: Call) -> Result<Reply, ApiError> {
    let limit = call.integer(PAGE_LIMIT.name).unwrap_or(DEFAULT_PAGE_JOBS) as usize;
    let prefix = call.text(PREFIX.name).unwrap_or_default();
    let start = call.text(CURSOR.name).map(Cursor::decode).transpose()?.unwrap_or_default();

    // Another master may just have created a driver.
    lookup::forget(&call);
    let scope = lookup::select_drivers(&call)?;
    let mut drivers = Box::pin(scope.list_drivers()).await?;
    let mut owners = Vec::new();
    if drivers.is_empty() {
        owners.extend(Box::pin(scope.list_owners()).await?);
    }

    drivers.retain(|driver| driver.driver_name() >= start.driver.as_str());
    drivers.sort_by(|left, right| left.driver_name().cmp(right.driver_name()));

    let mut items = Vec::new();
    let mut last = Cursor::default();
    'drivers: for driver in drivers {
        let resumed = if driver.driver_name() == start.driver { start.job.clone() } else { String::new() };
        let mut after = resumed.max(find_predecessor(prefix));
        loop {
            let page = list_page(&driver, Some(after)).await?;
            let Some(end) = page.last() else { continue 'drivers };
            after = end.name.clone();

            for job in page {
                if !job.name.starts_with(prefix) {
                    continue 'drivers;
                }
                if !passes_filters(&call, &job) {
                    continue;
                }
                if items.len() == limit {
                    return Ok(Reply::ok(&JobList { items, next_cursor: Some(last.encode()), owners }));
                }

                last = Cursor { driver: driver.driver_name().to_owned(), job: job.name.clone() };
                items.push(JobSummary::new(job, driver.role()));
            }
        }
    }
    Ok(Reply::ok(&JobList { items, next_cursor: None, owners }))
}

fn passes_filters(call: &Call, job: &tepui_jobs_core::JobSummary) -> bool {
    if call.text(STATE.name).is_some_and(|state| serde_json::json!(job.state) != state) {
        return false;
    }

    let has_failed_run = job.results.as_ref().is_some_and(|results| results.failed.is_some());
    let has_failed = has_failed_run || job.state == JobState::Failed;
    call.text(FAILED.name).is_none() || call.flag(FAILED.name) == has_failed
}

/// Returns a text that sorts before all names with this prefix, and after all smaller names. Names are ASCII.
fn find_predecessor(prefix: &str) -> String {
    let mut text = prefix.to_owned();
    if let Some(previous) = text.pop().and_then(|last| char::from_u32(u32::from(last).checked_sub(1)?)) {
        text.extend([previous, char::MAX]);
    }
    text
}

impl Cursor {
    fn encode(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(format!("{}/{}", self.driver, self.job))
    }

    fn decode(text: &str) -> Result<Self, ApiError> {
        let decoded =
            BASE64_URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        match decoded.as_deref().and_then(|text| text.rsplit_once('/')) {
            Some((driver, job)) => Ok(Self { driver: driver.to_owned(), job: job.to_owned() }),
            None => Err(ApiError::invalid(CURSOR.name, "expected the `next_cursor` of the previous page")),
        }
    }
}

pub(super) async fn wait(call: Call) -> Result<Reply, ApiError> {
    call.ensure_exclusive(&[RUN.name, VERSION.name, UNTIL.name, SCHEDULED_AT.name])?;
    let started = Instant::now();
    let deadline = started + call.timeout();
    let awaits_deletion = call.text(UNTIL.name) == Some("deleted");

    let (job, first) = match lookup::find(&call, None).await {
        Ok((job, Some(status))) => (job, status),
        Ok((_, None)) | Err(ApiError { code: ErrorCode::NotFound, .. }) if awaits_deletion => {
            let goal = WaitGoal::Stopped { purge: true };
            return Ok(render_wait(goal, goal.decide(None), None, ""));
        }
        Ok((_, None)) => return Err(describe_missing(call.name()).into()),
        Err(error) => return Err(error),
    };

    let goal = match (call.text(UNTIL.name), call.integer(SCHEDULED_AT.name)) {
        (Some(_), _) => WaitGoal::Stopped { purge: awaits_deletion },
        (None, Some(at_ms)) => WaitGoal::Time(at_ms),
        (None, None) => choose_goal(&first, call.integer(RUN.name), call.integer(VERSION.name))?,
    };
    // The driver keeps a job that expires only for a waiter that it knows of, so that poll must not queue.
    let mut must_announce = first.summary.expire_after_ms.is_some();
    let permits = call.state.driver_polls.get(job.driver.driver_name());
    let mut latest = Some(first);
    loop {
        let is_ahead = latest.as_deref().is_some_and(|status| is_scheduled_later(status, goal));
        let result = if is_ahead { None } else { goal.decide(latest.as_deref()) };
        let now = Instant::now();
        let status = match latest {
            Some(status) if result.is_none() && now < deadline => status,
            latest => return Ok(render_wait(goal, result, latest, job.driver.role())),
        };

        if std::mem::take(&mut must_announce) {
            latest = job.poll_again(&status).await?;
            continue;
        }

        let pause = ((now - started) / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        tokio::time::sleep_until(deadline.min(now + pause)).await;
        let poll = async {
            let _permit = permits.acquire().await;
            job.poll_again(&status).await
        };
        let polled = tokio::time::timeout_at(deadline + LAST_POLL_TIMEOUT, Box::pin(poll)).await;
        latest = polled.unwrap_or(Ok(Some(status)))?;
    }
}

fn render_wait(
    goal: WaitGoal,
    result: Option<(bool, String)>,
    status: Option<Box<JobStatus>>,
    role: &str,
) -> Reply {
    let waiting_reason = status.as_ref().and_then(|status| status.summary.waiting_reason.clone());
    let failed_task = status.as_deref().and_then(|status| goal.describe_failed_task(status));
    let result = match (result, failed_task) {
        (Some((false, message)), Some(task)) => Some((false, format!("{message}\n{task}"))),
        (result, _) => result,
    };

    Reply::ok(&JobWait {
        done: result.is_some(),
        succeeded: result.as_ref().map(|(succeeded, _)| *succeeded),
        message: result.map(|(_, message)| message).or(waiting_reason).unwrap_or_default(),
        exit_code: status.as_deref().and_then(|status| goal.find_exit_code(status)),
        job: status.map(|status| Job::new(*status, role)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_starts_at_the_first_name_with_the_prefix() {
        let names = ["a", "a-", "az", "azz", "b", "b-1", "ba", "c"];
        for prefix in ["", "a", "az", "b", "b-", "bb", "\0", "é"] {
            let after = find_predecessor(prefix);
            let listed = names.iter().filter(|name| **name > after.as_str());
            let listed: Vec<_> = listed.take_while(|name| name.starts_with(prefix)).collect();
            assert_eq!(
                listed,
                Vec::from_iter(names.iter().filter(|name| name.starts_with(prefix))),
                "{prefix}"
            );
        }
    }
}
