//! A Flink job as its JobManager records it (`JobRecord.java`), and requests to that JobManager (`ControlServer.java`).

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use serde::Deserialize;
use serde_json::Value;
use tepui_proto::failure::Failure;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Driver, DriverState};
use tepui_sdk::v1::{Task, TaskState};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::commands::work::drivers;
use crate::commands::work::jvm::engine_of;

/// Label of the driver that tells one submission of a name from the next.
pub(super) const SUBMISSION_LABEL: &str = "tepui.flink.submission";
const RECORD_KEY: &str = "flink.job";
const RECORD_FORMAT: u64 = 1;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum RunState {
    Active,
    Finished,
    Stopped,
    Canceled,
    Failed,
}

#[derive(Deserialize)]
pub(super) struct JobRecord {
    submission: String,
    run: JobRun,
    control: Option<ControlAddress>,
    pub(super) state: RunState,
    pub(super) task_managers: u32,
    task_manager_size: Option<TaskManagerSize>,
    /// Where the run started or, after its cleanup, where the next one starts.
    pub(super) restore: Option<String>,
    pub(super) stop: Option<StopRequest>,
    pub(super) stop_error: Option<String>,
    pub(super) cause: Option<String>,
    pub(super) warning: Option<String>,
    pub(super) last_savepoint: Option<String>,
    /// The latest requests for a savepoint, by their IDs. Missing if the JobManager is of a release that takes none.
    pub(super) savepoints: Option<BTreeMap<String, SavepointRequest>>,
}

/// Has neither field while it is pending.
#[derive(Deserialize)]
pub(super) struct SavepointRequest {
    pub(super) location: Option<String>,
    pub(super) error: Option<String>,
}

#[derive(Deserialize)]
struct TaskManagerSize {
    cpus: f64,
    mem_mib: f64,
}

#[derive(Deserialize)]
struct JobRun {
    id: String,
}

#[derive(Deserialize)]
struct ControlAddress {
    host: String,
    port: u16,
    token: String,
    generation: u64,
}

#[derive(Deserialize)]
pub(super) struct StopRequest {
    pub(super) drain: bool,
}

#[derive(Deserialize)]
pub(super) struct ControlResponse {
    pub(super) error: Option<String>,
}

impl JobRecord {
    /// Reads the record of the last submission of a name whose JobManager has started.
    pub(super) async fn read(client: &Client, name: &str) -> anyhow::Result<Option<Self>> {
        let Some(record) = read_register(client, name, RECORD_KEY).await? else { return Ok(None) };
        let format = &record["format"];
        anyhow::ensure!(
            *format == RECORD_FORMAT,
            "the record of {name} has format {format}; use a newer tepui"
        );
        serde_json::from_value(record).with_context(|| format!("parse register {RECORD_KEY} of {name}"))
    }

    /// Explains what the job is waiting for, if fewer TaskManagers were launched than it needs.
    pub(super) fn describe_shortage(&self, launched: usize) -> Option<String> {
        let TaskManagerSize { cpus, mem_mib } = self.task_manager_size.as_ref()?;
        (self.state == RunState::Active && launched < self.task_managers as usize).then(|| {
            format!(
                "waiting for an agent with cpus:{cpus};mem:{mem_mib} free for a TaskManager; check `tepui agents`, or \
                 lower taskmanager.memory.process.size"
            )
        })
    }

    /// Returns the path of the newest checkpoint or savepoint.
    pub(super) async fn find_checkpoint(
        &self,
        client: &Client,
        name: &str,
    ) -> anyhow::Result<Option<String>> {
        let key = format!("flink.run.{}.checkpoints", self.run.id);
        let checkpoints = read_register(client, name, &key).await?.unwrap_or_default();
        Ok(checkpoints["location"].as_str().or(self.restore.as_deref()).map(str::to_owned))
    }
}

async fn read_register(client: &Client, name: &str, key: &str) -> anyhow::Result<Option<Value>> {
    let context = || format!("read register {key} of {name}");
    let value = client.state_get(name, key).await.with_context(context)?.value;
    value.map(|bytes| serde_json::from_slice(&bytes)).transpose().with_context(context)
}

/// A driver with the record of its current submission, which is missing until a JobManager has started.
pub(super) struct FlinkJob {
    pub(super) driver: Driver,
    pub(super) record: Option<JobRecord>,
}

impl FlinkJob {
    pub(super) async fn find(client: &Client, name: &str) -> anyhow::Result<Self> {
        let driver = client.get_drivers(Some(name)).await.context("look up the driver")?.pop();
        let driver = driver.with_context(|| format!("there is no driver {name}; see `tepui drivers`"))?;
        let spec = driver.spec.as_ref().filter(|spec| engine_of(spec) == Some(super::FLINK.name));
        let labels = &spec.with_context(|| format!("driver {name} is not a Flink job"))?.labels;

        let record = JobRecord::read(client, name).await?.filter(|record| {
            labels.iter().any(|label| label.key() == SUBMISSION_LABEL && label.value() == record.submission)
        });
        Ok(Self { driver, record })
    }

    pub(super) fn has_ended(&self) -> bool {
        drivers::is_terminal(&self.driver)
    }

    /// Returns the setting to raise, if the last JobManager was killed for its memory.
    pub(super) fn find_advice(&self) -> Option<&'static str> {
        Failure::of(self.driver.spec.as_ref()?, self.driver.attempts.last()?, None)?.advice
    }

    /// Returns the states of the TaskManagers that have not terminated.
    pub(super) async fn list_task_managers(&self, client: &Client) -> anyhow::Result<Vec<TaskState>> {
        let tasks = client.get_tasks().await.context("list the TaskManagers")?.tasks;
        let own = tasks.iter().filter(|task| {
            task.framework_id == self.driver.framework_id && task.task_id != self.driver.task_id
        });
        Ok(own.map(Task::state).filter(|state| !state.is_terminal()).collect())
    }

    /// Returns the driver's state, refined by what the JobManager has recorded.
    pub(super) fn state_name(&self) -> String {
        match self.record.as_ref().map(|record| (record.state, record.stop.is_some(), self.has_ended())) {
            Some((RunState::Stopped, _, true)) => "STOPPED".to_owned(),
            Some((RunState::Canceled, _, true)) => "CANCELED".to_owned(),
            Some((RunState::Active | RunState::Stopped, true, false)) => "STOPPING".to_owned(),
            _ => drivers::state_name(&self.driver).to_uppercase(),
        }
    }

    /// Sends a request to the current JobManager. After an error, its outcome is unknown and it can be repeated.
    pub(super) async fn send(&self, mut request: Value) -> anyhow::Result<ControlResponse> {
        let control = self.record.as_ref().and_then(|record| record.control.as_ref()).filter(|control| {
            self.driver.state() == DriverState::DriverRunning
                && control.generation == self.driver.generation()
        });
        let control =
            control.with_context(|| format!("the JobManager is {} and not ready", self.state_name()))?;

        request["token"] = control.token.as_str().into();
        let exchange = async {
            let mut stream = TcpStream::connect((control.host.as_str(), control.port)).await?;
            stream.write_all(request.to_string().as_bytes()).await?;
            stream.shutdown().await?;
            let mut response = Vec::new();
            stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await?;
            anyhow::Ok(serde_json::from_slice(&response)?)
        };

        let context = || {
            format!(
                "no response from the JobManager at {}",
                tepui_proto::address::join(&control.host, control.port)
            )
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.with_context(context)?.with_context(context)
    }
}
