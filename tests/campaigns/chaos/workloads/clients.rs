//! Register clients that generate the histories for the linearizability check.
//!
//! The clients concurrently read and write a few registers and never retry an operation, whatever its outcome. They
//! write with the token of the driver's latest launch.

use std::io::Write as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::RngExt;
use serde::Serialize;
use tepui_proto::MediaType;
use tepui_proto::tepui::operator::{Call, Response, call, response::state_cas};
use tepui_proto::wire;
use tepui_std_ext::sync::lock;
use tokio::task::JoinSet;

use super::drivers::Launch;
use super::writer::DRIVER_NAME;
use crate::chaos::checks::history::{Action, Histories, OpResult, Outcome};

/// Number of registers, and of clients per register.
const REGISTERS: usize = 3;
const CLIENTS_PER_REGISTER: usize = 3;
/// Pause between two operations of a client.
const OPERATION_INTERVAL: Duration = Duration::from_millis(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct SharedState {
    histories: Mutex<Histories>,
    launch: Mutex<Option<Launch>>,
    file: Option<Mutex<std::io::BufWriter<std::fs::File>>>,
    started_at: Instant,
}

/// One line of the operation log that `--record` writes.
#[derive(Serialize)]
struct LogLine<'a> {
    client: usize,
    register: &'a str,
    wanted: String,
    outcome: String,
    invoked_ms: u128,
    returned_ms: u128,
}

impl SharedState {
    /// Locks and returns the histories recorded so far.
    pub(crate) fn histories(&self) -> MutexGuard<'_, Histories> {
        lock(&self.histories)
    }

    /// Makes the clients write with this launch's token and generation from now on.
    pub(crate) fn set_launch(&self, launch: &Launch) {
        *lock(&self.launch) = Some(launch.clone());
    }

    fn launch(&self) -> Option<Launch> {
        lock(&self.launch).clone()
    }

    fn write(&self, line: &LogLine<'_>) {
        if let Some(file) = &self.file {
            let mut file = lock(file);
            // Errors are ignored: the file is only for debugging, and the checker uses the in-memory history.
            let _full = serde_json::to_string(line).map(|line| writeln!(file, "{line}"));
        }
    }
}

/// The client tasks, which run until this is dropped.
pub(crate) struct Clients {
    pub(crate) shared: Arc<SharedState>,
    _work: JoinSet<()>,
}

impl Clients {
    /// Starts the clients.
    pub(crate) fn start(masters: &[String], record: Option<&Path>) -> anyhow::Result<Self> {
        let file = record.map(std::fs::File::create).transpose()?;
        let shared = Arc::new(SharedState {
            histories: Mutex::default(),
            launch: Mutex::default(),
            file: file.map(|file| Mutex::new(std::io::BufWriter::new(file))),
            started_at: Instant::now(),
        });
        let mut work = JoinSet::new();
        for number in 0..REGISTERS * CLIENTS_PER_REGISTER {
            let http = reqwest::Client::builder()
                .no_proxy()
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(Duration::from_millis(300))
                .timeout(REQUEST_TIMEOUT)
                .build()?;
            let client = Client {
                shared: shared.clone(),
                http,
                masters: masters.to_vec(),
                master: number % masters.len(),
                number,
                key: format!("register-{}", number % REGISTERS),
                version: 0,
            };
            work.spawn(client.run());
        }
        Ok(Clients { shared, _work: work })
    }
}

struct Client {
    shared: Arc<SharedState>,
    http: reqwest::Client,
    masters: Vec<String>,
    master: usize,
    number: usize,
    key: String,
    /// The latest version that this client has seen.
    version: u64,
}

