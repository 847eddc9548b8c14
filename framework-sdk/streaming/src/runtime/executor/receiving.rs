//! Starts an executor's receiver, once it is known that the executor can work on this agent. An extra executor has
//! none, and only follows the roster to find the WALs that its slots read.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tepui_sdk::environment::REGISTER_TOKEN;
use tepui_sdk::operator::Client;
use tepui_sdk::state_store::RegisterReader;

use super::{DriverLocation, DriverLocator};
use crate::language::job::{Job, Receiver};
use crate::runtime::environment;
use crate::runtime::receiver::{RECEIVERS_KEY, ReceiverExit, ReceiverHost, follow_roster, run_receiver};
use crate::runtime::wire::ExecutorKind;
use crate::storage::register::{REGISTER_KEY, StoreError, StoredJob};
use crate::storage::wal::client::WalClient;
use crate::storage::{Disk, shared_dirs};

const RETRY_DELAY: Duration = Duration::from_millis(200);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between reads of the roster while the masters reject the wait for a change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the receiver while polled. Returns the reason why the executor must exit.
pub(super) async fn run(
    job: &Job,
    receiver: &Receiver,
    task: &str,
    client: Client,
    locator: &impl DriverLocator,
) -> ReceiverExit {
    // An executor without the driver's directories exits soon, and then no process would serve its WALs.
    while !shares_directories(job, locator).await {
        tokio::time::sleep(RETRY_DELAY).await;
    }

    let watcher = create_reader(client.clone().for_background_polls(), job);
    let reader = create_reader(client, job);
    let version = AtomicU64::new(0);
    let read_roster = || async {
        let found =
            Box::pin(reader.lookup(RECEIVERS_KEY)).await.map_err(|error| StoreError(error.to_string()))?;
        version.store(found.version, Ordering::Relaxed);
        Ok(found.value.unwrap_or_default().to_vec())
    };
    let wait_for_roster = || async {
        if Box::pin(watcher.wait(RECEIVERS_KEY, version.load(Ordering::Relaxed), WATCH_TIMEOUT))
            .await
            .is_err()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    if ExecutorKind::of(task) == ExecutorKind::Extra {
        match follow_roster(&WalClient::of(job), read_roster, wait_for_roster).await {}
    }

    // A receiver checks records as the slots will, and so under the same rules.
    let job = &loop {
        let found = Box::pin(reader.lookup(REGISTER_KEY)).await.ok();
        match found.and_then(|found| StoredJob::parse(&found.value?)) {
            Some(stored) => break stored.resume(job).job,
            None => tokio::time::sleep(RETRY_DELAY).await,
        }
    };

    let host = ReceiverHost {
        agent: std::env::var("MESOS_SLAVE_ID").unwrap_or_default(),
        agent_address: std::env::var("MESOS_AGENT_ENDPOINT").ok().and_then(|text| text.parse().ok()),
        task: task.to_owned(),
        own_ip: environment::own_address().await,
        uses_tls: environment::executor_uses_tls(),
        disk: Disk::DURABLE,
        zone: std::env::var(environment::ZONE).ok(),
        provided_dir: std::env::var_os(environment::WAL_DIR).map(Into::into),
    };
    run_receiver(job, receiver, host, read_roster, wait_for_roster).await
}

fn create_reader(client: Client, job: &Job) -> RegisterReader {
    let reader = RegisterReader::new(client, &job.name).retry_timeout(LOOKUP_TIMEOUT);
    match std::env::var(REGISTER_TOKEN) {
        Ok(token) => reader.token(&token),
        Err(_) => reader,
    }
}

async fn shares_directories(job: &Job, locator: &impl DriverLocator) -> bool {
    // A driver without a sentinel file is stopping the job.
    let Ok(DriverLocation::Driver { mark: Some(mark), .. }) = locator.locate().await else { return false };
    shared_dirs::find_unshared_dir(job, Some(&mark)).await.is_none()
}
