//! Task checks and health checks: scheduling of probes and interpretation of their results.
//!
//! The agent probes command tasks; custom executors probe their own tasks.
//!
//! The rules and defaults match Mesos' executors. A check reports only changes. A health check reports each failure and
//! the first success after one, and kills its task after `consecutive_failures` failures. Failures are ignored during
//! the grace period as long as the task has never been healthy.

use tepui_proto::v1;
use v1::task_status::Reason;

use crate::agent::{Agent, Turn};
use crate::status::News;
use crate::task::{KillReason, Phase, Task};
use crate::timers::Timer;
use crate::{Effect, TaskKey};

/// Whether a probe belongs to a check or a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    Check,
    Health,
}

/// One execution of a check or health check.
#[derive(Clone, Debug)]
pub struct Probe {
    pub task: TaskKey,
    pub container_id: String,
    pub kind: ProbeKind,
    pub how: How,
    /// `None` means no timeout.
    pub timeout_ms: Option<u64>,
}

/// The method of a probe.
#[derive(Clone, Debug, PartialEq)]
pub enum How {
    /// Run this command in the container.
    Command(v1::CommandInfo),
    Http {
        /// `http` or `https`.
        scheme: String,
        port: u32,
        path: String,
        ipv6: bool,
    },
    Tcp {
        port: u32,
        ipv6: bool,
    },
}

/// The raw result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    /// The command's raw wait status.
    Exited(i32),
    /// The status code of the HTTP response.
    Answered(u16),
    /// Whether the TCP connection was accepted.
    Connected(bool),
    /// The probe could not run or timed out.
    Nothing { message: String },
}

/// The verdict of a probe, to be reported in a status update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Told {
    pub reason: Reason,
    pub message: Option<String>,
    /// Whether the health check reached its failure limit, so that the task must be killed.
    pub kill: bool,
}

/// Check and health check state of one task.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    check: Option<v1::CheckInfo>,
    health_check: Option<v1::HealthCheck>,
    /// When the task started running or was recovered.
    since_ms: u64,
    /// Consecutive health check failures.
    failures: u32,
    healthy: Option<bool>,
    check_status: Option<v1::CheckStatusInfo>,
}

impl Watch {
    /// Creates the initial state. A recovered task resumes from its latest update.
    pub fn new(info: &v1::TaskInfo, latest: Option<&v1::TaskStatus>) -> Self {
        Self {
            check: info.check.clone(),
            health_check: info.health_check.clone(),
            healthy: latest.and_then(|status| status.healthy),
            check_status: latest.and_then(|status| status.check_status),
            ..Self::default()
        }
    }

    /// Marks the task as running. Returns the probes to schedule, each with its initial delay in milliseconds.
    pub fn begin(&mut self, now_ms: u64) -> Vec<(ProbeKind, u64)> {
        self.since_ms = now_ms;
        if self.check_status.is_none() {
            self.check_status = self.check.as_ref().map(|check| check_status(check, None));
        }
        let check = self.check.as_ref().map(|check| (ProbeKind::Check, milliseconds(check.delay_seconds())));
        let health = self.health_check.as_ref();
        let health = health.map(|check| (ProbeKind::Health, milliseconds(check.delay_seconds())));
        check.into_iter().chain(health).collect()
    }

    /// Returns the probe method and its timeout in milliseconds (`None` for no timeout).
    pub fn look(&self, kind: ProbeKind) -> Option<(How, Option<u64>)> {
        let (how, timeout) = match kind {
            ProbeKind::Check => {
                let check = self.check.as_ref()?;
                (how_to_check(check)?, check.timeout_seconds())
            }
            ProbeKind::Health => {
                let check = self.health_check.as_ref()?;
                (how_to_tell_health(check)?, check.timeout_seconds())
            }
        };
        Some((how, Some(milliseconds(timeout)).filter(|timeout_ms| *timeout_ms > 0)))
    }

