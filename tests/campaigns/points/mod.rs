//! Agent fail point campaign: repeatedly crashes one agent at named fail points while a framework launches and kills
//! command tasks and task groups on it.
//!
//! At the end, each task must have started exactly once, and its framework must have received all its status updates in
//! order.

mod ledger;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tepui_agent::FAIL_POINTS;
use tepui_proto::v1;
use tepui_scheduler_testing::{launch, launch_group, resources};
use tepui_sdk::scheduler::Event;

use crate::harness::{self, TestCluster, TestFramework, WAIT_TIMEOUT};
use ledger::TaskLedger;

const FAIL_POINT_ENV: &str = "TEPUI_FAIL_POINT";
const TASKS_IN_FLIGHT: usize = 6;
/// Number of commands in a burst. An agent fills its warm pool from the ninth launch within a second.
const BURST_TASKS: usize = 16;
/// The agent crashes after hitting the fail point at most this many times.
const MAX_PASSES: u32 = 5;
/// Interval at which the framework resends its kills, because an agent that is down misses them.
const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub struct Settings {
    /// The executable that acts as `tepui`.
    pub executable: PathBuf,
    /// Number of times to crash the agent.
    pub cycles: u64,
    /// The same seed gives the same fail points and the same commands.
    pub seed: u64,
}

#[derive(Debug, Default)]
pub struct Report {
    /// Number of crashes at each fail point.
    pub killed: BTreeMap<&'static str, u64>,
    /// Number of tasks that ran, and of tasks that were reported as not run.
    pub ran: usize,
    pub dropped: usize,
    pub violations: Vec<String>,
}

/// What the framework launches when few tasks are in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// A few commands and task groups.
    Mixed,
    /// Many commands at once, for the fail points of the warm pool.
    Bursts,
    Nothing,
}

struct Campaign {
    test: TestCluster,
    framework: TestFramework,
    offers: Vec<v1::Offer>,
    ledger: TaskLedger,
    rng: StdRng,
    kill_retry_at: Instant,
}

/// Crashes an agent `cycles` times, going through all fail points in an order drawn from the seed.
///
/// # Errors
/// When the campaign cannot be run, or the agent does not reach a fail point.
pub async fn run(settings: &Settings) -> anyhow::Result<Report> {
    let dir = tempfile::Builder::new().prefix("tepui-points-").tempdir()?;
    let executable = settings.executable.to_str().context("the executable's path is not UTF-8")?;
    let mut options = harness::options(executable, 1, 1);
    options.resources = "cpus:64;mem:65536;disk:65536".to_owned();
    // The agent is down most of the time, which must not cause executors to be terminated.
    options.agent_args.push("--executor-reregistration-timeout=15secs".to_owned());
    let test = harness::start(options).await?;
    let framework = TestFramework::subscribe(test.cluster.masters(), "fail points").await?;
    let mut campaign = Campaign {
        test,
        framework,
        offers: Vec::new(),
        ledger: TaskLedger::new(dir.path()),
        rng: StdRng::seed_from_u64(settings.seed),
        kill_retry_at: Instant::now(),
    };
    campaign.test.cluster.kill_agent(0);
    let mut report = Report::default();
    let mut points: Vec<&'static str> = Vec::new();
    for _cycle in 0..settings.cycles {
        if points.is_empty() {
            points = FAIL_POINTS.to_vec();
        }
        let point = points.swap_remove(campaign.rng.random_range(0..points.len()));
        campaign.crash_at(point).await?;
        *report.killed.entry(point).or_default() += 1;
    }
    campaign.finish_tasks().await?;
    (report.ran, report.dropped, report.violations) = campaign.ledger.verify();
    Ok(report)
}

/// Returns whether an offer is large. The small ones hold only what a task has just freed.
fn is_large(offer: &v1::Offer) -> bool {
    offer
        .resources
        .iter()
        .any(|resource| resource.name() == "cpus" && resource.scalar.is_some_and(|cpus| cpus.value() > 8.0))
}

