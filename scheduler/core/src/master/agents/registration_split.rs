//! Size limits for agent registrations in the Raft log: trims the reported state and splits it into several entries.
//!
//! A log entry is limited to 16 MiB, but an agent may have thousands of large tasks. In that case the first entry
//! admits the agent with the IDs of all its tasks, and the details follow in further entries. This module deals only
//! with sizes; `apply` interprets the reported state.

use std::collections::BTreeMap;

use prost::Message;
use tepui_proto::payload;
use tepui_proto::tepui::agent_link::{AgentExecutor, AgentTask};

use crate::abridged::abridge;
use crate::ids::{self, ExecutorId, FrameworkId, TaskId};
use crate::master::tasks::launch_split::MAX_PART_BYTES;
use crate::master::tasks::reports::trim_status;
use crate::registry::{NamedTasks, Operation, ReregisterAgent, ReregisterMore, without_data};

/// Maximum size of a command, with a margin below the log's limit.
const MAX_COMMAND_BYTES: usize = 15 << 20;
/// Bytes for the protobuf tag and length of a list element.
const ELEMENT_OVERHEAD: usize = 8;
/// A task larger than this is recorded without its nonessential fields.
const MAX_TASK_BYTES: usize = 256 << 10;
/// Maximum bytes recorded of the name of such a task.
const MAX_NAME_BYTES: usize = 1000;

/// Error for an item of a registration that does not fit into a log entry of its own.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SplitError {
    #[error("framework '{name}' takes {bytes} bytes, more than fits in a log entry")]
    Framework { name: String, bytes: usize },
    #[error("an executor takes {bytes} bytes, more than fits in a log entry")]
    Executor { bytes: usize },
    #[error("task '{id}' takes {bytes} bytes, more than fits in a log entry")]
    Task { id: TaskId, bytes: usize },
    #[error("the agent info and task IDs take {bytes} bytes, more than fits in a log entry")]
    FirstPart { bytes: usize },
}

/// Splits a registration that is too large for one log entry. The first operation is always the registration itself.
pub(crate) fn split(mut registration: ReregisterAgent) -> Result<Vec<Operation>, SplitError> {
    for task in &mut registration.tasks {
        trim_task(task);
    }
    for executor in &mut registration.executors {
        trim_executor(executor);
    }
    if registration.encoded_len() <= MAX_PART_BYTES {
        return Ok(vec![Operation::ReregisterAgent(registration)]);
    }

    // The first part keeps only the names of the tasks and executors.
    registration.named_tasks = group_by_framework(registration.tasks.iter().map(|reported| {
        let id: TaskId = ids::from_wire(reported.task.as_ref().and_then(|task| task.task_id.as_ref()));
        (ids::from_wire(reported.framework_id.as_ref()), id.as_str().to_owned())
    }));
    registration.named_executors = group_by_framework(registration.executors.iter().map(|reported| {
        let id: ExecutorId =
            ids::from_wire(reported.executor.as_ref().and_then(|info| info.executor_id.as_ref()));
        (ids::from_wire(reported.framework_id.as_ref()), id.as_str().to_owned())
    }));

    // Their descriptions move to further parts, after those of their frameworks.
    let mut parts = PartBuilder {
        agent_id: registration
            .info
            .as_ref()
            .and_then(|info| info.id.as_ref())
            .map_or("", |id| id.value())
            .to_owned(),
        framework_grace_ms: registration.framework_grace_ms,
        parts: Vec::new(),
        bytes: 0,
    };
    for framework in std::mem::take(&mut registration.frameworks) {
        let bytes = framework.encoded_len();
        let too_large = || SplitError::Framework { name: framework.name().to_owned(), bytes };
        parts.reserve(bytes).ok_or_else(too_large)?.frameworks.push(framework);
    }
    for executor in std::mem::take(&mut registration.executors) {
        let bytes = executor.encoded_len();
        parts.reserve(bytes).ok_or(SplitError::Executor { bytes })?.executors.push(executor);
    }
    for reported in std::mem::take(&mut registration.tasks) {
        let bytes = reported.encoded_len();
        let id = reported.task.as_ref().and_then(|task| task.task_id.as_ref());
        let too_large = || SplitError::Task { id: ids::from_wire(id), bytes };
        parts.reserve(bytes).ok_or_else(too_large)?.tasks.push(reported);
    }

    let bytes = registration.encoded_len();
    if bytes > MAX_COMMAND_BYTES {
        return Err(SplitError::FirstPart { bytes });
    }

    let more = parts.parts.into_iter().map(Operation::ReregisterMore);
    Ok(std::iter::once(Operation::ReregisterAgent(registration)).chain(more).collect())
}

struct PartBuilder {
    agent_id: String,
    framework_grace_ms: u64,
    parts: Vec<ReregisterMore>,
    /// Size of the last part.
    bytes: usize,
}

