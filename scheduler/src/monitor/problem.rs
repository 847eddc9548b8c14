//! Problems: conditions that need an operator's attention, each with its cause and its remedy.

use std::borrow::Cow;

use tepui_scheduler_core::Registry;
pub(super) use tepui_views::cluster::Severity;

use super::fault::HostFault;
use super::object::{Subject, abridge, capitalize, quote};
use super::task_log::LogSource;

pub(super) struct ProblemKind {
    pub(super) name: &'static str,
    pub(super) severity: Severity,
    /// How long the condition must last. Shorter spells are part of normal operation.
    pub(super) delay_ms: u64,
    /// Section of `docs/operations/troubleshooting.md`.
    pub(super) anchor: &'static str,
}

macro_rules! kinds {
    ($($constant:ident: $name:literal, $severity:ident, $delay_ms:literal, $anchor:literal;)*) => {
        $(pub(super) const $constant: &ProblemKind =
            &ProblemKind { name: $name, severity: Severity::$severity, delay_ms: $delay_ms, anchor: $anchor };)*
        /// All kinds in the order of display: by severity, and causes before their effects.
        pub(super) const KINDS: &[&ProblemKind] = &[$($constant),*];
    };
}

kinds! {
    NO_LEADER: "no_leader", Critical, 2_000, "there-is-no-leader";
    STATUS_UNKNOWN: "status_unknown", Critical, 0, "the-status-is-unknown";
    MASTER_DIVERGED: "master_diverged", Critical, 0, "the-masters-logs-have-forked";
    MASTER_DOWN: "master_down", Critical, 1_000, "a-master-is-down-or-lagging";
    MASTER_IMPAIRED: "master_impaired", Critical, 2_000, "a-host-is-impaired";
    MASTER_DISK_FULL: "master_disk_full", Critical, 0, "a-masters-disk-is-full-or-slow";
    AGENT_DISK: "agent_disk", Critical, 0, "an-agents-disk-is-full-or-failing";
    AGENT_IMPAIRED: "agent_impaired", Critical, 0, "a-host-is-impaired";
    AGENT_UNREACHABLE: "agent_unreachable", Critical, 0, "an-agent-is-lost";
    VOLUME_MISSING: "volume_missing", Critical, 1_000, "a-volume-is-missing-or-unclaimed";
    STREAM_FAILED: "stream_failed", Critical, 0, "a-stream-is-stalled-or-has-failed";
    STREAM_STALLED: "stream_stalled", Critical, 0, "a-stream-is-stalled-or-has-failed";
    DRIVER_CRASH_LOOP: "driver_crash_loop", Critical, 0, "a-task-or-driver-fails";
    MASTER_LAGGING: "master_lagging", Warning, 5_000, "a-master-is-down-or-lagging";
    MASTER_DISK: "master_disk", Warning, 0, "a-masters-disk-is-full-or-slow";
    MASTER_DISTANT: "master_distant", Warning, 3_000, "the-leader-changes-often";
    FREQUENT_ELECTIONS: "frequent_elections", Warning, 0, "the-leader-changes-often";
    CLOCK_SKEW: "clock_skew", Warning, 0, "a-host-is-impaired";
    AGENT_SLOW: "agent_slow", Warning, 0, "a-host-is-impaired";
    DRIVER_BLOCKED: "driver_blocked", Warning, 0, "a-host-is-impaired";
    MASTER_FLAGS: "master_flags", Warning, 60_000, "a-master-has-unsafe-flags";
    MASTER_BOOTSTRAP: "master_bootstrap", Warning, 3_600_000, "a-master-has-unsafe-flags";
    ARTIFACT_COPIES: "artifact_copies", Warning, 30_000, "a-master-lacks-uploaded-files";
    CHECKPOINT_COPIES: "checkpoint_copies", Warning, 10_000, "a-master-lacks-checkpoint-files";
    BACKUP_FAILED: "backup_failed", Warning, 0, "a-backup-has-failed-or-is-incomplete";
    BACKUP_INCOMPLETE: "backup_incomplete", Warning, 0, "a-backup-has-failed-or-is-incomplete";
    BACKUP_LOCAL: "backup_local", Warning, 0, "a-backup-has-failed-or-is-incomplete";
    WEBHOOK_FAILED: "webhook_failed", Warning, 10_000, "a-webhook-fails";
    AGENT_DUPLICATE: "agent_duplicate", Warning, 0, "two-agents-have-one-id";
    AGENT_DISCONNECTED: "agent_disconnected", Warning, 3_000, "an-agent-is-lost";
    VOLUME_UNCLAIMED: "volume_unclaimed", Warning, 0, "a-volume-is-missing-or-unclaimed";
    VOLUME_TAKEN: "volume_taken", Warning, 0, "a-volume-is-missing-or-unclaimed";
    VOLUME_SPACE_SHORT: "volume_space_short", Warning, 0, "a-volume-lacks-space";
    VOLUME_OVER_SIZE: "volume_over_size", Warning, 0, "a-volume-lacks-space";
    DISK_WRITER_KILLED: "disk_writer_killed", Warning, 0, "a-task-was-killed-for-its-host";
    TASK_OVER_REQUEST: "task_over_request", Warning, 0, "a-task-was-killed-for-its-host";
    AGENT_OUT_OF_MEMORY: "agent_out_of_memory", Warning, 0, "a-task-was-killed-for-its-host";
    SECRET_MISSING: "secret_missing", Warning, 0, "a-secret-is-missing";
    TASK_STUCK: "task_stuck", Warning, 0, "a-task-is-stuck";
    TASK_CRASH_LOOP: "task_crash_loop", Warning, 0, "a-task-or-driver-fails";
    TASK_UNHEALTHY: "task_unhealthy", Warning, 0, "a-task-is-unhealthy";
    DRIVER_FAILED: "driver_failed", Warning, 0, "a-task-or-driver-fails";
    JOB_FAILED: "job_failed", Warning, 0, "a-batch-run-has-failed-or-is-overdue";
    JOB_OUTDATED: "job_outdated", Warning, 0, "a-batch-run-has-failed-or-is-overdue";
    JOB_OVERDUE: "job_overdue", Warning, 0, "a-batch-run-has-failed-or-is-overdue";
    JOB_SKIPPED: "job_skipped", Warning, 0, "a-batch-run-has-failed-or-is-overdue";
    DRIVER_UNRESPONSIVE: "driver_unresponsive", Warning, 15_000, "a-task-or-driver-fails";
    STREAM_RESULT: "stream_result", Warning, 0, "a-streams-result-is-at-risk";
    STREAM_WARNING: "stream_warning", Warning, 0, "a-stream-is-stalled-or-has-failed";
    FLINK_LATE_RECORDS: "flink_late_records", Warning, 0, "a-flink-job-is-unhealthy";
    FLINK_RESTARTS: "flink_restarts", Warning, 0, "a-flink-job-is-unhealthy";
    FLINK_CHECKPOINTS: "flink_checkpoints", Warning, 0, "a-flink-job-is-unhealthy";
    REPORT_UNREADABLE: "report_unreadable", Warning, 0, "a-drivers-report-is-unreadable";
    LIMIT_NEAR: "limit_near", Warning, 0, "a-limit-is-near";
    CREDENTIAL_EXPIRING: "credential_expiring", Warning, 0, "a-credential-expires";
    TOKEN_ORPHANED: "token_orphaned", Warning, 30_000, "a-token-is-left-on-a-former-host";
    ROUTE_REFUSED: "route_refused", Warning, 0, "a-route-is-not-served";
    DNS_NAME_REFUSED: "dns_name_refused", Warning, 0, "a-service-has-no-dns-name";
    DNS_UNAVAILABLE: "dns_unavailable", Warning, 0, "a-service-has-no-dns-name";
    AGENT_OUTDATED: "agent_outdated", Warning, 0, "a-job-needs-newer-agents";
    UPGRADE_UNFINISHED: "upgrade_unfinished", Warning, 0, "an-upgrade-is-unfinished";
    RETIREMENT_BLOCKED: "retirement_blocked", Warning, 0, "a-drain-does-not-finish";
    DRAIN_BLOCKED: "drain_blocked", Warning, 30_000, "a-drain-does-not-finish";
    FRAMEWORK_DISCONNECTED: "framework_disconnected", Warning, 30_000, "a-framework-gets-no-offers";
    GUARANTEE_UNMET: "guarantee_unmet", Warning, 0, "a-guarantee-is-not-met";
    OFFERS_IDLE: "offers_idle", Warning, 2_000, "a-framework-holds-idle-offers";
    CLAIM_HELD: "claim_held", Warning, 60_000, "a-claim-lasts";
    DRIVER_WAITING: "driver_waiting", Warning, 2_000, "a-job-or-driver-waits";
    JOB_WAITING: "job_waiting", Warning, 2_000, "a-job-or-driver-waits";
    SCHEDULE_SUSPENDED: "schedule_suspended", Warning, 0, "a-schedule-is-suspended";
    SCHEDULE_MISSING: "schedule_missing", Warning, 5_000, "a-schedule-is-suspended";
    FRAMEWORK_AT_QUOTA: "framework_at_quota", Warning, 5_000, "a-job-or-driver-waits";
    SERVICE_NAME_TAKEN: "service_name_taken", Info, 0, "a-route-is-not-served";
}