impl Campaign {
    /// Starts the agent and runs the workload until the agent crashes at this fail point.
    async fn crash_at(&mut self, point: &'static str) -> anyhow::Result<()> {
        let workload = if point.starts_with("spare-") { Workload::Bursts } else { Workload::Mixed };
        // These fail points are hit only once per agent process.
        let once = ["containers-recovered", "recovery-handled", "master-reached"].contains(&point);
        let passes = if once { 1 } else { self.rng.random_range(1..=MAX_PASSES) };
        *self.test.cluster.agent_environment(0) =
            vec![(FAIL_POINT_ENV.to_owned(), format!("{point}:{passes}"))];
        self.test.cluster.start_agent(0)?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !self.test.cluster.agent_has_exited(0) {
            anyhow::ensure!(
                Instant::now() < deadline,
                "the agent did not hit fail point {point} {passes} times\n{}",
                self.test.cluster.log_tails()
            );
            self.step_workload(workload).await?;
        }
        Ok(())
    }

    /// Restarts the agent without a fail point and waits for all tasks to terminate.
    async fn finish_tasks(&mut self) -> anyhow::Result<()> {
        self.test.cluster.agent_environment(0).clear();
        self.test.cluster.start_agent(0)?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.ledger.in_flight() > 0 {
            if Instant::now() > deadline {
                // `TaskLedger::verify` reports the unfinished tasks.
                return Ok(());
            }
            self.step_workload(Workload::Nothing).await?;
        }
        Ok(())
    }

    /// Handles one event, if any, launches tasks if few are in flight, and resends kills.
    async fn step_workload(&mut self, workload: Workload) -> anyhow::Result<()> {
        if let Ok(event) = tokio::time::timeout(Duration::from_millis(10), self.framework.next()).await {
            match event? {
                Event::Offers(offers) => self.offers.extend(offers),
                Event::Rescind(id) => self.offers.retain(|offer| offer.id.as_ref() != Some(&id)),
                Event::Disconnected { .. } => self.offers.clear(),
                Event::Update(status) => self.ledger.record_update(&status),
                _other => {}
            }
        }
        if workload != Workload::Nothing
            && self.ledger.in_flight() < TASKS_IN_FLIGHT
            && let Some(offer) = self.offers.iter().find(|offer| is_large(offer)).cloned()
        {
            let mut new_task = |in_group: bool, rng: &mut StdRng| v1::TaskInfo {
                agent_id: offer.agent_id.clone(),
                ..self.ledger.new_task(in_group, rng)
            };
            let count = if workload == Workload::Bursts { BURST_TASKS } else { self.rng.random_range(1..=3) };
            let mut operations = vec![launch((0..count).map(|_| new_task(false, &mut self.rng)).collect())];
            if workload == Workload::Mixed && self.rng.random_bool(0.5) {
                // One task per group, because a task's failure would terminate the others.
                let task = new_task(true, &mut self.rng);
                let executor = v1::ExecutorInfo {
                    r#type: Some(v1::executor_info::Type::Default as i32),
                    executor_id: Some(v1::ExecutorId { value: Some(format!("of-{}", task.name())) }),
                    framework_id: Some(self.framework.id.clone()),
                    resources: resources("cpus:0.1;mem:128;disk:16"),
                    ..Default::default()
                };
                operations.push(launch_group(vec![v1::TaskInfo { executor: Some(executor), ..task }]));
            }
            let offer_ids = self.offers.drain(..).filter_map(|offer| offer.id).collect();
            let no_filter = Some(v1::Filters { refuse_seconds: Some(0.0) });
            self.framework.handle.accept(offer_ids, operations, no_filter).await?;
        }
        if Instant::now() > self.kill_retry_at {
            self.kill_retry_at = Instant::now() + KILL_RETRY_INTERVAL;
            for (task, agent) in self.ledger.tasks_to_kill() {
                self.framework.handle.kill(task, agent, None).await?;
            }
        }
        Ok(())
    }
}
