//! Entry point of the driver process. Runs the engine, the executor listener, the framework scheduler and the lease
//! concurrently until one of them ends.

use std::collections::BTreeSet;
use std::pin::{Pin, pin};
use std::time::Duration;

use anyhow::Context;
use futures::future::{BoxFuture, FutureExt, select_ok, try_join};
use tepui_sdk::environment::DriverEnvironment;
use tepui_sdk::lease::{Lease, LeaseLost, waits};
use tepui_sdk::operator::Client;
use tepui_sdk::transport::Transport;
use tepui_sdk::{MasterDetector, checkpoints, scheduler};
use tepui_std_ext::clock::unix_time_ms;
use tepui_std_ext::log_queue;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::certificates::report_certificates;
use super::engine::{Engine, EngineSetup};
use super::error::EngineError;
use super::framework::{self, FrameworkError, FrameworkScheduler};
use super::host_check;
use super::masters_register::MastersRegister;
use super::memory::{self, Masters, MemoryDecision};
use super::observer::{observe_peers, observe_services};
use super::pauses::EarlierRuns;
use super::pool::{self, Admission, ConnectedExecutors, Listener, PoolSlots};
use super::tail::TailBuffer;
use crate::language::job::{Job, SinkCapability};
use crate::runtime::environment::{self, DriverOptions};
use crate::runtime::fail_point::FailPoint;
use crate::runtime::program::Program;
use crate::runtime::receiver::run_registrar;
use crate::runtime::wake_filter::WakeFilter;
use crate::storage::Disk;
use crate::storage::backends::cluster::{
    ClusterAccess, ClusterStorage, OUTPUT_DIR, RetentionRule, STATE_DIR,
};
use crate::storage::conditions::Conditions;
use crate::storage::job_key::JobKey;
use crate::storage::register::RegisterStore;

/// The job has finished: the masters do not launch the driver again.
pub const EXIT_FINISHED: u8 = 0;
/// A failure that a relaunch may fix.
pub const EXIT_FAILED: u8 = 1;
/// The data or the job file is at fault, so a relaunch would fail in the same way.
pub const EXIT_DATA: u8 = 65;
/// Another generation has taken over. This process is stale and has changed nothing since.
pub const EXIT_REPLACED: u8 = 75;
/// As a shell reports SIGTERM. Whether the driver is launched again is up to the masters.
const EXIT_TERMINATED: u8 = 143;

/// By default, an agent sends SIGKILL three seconds after SIGTERM.
const TERMINATION_GRACE: Duration = Duration::from_secs(2);
/// The masters report a driver as stalled if it needs longer to recover and to scan its source.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const SAVE_TAIL_TIMEOUT: Duration = Duration::from_secs(2);
const LEADER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the hidden `stream-driver` subcommand of `program`, configured by environment variables. Returns the exit code.
/// SIGTERM ends the process instead.
///
/// # Errors
/// If the environment is not that of a supervised driver.
pub async fn driver_main(program: &Program) -> anyhow::Result<u8> {
    boxed_main(program).await
}

/// Keeps the code in this crate: the body of an `async fn` is compiled again in every crate that awaits it.
#[inline(never)]
fn boxed_main(program: &Program) -> BoxFuture<'_, anyhow::Result<u8>> {
    Box::pin(main_from_environment(program))
}

async fn main_from_environment(program: &Program) -> anyhow::Result<u8> {
    let mut environment = DriverEnvironment::from_env()?;
    let job = environment::job().context("read the job")?;
    anyhow::ensure!(
        job.name == environment.name,
        "job name {} does not match driver name {}",
        job.name,
        environment.name
    );

    if let Some((key, path)) = job.relative_path() {
        error!(key, path = %path.display(), "path must be absolute");
        return Ok(EXIT_DATA);
    }
    let mut job = match job.with_functions(program.functions()) {
        Ok(job) => job,
        Err(error) => {
            error!(%error, "this program cannot run the job");
            return Ok(EXIT_DATA);
        }
    };

    if std::env::var_os(environment::ELASTIC).is_none() {
        job.fix_executor_count();
    }

    info!(job = job.name, generation = environment.generation, "driver starting");
    Box::pin(put_leader_first(&mut environment.masters)).await?;

    let mut options = environment::driver_options();
    options.owns_process = true;
    match Box::pin(review_earlier_runs(&job, &environment, &mut options)).await {
        Ok(MemoryDecision::Run(note)) => options.note = note,
        Ok(MemoryDecision::Relaunch) => return Ok(EXIT_REPLACED),
        Ok(MemoryDecision::Fail(error)) => options.fatal_error = Some(error),
        Err(error) => warn!(%error, "failed to check when and why the previous driver ended"),
    }

    if options.avoids_slots {
        job.keep_slots_out_of_driver();
    }

    let tail = TailBuffer::default();

    // It outlives the selection, so that freeing a large state does not use up the time before SIGKILL.
    let mut running = Box::pin(run(&job, &environment, options, tail.clone()));
    let code = tokio::select! {
        code = &mut running => code?,
        never = WakeFilter::new(super::requests::serve_requests(&environment, &tail)) => match never {},
        () = wait_for_sigterm(), if !job.sink.has(SinkCapability::GracefulTermination) => EXIT_TERMINATED,
    };

    if code != EXIT_REPLACED
        && let Err(error) = Box::pin(save_tail(&tail, &environment)).await
    {
        info!(%error, "the sample of rows was not saved");
    }
    info!(code, "driver exiting");

    if code == EXIT_TERMINATED {
        // The caller's runtime would wait for the abandoned engine's blocking threads, which may never end.
        log_queue::flush();
        std::process::exit(code.into());
    }
    Ok(code)
}

