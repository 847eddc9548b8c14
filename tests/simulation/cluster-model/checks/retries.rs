//! Checks that an index of a batch job runs no more often than its `retries` allow.
//!
//! A preempted task uses no retry, and neither does the rest of its gang.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct RetryChecker {
    /// The task that was launched last, by index, unless it has ended by itself.
    latest: BTreeMap<String, String>,
    /// The tasks whose process has started, by index.
    started: BTreeMap<String, Vec<String>>,
    /// The tasks that use no retry.
    exempt: BTreeSet<String>,
}

impl RetryChecker {
    pub(crate) fn record_launch(&mut self, index: &str, task: &str) {
        self.latest.insert(index.to_owned(), task.to_owned());
    }

    /// Notes that a driver was told of an end other than a preemption.
    pub(crate) fn record_end(&mut self, task: &str) {
        self.latest.retain(|_, latest| latest != task);
    }

    /// Notes that a driver was told of a preemption. `gang` is the name of the task's job, if that is a gang.
    pub(crate) fn record_preemption(&mut self, task: &str, gang: Option<&str>) {
        self.exempt.insert(task.to_owned());

        // A repeated report must not exempt the gang's next attempt.
        let is_latest = self.latest.values().any(|latest| latest == task);
        if is_latest && let Some(gang) = gang {
            self.exempt.extend(self.latest.values().filter(|other| other.starts_with(gang)).cloned());
        }
    }

    /// Checks the start of a process, and returns how many its index has had.
    pub(crate) fn check_start(&mut self, index: &str, task: &str, retries: u32) -> Result<usize, String> {
        let started = self.started.entry(index.to_owned()).or_default();
        started.push(task.to_owned());

        let attempts = started.iter().filter(|id| !self.exempt.contains(*id)).count();
        if attempts > retries as usize + 1 {
            return Err(format!("{index} ran {attempts} times with {retries} retries"));
        }
        Ok(started.len())
    }
}
