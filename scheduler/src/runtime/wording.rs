//! Mesos' wording of the status and error messages that frameworks parse.
//!
//! Released masters, drivers and `tepui run` parse Tepui's own wording, so agents, the registry and Tepui's SDKs keep
//! it. Events are translated as they are sent to any other framework.

use hyper::HeaderMap;
use hyper::header::USER_AGENT;
use tepui_proto::MediaType;
use tepui_proto::v1::scheduler::Event;
use tepui_proto::v1::task_status::{Reason, Source};
use tepui_proto::v1::{TaskState, TaskStatus, container_info, executor_info};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::ids::{ExecutorKey, FrameworkId, TaskKey, from_wire};

use crate::http::access::DRIVER_TOKEN_HEADER;
use crate::runtime::applied_state::AppliedState;

/// Linux's signals from number 1, with the text of glibc's `strsignal`.
const SIGNALS: [(&str, &str); 31] = [
    ("SIGHUP", "Hangup"),
    ("SIGINT", "Interrupt"),
    ("SIGQUIT", "Quit"),
    ("SIGILL", "Illegal instruction"),
    ("SIGTRAP", "Trace/breakpoint trap"),
    ("SIGABRT", "Aborted"),
    ("SIGBUS", "Bus error"),
    ("SIGFPE", "Floating point exception"),
    ("SIGKILL", "Killed"),
    ("SIGUSR1", "User defined signal 1"),
    ("SIGSEGV", "Segmentation fault"),
    ("SIGUSR2", "User defined signal 2"),
    ("SIGPIPE", "Broken pipe"),
    ("SIGALRM", "Alarm clock"),
    ("SIGTERM", "Terminated"),
    ("SIGSTKFLT", "Stack fault"),
    ("SIGCHLD", "Child exited"),
    ("SIGCONT", "Continued"),
    ("SIGSTOP", "Stopped (signal)"),
    ("SIGTSTP", "Stopped"),
    ("SIGTTIN", "Stopped (tty input)"),
    ("SIGTTOU", "Stopped (tty output)"),
    ("SIGURG", "Urgent I/O condition"),
    ("SIGXCPU", "CPU time limit exceeded"),
    ("SIGXFSZ", "File size limit exceeded"),
    ("SIGVTALRM", "Virtual timer expired"),
    ("SIGPROF", "Profiling timer expired"),
    ("SIGWINCH", "Window changed"),
    ("SIGIO", "I/O possible"),
    ("SIGPWR", "Power failure"),
    ("SIGSYS", "Bad system call"),
];

/// The wording of the messages on one stream.
#[derive(Debug, PartialEq)]
pub(crate) enum Wording {
    Tepui,
    /// With the framework's ID, once it is subscribed.
    Mesos(Option<FrameworkId>),
}

impl Wording {
    /// Selects the wording for a SUBSCRIBE request.
    pub(crate) fn select(headers: &HeaderMap, media: MediaType) -> Self {
        let is_own_sdk = match headers.get(USER_AGENT) {
            Some(name) => name.as_bytes().starts_with(b"tepui-sdk"),
            // The SDK of release 0.1.0 does not name itself.
            None => media == MediaType::Protobuf || headers.contains_key(DRIVER_TOKEN_HEADER),
        };
        if is_own_sdk { Self::Tepui } else { Self::Mesos(None) }
    }

    /// Translates the stream's next event.
    pub(crate) fn apply(&mut self, event: &mut Event, state: &AppliedState) {
        let Self::Mesos(framework) = self else { return };
        if let Some(subscribed) = &event.subscribed {
            *framework = subscribed.framework_id.as_ref().map(FrameworkId::from);
        }
        if let Some(error) = &mut event.error
            && let Some(message) = translate_error(error.message())
        {
            error.message = Some(message.to_owned());
        }
        if let Some(status) = event.update.as_mut().and_then(|update| update.status.as_mut()) {
            let subject = || find_subject(&state.latest().registry, framework.clone()?, status);
            if let Some(message) = translate_status(status, &subject) {
                status.message = Some(message);
            }
        }
    }
}

