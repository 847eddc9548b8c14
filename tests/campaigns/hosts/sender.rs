//! An HTTP sender that numbers its requests, and repeats each until a receiver acknowledges it.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Context;
use tepui_std_ext::sync::lock;

use crate::harness::WAIT_TIMEOUT;

/// Time without an acknowledgement after which a request also goes to the next receiver.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Sender {
    http: reqwest::Client,
    pub(super) receivers: Vec<SocketAddr>,
    ledger: Mutex<SenderLedger>,
}

#[derive(Default)]
pub(super) struct SenderLedger {
    /// Every record, including those of a request in progress.
    pub(super) records: Vec<String>,
    requests: u64,
    /// The receiver that gets a request first.
    pub(super) receiver: usize,
    pub(super) longest_wait: Duration,
}

impl Sender {
    pub(super) fn new(receivers: Vec<SocketAddr>) -> anyhow::Result<Self> {
        tepui_sdk::transport::install_crypto();
        let http =
            reqwest::Client::builder().no_proxy().connect_timeout(CONNECT_TIMEOUT).timeout(ATTEMPT_TIMEOUT);
        Ok(Self { http: http.build()?, receivers, ledger: Mutex::default() })
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, SenderLedger> {
        lock(&self.ledger)
    }

    /// Sends the next request. Calls must not overlap.
    pub(super) async fn send(&self, records: Vec<String>) -> anyhow::Result<()> {
        let body = records.join("\n");
        let number = {
            let mut ledger = self.ledger();
            ledger.records.extend(records);
            ledger.requests += 1;
            ledger.requests
        };

        let started_at = Instant::now();
        let first = self.ledger().receiver;
        let mut attempts = Vec::new();
        for turn in 0..self.receivers.len() {
            let receiver = (first + turn) % self.receivers.len();
            attempts.push(Box::pin(self.send_to(receiver, HEDGE_DELAY * turn as u32, number, &body)));
        }
        let acknowledged = tokio::time::timeout(WAIT_TIMEOUT, futures::future::select_all(attempts)).await;
        let (result, turn, _others) = acknowledged.with_context(|| format!("send request {number}"))?;

        let mut ledger = self.ledger();
        ledger.longest_wait = ledger.longest_wait.max(started_at.elapsed());
        if turn > 0 {
            ledger.receiver = (first + turn) % self.receivers.len();
        }
        result
    }

    async fn send_to(&self, receiver: usize, delay: Duration, number: u64, body: &str) -> anyhow::Result<()> {
        tokio::time::sleep(delay).await;
        let url = format!("http://{}/records", self.receivers[receiver]);
        loop {
            let request = self.http.post(&url).header("Tepui-Sender", "test").header("Tepui-Number", number);
            match request.body(body.to_owned()).send().await {
                Ok(response) if response.status().is_success() => return Ok(()),
                Ok(response) if response.status().is_client_error() => {
                    let reason = response.text().await?;
                    anyhow::bail!("{url} rejected request {number}: {reason}");
                }
                _unknown_outcome => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}
