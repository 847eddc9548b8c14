//! Job specifications. The fields are named after the keys of a job file, with `_ms` appended to durations.
//!
//! The serialized form is stored in registers: a field may be added, with a default, but never renamed.

mod files;
mod needs;
mod validate;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tepui_proto::resources::Millis;

use crate::schedule::Schedule;

pub use files::ConfigFile;
pub use needs::{mentions_host, mentions_names};
pub use tepui_jobs_status::constraint::{Constraint, ConstraintError, attribute_value, offer_attributes};
pub use validate::{MAX_BATCH_COUNT, MAX_SERVICE_COUNT, MAX_SPEC_BYTES, SpecError, is_name};

/// Whether tasks run until they are stopped or until they exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobKind {
    Service,
    Batch,
}

impl JobKind {
    /// Returns the kind's name in a job file.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Batch => "batch",
        }
    }
}

/// The definition of a job. The scheduler accepts only those that pass [`JobSpec::validate`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JobSpec {
    pub name: String,
    pub kind: JobKind,
    pub count: u32,
    /// A service has one instance on every matching agent, in place of `count`.
    pub per_agent: bool,
    /// Jobs with a higher priority are placed first, and may preempt those with a lower one.
    pub priority: u32,
    /// Attributes over whose values tasks are spread evenly where possible, most important first.
    pub spread: Vec<String>,
    /// Maximum number of the job's tasks on one agent.
    pub max_per_agent: Option<u32>,
    /// How long an unreachable task is waited for.
    pub lost_after_ms: u64,
    /// Back-off of a service's restarts and a batch job's retries.
    pub restart: RestartPolicy,
    pub task: TaskTemplate,

    pub update: UpdatePolicy,
    /// Instances that updates, restarts and drains may leave unavailable at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<u32>,
    /// Time between the removal of an instance from the endpoints and its kill.
    pub shutdown_delay_ms: u64,
    /// Traefik router rules by port name.
    pub routes: BTreeMap<String, String>,

    pub max_parallel: Option<u32>,
    /// Further attempts of an index after its first.
    pub retries: u32,
    /// Overrides [`Self::is_preemptible`]. It is stored only if set, so that older drivers read all other jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preemptible: Option<bool>,
    /// Batch jobs that must succeed first, and services that must be ready first.
    pub after: Vec<String>,
    pub gang: bool,
    pub schedule: Option<Schedule>,
    /// The job is deleted this long after the end of its latest run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expire_after_ms: Option<u64>,

    /// This submission drops the uploads of the current version. It is never stored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub clear_uploads: bool,
}

impl Default for JobSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            kind: JobKind::Service,
            count: 1,
            per_agent: false,
            priority: 50,
            spread: Vec::new(),
            max_per_agent: None,
            lost_after_ms: 0,
            restart: RestartPolicy { delay_ms: 1000, max_delay_ms: 60_000 },
            task: TaskTemplate::default(),
            update: UpdatePolicy {
                max_parallel: 1,
                min_healthy_time_ms: 2000,
                healthy_deadline_ms: 300_000,
                auto_rollback: true,
            },
            max_unavailable: None,
            // Traefik polls its HTTP provider every five seconds and throttles changes for two more.
            shutdown_delay_ms: 8000,
            routes: BTreeMap::new(),
            max_parallel: None,
            retries: 0,
            preemptible: None,
            after: Vec::new(),
            gang: false,
            schedule: None,
            expire_after_ms: None,
            clear_uploads: false,
        }
    }
}

/// The part of a job that a running task cannot change: a service is rolled out when it differs.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TaskTemplate {
    /// A shell command.
    pub command: Option<String>,
    /// A program and its arguments, or the arguments of an image's entrypoint.
    pub args: Vec<String>,
    pub image: Option<String>,
    pub force_pull: bool,
    /// The secret with the registry's credentials.
    pub image_secret: Option<String>,
    /// `bridge`, `none` or the name of a CNI network. The default is the host's network.
    pub network: Option<String>,
    pub user: Option<String>,
    /// An absolute path, or one in the sandbox.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    pub env: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// Bindings in the syntax of `--secret`.
    pub secrets: Vec<String>,
    pub fetch: Vec<FetchUri>,
    /// The files of `--file` and `--archive`. Archives are fetched before `fetch`, and the others after it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uploads: Vec<FetchUri>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<ConfigFile>,
    /// Shell commands that run before the command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub init: Vec<String>,
    /// Size of `/dev/shm` in MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<u32>,
    pub volumes: Vec<HostVolume>,
    pub persistent_volumes: Vec<PersistentVolume>,
    /// Scalar resources, without the disk of persistent volumes.
    pub resources: BTreeMap<String, f64>,
    /// Names of host ports, including the fixed ones.
    pub ports: Vec<String>,
    /// The numbers of the host ports that are not assigned dynamically, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub fixed_ports: BTreeMap<String, u16>,
    /// The container's ports that host ports are forwarded to, by name.
    pub container_ports: BTreeMap<String, u16>,
    pub constraints: Vec<Constraint>,
    pub health: Option<HealthCheck>,
    /// Decides whether an instance is listed and counts as available. It never kills one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub readiness: Option<ReadinessCheck>,
    /// Time between SIGTERM and SIGKILL.
    pub kill_grace_period_ms: Option<u64>,
    /// Maximum duration of one attempt, which the agent enforces.
    pub timeout_ms: Option<u64>,
    /// The command is the driver of a Spark application. It is stored only if set, and older drivers refuse it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spark: Option<SparkDriver>,
}

/// What a task needs to run a Spark application, whose executors are a framework of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SparkDriver {
    /// The task halts itself before this time has passed without a confirmation from the masters.
    pub lease_ms: u64,
}

