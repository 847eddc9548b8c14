//! Environment variables of driver and executor tasks. `TEPUI_JOB` holds the job's TOML in base64; drivers may also get
//! start options.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tepui_proto::internal_ports::{self, InternalPorts};
use tepui_proto::stream_status::{
    JOB_VARIABLE, ONCE_CAUGHT_UP, PUBLISH_ONLY_VARIABLE, SCHEDULE_JOB_VARIABLE,
};
use tepui_sdk::environment::{CA_CERT, DriverEnvironment, MASTERS, REGISTER_TOKEN, parse_masters};
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::DriverSpec;
use tepui_sdk::v1;
use tokio::net::TcpListener;
use tracing::warn;

use super::compressed_job;
use crate::language::job::{Job, Signature};
use crate::runtime::driver::pauses::EarlierRuns;
use crate::runtime::savepoint::SavepointUpload;
use crate::storage::backends::cluster::ClusterAccess;
use crate::storage::conditions::Dismissal;

/// The log filter of drivers and executors unless `TEPUI_LOG` is set.
///
/// At level `info`, the Kafka producer logs each transaction and opens a span for each message. Formatting that span
/// costs more than sending the message.
pub const DEFAULT_LOG_FILTER: &str = "info,krafka::producer=warn";

/// Base64 of the job's TOML.
pub(crate) const JOB: &str = JOB_VARIABLE;
/// Linux allows a variable 128 KiB. The rest is for the uploads that are added to a job after this is checked.
pub(crate) const MAX_JOB_BYTES: usize = 112 * 1024;
/// Lets the executors of a job without `executors.count` follow its load. Releases before 0.5.0 do not set it, so the
/// jobs that they have submitted keep their two executors.
pub(crate) const ELASTIC: &str = "TEPUI_ELASTIC";
/// Directory of the savepoint that the job starts from.
pub(crate) const SAVEPOINT: &str = "TEPUI_SAVEPOINT";
/// SHA-256 of that savepoint's manifest, if the savepoint was uploaded to the masters.
pub(crate) const SAVEPOINT_UPLOAD: &str = "TEPUI_SAVEPOINT_UPLOAD";
/// Describes the rows that the start from that savepoint repeats in the sink, if there are any.
pub(crate) const REPEATED_OUTPUT: &str = "TEPUI_REPEATED_OUTPUT";
/// The signature of the job that built the position, as JSON, if a version before 0.3.0 wrote the register.
pub(crate) const PREVIOUS_SIGNATURE: &str = "TEPUI_PREVIOUS_SIGNATURE";
/// A [`Dismissal`], as JSON.
pub(crate) const DISMISSAL: &str = "TEPUI_DISMISSAL";
/// If set to anything but [`ONCE_CAUGHT_UP`], the driver only publishes committed output and runs no batch.
pub(crate) const PUBLISH_ONLY: &str = PUBLISH_ONLY_VARIABLE;
pub(crate) const SCHEDULE_JOB: &str = SCHEDULE_JOB_VARIABLE;
/// A request to realign the sink: the generation of the driver that had failed when an operator made it.
pub(crate) const REALIGNMENT: &str = "TEPUI_REALIGNMENT";
/// A [`ResetRequest`], as JSON.
pub(crate) const WATERMARK_RESET: &str = "TEPUI_WATERMARK_RESET";
/// Set by a driver that requires TLS from its executors. An executor's own CA says nothing about its driver, which may
/// have started before the cluster was secured.
const STREAM_TLS: &str = "TEPUI_STREAM_TLS";
/// Set for an executor of an elastic job that has no receiver. It does not wait long for a driver.
pub(crate) const DISPOSABLE: &str = "TEPUI_DISPOSABLE";
/// The fault domain of an executor's agent, if it has one.
pub(crate) const ZONE: &str = "TEPUI_STREAM_ZONE";
/// If set, the agent provides [`WAL_DIR`].
pub(crate) const NEEDS_WAL_DIR: &str = "TEPUI_NEEDS_WAL_DIR";
/// A durable directory that is private to the executor's Unix user.
pub(crate) const WAL_DIR: &str = "TEPUI_WAL_DIR";

/// Returns the cluster's CA if this process was launched in a secure cluster.
pub(crate) fn cluster_ca() -> Option<String> {
    std::env::var(CA_CERT).ok().filter(|pem| !pem.is_empty())
}