/// The wait of a stream that has run, which is an outage. It keeps the name that alert rules select.
pub(super) const STREAM_DOWN: &ProblemKind = &ProblemKind { severity: Severity::Critical, ..*DRIVER_WAITING };
/// The leader sees the record of a pause before its next poll of the job list shows it.
pub(super) const PAUSE_IGNORED: &ProblemKind = &ProblemKind { delay_ms: 15_000, ..*AGENT_OUTDATED };

#[derive(Clone)]
pub(super) struct Problem {
    pub(super) kind: &'static ProblemKind,
    pub(super) subject: Subject,
    /// Identifies the problem over time, among those of its kind.
    pub(super) key: String,
    /// When it began, if a record says so. The analyzer fills in when it first saw the others.
    pub(super) since_ms: Option<u64>,
    pub(super) what: String,
    pub(super) cause: Cause,
    /// The persistence ID of the volume that it is about.
    pub(super) volume: Option<String>,
    /// The ID under which its driver's record notes a dismissal. A condition that lasts has none.
    pub(super) failure_id: Option<String>,
    pub(super) fault: Option<HostFault>,
    pub(super) log: Option<LogSource>,
}

/// Why a problem exists, and what to do about it.
#[derive(Clone)]
pub(super) struct Cause {
    pub(super) why: String,
    pub(super) remedy: Cow<'static, str>,
    pub(super) command: String,
    /// The role whose quota `why` and `command` disclose.
    pub(super) quota_role: Option<String>,
}