fn translate_error(message: &str) -> Option<&'static str> {
    match message.strip_prefix("framework ")? {
        "failed over" => Some("Framework failed over"),
        rest => rest.ends_with("has been removed").then_some("Framework has been removed"),
    }
}

/// Returns what Mesos' executor calls the task's process, or `None` if a custom executor wrote the status.
fn find_subject(registry: &Registry, framework: FrameworkId, status: &TaskStatus) -> Option<&'static str> {
    let key = TaskKey { framework, task: from_wire(status.task_id.as_ref()) };
    let task = registry.tasks.get(&key).and_then(|row| row.decode().task).unwrap_or_default();
    let executor = ExecutorKey {
        agent: from_wire(status.agent_id.as_ref()),
        framework: key.framework,
        executor: from_wire(task.executor_id.as_ref()),
    };
    let executor = registry.executors.get(&executor).and_then(|record| record.info.as_ref());
    if executor.is_some_and(|info| info.r#type() != executor_info::Type::Default) {
        return None;
    }
    let is_docker = task.container.is_some_and(|info| info.r#type() == container_info::Type::Docker);
    Some(if is_docker { "Container" } else { "Command" })
}

/// Returns Mesos' message for a status, or `None` to keep the message.
fn translate_status(status: &TaskStatus, subject: &dyn Fn() -> Option<&'static str>) -> Option<String> {
    let message = status.message.as_deref()?;
    if status.source() == Source::Executor {
        // The default executor reports the limits of its tasks itself.
        let limit = translate_limit(message).filter(|_| subject().is_some());
        return limit.or_else(|| translate_exit(message, subject));
    }
    Some(match status.reason() {
        Reason::ContainerLimitationMemory | Reason::ContainerLimitationDisk => translate_limit(message)?,
        Reason::ContainerLaunchFailed => format!("Failed to launch container: {message}"),
        Reason::InvalidOffers => format!("Task launched with invalid offers: {message}"),
        Reason::TaskKilledDuringLaunch if status.source() == Source::Agent => {
            "Killed before delivery to the executor".to_owned()
        }
        Reason::ExecutorRegistrationTimeout | Reason::ExecutorReregistrationTimeout => {
            format!("Executor did not {}", message.strip_prefix("executor did not ")?.split(';').next()?)
        }
        Reason::ExecutorTerminated
            if message.starts_with("executor exited with")
                || message.starts_with("executor terminated with") =>
        {
            "Executor terminated".to_owned()
        }
        Reason::Reconciliation => {
            let text = match (message.strip_prefix("reconciliation: ")?, status.state()) {
                ("the latest state of the task", _) => "Latest task state",
                (_, TaskState::TaskGone) => "Task is unknown to the agent",
                (_, TaskState::TaskGoneByOperator) => "Task is gone",
                _ if status.unreachable_time.is_some() => "Task is unreachable",
                _ => "Task is unknown",
            };
            format!("Reconciliation: {text}")
        }
        _ => return None,
    })
}

fn translate_exit(message: &str, subject: &dyn Fn() -> Option<&'static str>) -> Option<String> {
    // Mesos reports why it killed a task only in `reason` and `healthy`.
    let exit = message.rsplit("; ").next()?.strip_prefix("command ")?;
    if let Some(code) = exit.strip_prefix("exited with status ") {
        return Some(format!("{} exited with status {code}", subject()?));
    }
    let signal = exit.strip_prefix("terminated with signal ")?;
    let by_name = || Some(SIGNALS.iter().position(|(name, _)| *name == signal)? + 1);
    let number = signal.parse::<u8>().ok().map(usize::from).or_else(by_name)?;
    Some(match (subject()?, number) {
        // As `docker run` reports it.
        ("Container", _) => format!("Container exited with status {}", 128 + number),
        (_, 1..=31) => format!("Command terminated with signal {}", SIGNALS[number - 1].1),
        (_, 34..=64) => format!("Command terminated with signal Real-time signal {}", number - 34),
        _ => format!("Command terminated with signal Unknown signal {number}"),
    })
}