    /// Records a probe result. Returns the delay until the next probe in milliseconds, and a verdict if one must be
    /// reported.
    pub fn see(&mut self, kind: ProbeKind, seen: &Seen, now_ms: u64) -> (u64, Option<Told>) {
        let (interval, told) = match kind {
            ProbeKind::Check => {
                (self.check.as_ref().map(v1::CheckInfo::interval_seconds), self.checked(seen))
            }
            ProbeKind::Health => {
                let interval = self.health_check.as_ref().map(v1::HealthCheck::interval_seconds);
                (interval, self.health(seen, now_ms))
            }
        };
        (milliseconds(interval.unwrap_or_default()).max(1), told)
    }

    /// Adds the current health and check status to an update, so that it does not mask what an earlier one reported.
    pub fn add_to(&self, status: &mut v1::TaskStatus) {
        status.healthy = self.healthy;
        status.check_status = self.check_status;
    }

    fn checked(&mut self, seen: &Seen) -> Option<Told> {
        let status = check_status(self.check.as_ref()?, Some(seen));
        let new = self.check_status.as_ref() != Some(&status);
        self.check_status = Some(status);
        new.then_some(Told { reason: Reason::TaskCheckStatusUpdated, message: None, kill: false })
    }

    fn health(&mut self, seen: &Seen, now_ms: u64) -> Option<Told> {
        let check = self.health_check.as_ref()?;
        let told = Told { reason: Reason::TaskHealthCheckStatusUpdated, message: None, kill: false };
        let Some(failure) = failure(check, seen) else {
            let new = self.healthy != Some(true) || self.failures > 0;
            (self.healthy, self.failures) = (Some(true), 0);
            return new.then_some(told);
        };
        let grace_over_ms = self.since_ms.saturating_add(milliseconds(check.grace_period_seconds()));
        if self.healthy.is_none() && now_ms < grace_over_ms {
            return None;
        }
        self.healthy = Some(false);
        self.failures = self.failures.saturating_add(1);
        Some(Told { message: Some(failure), kill: self.failures >= check.consecutive_failures(), ..told })
    }
}

impl Agent {
    /// Starts the checks and health checks of a command task, if it has any.
    pub(crate) fn begin_probes(&mut self, turn: &mut Turn<'_>, key: &TaskKey) {
        let Some(task) = self.tasks.get_mut(key).filter(|task| task.executor.is_none()) else { return };
        for (kind, delay_ms) in task.watch.begin(turn.now.mono_ms) {
            self.timers.set(Timer::Probe(kind, key.clone()), turn.now.mono_ms.saturating_add(delay_ms));
        }
    }

    pub(crate) fn end_probes(&mut self, key: &TaskKey) {
        for kind in [ProbeKind::Check, ProbeKind::Health] {
            self.timers.cancel(&Timer::Probe(kind, key.clone()));
        }
    }

    pub(crate) fn on_probe_due(&mut self, turn: &mut Turn<'_>, kind: ProbeKind, key: &TaskKey) {
        let Some(task) = self.tasks.get(key).filter(|task| is_watched(task)) else { return };
        // The master has validated that the check has a method.
        let Some((how, timeout_ms)) = task.watch.look(kind) else { return };
        let container_id = task.container_id.clone();
        turn.push(Effect::Probe(Box::new(Probe { task: key.clone(), container_id, kind, how, timeout_ms })));
    }

    pub(crate) fn on_probed(
        &mut self,
        turn: &mut Turn<'_>,
        key: &TaskKey,
        container_id: &str,
        kind: ProbeKind,
        seen: &Seen,
    ) {
        // The task may have terminated in the meantime, and a new task may have reused its ID.
        let watched = |task: &&mut Task| is_watched(task) && task.container_id == container_id;
        let Some(task) = self.tasks.get_mut(key).filter(watched) else { return };
        let (pause_ms, told) = task.watch.see(kind, seen, turn.now.mono_ms);
        self.timers.set(Timer::Probe(kind, key.clone()), turn.now.mono_ms.saturating_add(pause_ms));
        let Some(Told { reason, message, kill }) = told else { return };
        let news = News::executor(v1::TaskState::TaskRunning).because(Some(reason));
        self.report(turn, key, News { message, ..news });
        if kill {
            self.kill(turn, key, None, KillReason::Unhealthy);
        }
    }
}