/// Asks the masters when the earlier generations ran, and whether the last one ran out of memory.
async fn review_earlier_runs(
    job: &Job,
    environment: &DriverEnvironment,
    options: &mut DriverOptions,
) -> anyhow::Result<MemoryDecision> {
    if environment.generation <= 1 {
        return Ok(MemoryDecision::Run(None));
    }

    // The driver that stops a job must not leave a pause behind.
    if !options.publish_only {
        options.earlier_runs = EarlierRuns::unanswered(unix_time_ms());
    }

    let masters = Masters::new(environment)?;
    let driver = masters.read_driver().await?;
    options.earlier_runs = EarlierRuns::new(&driver, environment.generation);
    options.avoids_slots = memory::count_recent_crashes(&driver) > 0;
    Box::pin(memory::adjust(job, &masters, &driver)).await
}

async fn save_tail(tail: &TailBuffer, environment: &DriverEnvironment) -> anyhow::Result<()> {
    let probe = FailPoint::from_env(environment.generation)?;
    let store = MastersRegister::new(environment, probe)?;
    Ok(tokio::time::timeout(SAVE_TAIL_TIMEOUT, Box::pin(tail.save(&store))).await??)
}

/// Saves the sample of a finished job while its executors exit. Unless that succeeds, [`save_tail`] repeats it.
async fn save_tail_early(tail: &TailBuffer, store: &MastersRegister, finished: &CancellationToken) {
    finished.cancelled().await;
    let _ = tokio::time::timeout(SAVE_TAIL_TIMEOUT, tail.save(store)).await;
}

/// Spares each client of this driver and its executors the wait for a first master that has lost power.
async fn put_leader_first(masters: &mut [String]) -> anyhow::Result<()> {
    let transport = Transport::new()?;
    let mut detectors = vec![MasterDetector::new(masters.to_vec())];
    // The silent host of the previous driver may be that of the first master, so the second is asked at once.
    if framework::silent_agent().is_some() {
        detectors.extend(masters.get(1).map(|second| MasterDetector::new([second.as_str()])));
    }

    let mut lookups = Vec::new();
    for detector in &detectors {
        lookups.push(Box::pin(detector.locate(&transport)));
    }
    if let Ok(Ok((leader, _))) = tokio::time::timeout(LEADER_LOOKUP_TIMEOUT, select_ok(lookups)).await {
        masters.sort_by_key(|master| *master != leader);
    }
    Ok(())
}

