//! Client of a job driver: finds or starts it, and repeats a command under one idempotency key until it responds.

mod ended;
mod offline;
mod rehearsal;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tepui_jobs_core::spec::JobSpec;
use tepui_jobs_core::task_info::{self, TaskLaunch};
use tepui_jobs_core::{Command, Rejection, Response};
use tepui_proto::discovery::{self, Endpoint};
use tepui_proto::registers::MAX_SCOPE_REGISTERS;
use tepui_proto::{job_driver, role};
use tepui_sdk::leader_call::{CallError, Repeat};
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::tepui::operator::{Driver, DriverSpec, DriverState, Supervise, call, supervise};
use tepui_sdk::transport::Request;
use tepui_sdk::v1;
use tepui_std_ext::sync::lock;
use tokio::time::Instant;

use self::offline::{Offline, has_queue};
use super::CommandRequest;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// For this long after a driver was seen running, a command does not first read its record, which lists all registers.
const ASSUME_RUNNING_FOR: Duration = Duration::from_secs(2);
const DRIVER_RESOURCES: [(&str, f64); 2] = [("cpus", 0.1), ("mem", 256.0)];
const DRIVER_LEASE_MS: u64 = 10_000;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum JobClientError {
    /// The masters denied the request, or could not be reached.
    #[error("the request to the masters failed")]
    Operator(#[from] OperatorError),
    /// The driver rejected the command, which had no effect.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The driver did not respond.
    #[error(
        "job driver {driver} did not respond, so the outcome is unknown: {reason}; see `tepui drivers {driver}`"
    )]
    Timeout {
        /// Name of the driver.
        driver: String,
        /// What is known about the cause.
        reason: String,
    },
    /// Another principal's driver is not running.
    #[error("job driver {0} is not running, and only its owner can start it")]
    NotRunning(String),
    /// The driver has ended, and its records cannot be read in its place.
    #[error(
        "job driver {driver} has ended, and its jobs cannot be read: {reason}; `tepui job run FILE` starts it"
    )]
    Unreadable {
        /// Name of the driver.
        driver: String,
        /// Why its records cannot be read.
        reason: String,
    },
    /// A plan needs the driver's records, and they cannot be read.
    #[error("failed to read the jobs of driver {driver}: {reason}; try again, or run the files one by one")]
    NotCopied {
        /// Name of the driver.
        driver: String,
        /// Why its records cannot be read.
        reason: String,
    },
}

/// The part of `whoami` that selects a driver.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Identity {
    principal: Option<String>,
    roles: Vec<String>,
    unix_users: Vec<String>,
}

/// Client for the jobs of one principal in one role.
#[derive(Clone)]
pub struct JobClient {
    client: Client,
    identity: Identity,
    owner: Option<String>,
    role: String,
    name: String,
    reporter: Arc<dyn Fn(&str) + Send + Sync>,
    /// Absent if the driver had none when it was selected.
    framework_id: Option<String>,
    /// When the driver was last seen running. Clones share it.
    running_at: Arc<Mutex<Option<Instant>>>,
}

impl JobClient {
    /// Selects a driver without starting it. `role` defaults to the user's first role, or else `*`. `owner` defaults to
    /// the user; an empty one is the anonymous client.
    pub async fn connect(
        client: Client,
        role: Option<&str>,
        owner: Option<&str>,
    ) -> Result<Self, JobClientError> {
        let mut this = Self::identify(client, role, owner).await?;

        // A driver that was handed over keeps its name, so its former owner takes the next one.
        let names: Vec<String> = job_driver::list_names(this.owner.as_deref(), &this.role).collect();
        for name in names {
            let driver = Box::pin(this.client.get_drivers(Some(&name))).await?.pop();
            this.name = name;
            let Some(driver) = driver else { break };
            if this.is_owner_of(&driver) {
                return Ok(this.select(&driver));
            }
        }

        // A driver from before the cluster was secured keeps its name when a principal adopts it.
        let anonymous = job_driver::derive_name(None, &this.role);
        if this.owner.is_some() && this.find_driver(&anonymous).await?.is_some() {
            this.name = anonymous;
        }
        Ok(this)
    }

