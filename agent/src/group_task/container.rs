//! The default executor's client for the agent's nested container API. It runs tasks that need an image or their own
//! limits, which only the agent can provide. Calls are retried across agent restarts, and their responses are
//! translated into the task's state.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{self, BoxFuture, FutureExt};
use nix::sys::signal::Signal;
use tepui_agent_core::{CheckResult, Exit};
use tepui_proto::{MediaType, v1, wire};
use tokio::time::Instant;
use v1::agent::{Call, Response, call};

const MEDIA: MediaType = MediaType::Protobuf;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying an unreachable agent, or before killing a container again.
const AGAIN: Duration = Duration::from_millis(200);
/// How long a container may take to be reported as terminated after its processes have exited.
const PARTING: Duration = Duration::from_secs(1);
/// Retryable statuses: the agent is overloaded, stopping or recovering.
const LATER: [u16; 2] = [429, 503];

/// A container ID and a client for its agent.
#[derive(Clone, Debug)]
pub(super) struct Container {
    client: reqwest::Client,
    url: String,
    id: v1::ContainerId,
}

/// How a container terminated.
struct End {
    exit: Exit,
    /// The status from the agent, if the container exceeded a limit.
    limited: Option<Box<v1::TaskStatus>>,
}

/// Why a call failed.
enum Failure {
    /// The agent is unreachable or not ready.
    Away,
    Refused(String),
}

impl Container {
    /// Creates a client for the agent at `host:port`.
    ///
    /// # Errors
    /// The HTTP client cannot be created.
    pub(super) fn new(agent: &str, id: v1::ContainerId) -> Result<Self, String> {
        // Fails only if a provider is already installed.
        drop(rustls::crypto::ring::default_provider().install_default());
        let client =
            reqwest::Client::builder().tls_certs_only([]).no_proxy().connect_timeout(CONNECT_TIMEOUT).build();
        let client = client.map_err(|error| format!("failed to create the HTTP client: {error}"))?;
        Ok(Self { client, url: format!("http://{agent}/api/v1"), id })
    }

