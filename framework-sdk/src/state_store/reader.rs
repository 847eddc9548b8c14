//! Read-only client for a driver's registers. Every read reflects the writes that were acknowledged before it.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{DEFAULT_RETRY_TIMEOUT, RegisterError};
use crate::operator::tepui_client::{new_call, state_get};
use crate::operator::{Client, OperatorError};
use crate::tepui::operator::{Call, Response, call};

/// Longest wait of one request. A frozen leader sends nothing, so this bounds the time until the client leaves it.
const MAX_REQUEST_WAIT: Duration = Duration::from_secs(5);

/// State of a key, whether its register exists or not.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegisterEntry {
    /// The register's key.
    pub key: String,
    /// The version that the next write must expect. For an absent register it is 0, unless the driver's current
    /// generation has deleted registers.
    pub version: u64,
    /// Driver generation that wrote the value; 0 if the register is absent.
    pub generation: u64,
    /// The value; `None` if the register is absent.
    pub value: Option<Bytes>,
}

/// Read-only client for one driver's registers, for its tasks and for operators.
#[derive(Clone)]
pub struct RegisterReader {
    client: Client,
    scope: String,
    /// Name and value of the header that authenticates the reads.
    token: Option<(&'static str, String)>,
    retry_timeout: Duration,
}

impl RegisterReader {
    /// Creates a reader for the driver named `scope`.
    pub fn new(client: Client, scope: &str) -> Self {
        RegisterReader { client, scope: scope.to_owned(), token: None, retry_timeout: DEFAULT_RETRY_TIMEOUT }
    }

    /// Authenticates with the driver's [register token](crate::environment::REGISTER_TOKEN).
    pub fn token(self, token: &str) -> Self {
        self.with_header(crate::transport::REGISTER_TOKEN, token)
    }

    pub(super) fn with_header(mut self, name: &'static str, token: &str) -> Self {
        self.token = Some((name, token.to_owned()));
        self
    }

    /// Sets how long each call retries. The default is 30 seconds.
    pub fn retry_timeout(mut self, timeout: Duration) -> Self {
        self.retry_timeout = timeout;
        self
    }

    /// Reads a register.
    pub async fn lookup(&self, key: &str) -> Result<RegisterEntry, RegisterError> {
        parse_entry(key, self.send(&state_get(&self.scope, key), Duration::ZERO).await?)
    }

    /// Reads a register as soon as its version differs from `known_version`, or returns it unchanged after `timeout`.
    /// Intermediate versions may be skipped. The wait continues across leader changes, and retries may extend it.
    pub async fn wait(
        &self,
        key: &str,
        known_version: u64,
        timeout: Duration,
    ) -> Result<RegisterEntry, RegisterError> {
        let started = Instant::now();
        loop {
            let remaining = timeout.saturating_sub(started.elapsed());
            let wait = remaining.min(MAX_REQUEST_WAIT);
            let state_wait = Some(call::StateWait {
                scope: Some(self.scope.clone()),
                key: Some(key.to_owned()),
                known_version: Some(known_version),
                timeout_ms: u64::try_from(wait.as_micros().div_ceil(1_000)).ok(),
            });
            let call = Call { state_wait, ..new_call(call::Type::StateWait) };

            let entry = parse_entry(key, self.send(&call, wait).await?)?;
            if entry.version != known_version || wait == remaining {
                return Ok(entry);
            }
        }
    }

    /// Returns one snapshot of the registers whose keys start with `prefix`, sorted by key.
    /// Beyond 5 MiB, which only a driver with `max_registers` reaches, each further part is a later snapshot.
    pub async fn list(&self, prefix: &str) -> Result<Vec<RegisterEntry>, RegisterError> {
        let mut all: Vec<RegisterEntry> = Vec::new();
        loop {
            let state_list = Some(call::StateList {
                scope: Some(self.scope.clone()),
                prefix: Some(prefix.to_owned()),
                values: Some(true),
                after: all.last().map(|entry| entry.key.clone()),
            });
            let call = Call { state_list, ..new_call(call::Type::StateList) };
            let response = self.send(&call, Duration::ZERO).await?;
            let list = response.state_list.ok_or(OperatorError::Incomplete("state_list"))?;

            let entries = list.registers.into_iter().map(|register| RegisterEntry {
                version: register.version(),
                generation: register.generation(),
                key: register.key.unwrap_or_default(),
                value: register.value,
            });
            all.extend(entries);
            if list.more != Some(true) {
                return Ok(all);
            }
        }
    }

    async fn send(&self, call: &Call, wait: Duration) -> Result<Response, OperatorError> {
        let token = self.token.as_ref().map(|(name, token)| (*name, token.as_str()));
        self.client.tepui_waiting(call, token, wait, Instant::now() + wait + self.retry_timeout).await
    }
}

fn parse_entry(key: &str, response: Response) -> Result<RegisterEntry, RegisterError> {
    let found = response.state_get.ok_or(OperatorError::Incomplete("state_get"))?;
    Ok(RegisterEntry {
        key: key.to_owned(),
        version: found.version(),
        generation: found.generation(),
        value: found.value,
    })
}

impl fmt::Debug for RegisterReader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RegisterReader").field("scope", &self.scope).finish_non_exhaustive()
    }
}