    /// Returns a client for each existing driver of `owner` that the user may view.
    pub async fn connect_all(client: Client, owner: Option<&str>) -> Result<Vec<Self>, JobClientError> {
        let this = Self::identify(client, None, owner).await?;
        let mut drivers = this.client.get_drivers(None).await?;
        drivers.retain(|driver| {
            let spec = driver.spec.as_ref();
            spec.is_some_and(|spec| spec.principal == this.owner && job_driver::is_reserved(spec.name()))
        });

        let select = |driver: &Driver| {
            let role = driver.spec.as_ref().map_or("", DriverSpec::role).to_owned();
            Self { role, ..this.select(driver) }
        };
        Ok(drivers.iter().map(select).collect())
    }

    fn select(&self, driver: &Driver) -> Self {
        let is_running = driver.state() == DriverState::DriverRunning && !has_queue(driver);
        Self {
            name: driver.spec.as_ref().map_or("", DriverSpec::name).to_owned(),
            framework_id: driver.framework_id.clone().and_then(|id| id.value),
            running_at: Arc::new(Mutex::new(is_running.then(Instant::now))),
            ..self.clone()
        }
    }

    /// Sends messages for the user, such as why a command waits, to `reporter` instead of the log.
    #[must_use]
    pub fn with_reporter(self, reporter: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { reporter: Arc::new(reporter), ..self }
    }

    /// Returns whether the driver was handed over by another owner, after whom it is still named.
    pub fn is_handed_over(&self) -> bool {
        let is_anonymous = self.name == job_driver::derive_name(None, &self.role);
        !is_anonymous
            && job_driver::list_names(self.owner.as_deref(), &self.role).all(|name| name != self.name)
    }

    /// Returns the role of the jobs.
    pub fn role(&self) -> &str {
        &self.role
    }

    /// Returns the name of the driver.
    pub fn driver_name(&self) -> &str {
        &self.name
    }

    /// Returns the ID of the framework that runs the jobs' tasks.
    pub async fn framework_id(&self) -> Result<Option<String>, JobClientError> {
        if self.framework_id.is_some() {
            return Ok(self.framework_id.clone());
        }
        Ok(self.find_driver(&self.name).await?.and_then(|driver| driver.framework_id?.value))
    }

    /// Returns the healthy endpoints of a service. This works while the driver is down.
    pub async fn endpoints(&self, job: &str, port: Option<&str>) -> Result<Vec<Endpoint>, JobClientError> {
        let job: String = job.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let path = format!("{}?driver={}&service={job}", discovery::PATH, self.name);
        let mut endpoints: Vec<Endpoint> = get_json(&self.client, &path).await?;
        endpoints.retain(|endpoint| port.is_none_or(|port| endpoint.port_name == port));
        Ok(endpoints)
    }

    /// Sends a command, which takes effect once across failovers and restarts. `Run` creates the driver, and
    /// `Plan` needs none; other commands return `None` if there is none. A change by the owner resubmits a driver that
    /// has ended. A command that only reads starts nothing, and gets its response from the registers.
    ///
    /// While the driver waits for resources, a change is stored for it, and the response comes from its registers.
    pub async fn send(&self, command: &Command) -> Result<Option<Response>, JobClientError> {
        self.send_once(&uuid::Uuid::new_v4().simple().to_string(), command).await
    }