impl Client {
    async fn run(mut self) {
        let mut values = 0;
        loop {
            tokio::time::sleep(OPERATION_INTERVAL).await;
            let Some(launch) = self.shared.launch() else { continue };
            values += 1;
            // Every write has a unique value.
            let value = values * 1_000 + self.number as u64 + 1;
            let reads = rand::rng().random_range(0..3) == 0;
            let action = if reads { Action::Read } else { Action::Cas { expected: self.version, value } };
            // A read may go to any master if it asks for `consistent=true`.
            let any_master = reads && rand::rng().random_range(0..2) == 0;
            let master =
                if any_master { rand::rng().random_range(0..self.masters.len()) } else { self.master };
            let invoked = self.shared.started_at.elapsed();
            let id = self.shared.histories().invoke(&self.key, action);
            let (outcome, index) = self.perform(action, &launch, master, any_master).await;
            let mut histories = self.shared.histories();
            histories.complete(&self.key, id, outcome);
            if let (Some(index), Outcome::Ok(OpResult::Found { version, .. })) = (index, outcome) {
                histories.record_read_index(&self.key, index, version);
            }
            drop(histories);
            self.shared.write(&LogLine {
                client: self.number,
                register: &self.key,
                wanted: format!("{action:?}"),
                outcome: format!("{outcome:?}"),
                invoked_ms: invoked.as_millis(),
                returned_ms: self.shared.started_at.elapsed().as_millis(),
            });
            match outcome {
                Outcome::Ok(
                    OpResult::Found { version, .. }
                    | OpResult::Written { version }
                    | OpResult::Conflict { version },
                ) => self.version = version,
                Outcome::Failed | Outcome::Unknown if any_master => {}
                Outcome::Failed | Outcome::Unknown => self.master = (self.master + 1) % self.masters.len(),
            }
        }
    }

    /// Performs one operation without retrying. For a read, also returns the log index that it reflects.
    async fn perform(
        &self,
        action: Action,
        launch: &Launch,
        master: usize,
        any_master: bool,
    ) -> (Outcome, Option<u64>) {
        let scope = Some(DRIVER_NAME.to_owned());
        let key = Some(self.key.clone());
        let call = match action {
            Action::Read => Call {
                r#type: Some(call::Type::StateGet as i32),
                state_get: Some(call::StateGet { scope, key }),
                ..Call::default()
            },
            Action::Cas { expected, value } => Call {
                r#type: Some(call::Type::StateCas as i32),
                state_cas: Some(call::StateCas {
                    scope,
                    key,
                    expected_version: Some(expected),
                    generation: Some(launch.generation),
                    value: Some(Bytes::from(value.to_string())),
                }),
                ..Call::default()
            },
        };
        let request = self
            .http
            .post(format!(
                "http://{}/tepui/v1/operator{}",
                self.masters[master],
                if any_master { "?consistent=true" } else { "" }
            ))
            .header("content-type", MediaType::Protobuf.as_str())
            .header("accept", MediaType::Protobuf.as_str())
            .header("tepui-driver-token", &launch.token)
            .body(wire::encode(MediaType::Protobuf, &call));
        let response = match request.send().await {
            Ok(response) => response,
            // The request was never sent.
            Err(error) if error.is_connect() => return (Outcome::Failed, None),
            Err(_unknown) => return (Outcome::Unknown, None),
        };
        match response.status().as_u16() {
            200 => {}
            // A master that redirects has not applied the request.
            307 => return (Outcome::Failed, None),
            _unclear => return (Outcome::Unknown, None),
        }
        let index = response.headers().get("tepui-applied-index");
        let index = index.and_then(|value| value.to_str().ok()?.parse().ok());
        let Ok(bytes) = response.bytes().await else { return (Outcome::Unknown, None) };
        match wire::decode::<Response>(MediaType::Protobuf, &bytes) {
            Ok(response) => (outcome(action, response), index),
            Err(_corrupt) => (Outcome::Unknown, None),
        }
    }
}

fn outcome(action: Action, response: Response) -> Outcome {
    match (action, response.state_get, response.state_cas) {
        (Action::Read, Some(entry), _) => {
            let text = std::str::from_utf8(entry.value()).unwrap_or_default();
            // No client writes a non-numeric value or `u64::MAX`, so the checker will flag it.
            let value = if entry.version() == 0 { 0 } else { text.parse().unwrap_or(u64::MAX) };
            Outcome::Ok(OpResult::Found { version: entry.version(), value })
        }
        (Action::Cas { .. }, _, Some(cas)) => match cas.result() {
            state_cas::Result::Ok => Outcome::Ok(OpResult::Written { version: cas.version() }),
            state_cas::Result::Conflict => Outcome::Ok(OpResult::Conflict { version: cas.version() }),
            state_cas::Result::Fenced => Outcome::Failed,
            state_cas::Result::Unknown => Outcome::Unknown,
        },
        _nothing => Outcome::Unknown,
    }
}