impl TaskTemplate {
    /// Returns the nonzero scalar resources.
    pub fn scalars(&self) -> impl Iterator<Item = (&str, Millis)> {
        let all = self
            .resources
            .iter()
            .filter_map(|(name, amount)| Some((name.as_str(), Millis::from_f64(*amount)?)));
        all.filter(|(_, amount)| !amount.is_zero())
    }
}

/// Omits the command, variables and URIs, which may contain passwords.
impl std::fmt::Debug for TaskTemplate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TaskTemplate").field("resources", &self.resources).finish_non_exhaustive()
    }
}

/// A file that the agent downloads into the sandbox.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct FetchUri {
    pub uri: String,
    pub extract: bool,
    pub executable: bool,
    pub cache: bool,
    pub output_file: Option<String>,
}

/// A bind mount from the agent's host.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct HostVolume {
    pub path: String,
    pub host_path: String,
    pub read_only: bool,
}

/// A directory of one instance that outlives its tasks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PersistentVolume {
    /// The directory's name in the sandbox.
    pub path: String,
    pub size_mb: u32,
    /// An absolute path at which it is also mounted.
    pub mount: Option<String>,
}

/// A command check if it has `command`, else an HTTP check if it has `http`, else a TCP check.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct HealthCheck {
    pub command: Option<String>,
    pub http: Option<String>,
    /// The default is the first port.
    pub port: Option<String>,
    pub interval_ms: u64,
    pub timeout_ms: u64,
    pub grace_period_ms: u64,
    pub failures: u32,
}

impl Default for HealthCheck {
    fn default() -> Self {
        Self {
            command: None,
            http: None,
            port: None,
            interval_ms: 1000,
            timeout_ms: 5000,
            grace_period_ms: 30_000,
            failures: 3,
        }
    }
}

/// A check like [`HealthCheck`] whose latest result says whether an instance is ready.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ReadinessCheck {
    pub command: Option<String>,
    pub http: Option<String>,
    /// The default is the first port.
    pub port: Option<String>,
    pub interval_ms: u64,
    pub timeout_ms: u64,
    /// Consecutive failures after which a ready instance is no longer ready.
    pub failures: u32,
}

impl Default for ReadinessCheck {
    fn default() -> Self {
        Self { command: None, http: None, port: None, interval_ms: 1000, timeout_ms: 5000, failures: 3 }
    }
}

/// Exponential back-off.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RestartPolicy {
    pub delay_ms: u64,
    pub max_delay_ms: u64,
}

/// Settings of a rolling update.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct UpdatePolicy {
    /// Instances that are replaced at a time.
    pub max_parallel: u32,
    /// How long a new instance must be healthy before the old one is stopped.
    pub min_healthy_time_ms: u64,
    /// How long a new instance may take to become healthy.
    pub healthy_deadline_ms: u64,
    pub auto_rollback: bool,
}

impl JobSpec {
    /// Returns a job with one task that runs a shell command with the default resources.
    pub fn new(name: &str, kind: JobKind, command: &str) -> Self {
        let resources = BTreeMap::from([("cpus".to_owned(), 0.1), ("mem".to_owned(), 128.0)]);
        let task = TaskTemplate { command: Some(command.to_owned()), resources, ..Default::default() };
        Self { name: name.to_owned(), kind, task, ..Default::default() }
    }

    /// Returns the job for each of whose runs this one has a run.
    pub fn followed_job(&self) -> Option<&str> {
        if self.schedule.as_ref()?.follows() { self.after.first().map(String::as_str) } else { None }
    }

    /// Returns whether the masters may evict the job's tasks. By default, they may if the tasks can be retried.
    pub fn is_preemptible(&self) -> bool {
        self.kind == JobKind::Batch && self.preemptible.unwrap_or(self.retries > 0)
    }

    /// Returns how long an unreachable task is waited for. The masters renew no lease of such a task, so a Spark driver
    /// has halted by then.
    pub fn unreachable_timeout_ms(&self) -> u64 {
        self.lost_after_ms.max(self.task.spark.map_or(0, |driver| driver.lease_ms))
    }

    /// Returns the stored form of a valid job.
    pub fn encode(&self) -> String {
        toml::to_string(self).unwrap_or_default()
    }

    /// Parses the stored form.
    ///
    /// # Errors
    /// The text is corrupt or from a newer release.
    pub fn decode(text: &str) -> Result<Self, SpecError> {
        toml::from_str(text)
            .map_err(|error| SpecError { key: "job".to_owned(), message: error.message().to_owned() })
    }

    /// Returns the keys of the job file whose values differ, sorted.
    pub fn changed_keys(&self, other: &Self) -> Vec<String> {
        let [ours, theirs] = [self, other].map(|spec| {
            let mut values = BTreeMap::new();
            flatten("", spec.encode().parse().unwrap_or_default(), &mut values);
            values
        });
        let changed = ours.keys().chain(theirs.keys()).filter(|key| ours.get(*key) != theirs.get(*key));
        changed.cloned().collect::<BTreeSet<_>>().into_iter().collect()
    }
}

fn flatten(prefix: &str, table: toml::Table, values: &mut BTreeMap<String, toml::Value>) {
    for (key, value) in table {
        match value {
            toml::Value::Table(inner) if key == "task" => flatten(prefix, inner, values),
            toml::Value::Table(inner) => flatten(&format!("{prefix}{key}."), inner, values),
            value => {
                let name = if value.is_integer() { key.strip_suffix("_ms").unwrap_or(&key) } else { &key };
                values.insert(format!("{prefix}{name}"), value);
            }
        }
    }
}