impl Cause {
    pub(super) fn new(why: &str, remedy: &'static str, command: &str) -> Self {
        Self { why: to_sentence(why), remedy: remedy.into(), command: command.to_owned(), quota_role: None }
    }

    /// Returns a cause whose remedy is not a constant, such as one that a driver has reported.
    pub(super) fn reported(why: &str, remedy: &str, command: &str) -> Self {
        Self { remedy: to_sentence(remedy).into(), ..Self::new(why, "", command) }
    }

    /// Returns the cause for a viewer who may not see quotas.
    pub(super) fn without_quota(&self) -> Self {
        match self.quota_role {
            Some(_) => Self::reported("the role's quota does not allow it", &self.remedy, "tepui quota"),
            None => self.clone(),
        }
    }
}

fn to_sentence(text: &str) -> String {
    let text = abridge(text);
    // A key of a job file, such as `sink.path`, keeps its case.
    let starts_with_key =
        text.split([' ', ':']).next().is_some_and(|word| word.trim_end_matches('.').contains('.'));
    let text = if starts_with_key { text.trim_end().to_owned() } else { capitalize(text.trim_end()) };
    if text.ends_with('.') { text } else { text + "." }
}

impl Problem {
    /// `predicate` continues a sentence that starts with the subject.
    pub(super) fn new(kind: &'static ProblemKind, subject: Subject, predicate: &str, cause: Cause) -> Self {
        let key = format!("{}/{}", subject.object.parent.as_deref().unwrap_or_default(), subject.object.id);
        Self {
            kind,
            key,
            since_ms: None,
            what: format!("{} {predicate}", subject.title()),
            subject,
            cause,
            volume: None,
            failure_id: None,
            fault: None,
            log: None,
        }
    }

    pub(super) fn with_log(self, source: LogSource) -> Self {
        Self { log: Some(source), ..self }
    }

    pub(super) fn caused_by(self, fault: HostFault) -> Self {
        Self { fault: Some(fault), ..self }
    }

    /// Makes a problem of a driver or a job dismissible. `occurrence` tells it from the next one of its kind.
    pub(super) fn until_dismissed(mut self, occurrence: &str) -> Self {
        let name = &self.subject.object.id;
        self.failure_id = Some(format!("{}/{name}/{occurrence}", self.kind.name));

        // Other teams may have a job of this name.
        let mut command = format!("tepui dismiss {}", quote(name));
        command
            .extend(self.subject.object.parent.as_ref().map(|driver| format!(" --driver {}", quote(driver))));
        self.cause.remedy = format!("{} To accept it, run `{command}`.", self.cause.remedy).into();
        self
    }

    /// Returns the driver of a dismissible problem.
    pub(super) fn driver_name(&self) -> &str {
        self.subject.object.parent.as_ref().unwrap_or(&self.subject.object.id)
    }

    pub(super) fn is_dismissed(&self, registry: &Registry) -> bool {
        let Some(id) = &self.failure_id else { return false };
        registry.driver(self.driver_name()).is_some_and(|driver| driver.dismissed_failures.contains(id))
    }

    pub(super) fn since(self, wall_ms: u64) -> Self {
        Self { since_ms: Some(wall_ms).filter(|wall_ms| *wall_ms > 0), ..self }
    }
}