fn is_watched(task: &Task) -> bool {
    task.phase == Phase::Running && task.kill.is_none()
}

fn how_to_check(check: &v1::CheckInfo) -> Option<How> {
    let command = check.command.as_ref().and_then(|command| command.command.clone()).map(How::Command);
    let http = check.http.as_ref().map(|http| How::Http {
        scheme: "http".to_owned(),
        port: http.port(),
        path: http.path().to_owned(),
        ipv6: false,
    });
    let tcp = check.tcp.as_ref().map(|tcp| How::Tcp { port: tcp.port(), ipv6: false });
    command.or(http).or(tcp)
}

fn how_to_tell_health(check: &v1::HealthCheck) -> Option<How> {
    let ipv6 = |protocol| protocol == v1::network_info::Protocol::IPv6;
    let http = check.http.as_ref().map(|http| How::Http {
        scheme: http.scheme.clone().unwrap_or_else(|| "http".to_owned()),
        port: http.port(),
        path: http.path().to_owned(),
        ipv6: ipv6(http.protocol()),
    });
    let tcp = check.tcp.as_ref().map(|tcp| How::Tcp { port: tcp.port(), ipv6: ipv6(tcp.protocol()) });
    check.command.clone().map(How::Command).or(http).or(tcp)
}

/// Converts a probe result to a check status. The status has no result before the first probe, or if the probe could
/// not run or timed out.
fn check_status(check: &v1::CheckInfo, seen: Option<&Seen>) -> v1::CheckStatusInfo {
    use v1::check_info::Type;
    use v1::check_status_info::{Command, Http, Tcp};
    let none = v1::CheckStatusInfo::default();
    if check.command.is_some() {
        let exit_code = match seen {
            Some(Seen::Exited(status)) => Some(exit_code(*status)),
            _ => None,
        };
        v1::CheckStatusInfo {
            r#type: Some(Type::Command.into()),
            command: Some(Command { exit_code }),
            ..none
        }
    } else if check.http.is_some() {
        let status_code = match seen {
            Some(Seen::Answered(status)) => Some(u32::from(*status)),
            _ => None,
        };
        v1::CheckStatusInfo { r#type: Some(Type::Http.into()), http: Some(Http { status_code }), ..none }
    } else {
        let succeeded = match seen {
            Some(Seen::Connected(connected)) => Some(*connected),
            _ => None,
        };
        v1::CheckStatusInfo { r#type: Some(Type::Tcp.into()), tcp: Some(Tcp { succeeded }), ..none }
    }
}

/// Converts a wait status to a shell-style exit code: 128 plus the signal number if killed by a signal.
fn exit_code(status: i32) -> i32 {
    match status & 0x7f {
        0 => (status >> 8) & 0xff,
        signal => 128 + signal,
    }
}

/// Returns the failure message of a health check result, or `None` if it is healthy.
fn failure(check: &v1::HealthCheck, seen: &Seen) -> Option<String> {
    match seen {
        Seen::Exited(0) | Seen::Connected(true) => None,
        Seen::Exited(status) => Some(crate::exits::describe("health check", *status)),
        Seen::Connected(false) => Some("health check: TCP connection failed".to_owned()),
        Seen::Answered(status) => {
            let wanted = check.http.as_ref().map(|http| http.statuses.as_slice()).unwrap_or_default();
            let good = if wanted.is_empty() {
                (200..400).contains(status)
            } else {
                wanted.contains(&u32::from(*status))
            };
            (!good).then(|| format!("health check: HTTP status {status}"))
        }
        Seen::Nothing { message } => Some(format!("health check: {message}")),
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates as intended; negative values become 0"
)]
pub(crate) fn milliseconds(seconds: f64) -> u64 {
    (seconds * 1000.0) as u64
}