impl PartBuilder {
    /// Returns the last part, after starting a new one if `bytes` more would not fit. Returns `None` if they fit in no
    /// log entry.
    fn reserve(&mut self, bytes: usize) -> Option<&mut ReregisterMore> {
        if bytes > MAX_COMMAND_BYTES {
            return None;
        }

        let bytes = bytes + ELEMENT_OVERHEAD;
        if self.parts.is_empty() || self.bytes + bytes > MAX_PART_BYTES {
            self.bytes = 0;
            self.parts.push(ReregisterMore {
                agent_id: self.agent_id.clone(),
                framework_grace_ms: self.framework_grace_ms,
                ..ReregisterMore::default()
            });
        }

        self.bytes += bytes;
        self.parts.last_mut()
    }
}

fn group_by_framework(names: impl Iterator<Item = (FrameworkId, String)>) -> Vec<NamedTasks> {
    let mut by_framework: BTreeMap<FrameworkId, Vec<String>> = BTreeMap::new();
    for (framework, name) in names {
        by_framework.entry(framework).or_default().push(name);
    }

    let named = |(framework, names): (FrameworkId, Vec<String>)| NamedTasks {
        framework_id: framework.as_str().to_owned(),
        names,
    };
    by_framework.into_iter().map(named).collect()
}

/// Removes the fields that the registry does not keep, and all nonessential fields of an oversized task.
fn trim_task(reported: &mut AgentTask) {
    if let Some(info) = &mut reported.task {
        payload::strip(info);
        if info.encoded_len() > MAX_TASK_BYTES {
            info.labels = None;
            info.discovery = None;
            info.container = None;
            info.health_check = None;
            info.check = None;
            if let Some(name) = &mut info.name {
                let end = (0..=MAX_NAME_BYTES.min(name.len())).rev().find(|end| name.is_char_boundary(*end));
                name.truncate(end.unwrap_or_default());
            }
            if let Some(executor) = &mut info.executor {
                abridge(executor);
            }
        }
    }

    for status in [&mut reported.unacknowledged, &mut reported.latest_status].into_iter().flatten() {
        trim_status(status);
    }
}

fn trim_executor(reported: &mut AgentExecutor) {
    if let Some(info) = &mut reported.executor {
        *info = without_data(info);
    }
}

#[cfg(test)]
mod tests {
    use tepui_proto::v1;

    use super::*;

    fn registration(tasks: usize, label_bytes: usize) -> ReregisterAgent {
        let label = v1::Label { key: Some("k".to_owned()), value: Some("x".repeat(label_bytes)) };
        let build_task = |number: usize| AgentTask {
            framework_id: Some(v1::FrameworkId { value: Some(format!("f{}", number % 2)) }),
            task: Some(v1::TaskInfo {
                task_id: Some(v1::TaskId { value: Some(format!("t{number}")) }),
                labels: Some(v1::Labels { labels: vec![label.clone()] }),
                ..Default::default()
            }),
            ..Default::default()
        };
        ReregisterAgent {
            info: Some(v1::AgentInfo {
                id: Some(v1::AgentId { value: Some("a".to_owned()) }),
                ..Default::default()
            }),
            tasks: (0..tasks).map(build_task).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_small_registration_is_one_command_and_a_large_one_is_split() {
        let [Operation::ReregisterAgent(first)] = &split(registration(10, 1000)).unwrap()[..] else {
            panic!()
        };
        assert!(first.tasks.len() == 10 && first.named_tasks.is_empty());
        let parts = split(registration(1000, 20_000)).unwrap();
        let Operation::ReregisterAgent(first) = &parts[0] else { panic!() };
        assert!(first.tasks.is_empty());
        let names: Vec<_> =
            first.named_tasks.iter().map(|named| (named.framework_id.as_str(), named.names.len())).collect();
        assert_eq!(names, [("f0", 500), ("f1", 500)]);
        assert!(parts.len() > 4, "{}", parts.len());
        let mut reported = 0;
        for part in &parts[1..] {
            let Operation::ReregisterMore(more) = part else { panic!() };
            assert!(more.encoded_len() <= MAX_PART_BYTES + 1024 && more.agent_id == "a");
            reported += more.tasks.len();
        }
        assert_eq!(reported, 1000);
    }

    #[test]
    fn an_oversized_task_is_trimmed_and_an_item_that_cannot_fit_is_named() {
        let mut huge = registration(1, 20 << 20);
        huge.tasks[0].task.as_mut().unwrap().name = Some("\u{e9}".repeat(20 << 20));
        let parts = split(huge.clone()).unwrap();
        let Operation::ReregisterAgent(first) = &parts[0] else { panic!() };
        let task = first.tasks[0].task.as_ref().unwrap();
        assert!(task.labels.is_none() && task.name().len() == MAX_NAME_BYTES);
        huge.frameworks = vec![v1::FrameworkInfo { name: Some("x".repeat(20 << 20)), ..Default::default() }];
        assert!(split(huge).unwrap_err().to_string().starts_with("framework 'xxx"));
    }
}