/// Runs one driver generation and returns its exit code.
pub(super) async fn run(
    job: &Job,
    environment: &DriverEnvironment,
    options: DriverOptions,
    tail: TailBuffer,
) -> anyhow::Result<u8> {
    let probe = FailPoint::from_env(environment.generation)?;
    let may_have_moved = options.savepoint.is_some() && !job.checkpoint.is_in_cluster();
    let publish_only = options.publish_only;
    let owns_process = options.owns_process;

    let (listener, address) = listen().await?;
    let (pool_events, inbox) = pool::event_channel();
    let connected = ConnectedExecutors::default();
    let store = || MastersRegister::new(environment, probe);
    let mut engine = Engine::new(EngineSetup {
        job: job.clone(),
        store: store()?,
        slots: PoolSlots::new(inbox, job.batch.slot_timeout, job.supervision, probe, connected.clone()),
        probe,
        disk: Disk::DURABLE,
        generation: environment.generation,
        address: Some(address.clone()),
        options,
    });
    engine.set_tail(tail.clone());

    let conditions = engine.conditions();
    waits().record_step(Some(RECOVERY_TIMEOUT));
    let lease = Lease::from_environment(environment)?.fenced(connected.suspicion_timeout.clone());
    let lease = keep_lease_and_report(job, lease, &conditions, store()?, environment.generation, probe);
    let mut lease = pin!(WakeFilter::new(lease));

    let register = store()?;
    let missing_dir = tokio::select! {
        missing_dir = host_check::check(job, &address, &register) => missing_dir?,
        code = &mut lease => return Ok(code),
    };
    if let Some(reason) = missing_dir {
        error!("{reason}");
        return Ok(EXIT_FAILED);
    }

    let checkpoint = job.checkpoint.location();
    checkpoint.retry_forever(conditions.clone());
    let key = tokio::select! {
        key = checkpoint.run_blocking(JobKey::load_or_create) => key,
        code = &mut lease => return Ok(code),
    };
    let key = match key {
        Err(key_error) if key_error.is_final() => {
            error!(error = %key_error, "failed to load or create the job key");
            return Ok(EXIT_DATA);
        }
        key => key?,
    };

    // Claim first: that fences older generations, and a finished job needs no framework.
    let claimed = tokio::select! {
        claimed = engine.claim() => claimed,
        code = &mut lease => return Ok(code),
    };
    tail.resume_after(engine.register().committed.batch);
    match claimed {
        Ok(false) if !publish_only => {}
        Ok(_) => {
            // The last output may still need publishing, which needs no executors.
            return tokio::select! {
                result = engine.run() => Ok(exit_code(result)),
                code = &mut lease => Ok(code),
            };
        }
        Err(error) => return Ok(exit_code(Err(error))),
    }

    let admission = Admission::new(&job.with_rules(engine.rules()), environment.generation, key);
    let listener = Listener::new(listener, admission, connected.clone(), pool_events.clone());

    if may_have_moved {
        tokio::select! {
            released = release_former_store(environment, &register, engine.register().committed.batch) => released?,
            code = &mut lease => return Ok(code),
        }
    }

    let (subscription, handle, events) =
        scheduler::Driver::builder(framework::framework_info(job, environment))
            .masters(environment.masters.clone())
            .driver_token(environment.token.clone())
            .build()?;

    let mark = engine.register().driver.as_ref().and_then(|driver| driver.mark.clone());
    let framework = FrameworkScheduler::new(
        job,
        environment,
        mark,
        connected.clone(),
        conditions.clone(),
        pool_events.clone(),
        handle,
    );
    let framework = if engine.register().committed.batch == 0 { framework.for_new_job() } else { framework };

    // No link can break within one host, and no other host would be better.
    let own_ip = environment::own_address().await;
    let has_links = !own_ip.is_loopback();
    let framework = if has_links { framework.with_remote_agents() } else { framework };
    let growing =
        Box::pin(memory::follow_usage(job, environment, &conditions, &connected, framework.room_search()));
    let working = Box::pin(pool::run_driver_worker(
        job,
        environment.generation,
        Disk::DURABLE,
        connected.clone(),
        pool_events,
    ));

    let reporting = Box::pin(framework.publish_reports(&register));
    let finished = CancellationToken::new();
    let saving = Box::pin(save_tail_early(&tail, &register, &finished));
    let scheduling =
        pin!(WakeFilter::new(schedule(framework, subscription, events, finished.clone(), saving)));

    let roster_store = store()?;
    let registrar = WakeFilter::new(run_registrar(job, &roster_store, own_ip, conditions.clone()));
    tokio::select! {
        code = run_with_executors(job, &mut engine, listener, scheduling, lease, &finished, probe) => Ok(code),
        Err(error) = registrar => Err(error),
        never = WakeFilter::new(growing), if owns_process => match never {},
        never = WakeFilter::new(working) => match never {},
        never = WakeFilter::new(reporting) => match never {},
        never = WakeFilter::new(observe_peers(job, &connected, waits())), if has_links => match never {},
    }
}

/// Lets the masters delete the state and output of a job whose checkpoint has moved out of the cluster.
async fn release_former_store(
    environment: &DriverEnvironment,
    register: &MastersRegister,
    batch: u64,
) -> anyhow::Result<()> {
    // After an error, the next generation tries again.
    if register.read_note(checkpoints::REGISTER_KEY).await.is_ok_and(|record| !record.is_empty()) {
        let former = ClusterStorage::default();
        let client = Client::new(environment.masters.clone())?;
        former.connect(client, &environment.name, ClusterAccess::Driver(environment.clone()));
        let release = |dir| RetentionRule::new(dir, batch, environment.generation, BTreeSet::new());
        former.retain_later(vec![release(STATE_DIR), release(OUTPUT_DIR)]);
    }
    Ok(())
}

