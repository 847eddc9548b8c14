//! The webhook sink: each part of a committed batch is one POST request.
//!
//! It is at-least-once: if a response is lost, the same part is sent again with the same `Idempotency-Key`.
//!
//! A staged file is truncated once its part is accepted, so a new driver sends only the remaining parts. A missing
//! staged file means lost output, unless the job has finished: then all parts were sent and swept. Parts that are
//! embedded in the register are sent again until it records that their batch is published, as a driver does on
//! SIGTERM.

use std::time::Duration;

use async_trait::async_trait;
use reqwest::StatusCode;
use tepui_tls::http::{
    LOST_CONNECTION_TIMEOUT, ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder, detect_lost_connections,
};
use tepui_tls::{Alpn, TrustRoots};

use super::files::FileSink;
use super::{Publication, PublishError, PublishRetry, Publisher, SinkConnector, SinkError};
use crate::connectors::ServiceProbe;
use crate::language::job::{Job, Webhook, load_password, sink_password_key};
use crate::storage::register::Register;
use crate::storage::{Disk, StorageLocation, fetch_verified, names};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Request timeout. One second is added per 100 kB, so that a large part can pass over a slow link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_BYTES_PER_SECOND: u64 = 100_000;

/// Publishes committed batches to one URL.
struct WebhookPublisher {
    target: Webhook,
    staging: StorageLocation,
    client: Option<reqwest::Client>,
    /// Whether the last request took long. A server that is slow to read a large part looks like a lost connection, so
    /// the next request then gets more time.
    was_slow: bool,
}

impl SinkConnector for Webhook {
    fn open(&self, _: &Job, files: &FileSink, _: Disk) -> Box<dyn Publisher> {
        let staging = files.staging().clone();
        Box::new(WebhookPublisher { target: self.clone(), staging, client: None, was_slow: false })
    }

    fn probe(&self, _: &Job) -> Option<ServiceProbe> {
        Some(match self.url.host_str().zip(self.url.port_or_known_default()) {
            Some((host, port)) if !may_use_proxy(self) => {
                ServiceProbe::Connect(vec![format!("{host}:{port}")])
            }
            _ => ServiceProbe::Errors,
        })
    }
}

fn may_use_proxy(target: &Webhook) -> bool {
    let is_set =
        |name: &str| std::env::var_os(name).or_else(|| std::env::var_os(name.to_uppercase())).is_some();
    is_set(&format!("{}_proxy", target.url.scheme())) || is_set("all_proxy")
}

#[async_trait]
impl Publisher for WebhookPublisher {
    async fn publish(&mut self, batch: &Publication<'_>, retry: &mut PublishRetry) -> Result<(), SinkError> {
        for part in 0..batch.register.committed.outputs.len() {
            if part == 1 {
                batch.reach_midpoint().await?;
            }
            while let Err(error) = self.send(batch.register, part).await {
                retry.back_off(error).await?;
            }
        }
        Ok(())
    }
}

impl WebhookPublisher {
    /// Sends part `part` of the last committed batch, unless it has already been accepted.
    async fn send(&mut self, register: &Register, part: usize) -> Result<(), PublishError> {
        if register.published {
            return Ok(());
        }

        let file = &register.committed.outputs[part];
        let key = format_key(register, part, &file.staged);
        match self.staging.access_file(&file.staged, |staging, name| staging.length(name)).await {
            Ok(0) => return Ok(()),
            Err(error) if register.finished && error.is_absent() => return Ok(()),
            // The read below reports any other error.
            _ => {}
        }

        let content = fetch_verified(&self.staging, file.reference()).await?;
        let mut url = self.target.url.clone();
        if let Some(path) = &self.target.password_file {
            let password = load_password(path)
                .await
                .map_err(|error| PublishError::denied(sink_password_key(path), error.to_string()))?;
            // This fails only for a URL without a host. It escapes every special character except `%`.
            let _ = url.set_password(Some(&password.replace('%', "%25")));
        }

        let request = self
            .client()?
            .post(url)
            .timeout(REQUEST_TIMEOUT + Duration::from_secs(file.bytes / MIN_BYTES_PER_SECOND))
            .header("Content-Type", "application/x-ndjson")
            .header("Idempotency-Key", &key)
            .body(content);
        let started_at = tokio::time::Instant::now();
        let sent = request.send().await;
        let is_slow = started_at.elapsed() >= LOST_CONNECTION_TIMEOUT / 2;
        if is_slow != self.was_slow {
            self.was_slow = is_slow;
            self.client = None;
        }

        let response = sent.map_err(|error| {
            // An HTTP/2 connection to a server that hangs would stay in the client's pool.
            self.client = None;
            PublishError::Transient(error_chain(&error.without_url()))
        })?;

        let status = response.status();
        match status {
            _ if status.is_success() => {}
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => {
                return Err(transient_error(status));
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
                let message =
                    format!("the webhook rejected part {key} with {status}; check the user and password");
                return Err(PublishError::denied("sink.url", message));
            }
            _ if status.is_server_error() => return Err(transient_error(status)),
            _ => {
                return Err(PublishError::permanent(
                    "sink.url",
                    format!(
                        "the webhook rejected part {key} with {status}; check the URL and the server's log"
                    ),
                ));
            }
        }

        // If truncating fails, a new driver merely sends the part once more.
        drop(self.staging.access_file(&file.staged, |staging, name| staging.truncate(name)).await);
        Ok(())
    }

    fn client(&mut self) -> Result<&reqwest::Client, PublishError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let may_use_tls = self.target.url.scheme() != "http" || may_use_proxy(&self.target);
                let roots = if may_use_tls { TrustRoots::host() } else { TrustRoots::none() };
                let tls = TlsPolicy::External(roots, Alpn::Both);
                let mut builder =
                    client_builder(ProxyPolicy::Environment, tls, TimeoutPolicy::Connect(CONNECT_TIMEOUT));
                if !self.was_slow {
                    builder = detect_lost_connections(builder);
                }

                // Redirects lead to a URL that the job did not configure, so they are reported as errors.
                builder
                    .redirect(reqwest::redirect::Policy::none())
                    .retry(reqwest::retry::never())
                    .build()
                    .map_err(|error| PublishError::permanent("sink.url", error_chain(&error)))?
            }
        };
        Ok(self.client.insert(client))
    }
}

/// Returns the `Idempotency-Key` of a part. After a restore of the masters, batch numbers recur with other rows, which
/// the server would drop as duplicates. So the run gets a suffix, from the generation that staged the part.
fn format_key(register: &Register, part: usize, staged: &str) -> String {
    let generation = names::parse_name(staged).map_or(0, |(_batch, generation)| generation);
    let suffix = match generation / names::GENERATIONS_PER_RESTORE {
        0 => String::new(),
        restores => format!("-r{restores}"),
    };
    format!("{}/{}{suffix}/{}/{part}", register.job, register.run(), register.committed.batch)
}

fn transient_error(status: StatusCode) -> PublishError {
    PublishError::Transient(format!("the webhook returned {status}"))
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text.push_str(&format!(": {inner}"));
        cause = inner.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::Job;

    #[test]
    fn a_batch_that_runs_again_after_a_restore_has_another_key() {
        let job = "name = 'a'\nsource.kind = 'generator'\nsink.kind = 'stdout'\ncheckpoint.path = '/state'";
        let register = Register::initial(&Job::from_toml_str(job).unwrap());
        let key = |generation| format_key(&register, 0, &names::unique(0, generation, "part"));
        assert_eq!(key(1), key(2));
        assert_ne!(key(1), key(1_000_002));
    }
}
