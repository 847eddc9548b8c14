//! Runs the command, HTTP and TCP probes of task checks and health checks. The core interprets the results.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::os::unix::process::ExitStatusExt;
use tepui_agent_core::{CheckKind, CheckResult};
use tepui_proto::v1;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::process::Command;

use super::launcher::command_line;
use super::watched::Watched;
use crate::Error;
use crate::supervise::enter::Entering;

/// State shared by all probes.
pub(crate) struct Looks {
    client: reqwest::Client,
}

/// Process group of a check command; killed on drop.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            let _gone = killpg(pid, Signal::SIGKILL);
        }
    }
}

impl Looks {
    pub(crate) fn new() -> Result<Self, Error> {
        // Fails only if a provider is already installed.
        drop(rustls::crypto::ring::default_provider().install_default());
        // As in Mesos, any certificate is accepted from a local service. Connections are not pooled, because an open
        // one would hide that the service has stopped listening.
        let client =
            reqwest::Client::builder().danger_accept_invalid_certs(true).no_proxy().pool_max_idle_per_host(0);
        Ok(Self { client: client.build()? })
    }

    /// Runs one probe within its timeout. `enter` builds the helper command that joins the container.
    pub(crate) async fn look(
        &self,
        how: &CheckKind,
        timeout_ms: Option<u64>,
        folder: &Path,
        enter: impl Fn() -> Command,
    ) -> CheckResult {
        let look = async {
            match how {
                CheckKind::Command(command) => run(command, folder, enter()).await,
                CheckKind::Http { scheme, port, path, ipv6 } => self.ask(scheme, *port, path, *ipv6).await,
                CheckKind::Tcp { port, ipv6 } => {
                    let port = u16::try_from(*port).unwrap_or_default();
                    Ok(CheckResult::Connected(TcpStream::connect((host(*ipv6), port)).await.is_ok()))
                }
            }
        };
        let seen = match timeout_ms {
            None => look.await,
            Some(timeout_ms) => match tokio::time::timeout(Duration::from_millis(timeout_ms), look).await {
                Ok(seen) => seen,
                Err(_) => Err(format!("no result within {timeout_ms} ms")),
            },
        };
        seen.unwrap_or_else(|message| CheckResult::Failed { message })
    }

    async fn ask(&self, scheme: &str, port: u32, path: &str, ipv6: bool) -> Result<CheckResult, String> {
        let host = if ipv6 { "[::1]" } else { "127.0.0.1" };
        let slash = if path.starts_with('/') { "" } else { "/" };
        let answer = self.client.get(format!("{scheme}://{host}:{port}{slash}{path}")).send().await;
        answer
            .map(|answer| CheckResult::HttpStatus(answer.status().as_u16()))
            .map_err(|error| error.to_string())
    }
}

fn host(ipv6: bool) -> &'static str {
    if ipv6 { "::1" } else { "127.0.0.1" }
}

/// Runs a command in a container through the helper `enter`. Dropping the future kills the command's process group.
pub(super) async fn run(
    command: &v1::CommandInfo,
    folder: &Path,
    mut enter: Command,
) -> Result<CheckResult, String> {
    let (program, name, arguments) = command_line(command);
    let variables = command.environment.iter().flat_map(|environment| &environment.variables);
    let environment =
        variables.map(|variable| (variable.name().to_owned(), variable.value().to_owned())).collect();
    let entering = serde_json::to_vec(&Entering { program, name, arguments, environment });
    let entering = entering.map_err(|error| error.to_string())?;
    enter.arg("enter").arg(folder).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = enter.process_group(0).kill_on_drop(true).spawn().map_err(|error| error.to_string())?;
    let mut group = Group(child.id().map(|pid| Pid::from_raw(pid.cast_signed())));
    if let Some(mut input) = child.stdin.take() {
        input.write_all(&entering).await.map_err(|error| error.to_string())?;
    }
    // Kill its background processes too. Do so before reaping it: until then its PID, and so its process group ID,
    // cannot be reused.
    if let Some(pid) = group.0
        && let Ok(watched) = Watched::new(pid.as_raw())
    {
        watched.ended().await;
        let _gone = killpg(pid, Signal::SIGKILL);
    }
    let status = child.wait().await.map_err(|error| error.to_string())?;
    group.0 = None;
    Ok(CheckResult::Exited(status.into_raw()))
}