/// Binds the port for executors, and returns it with its address.
async fn listen() -> anyhow::Result<(TcpListener, String)> {
    let listener = environment::listen_for_peers(environment::own_address().await)
        .await
        .context("listen for executors")?;
    let address = listener.local_addr().context("get the listen address")?.to_string();
    Ok((listener, address))
}

/// Runs the framework scheduler and its subscription until one of them ends. A finished job also waits for `saving`.
async fn schedule(
    framework: FrameworkScheduler,
    subscription: scheduler::Driver,
    events: scheduler::Events,
    finished: CancellationToken,
    saving: impl Future<Output = ()>,
) -> Result<(), FrameworkError> {
    tokio::select! {
        ended = try_join(framework.run(events, finished), saving.map(Ok)) => ended.map(drop),
        ended = subscription.run() => Ok(ended?),
    }
}

/// Runs the engine of a claimed job until it ends or the driver must stop, and returns the exit code.
///
/// Only a finished job shuts down its executors, by canceling `finished`. Otherwise the next generation reuses them.
async fn run_with_executors(
    job: &Job,
    engine: &mut Engine<MastersRegister, PoolSlots<FailPoint>, FailPoint>,
    listener: Listener,
    mut scheduling: Pin<&mut impl Future<Output = Result<(), FrameworkError>>>,
    mut lease: Pin<&mut impl Future<Output = u8>>,
    finished: &CancellationToken,
    probe: FailPoint,
) -> u8 {
    let mut listening = WakeFilter::new(listener.run());
    let result = tokio::select! {
        result = engine.run_until(wait_for_termination(job), TERMINATION_GRACE) => match result {
            Some(result) => result,
            None => return EXIT_TERMINATED,
        },
        code = &mut lease => return code,
        ended = probe.suppress_if_paused(&mut scheduling) => {
            let reason = ended.err().map(|error| error.to_string()).unwrap_or_default();
            warn!(reason, "the master rejected this driver");
            return EXIT_REPLACED;
        }
        () = &mut listening => return EXIT_FAILED,
    };

    if result.is_ok() {
        finished.cancel();
        tokio::select! {
            ended = scheduling => if let Err(error) = ended {
                // The work is done, and the masters remove the framework with its remaining tasks.
                info!(reason = error.to_string(), "could not confirm that all executors exited");
            },
            _ = lease => {}
            () = listening => {}
        }
    }
    exit_code(result)
}

/// Completes on SIGTERM if the job's sink would see a repeated publication. Any other engine is just abandoned.
async fn wait_for_termination(job: &Job) {
    if job.sink.has(SinkCapability::GracefulTermination) {
        return wait_for_sigterm().await;
    }
    std::future::pending().await
}

async fn wait_for_sigterm() {
    if let Ok(mut termination) = signal(SignalKind::terminate())
        && termination.recv().await.is_some()
    {
        return;
    }
    std::future::pending().await
}

/// Renews the lease and reports stalls, both of which must continue while the engine is blocked. Returns an exit code.
async fn keep_lease_and_report(
    job: &Job,
    lease: Lease,
    conditions: &Conditions,
    store: MastersRegister,
    generation: u64,
    probe: FailPoint,
) -> u8 {
    let has_other_hosts = !environment::own_address().await.is_loopback();
    tokio::select! {
        code = probe.suppress_if_paused(Box::pin(keep_lease(lease))) => code,
        never = Box::pin(observe_services(job, conditions, waits())), if has_other_hosts => match never {},
        never = conditions.report_stalls(&store, generation) => match never {},
        never = Box::pin(report_certificates(job, &store)) => match never {},
    }
}

/// Renews the lease, and returns an exit code only when the driver must stop. Unreachable masters block commits but do
/// not stop the driver, which resumes when they return.
async fn keep_lease(lease: Lease) -> u8 {
    loop {
        match lease.clone().keep().await {
            LeaseLost::Replaced { generation } => {
                warn!(generation, "another generation of this driver has been launched");
                return EXIT_REPLACED;
            }
            LeaseLost::Expired { unrenewed_ms } => {
                // Continuing is safe: nothing can be committed meanwhile, and a successor would fence the next write.
                warn!(
                    unrenewed_ms,
                    "the masters have not renewed the lease; nothing is committed until they do"
                );
            }
        }
    }
}

fn exit_code(result: Result<(), EngineError>) -> u8 {
    let Err(error) = result else { return EXIT_FINISHED };
    error!(%error, "the stream stops");
    match error {
        EngineError::Fenced { .. } | EngineError::Superseded { .. } => EXIT_REPLACED,
        error if error.is_final() => EXIT_DATA,
        _ => EXIT_FAILED,
    }
}