/// Lets an executor read the job's register. Makes it use TLS if this driver does, even on an agent that has not yet
/// learned of the CA.
pub(crate) fn forward_access(command: &mut v1::CommandInfo) {
    if let Ok(token) = std::env::var(REGISTER_TOKEN) {
        set(command, REGISTER_TOKEN, token);
    }
    if let Some(pem) = cluster_ca() {
        set(command, CA_CERT, pem);
        set(command, STREAM_TLS, "1".to_owned());
    }
}

/// Returns whether this executor must use TLS with the job's other processes.
pub(crate) fn executor_uses_tls() -> bool {
    std::env::var_os(STREAM_TLS).is_some()
}

/// An operator's request to take the watermark back. Only the first driver that gets it acts on it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct ResetRequest {
    pub(crate) id: String,
    /// `None` leaves the job without a watermark until its next records set one.
    pub(crate) to_ms: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DriverOptions {
    /// The savepoint to start from, unless the job has already started.
    pub(crate) savepoint: Option<PathBuf>,
    /// The source of the savepoint's files that this host lacks.
    pub(crate) savepoint_upload: Option<SavepointUpload>,
    /// See [`REPEATED_OUTPUT`].
    pub(crate) repeated_output: Option<String>,
    /// Stands in for the signature that the register of a version before 0.3.0 lacks.
    pub(crate) previous_signature: Option<Signature>,
    pub(crate) dismissal: Option<Dismissal>,
    /// Publish-only mode: publish committed output, then exit.
    pub(crate) publish_only: bool,
    /// See [`REALIGNMENT`].
    pub(crate) realignment: Option<u64>,
    pub(crate) watermark_reset: Option<ResetRequest>,
    /// A note about this driver, for the job's status.
    pub(crate) note: Option<String>,
    /// A recent driver has run out of memory or crashed, which a slot in it may have caused.
    pub(crate) avoids_slots: bool,
    /// The driver has its process to itself, so it acts on the memory and the CPU wait of that.
    pub(crate) owns_process: bool,
    /// An error that stops the job before it runs.
    pub(crate) fatal_error: Option<String>,
    pub(crate) earlier_runs: EarlierRuns,
}

pub(crate) fn driver_options() -> DriverOptions {
    let upload = std::env::var(SAVEPOINT_UPLOAD).ok().zip(DriverEnvironment::from_env().ok());
    DriverOptions {
        savepoint_upload: upload.map(|(manifest_sha256, driver)| SavepointUpload { manifest_sha256, driver }),
        savepoint: std::env::var_os(SAVEPOINT).map(PathBuf::from),
        repeated_output: std::env::var(REPEATED_OUTPUT).ok(),
        previous_signature: std::env::var(PREVIOUS_SIGNATURE)
            .ok()
            .and_then(|text| serde_json::from_str(&text).ok()),
        dismissal: std::env::var(DISMISSAL).ok().and_then(|text| serde_json::from_str(&text).ok()),
        publish_only: std::env::var_os(PUBLISH_ONLY).is_some_and(|value| value != ONCE_CAUGHT_UP),
        realignment: std::env::var(REALIGNMENT).ok().and_then(|text| text.parse().ok()),
        watermark_reset: std::env::var(WATERMARK_RESET)
            .ok()
            .and_then(|text| serde_json::from_str(&text).ok()),
        ..DriverOptions::default()
    }
}

pub(crate) fn encode(job: &Job) -> String {
    STANDARD.encode(compressed_job::compress(job.as_toml()).as_deref().unwrap_or(job.as_toml()))
}

pub(crate) fn job() -> anyhow::Result<Job> {
    let text = std::env::var(JOB).with_context(|| format!("environment variable {JOB} is not set"))?;
    let mut job = decode(&text)?;
    if !job.artifacts.is_empty() {
        job = job.with_sandbox(&std::env::current_dir().context("locate the sandbox")?)?;
    }

    if let Some(cluster) = job.checkpoint.cluster() {
        let masters =
            std::env::var(MASTERS).with_context(|| format!("environment variable {MASTERS} is not set"))?;
        let client = Client::new(parse_masters(&masters)).context("create the master client")?;
        let access = match DriverEnvironment::from_env() {
            Ok(environment) => ClusterAccess::Driver(environment),
            Err(_) => ClusterAccess::Executor { register_token: std::env::var(REGISTER_TOKEN).ok() },
        };
        cluster.connect(client, &job.name, access);
    }
    Ok(job)
}