fn translate_limit(message: &str) -> Option<String> {
    let (resource, amounts) = message.split_once(" limit exceeded: used ")?;
    let (used, limit) = amounts.strip_suffix(" MB")?.split_once(" MB, ")?;
    let format_size = |text: &str| {
        let mib = text.rsplit(' ').next()?.parse::<f64>().ok()?.ceil() as u64;
        Some(if mib > 0 && mib.is_multiple_of(1024) {
            format!("{}GB", mib / 1024)
        } else {
            format!("{mib}MB")
        })
    };
    let (used, limit) = (format_size(used)?, format_size(limit)?);
    match resource {
        "memory" => Some(format!("Memory limit exceeded: Requested: {limit} Maximum Used: {used}\n")),
        "disk" => Some(format!("Disk usage ({used}) exceeds quota ({limit})")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(
        source: Source,
        reason: Option<Reason>,
        subject: Option<&'static str>,
        text: &str,
    ) -> String {
        let (source, reason) = (Some(source.into()), reason.map(Into::into));
        let status = TaskStatus { source, reason, message: Some(text.into()), ..Default::default() };
        translate_status(&status, &|| subject).unwrap_or_else(|| text.to_owned())
    }

    #[test]
    fn exits_are_translated_unless_a_custom_executor_reports_them() {
        for (message, command, code) in [
            ("command exited with status 3", "exited with status 3", 3),
            ("maximum completion time reached; command exited with status 0", "exited with status 0", 0),
            ("command terminated with signal SIGSEGV", "terminated with signal Segmentation fault", 139),
            ("command terminated with signal 31", "terminated with signal Bad system call", 159),
            ("command terminated with signal 35", "terminated with signal Real-time signal 1", 163),
        ] {
            let of = |subject| translate(Source::Executor, None, subject, message);
            assert_eq!(of(Some("Command")), format!("Command {command}"));
            assert_eq!(of(Some("Container")), format!("Container exited with status {code}"));
            assert_eq!(of(None), message);
        }
    }

    #[test]
    fn messages_of_current_and_released_agents_are_translated() {
        let memory = "Memory limit exceeded: Requested: 1GB Maximum Used: 96MB\n";
        for (reason, message, expected) in [
            (
                Reason::ContainerLimitationMemory,
                "memory limit exceeded: used 95.9 MB, limit 1024.0 MB",
                memory,
            ),
            (
                Reason::ContainerLimitationDisk,
                "disk limit exceeded: used 8.1 MB, allowed are 8.0 MB",
                "Disk usage (9MB) exceeds quota (8MB)",
            ),
            (Reason::ContainerLaunchFailed, "no image", "Failed to launch container: no image"),
            (Reason::ExecutorTerminated, "executor exited with status 1", "Executor terminated"),
            (
                Reason::ExecutorRegistrationTimeout,
                "executor did not register within 1mins; executor exited with status 1",
                "Executor did not register within 1mins",
            ),
        ] {
            assert_eq!(translate(Source::Agent, Some(reason), None, message), expected);
        }
        assert_eq!(translate_error("framework f-1 has been removed"), Some("Framework has been removed"));
        assert_eq!(translate_error("framework failed over"), Some("Framework failed over"));
    }

    #[test]
    fn current_and_released_sdks_keep_their_wording() {
        for (name, value, media, expected) in [
            ("host", "a", MediaType::Protobuf, Wording::Tepui),
            (DRIVER_TOKEN_HEADER, "a", MediaType::Json, Wording::Tepui),
            ("user-agent", "tepui-sdk-jvm", MediaType::Json, Wording::Tepui),
            ("user-agent", "Go-http-client/1.1", MediaType::Protobuf, Wording::Mesos(None)),
            ("host", "a", MediaType::Json, Wording::Mesos(None)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            assert_eq!(Wording::select(&headers, media), expected, "{name}: {value}");
        }
    }
}