    /// Launches the task's command and returns once it is running. Idempotent.
    ///
    /// # Errors
    /// Returns the agent's reason for rejecting the launch.
    pub(super) async fn launch(
        &self,
        command: v1::CommandInfo,
        container: v1::ContainerInfo,
        task: &v1::TaskInfo,
    ) -> Result<(), String> {
        let launch = call::LaunchContainer {
            container_id: Some(self.id.clone()),
            command: Some(command),
            container: Some(container),
            // Only used if the task does not share its executor's limits.
            resources: task.resources.clone(),
            limits: task.limits.clone(),
        };
        let r#type = Some(call::Type::LaunchContainer.into());
        let call = Call { r#type, launch_container: Some(launch), ..Default::default() };
        self.insist(&call).await.map(drop)
    }

    /// Waits for the container to terminate.
    async fn wait(&self) -> End {
        let answer = self.insist(&self.waiting()).await;
        let unknown = |message| End { exit: Exit::Unknown { message }, limited: None };
        answer.and_then(|answer| end_of(&answer)).unwrap_or_else(unknown)
    }

    /// Removes the container from the agent. The task's sandbox stays in the executor's sandbox.
    async fn remove(&self) {
        let remove = call::RemoveContainer { container_id: Some(self.id.clone()) };
        let r#type = Some(call::Type::RemoveContainer.into());
        // If this fails, the container is removed together with the executor.
        let _left = self.ask(&Call { r#type, remove_container: Some(remove), ..Default::default() }).await;
    }

    async fn signal(&self, signal: Signal) {
        let kill = call::KillContainer { container_id: Some(self.id.clone()), signal: Some(signal as i32) };
        let r#type = Some(call::Type::KillContainer.into());
        // An unknown container has terminated or not started yet. A caller that must be sure signals again.
        let _gone = self.insist(&Call { r#type, kill_container: Some(kill), ..Default::default() }).await;
    }

    /// Sends SIGKILL repeatedly, even before the container has started. Never completes.
    pub(super) async fn kill(&self) {
        loop {
            self.signal(Signal::SIGKILL).await;
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Runs a check command in the container and returns its result. Retries while the agent is unreachable, since that
    /// says nothing about the task.
    pub(super) async fn look(&self, command: &v1::CommandInfo, timeout_ms: Option<u64>) -> CheckResult {
        let timeout = timeout_ms.map_or(Duration::MAX, Duration::from_millis);
        loop {
            let seen = match tokio::time::timeout(timeout, self.run(command)).await {
                Ok(Ok(Exit::Status { status, .. } | Exit::Limited { status, .. })) => {
                    CheckResult::Exited(status)
                }
                Ok(Ok(Exit::Unknown { message }) | Err(Failure::Refused(message))) => {
                    CheckResult::Failed { message }
                }
                Ok(Err(Failure::Away)) => {
                    tokio::time::sleep(AGAIN).await;
                    continue;
                }
                Err(_) => CheckResult::Failed { message: format!("no result within {timeout:?}") },
            };
            // A check dies with its container and is reported first. That is not a check result, so never return it.
            let has_result = matches!(&seen, CheckResult::Exited(status) if status & 0x7f == 0);
            if !has_result && tokio::time::timeout(PARTING, self.wait()).await.is_ok() {
                future::pending::<()>().await;
            }
            return seen;
        }
    }

    /// Runs a command in a session. Dropping the future kills the command, which lives only while its output is read.
    async fn run(&self, command: &v1::CommandInfo) -> Result<Exit, Failure> {
        let value = Some(format!("check-{}", uuid::Uuid::new_v4()));
        let inner = v1::ContainerId { value, parent: Some(Box::new(self.id.clone())) };
        let session = call::LaunchNestedContainerSession {
            container_id: Some(inner.clone()),
            command: Some(command.clone()),
            container: None,
        };
        let r#type = Some(call::Type::LaunchNestedContainerSession.into());
        let call = Call { r#type, launch_nested_container_session: Some(session), ..Default::default() };
        let mut said = self.send(&call).await?;
        while said.chunk().await.map_err(|_| Failure::Away)?.is_some() {}
        // The session also ends when the agent stops; this call then fails with `Away`.
        let inner = Self { id: inner, ..self.clone() };
        let answer = inner.ask(&inner.waiting()).await?;
        end_of(&answer).map(|end| end.exit).map_err(Failure::Refused)
    }

    fn waiting(&self) -> Call {
        let wait = call::WaitContainer { container_id: Some(self.id.clone()) };
        let r#type = Some(call::Type::WaitContainer.into());
        Call { r#type, wait_container: Some(wait), ..Default::default() }
    }

    /// Retries a call until the agent responds.
    async fn insist(&self, call: &Call) -> Result<Bytes, String> {
        loop {
            match self.ask(call).await {
                Ok(answer) => return Ok(answer),
                Err(Failure::Refused(reason)) => return Err(reason),
                Err(Failure::Away) => tokio::time::sleep(AGAIN).await,
            }
        }
    }

    async fn ask(&self, call: &Call) -> Result<Bytes, Failure> {
        self.send(call).await?.bytes().await.map_err(|_| Failure::Away)
    }

    async fn send(&self, call: &Call) -> Result<reqwest::Response, Failure> {
        let request = self.client.post(&self.url).body(wire::encode(MEDIA, call));
        let request = request.header("content-type", MEDIA.as_str()).header("accept", MEDIA.as_str());
        let answer = request.send().await.map_err(|_| Failure::Away)?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        if LATER.contains(&status.as_u16()) {
            return Err(Failure::Away);
        }
        let reason = answer.text().await.map_err(|_| Failure::Away)?;
        Err(Failure::Refused(if reason.is_empty() { status.to_string() } else { reason }))
    }
}

fn end_of(answer: &[u8]) -> Result<End, String> {
    let answer: Response = wire::decode(MEDIA, answer).map_err(|error| error.to_string())?;
    let ended = answer.wait_container.ok_or("unexpected response from the agent")?;
    let exit = match ended.exit_status {
        Some(status) => Exit::Status { status, kill_requested: false },
        None => Exit::Unknown { message: ended.message.clone().unwrap_or_default() },
    };
    let limited = ended.limitation.map(|limitation| {
        Box::new(v1::TaskStatus {
            state: ended.state,
            reason: ended.reason,
            message: ended.message,
            limitation: Some(limitation),
            ..Default::default()
        })
    });
    Ok(End { exit, limited })
}

/// A launched container.
pub(super) struct Begun {
    container: Container,
    end: BoxFuture<'static, End>,
    limited: Option<Box<v1::TaskStatus>>,
    /// The pending SIGTERM request. Later kills do not cancel it, because the agent may be unreachable.
    asking: BoxFuture<'static, ()>,
    forcing: BoxFuture<'static, ()>,
}

impl Begun {
    pub(super) fn new(container: Container) -> Self {
        let own = container.clone();
        let end = async move { own.wait().await };
        let (asking, forcing) = (future::pending().boxed(), future::pending().boxed());
        Self { container, end: end.boxed(), limited: None, asking, forcing }
    }

    /// Waits for the container to terminate. Cancel-safe.
    pub(super) async fn ended(&mut self) -> Exit {
        loop {
            tokio::select! {
                end = &mut self.end => {
                    self.limited = end.limited;
                    return end.exit;
                }
                () = &mut self.asking => self.asking = future::pending().boxed(),
                () = &mut self.forcing => self.forcing = future::pending().boxed(),
            }
        }
    }

    /// Takes the task's terminal status, if the container terminated because it exceeded a limit.
    pub(super) fn excess(&mut self) -> Option<v1::TaskStatus> {
        self.limited.take().map(|status| *status)
    }

    /// Sends SIGTERM, unless already `asked`, and schedules SIGKILL for `force_at`.
    pub(super) fn kill(&mut self, asked: bool, force_at: Option<Instant>) {
        let own = self.container.clone();
        if !asked {
            let own = own.clone();
            self.asking = async move { own.signal(Signal::SIGTERM).await }.boxed();
        }
        let force = async move {
            match force_at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => future::pending().await,
            }
            own.kill().await;
        };
        self.forcing = force.boxed();
    }

    /// Removes the container from the agent. Call this only after all checks have stopped: a check nested in a
    /// container that the agent does not know would run in the executor's container.
    pub(super) async fn forget(self) {
        self.container.remove().await;
    }
}
