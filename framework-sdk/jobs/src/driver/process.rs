//! Startup of the job driver: loads the registers, subscribes and keeps the lease.
//!
//! It outlasts an outage of the masters, because the fence on its registers keeps it safe without a lease. On any other
//! failure it exits, and the next generation recovers from the registers.

use std::time::Duration;

use anyhow::Context;
use tepui_jobs_core::{Config, JobScheduler, framework_info};
use tepui_proto::fencing;
use tepui_sdk::environment::DriverEnvironment;
use tepui_sdk::lease::{Lease, LeaseLost};
use tepui_sdk::operator::Client;
use tepui_sdk::relay::RequestReceiver;
use tepui_sdk::scheduler::Driver;
use tepui_sdk::state_store::RegisterClient;
use tepui_sdk::tepui::operator::{Call, DriverSpec, call};
use tepui_sdk::v1;
use tepui_std_ext::clock::unix_time_ms;
use tokio::sync::watch;

use super::clock::StepDetector;
use super::event_loop::EventLoop;
use super::failure_reports::ReportReader;
use super::queued::apply_queued;

/// How long a read or write of the registers is retried.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs the job driver that the environment names.
///
/// # Errors
/// If the driver is replaced, or the masters reject its subscription or a write.
pub async fn run() -> anyhow::Result<()> {
    let environment = DriverEnvironment::from_env()?;
    let client = Client::new(environment.masters.clone())?;
    // It has its own connections, so that it can report a write that is stuck.
    let lease = Lease::from_environment(&environment)?.fenced(watch::Sender::new(None));

    let replaced = async {
        loop {
            match lease.clone().keep().await {
                lost @ LeaseLost::Replaced { .. } => return lost,
                lost => tracing::warn!(%lost, "waiting for the masters"),
            }
        }
    };

    tokio::select! {
        lost = Box::pin(replaced) => Err(lost.into()),
        result = Box::pin(serve(&environment, &client)) => result,
    }
}

async fn serve(environment: &DriverEnvironment, client: &Client) -> anyhow::Result<()> {
    let DriverEnvironment { name, generation, token, .. } = environment;
    let registers =
        RegisterClient::new(client.clone(), name, *generation, token).retry_timeout(REGISTER_TIMEOUT);
    let spec = read_spec(environment, client).await.context("read the driver's spec")?;

    let config = Config { role: spec.role().to_owned(), principal: spec.principal };
    let mut framework = v1::FrameworkInfo {
        id: Some(environment.framework_id()),
        name: Some(name.clone()),
        user: Some(spec.command.and_then(|command| command.user).unwrap_or_default()),
        ..framework_info(&config)
    };
    // The masters reject the writes and calls of a stale generation, so a successor need not wait for its lease.
    framework.labels.get_or_insert_default().labels.push(fencing::label());
    framework.labels.get_or_insert_default().labels.push(tepui_proto::upgrade::label());

    let (entries, sequence) = Box::pin(apply_queued(&registers, &config)).await?;
    tracing::info!(registers = entries.len(), generation, "recovering the jobs");
    let records = entries.into_iter().map(|entry| (entry.key, entry.value.unwrap_or_default())).collect();
    let steps = StepDetector::start();
    let scheduler = JobScheduler::recover(config, records, unix_time_ms()).context("recover the jobs")?;

    let (driver, handle, events) = Driver::builder(framework)
        .masters(environment.masters.clone())
        .transport(client.caller().transport().clone())
        .driver_token(token)
        .manual_acknowledgements()
        .build()?;
    let receiver = RequestReceiver::new(client.clone(), name, token);
    let reports = ReportReader {
        masters: client.caller().clone(),
        framework_id: environment.framework_id().value().to_owned(),
        token: token.clone(),
    };
    let event_loop = Box::pin(
        EventLoop::new(scheduler, steps).run(events, &handle, &registers, &receiver, &reports, sequence),
    );

    tokio::select! {
        result = Box::pin(driver.run()) => result.context("stay subscribed"),
        result = event_loop => result,
    }
}

async fn read_spec(environment: &DriverEnvironment, client: &Client) -> anyhow::Result<DriverSpec> {
    let get_drivers = Some(call::GetDrivers { name: Some(environment.name.clone()) });
    let call = Call { r#type: Some(call::Type::GetDrivers as i32), get_drivers, ..Call::default() };
    let response = client.tepui_with(&call, Some(&environment.token), client.deadline()).await?;
    response
        .get_drivers
        .and_then(|mut found| found.drivers.pop()?.spec)
        .context("the master does not know this driver")
}
