//! One agent that is killed at named points, again and again, while a framework launches and kills commands and groups on it. Owns what must be
//! true in the end: each task was started once, and its framework heard the whole of its story, in order.

mod book;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tepui_agent::FAIL_POINTS;
use tepui_proto::v1;
use tepui_scheduler_testing::{launch, launch_group, resources};
use tepui_sdk::scheduler::Event;

use crate::harness::{self, PATIENCE, TestCluster, TestFramework};
use book::Book;

const VARIABLE: &str = "TEPUI_FAIL_POINT";
/// Tasks that are under way at once.
const TOGETHER: usize = 6;
/// Likewise for points that only a busy agent comes by.
const TOGETHER_BUSY: usize = 24;
/// At most so many passes are let by before the agent is killed.
const PASSES_MAX: u32 = 5;
/// A framework repeats its kills: an agent that is away does not hear them.
const KILL_AGAIN: Duration = Duration::from_millis(500);

/// What a campaign does.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The executable that acts as `tepui`.
    pub executable: PathBuf,
    /// How often the agent is killed.
    pub cycles: u64,
    /// The same seed gives the same points and the same commands.
    pub seed: u64,
}

/// What came of it.
#[derive(Debug, Default)]
pub struct Report {
    /// How often the agent was killed at each point.
    pub killed: BTreeMap<&'static str, u64>,
    /// Commands that ran, and those whose framework was told that they did not.
    pub ran: usize,
    pub dropped: usize,
    pub losses: Vec<String>,
}

struct Campaign {
    test: TestCluster,
    framework: TestFramework,
    offers: Vec<v1::Offer>,
    book: Book,
    random: StdRng,
    kill_again_at: Instant,
}

/// Kills an agent as often as is wanted; the points take turns, in the order of the seed.
///
/// # Errors
/// When the campaign could not be carried out, or the agent did not come by a point.
pub async fn run(settings: &Settings) -> anyhow::Result<Report> {
    let folder = tempfile::Builder::new().prefix("tepui-points-").tempdir()?;
    let executable = settings.executable.to_str().context("the executable's path is text")?;
    let mut options = harness::options(executable, 1, 1);
    options.resources = "cpus:64;mem:65536;disk:65536".to_owned();
    // The agent is away most of the time, and no executor is to be given up for that.
    options.agent_args.push("--executor-reregistration-timeout=15secs".to_owned());
    let test = harness::start(options).await?;
    let framework = TestFramework::subscribe(test.cluster.masters(), "fail points").await?;
    let mut campaign = Campaign {
        test,
        framework,
        offers: Vec::new(),
        book: Book::new(folder.path()),
        random: StdRng::seed_from_u64(settings.seed),
        kill_again_at: Instant::now(),
    };
    campaign.test.cluster.kill_agent(0);
    let mut report = Report::default();
    let mut points: Vec<&'static str> = Vec::new();
    for _cycle in 0..settings.cycles {
        if points.is_empty() {
            points = FAIL_POINTS.to_vec();
        }
        let point = points.swap_remove(campaign.random.random_range(0..points.len()));
        campaign.kill_at(point).await?;
        *report.killed.entry(point).or_default() += 1;
    }
    campaign.settle().await?;
    (report.ran, report.dropped, report.losses) = campaign.book.judge();
    Ok(report)
}

/// The others are of what a task has just given back.
fn is_large(offer: &v1::Offer) -> bool {
    offer
        .resources
        .iter()
        .any(|one| one.name() == "cpus" && one.scalar.is_some_and(|cpus| cpus.value() > 8.0))
}

impl Campaign {
    /// Starts the agent and works until it has ended itself at this point.
    async fn kill_at(&mut self, point: &'static str) -> anyhow::Result<()> {
        // What happens once in the life of an agent is passed once.
        let once = ["containers-recovered", "recovery-handled", "master-reached"].contains(&point);
        let passes = if once { 1 } else { self.random.random_range(1..=PASSES_MAX) };
        *self.test.cluster.agent_environment(0) = vec![(VARIABLE.to_owned(), format!("{point}:{passes}"))];
        self.test.cluster.start_agent(0)?;
        let deadline = Instant::now() + PATIENCE;
        while !self.test.cluster.agent_has_ended(0) {
            anyhow::ensure!(
                Instant::now() < deadline,
                "the agent did not come by {point} {passes} times\n{}",
                self.test.cluster.tails()
            );
            self.work(if point.starts_with("spare-") { TOGETHER_BUSY } else { TOGETHER }).await?;
        }
        Ok(())
    }

    /// Lets everything come to its end under an agent that lives.
    async fn settle(&mut self) -> anyhow::Result<()> {
        self.test.cluster.agent_environment(0).clear();
        self.test.cluster.start_agent(0)?;
        let deadline = Instant::now() + PATIENCE;
        while self.book.under_way() > 0 {
            if Instant::now() > deadline {
                // The book tells which.
                return Ok(());
            }
            self.work(0).await?;
        }
        Ok(())
    }

    /// Hears one thing, if there is any, and does what a framework would that wants so many tasks.
    async fn work(&mut self, together: usize) -> anyhow::Result<()> {
        if let Ok(event) = tokio::time::timeout(Duration::from_millis(10), self.framework.next()).await {
            match event? {
                Event::Offers(offers) => self.offers.extend(offers),
                Event::Rescind(id) => self.offers.retain(|offer| offer.id.as_ref() != Some(&id)),
                Event::Disconnected { .. } => self.offers.clear(),
                Event::Update(status) => self.book.hear(&status),
                _other => {}
            }
        }
        if self.book.under_way() < together
            && let Some(offer) = self.offers.iter().find(|offer| is_large(offer)).cloned()
        {
            let mut write = |in_group: bool, random: &mut StdRng| v1::TaskInfo {
                agent_id: offer.agent_id.clone(),
                ..self.book.write(in_group, random)
            };
            let count = self.random.random_range(1..=3);
            let mut operations = vec![launch((0..count).map(|_| write(false, &mut self.random)).collect())];
            if self.random.random_bool(0.5) {
                // Alone in its group: the end of one task would be that of the others.
                let task = write(true, &mut self.random);
                let executor = v1::ExecutorInfo {
                    r#type: Some(v1::executor_info::Type::Default as i32),
                    executor_id: Some(v1::ExecutorId { value: Some(format!("of-{}", task.name())) }),
                    framework_id: Some(self.framework.id.clone()),
                    resources: resources("cpus:0.1;mem:128;disk:16"),
                    ..Default::default()
                };
                operations.push(launch_group(vec![v1::TaskInfo { executor: Some(executor), ..task }]));
            }
            let all = self.offers.drain(..).filter_map(|offer| offer.id).collect();
            let at_once = Some(v1::Filters { refuse_seconds: Some(0.0) });
            self.framework.handle.accept(all, operations, at_once).await?;
        }
        if Instant::now() > self.kill_again_at {
            self.kill_again_at = Instant::now() + KILL_AGAIN;
            for (task, agent) in self.book.to_be_killed() {
                self.framework.handle.kill(task, agent, None).await?;
            }
        }
        Ok(())
    }
}