pub(crate) fn decode(text: &str) -> anyhow::Result<Job> {
    Ok(Job::from_toml_str(&decode_text(text)?)?)
}

/// Like [`decode`], but returns the job file without validating it.
pub(crate) fn decode_text(text: &str) -> anyhow::Result<String> {
    let bytes = STANDARD.decode(text).with_context(|| format!("environment variable {JOB} is not base64"))?;
    let toml =
        String::from_utf8(bytes).with_context(|| format!("environment variable {JOB} is not UTF-8"))?;
    compressed_job::expand(toml).with_context(|| format!("decompress the job in environment variable {JOB}"))
}

/// Returns the command that runs a hidden subcommand of the agent's own executable.
pub(crate) fn command<const N: usize>(subcommand: &str, variables: [(&str, String); N]) -> v1::CommandInfo {
    let mut command = v1::CommandInfo {
        // The shell only resolves the executable, which the agent passes in `TEPUI_BIN`.
        shell: Some(true),
        value: Some(format!("exec \"$TEPUI_BIN\" {subcommand}")),
        ..v1::CommandInfo::default()
    };

    for (name, value) in variables {
        set(&mut command, name, value);
    }
    command
}

/// Sets a variable in a command's environment, replacing any existing value.
pub(crate) fn set(command: &mut v1::CommandInfo, name: &str, value: String) {
    let variables = &mut command.environment.get_or_insert_default().variables;
    // The order is kept, because the masters compare specifications to recognize a repeated submission.
    let position = variables.iter().position(|variable| variable.name() == name).unwrap_or(variables.len());
    variables.retain(|variable| variable.name() != name);
    variables.insert(
        position,
        v1::environment::Variable {
            name: Some(name.to_owned()),
            value: Some(value),
            ..v1::environment::Variable::default()
        },
    );
}

pub(crate) fn get<'a>(command: &'a v1::CommandInfo, name: &str) -> Option<&'a str> {
    let variables = &command.environment.as_ref()?.variables;
    variables.iter().find(|variable| variable.name() == name)?.value.as_deref()
}

pub(crate) fn has_elastic_mark(spec: &DriverSpec) -> bool {
    spec.command.as_ref().is_some_and(|command| get(command, ELASTIC).is_some())
}

/// Returns the IP address of this task's agent, at which processes on other agents can reach the task.
pub(crate) async fn own_address() -> IpAddr {
    let Ok(endpoint) = std::env::var("MESOS_AGENT_ENDPOINT") else { return Ipv4Addr::LOCALHOST.into() };
    let found = tokio::net::lookup_host(&endpoint).await.ok().and_then(|mut addresses| addresses.next());
    match found.map(|address| address.ip()).filter(|ip| !ip.is_unspecified()) {
        Some(ip) => ip,
        None => {
            warn!(
                endpoint,
                "the agent's address is unusable; executors on other hosts cannot reach this driver"
            );
            Ipv4Addr::LOCALHOST.into()
        }
    }
}

/// Listens for the job's other processes, on one of the agent's internal ports.
pub(crate) async fn listen_for_peers(ip: IpAddr) -> io::Result<TcpListener> {
    let text = std::env::var(internal_ports::VARIABLE).unwrap_or_default();
    if let Ok(range) = text.parse::<InternalPorts>() {
        for port in range.candidates(rand::random()) {
            match TcpListener::bind((ip, port)).await {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                result => return result,
            }
        }
        warn!(%range, "all internal ports are in use, and a firewall may block any other; widen --internal-ports");
    }
    TcpListener::bind((ip, 0)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_round_trips_through_the_environment() {
        let text = "name = 'a'\n[source]\nkind = 'files'\npath = '/in'\ncolumns = [{ name = 'x' }]\n\
                    [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n";
        let job = Job::from_toml_str(text).unwrap();
        assert_eq!(decode(&encode(&job)).unwrap().as_toml(), text);
        assert!(decode("%").unwrap_err().to_string().contains("TEPUI_JOB"));
        assert!(decode("eA==").is_err());
    }
}
