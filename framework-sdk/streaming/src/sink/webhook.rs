//! The webhook sink: each part of a committed batch is one request. At least once: whoever answers has the part, but an
//! answer may be lost, and then the same part comes again under the same `Idempotency-Key`.
//!
//! A staged file is emptied once its part was taken, so a driver that takes over sends only what is left. One that is not
//! there at all is lost, unless the job has finished: then all were sent and swept.

use std::time::Duration;

use reqwest::StatusCode;
use tepui_sdk::transport::install_crypto;

use super::Trouble;
use crate::files::fetch_verified;
use crate::job::Webhook;
use crate::place::Place;
use crate::register::Register;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// And a second more for every 100 kB, so that a slow line can take a big part at all.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const SLOWEST_BYTES_PER_SECOND: u64 = 100_000;

/// The way to one address.
pub(crate) struct WebhookPublisher {
    url: reqwest::Url,
    staging: Place,
    client: Option<reqwest::Client>,
}

impl WebhookPublisher {
    pub(crate) fn new(target: &Webhook, staging: Place) -> Self {
        Self { url: target.url.clone(), staging, client: None }
    }

    /// Sends part `part` of the last committed batch, unless it was taken before.
    pub(crate) async fn send(&mut self, register: &Register, part: usize) -> Result<(), Trouble> {
        let file = &register.committed.outputs[part];
        let key = format!("{}/{}/{}/{part}", register.job, register.run(), register.committed.batch);
        let name = file.staged.clone();
        match self.staging.apart(move |staging| staging.length(&name)).await {
            Ok(0) => return Ok(()),
            Err(fault) if register.finished && fault.is_absent() => return Ok(()),
            // Whatever else is wrong with it is found out by reading it.
            _ => {}
        }
        let content = fetch_verified(&self.staging, file.reference()).await?;
        let url = self.url.clone();
        let request = self
            .client()?
            .post(url)
            .timeout(ANSWER_TIMEOUT + Duration::from_secs(file.bytes / SLOWEST_BYTES_PER_SECOND))
            .header("Content-Type", "application/x-ndjson")
            .header("Idempotency-Key", &key)
            .body(content);
        let answer = request.send().await.map_err(|error| Trouble::Passing(chain(&error.without_url())))?;
        let status = answer.status();
        match status {
            _ if status.is_success() => {}
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => return Err(passing(status)),
            _ if status.is_server_error() => return Err(passing(status)),
            _ => return Err(Trouble::refused("sink.url", format!("{key} is answered with {status}"))),
        }
        // A file that stays as it is will be sent once more by a driver that takes over, no worse.
        let name = file.staged.clone();
        drop(self.staging.apart(move |staging| staging.empty(&name)).await);
        Ok(())
    }

    fn client(&mut self) -> Result<&reqwest::Client, Trouble> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                install_crypto();
                // Where a redirection leads, nobody has agreed to; it is refused with its status.
                let builder = || {
                    reqwest::Client::builder()
                        .redirect(reqwest::redirect::Policy::none())
                        .retry(reqwest::retry::never())
                        .connect_timeout(CONNECT_TIMEOUT)
                };
                // A host without certificates trusts nobody, and can still speak plain HTTP.
                let client = builder().build().or_else(|_| builder().tls_certs_only([]).build());
                client.map_err(|error| Trouble::refused("sink.url", chain(&error)))?
            }
        };
        Ok(self.client.insert(client))
    }
}

fn passing(status: StatusCode) -> Trouble {
    Trouble::Passing(format!("the address answers with {status}"))
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text.push_str(&format!(": {inner}"));
        cause = inner.source();
    }
    text
}
