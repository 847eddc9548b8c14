//! A container of its agent's, as an executor asks for it: that of a task with a root or limits of its own, which only the agent can make. Owns
//! the calls, which wait for an agent that starts anew, and what their answers mean for the task.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{self, BoxFuture, FutureExt};
use nix::sys::signal::Signal;
use tepui_agent_core::{Exit, Seen};
use tepui_proto::{MediaType, v1, wire};
use tokio::time::Instant;
use v1::agent::{Call, Response, call};

const MEDIA: MediaType = MediaType::Protobuf;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Before an agent that is not there is asked again, or a container that does not end is killed again.
const AGAIN: Duration = Duration::from_millis(200);
/// How long a container may take to end after its processes.
const PARTING: Duration = Duration::from_secs(1);
/// What an agent answers that has too much to do, or is going or coming.
const LATER: [u16; 2] = [429, 503];

/// The name of a container, and the way to its agent.
#[derive(Clone, Debug)]
pub(super) struct Container {
    client: reqwest::Client,
    url: String,
    id: v1::ContainerId,
}

/// How a container ended.
struct End {
    exit: Exit,
    /// In the words of the agent, if it used too much.
    limited: Option<Box<v1::TaskStatus>>,
}

/// Why a call had no effect.
enum Failure {
    /// The agent is not there, or not yet.
    Away,
    Refused(String),
}

impl Container {
    /// # Errors
    /// This process can talk to nobody.
    pub(super) fn new(agent: &str, id: v1::ContainerId) -> Result<Self, String> {
        // Fails only if there is one already.
        drop(rustls::crypto::ring::default_provider().install_default());
        let client =
            reqwest::Client::builder().tls_certs_only([]).no_proxy().connect_timeout(CONNECT_TIMEOUT).build();
        let client = client.map_err(|error| format!("set up the HTTP client: {error}"))?;
        Ok(Self { client, url: format!("http://{agent}/api/v1"), id })
    }

    /// Returns once the command of a task runs. However often it is asked for, it runs once.
    ///
    /// # Errors
    /// The agent's reason why it does not.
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
            // They count if it does not share those of its executor.
            resources: task.resources.clone(),
            limits: task.limits.clone(),
        };
        let r#type = Some(call::Type::LaunchContainer.into());
        let call = Call { r#type, launch_container: Some(launch), ..Default::default() };
        self.insist(&call).await.map(drop)
    }

    /// Returns how it ended, once it has.
    async fn wait(&self) -> End {
        let answer = self.insist(&self.waiting()).await;
        let unknown = |message| End { exit: Exit::Unknown { message }, limited: None };
        answer.and_then(|answer| end_of(&answer)).unwrap_or_else(unknown)
    }

    /// Lets the agent forget it; its sandbox stays where its executor has it.
    async fn remove(&self) {
        let remove = call::RemoveContainer { container_id: Some(self.id.clone()) };
        let r#type = Some(call::Type::RemoveContainer.into());
        // What is left goes with the executor.
        let _left = self.ask(&Call { r#type, remove_container: Some(remove), ..Default::default() }).await;
    }

    async fn signal(&self, signal: Signal) {
        let kill = call::KillContainer { container_id: Some(self.id.clone()), signal: Some(signal as i32) };
        let r#type = Some(call::Type::KillContainer.into());
        // One that cannot be found has ended, or has not begun: then whoever wants to be sure asks again.
        let _gone = self.insist(&Call { r#type, kill_container: Some(kill), ..Default::default() }).await;
    }

    /// Kills it again and again, also before it has begun: never ready.
    pub(super) async fn kill(&self) {
        loop {
            self.signal(Signal::SIGKILL).await;
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Runs a command in it, and returns how that ended. While the agent is away nothing can be said about the task.
    pub(super) async fn look(&self, command: &v1::CommandInfo, timeout_ms: Option<u64>) -> Seen {
        let timeout = timeout_ms.map_or(Duration::MAX, Duration::from_millis);
        loop {
            let seen = match tokio::time::timeout(timeout, self.run(command)).await {
                Ok(Ok(Exit::Status { status, .. } | Exit::Limited { status, .. })) => Seen::Exited(status),
                Ok(Ok(Exit::Unknown { message }) | Err(Failure::Refused(message))) => {
                    Seen::Nothing { message }
                }
                Ok(Err(Failure::Away)) => {
                    tokio::time::sleep(AGAIN).await;
                    continue;
                }
                Err(_) => Seen::Nothing { message: format!("no result within {timeout:?}") },
            };
            // With a container ends whatever looks at it, and that is heard first: it says nothing about the task.
            let has_result = matches!(&seen, Seen::Exited(status) if status & 0x7f == 0);
            if !has_result && tokio::time::timeout(PARTING, self.wait()).await.is_ok() {
                future::pending::<()>().await;
            }
            return seen;
        }
    }

    /// Dropped, it ends the command: that lives as long as somebody reads what it says.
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
        // An agent that goes ends it as well, and does not answer this any more.
        let inner = Self { id: inner, ..self.clone() };
        let answer = inner.ask(&inner.waiting()).await?;
        end_of(&answer).map(|end| end.exit).map_err(Failure::Refused)
    }

    fn waiting(&self) -> Call {
        let wait = call::WaitContainer { container_id: Some(self.id.clone()) };
        let r#type = Some(call::Type::WaitContainer.into());
        Call { r#type, wait_container: Some(wait), ..Default::default() }
    }

    /// Asks until there is an answer.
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
    let ended = answer.wait_container.ok_or("the agent answered something else")?;
    let exit = match ended.exit_status {
        Some(status) => Exit::Status { status, kill_asked: false },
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

/// A container that has begun.
pub(super) struct Begun {
    container: Container,
    end: BoxFuture<'static, End>,
    limited: Option<Box<v1::TaskStatus>>,
    /// Goes on whatever is decided later: the agent may be away.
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

    /// Returns how it ended. Whoever stops waiting may wait again.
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

    /// Returns the last status of its task, once, if it ended because it used too much.
    pub(super) fn excess(&mut self) -> Option<v1::TaskStatus> {
        self.limited.take().map(|status| *status)
    }

    /// Asks it to end, if it was not asked before, and makes it at that time.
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

    /// Lets the agent forget it. To be called once nobody looks at it any more: in a container that the agent does not know, a look would be one
    /// at the executor.
    pub(super) async fn forget(self) {
        self.container.remove().await;
    }
}
