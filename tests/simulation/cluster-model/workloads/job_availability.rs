//! Checks the availability rule at every voluntary stop, from what one job driver receives and what it publishes.
//!
//! A driver decides some time before it writes, so a report that arrived since its previous write may not have been
//! known to the decision. Such a task counts in the driver's favor.

use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_core::Write;
use tepui_proto::discovery::{KEY_PREFIX, Service};
use tepui_proto::outcome::TaskOutcome;
use tepui_proto::v1::{self, TaskState};

/// The checked services. Each has at least these indexes, and `max_unavailable` is 1.
const SERVICES: [(&str, StopOrder); 2] =
    [("web", StopOrder::SuccessorFirst), ("db", StopOrder::PredecessorFirst)];
const INDEXES: [&str; 3] = ["0", "1", "2"];

#[derive(Clone, Copy, PartialEq)]
enum StopOrder {
    SuccessorFirst,
    PredecessorFirst,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Report {
    Healthy,
    /// Its agent is silent or unreachable.
    Unheard,
    #[default]
    Down,
}

#[derive(Default)]
struct TaskHistory {
    report: Report,
    /// The latest verdict of its health check.
    passes: bool,
    /// The number of writes before the latest change of `report`.
    changed_after: u64,
}

#[derive(Default)]
pub(crate) struct AvailabilityChecker {
    tasks: BTreeMap<String, TaskHistory>,
    /// The listed tasks, by the key of their page.
    published: BTreeMap<String, BTreeSet<String>>,
    writes: u64,
}

fn decode_tasks(value: &[u8]) -> BTreeSet<String> {
    let instances = Service::from_bytes(value).into_iter().flat_map(|service| service.instances);
    instances.map(|instance| instance.task_id).collect()
}

fn index_of(task: &str) -> &str {
    task.split('.').nth(2).unwrap_or_default()
}

impl AvailabilityChecker {
    pub(crate) fn new(registers: &[(String, bytes::Bytes)]) -> Self {
        let pages = registers.iter().filter(|(key, _)| key.starts_with(KEY_PREFIX));
        Self {
            published: pages.map(|(key, value)| (key.clone(), decode_tasks(value))).collect(),
            ..Self::default()
        }
    }

    /// Records an update at the moment at which the scheduler handles it. Returns whether it reports a silent agent.
    pub(crate) fn observe(&mut self, status: &v1::TaskStatus) -> bool {
        let id = status.task_id.as_ref().map_or("", v1::TaskId::value);
        let task = self.tasks.entry(id.to_owned()).or_default();
        let is_silent = TaskOutcome::of_status(status).agent_silent();

        // Without a verdict, a task keeps the one that an earlier driver has stored.
        let is_listed = self.published.values().any(|tasks| tasks.contains(id));
        task.passes = status.healthy.unwrap_or(task.passes || is_listed);
        let report = match status.state() {
            state if state.is_terminal() => Report::Down,
            state if is_silent || state == TaskState::TaskUnreachable => Report::Unheard,
            TaskState::TaskRunning if task.passes => Report::Healthy,
            _ => Report::Down,
        };
        if std::mem::replace(&mut task.report, report) != report {
            task.changed_after = self.writes;
        }
        is_silent
    }

    /// Returns how many healthy instances the write stops.
    ///
    /// # Errors
    /// When one of those stops breaks the rule.
    pub(crate) fn check_write(&mut self, write: &Write) -> Result<usize, String> {
        let mut stops = 0;
        for (job, order) in SERVICES {
            let page = format!("{KEY_PREFIX}{job}.0");
            let Some((_, value)) = write.records.iter().find(|(key, _)| *key == page) else { continue };
            let after = value.as_deref().map(decode_tasks);
            let before = self.published.insert(page, after.clone().unwrap_or_default()).unwrap_or_default();

            // The page of a stopped service is deleted.
            let Some(after) = after else { continue };
            for task in before.difference(&after).filter(|task| INDEXES.contains(&index_of(task))) {
                stops += usize::from(self.check_removal(job, order, task, &after)?);
            }
        }
        self.writes += 1;
        Ok(stops)
    }

    /// Returns whether the removal is the stop of a healthy instance.
    fn check_removal(
        &self,
        job: &str,
        order: StopOrder,
        task: &str,
        listed: &BTreeSet<String>,
    ) -> Result<bool, String> {
        let settled = self.tasks.get(task).filter(|history| history.changed_after < self.writes);
        match settled.map(|history| history.report) {
            Some(Report::Healthy) => {}
            Some(Report::Unheard) if order == StopOrder::PredecessorFirst => {
                return Err(format!("{task} has volumes, and is given up while its agent does not respond"));
            }
            _ => return Ok(false),
        }

        let prefix = format!("{job}.");
        let available = self.tasks.iter().filter(|(id, history)| {
            let is_serving = history.report == Report::Healthy && listed.contains(*id);
            id.starts_with(&prefix) && (is_serving || history.changed_after == self.writes)
        });
        let available: BTreeSet<&str> = available.map(|(id, _)| index_of(id)).collect();

        let is_allowed = match order {
            StopOrder::SuccessorFirst => available.contains(index_of(task)),
            StopOrder::PredecessorFirst => {
                INDEXES.iter().all(|index| *index == index_of(task) || available.contains(index))
            }
        };
        if is_allowed {
            Ok(true)
        } else {
            Err(format!("{task} is stopped while only the indexes {available:?} are available"))
        }
    }
}