    /// Like [`Self::send`], with the caller's idempotency key. A change that the driver has applied under this key gets
    /// the first response again.
    pub async fn send_once(&self, key: &str, command: &Command) -> Result<Option<Response>, JobClientError> {
        let job = match command {
            Command::Run { spec } | Command::Create { spec } | Command::Plan { spec } => Some(&**spec),
            _ => None,
        };
        // Every retry carries the same key, by which the driver recognizes a command that it has applied.
        let body = CommandRequest::new(key.to_owned(), command.clone());
        let request = call::SendRequest {
            name: Some(self.name.clone()),
            body: Some(serde_json::to_vec(&body).map_err(to_malformed)?.into()),
            read_only: Some(command.is_read_only()),
            sample_tasks: job.map(build_sample_task).into_iter().collect(),
        };

        let deadline = Instant::now() + COMMAND_TIMEOUT;
        let mut has_submitted = false;
        let mut last_reason = String::new();
        let mut may_queue = true;
        let mut had_queue = false;
        let mut is_running = lock(&self.running_at).is_some_and(|at| at.elapsed() < ASSUME_RUNNING_FOR);
        while Instant::now() < deadline {
            if !std::mem::take(&mut is_running) && may_queue {
                match Box::pin(self.serve_offline(&body, &request)).await? {
                    Offline::Served(response) => return Ok(Some(response)),
                    Offline::NotWaiting => {}
                    Offline::Launched => had_queue = true,
                    Offline::Unsupported => may_queue = false,
                }
            }

            let reason = match Box::pin(self.client.send_request(request.clone())).await {
                Ok(Some(body)) => {
                    *lock(&self.running_at) = Some(Instant::now());
                    if had_queue {
                        Box::pin(self.warn_if_queue_ignored()).await;
                    }
                    let result: Result<Response, Rejection> =
                        serde_json::from_slice(&body).map_err(to_malformed)?;
                    return Ok(Some(result?));
                }
                Ok(None) => self.describe_driver().await,
                Err(OperatorError::Call(CallError::Refused { status: 404, .. })) if job.is_none() => {
                    return Ok(None);
                }
                Err(OperatorError::Call(CallError::Refused { status: 404, .. }))
                    if command.is_read_only() =>
                {
                    return self.read_records(command, Vec::new()).map(Some);
                }
                Err(OperatorError::Call(CallError::Refused { status: 409, .. }))
                    if command.is_read_only() =>
                {
                    return Box::pin(self.read_ended(command)).await.map(Some);
                }
                // The driver does not exist or has ended. Only its owner submits it, once.
                Err(OperatorError::Call(CallError::Refused { status: 404 | 409, .. })) if !has_submitted => {
                    if self.owner != self.identity.principal {
                        return Err(JobClientError::NotRunning(self.name.clone()));
                    }
                    match Box::pin(self.submit_driver(job)).await {
                        Ok(()) => {
                            has_submitted = true;
                            continue;
                        }
                        Err(error) => describe_if_transient(error)?,
                    }
                }
                Err(error) => describe_if_transient(error)?,
            };

            if reason != last_reason {
                (self.reporter)(&format!("waiting for job driver {}: {reason}", self.name));
                last_reason = reason;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(JobClientError::Timeout { driver: self.name.clone(), reason: last_reason })
    }

    async fn identify(
        client: Client,
        role: Option<&str>,
        owner: Option<&str>,
    ) -> Result<Self, OperatorError> {
        let identity: Identity = get_json(&client, "/tepui/v1/auth/whoami").await?;
        let first_role = identity.roles.iter().map(String::as_str).find(|role| !role.contains('%'));
        let role = role.or(first_role).unwrap_or(role::ANY).to_owned();
        let owner =
            owner.or(identity.principal.as_deref()).filter(|owner| !owner.is_empty()).map(str::to_owned);
        let name = job_driver::derive_name(owner.as_deref(), &role);
        let running_at = Arc::default();
        Ok(Self {
            client,
            identity,
            owner,
            role,
            name,
            reporter: Arc::new(log_warning),
            framework_id: None,
            running_at,
        })
    }

    /// Returns the named driver if it belongs to the owner.
    async fn find_driver(&self, name: &str) -> Result<Option<Driver>, OperatorError> {
        let driver = Box::pin(self.client.get_drivers(Some(name))).await?.pop();
        Ok(driver.filter(|driver| self.is_owner_of(driver)))
    }

    fn is_owner_of(&self, driver: &Driver) -> bool {
        self.owner.is_none() || driver.spec.as_ref().is_some_and(|spec| spec.principal == self.owner)
    }

    async fn describe_driver(&self) -> String {
        let Ok(Some(driver)) = self.find_driver(&self.name).await else {
            return "its state is unknown".to_owned();
        };

        let [(_, cpus), (_, mem)] = DRIVER_RESOURCES;
        match (driver.state().as_str_name().trim_start_matches("DRIVER_"), driver.message()) {
            ("QUEUED", "") => format!("it waits for an agent with {cpus} CPUs and {mem} MiB free"),
            (state, "") => format!("it is {state}"),
            (state, message) => format!("it is {state}: {message}"),
        }
    }

    /// The driver's Unix user is also the default for its jobs. It is the principal's first one, or else the agents'
    /// own, or, where that is forbidden, the first job's.
    async fn submit_driver(&self, job: Option<&JobSpec>) -> Result<(), OperatorError> {
        let previous = self.find_driver(&self.name).await?.and_then(|driver| driver.spec?.command?.user);
        // The files of a driver that was handed over belong to its previous Unix user.
        let kept = self.identity.unix_users.iter().find(|user| previous.as_ref() == Some(*user));
        let user = kept.or(self.identity.unix_users.first()).cloned().or(previous);
        let fallback = job.and_then(|job| job.task.user.clone());

        let mut result = self.client.submit_driver(self.build_spec(user)).await;
        if fallback.is_some()
            && matches!(result, Err(OperatorError::Call(CallError::Refused { status: 403, .. })))
        {
            result = self.client.submit_driver(self.build_spec(fallback)).await;
        }

        // Another client may have been faster.
        let is_conflict = matches!(result, Err(OperatorError::Call(CallError::Refused { status: 409, .. })));
        if is_conflict && self.find_driver(&self.name).await?.is_some() { Ok(()) } else { result.map(drop) }
    }

    fn build_spec(&self, user: Option<String>) -> DriverSpec {
        let resources = DRIVER_RESOURCES.map(|(name, amount)| v1::Resource {
            name: Some(name.to_owned()),
            r#type: Some(v1::value::Type::Scalar as i32),
            scalar: Some(v1::value::Scalar { value: Some(amount) }),
            ..v1::Resource::default()
        });
        let value = Some(r#"exec "$TEPUI_BIN" job-driver"#.to_owned());
        DriverSpec {
            name: Some(self.name.clone()),
            role: Some(self.role.clone()),
            command: Some(v1::CommandInfo { value, user, ..v1::CommandInfo::default() }),
            resources: resources.into(),
            // More restarts than this backoff allows within the window, so the masters never give up.
            supervise: Some(Supervise {
                policy: Some(supervise::Policy::Always as i32),
                max_restarts: Some(100),
                backoff_initial_ms: Some(200),
                backoff_max_ms: Some(10_000),
                ..Supervise::default()
            }),
            lease_ms: Some(DRIVER_LEASE_MS),
            max_registers: Some(MAX_SCOPE_REGISTERS as u32),
            retain_registers: Some(true),
            ..DriverSpec::default()
        }
    }
}

fn log_warning(text: &str) {
    tracing::warn!("{text}");
}

fn build_sample_task(job: &JobSpec) -> v1::TaskInfo {
    task_info::build(job, TaskLaunch { ports: &vec![1; job.task.ports.len()], ..TaskLaunch::default() })
}

fn describe_if_transient(error: OperatorError) -> Result<String, OperatorError> {
    match error {
        OperatorError::Call(CallError::Unknown(_) | CallError::Unreachable(_)) => Ok(error.to_string()),
        _ => Err(error),
    }
}

async fn get_json<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, OperatorError> {
    let response = client.caller().call(&Request::get(path), Repeat::Idempotent, client.deadline()).await?;
    serde_json::from_slice(&response.body).map_err(to_malformed)
}

fn to_malformed(error: serde_json::Error) -> OperatorError {
    CallError::Malformed(error.to_string()).into()
}
