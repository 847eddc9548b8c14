//! Request server: executes the dashboard's actions that need the job's files or its parser. The masters authorize and
//! relay them. A read-only request is a [`TailQuery`].
//!
//! An action gets a thread, because copying a savepoint blocks. It returns a `Result<String, String>` as JSON.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use tepui_sdk::environment::DriverEnvironment;
use tepui_sdk::operator::Client;
use tepui_sdk::relay::RequestReceiver;
use tepui_sdk::state::RegisterClient;
use tepui_sdk::tepui::operator::RelayedMessage;
use tokio::sync::oneshot;
use tracing::{debug, warn};

use super::tail::{TailBuffer, decode_saved};
use crate::runtime::{environment, savepoint};
use crate::storage::backends::cluster::ClusterAccess;
use crate::storage::register::{REGISTER_KEY, StoreError, WAITING_KEY};
use crate::storage::tail::{OutputTail, TAIL_KEY, TailQuery};

const RETRY_DELAY: Duration = Duration::from_secs(3);
/// How long a savepoint waits for its batch's output to be published.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_CACHED_RESPONSES: usize = 8;
/// Follows each read, so that any number of viewers takes little of the driver's CPU share.
const READ_PAUSE: Duration = Duration::from_millis(20);

#[derive(Deserialize)]
struct Request {
    /// Idempotency key.
    key: String,
    command: Command,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Command {
    Savepoint {
        path: PathBuf,
    },
    /// Returns the encoded `job` with another number of executors. The masters then update the driver.
    Scale {
        job: String,
        count: u32,
    },
}

/// Serves requests while polled.
pub(super) async fn serve_requests(driver: &DriverEnvironment, tail: &TailBuffer) -> Infallible {
    let Err(error) = Box::pin(serve(driver, tail)).await;
    warn!(%error, "this job cannot serve its tail, or actions of the dashboard");
    std::future::pending().await
}

async fn serve(driver: &DriverEnvironment, tail: &TailBuffer) -> anyhow::Result<Infallible> {
    let registers = RegisterClient::from_environment(driver)?;
    let client = Client::new(driver.masters.clone())?.for_background_polls();
    let receiver = RequestReceiver::new(client, &driver.name, &driver.token);
    let mut cache = VecDeque::new();
    let mut saved = None;

    loop {
        let mut messages = match Box::pin(receiver.receive()).await {
            Ok(messages) => messages,
            Err(error) => {
                debug!(%error, "failed to poll for requests");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };

        // Actions go ahead of viewers.
        messages.sort_by_key(RelayedMessage::read_only);
        for message in messages {
            let is_read = message.read_only();
            let body = if is_read {
                serde_json::to_vec(&Box::pin(read_tail(&message, &registers, tail, &mut saved)).await)?
            } else {
                serde_json::to_vec(&Box::pin(execute_once(&message, &mut cache)).await)?
            };

            let response = RelayedMessage { body: Some(body.into()), ..message };
            if let Err(error) = Box::pin(receiver.respond(vec![response])).await {
                debug!(%error, "failed to respond to a request");
            }
            if is_read {
                tokio::time::sleep(READ_PAUSE).await;
            }
        }
    }
}

/// `saved` caches the rows of earlier generations.
async fn read_tail(
    message: &RelayedMessage,
    registers: &RegisterClient,
    tail: &TailBuffer,
    saved: &mut Option<OutputTail>,
) -> Result<OutputTail, String> {
    let query: TailQuery = serde_json::from_slice(message.body())
        .map_err(|error| format!("a read-only request must ask for the stream's tail: {error}"))?;

    if saved.is_none() {
        let stored = registers.get(TAIL_KEY).await.map_err(|error| error.to_string())?;
        *saved = Some(decode_saved(&stored.value));
    }
    Ok(tail.append_to(saved.clone().unwrap_or_default()).select(query))
}

async fn execute_once(
    message: &RelayedMessage,
    cache: &mut VecDeque<(String, Result<String, String>)>,
) -> Result<String, String> {
    let Request { key, command } =
        serde_json::from_slice(message.body()).map_err(|error| error.to_string())?;
    if let Some((_, result)) = cache.iter().find(|(known, _)| *known == key) {
        return result.clone();
    }

    let result = execute_on_thread(command).await.map_err(|error| format!("{error:#}"));
    if let Err(error) = &result {
        warn!(error, "a request failed");
    }

    cache.push_front((key, result.clone()));
    cache.truncate(MAX_CACHED_RESPONSES);
    result
}

async fn execute_on_thread(command: Command) -> anyhow::Result<String> {
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(Box::pin(execute(command)))
    };

    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("request".to_owned()).spawn(move || drop(sender.send(run())))?;
    result.await?
}

async fn execute(command: Command) -> anyhow::Result<String> {
    match command {
        Command::Savepoint { path } => {
            anyhow::ensure!(path.is_absolute(), "the savepoint's path must be absolute");
            let job = environment::decode(&std::env::var(environment::JOB)?)?;
            let driver = DriverEnvironment::from_env()?;
            let registers = RegisterClient::from_environment(&driver)?;
            if let Some(cluster) = job.checkpoint.cluster() {
                // Copying blocks this thread, and with it the connections of its other clients.
                let client = Client::new(driver.masters.clone())?;
                cluster.connect(client, &job.name, ClusterAccess::Driver(driver));
            }

            let read = async || Box::pin(read_register(&registers)).await;
            let taken = Box::pin(savepoint::take(&job, &path, PUBLISH_TIMEOUT, read)).await?;
            Ok(format!("saved {} after batch {} to {}", job.name, taken.committed.batch, path.display()))
        }
        Command::Scale { job, count } => {
            anyhow::ensure!(!environment::driver_options().publish_only, "the job is being stopped");

            Ok(environment::encode(&environment::decode(&job)?.with_executor_count(count)?))
        }
    }
}

async fn read_register(registers: &RegisterClient) -> Result<Vec<u8>, StoreError> {
    let stall = registers.get(WAITING_KEY).await.map_err(|error| StoreError(error.to_string()))?;
    let stored = registers.get(REGISTER_KEY).await.map_err(|error| StoreError(error.to_string()))?;
    Ok(savepoint::apply_stall_report(&stored.value, &stall.value))
}
