//! Checks that an index of a batch job runs no more often than its `retries` allow.
//!
//! A task whose preemption was reported to a driver uses no retry.

use std::collections::{BTreeMap, BTreeSet};

use tepui_proto::v1::{TaskStatus, task_status::Reason};

#[derive(Default)]
pub(crate) struct RetryChecker {
    /// The tasks whose process has started, by index.
    started: BTreeMap<String, Vec<String>>,
    preempted: BTreeSet<String>,
}

impl RetryChecker {
    /// Notes a report to a driver.
    pub(crate) fn observe(&mut self, status: &TaskStatus) {
        let is_preempted = status.tepui_preemption.is_some() || status.reason() == Reason::ContainerPreempted;
        if is_preempted && status.state().is_terminal() {
            self.preempted.extend(status.task_id.as_ref().map(|id| id.value().to_owned()));
        }
    }

    /// Checks the start of a process, and returns how many its index has had.
    pub(crate) fn check_start(&mut self, index: &str, task: &str, retries: u32) -> Result<usize, String> {
        let started = self.started.entry(index.to_owned()).or_default();
        started.push(task.to_owned());

        let attempts = started.iter().filter(|id| !self.preempted.contains(*id)).count();
        if attempts > retries as usize + 1 {
            return Err(format!("{index} ran {attempts} times with {retries} retries"));
        }
        Ok(started.len())
    }
}
