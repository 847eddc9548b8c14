//! Scenario runner: runs scenarios sequentially on shared clusters and collects their outcomes.

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::FutureExt;
use tepui_proto::MediaType;

use super::context::Context;
use super::{Built, Needs, Scenario, Skipped, State, table};
use crate::harness;

/// Timeout for one scenario in one encoding.
const LONGEST: Duration = Duration::from_secs(120);

/// Settings of a conformance run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Path of the `tepui` executable under test.
    pub executable: PathBuf,
    /// Numbers or names of the scenarios to run; empty for all.
    pub selectors: Vec<String>,
    /// Runs all masters with the default timers. In a debug build on two cores, this causes spurious elections that
    /// fail scenarios.
    pub default_timers: bool,
}

/// Outcome of one run of one scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed(String),
    Skipped(String),
}

/// Result of one scenario in one encoding.
#[derive(Clone, Debug)]
pub struct Report {
    pub number: &'static str,
    /// Name with number and encoding: `s007_subscribe_with_stream_id [json]`.
    pub name: String,
    pub encoding: MediaType,
    pub outcome: Outcome,
    pub took: Duration,
    /// Timings that the scenario measured.
    pub timings: Vec<(&'static str, Duration)>,
}

/// Results of a conformance run.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub reports: Vec<Report>,
}

impl Summary {
    /// Returns the numbers of the scenarios that ran and passed in every encoding.
    pub fn passing(&self) -> Vec<&'static str> {
        let passed = |number: &str| {
            let mut of_it = self.reports.iter().filter(|report| report.number == number).peekable();
            of_it.peek().is_some() && of_it.all(|report| report.outcome == Outcome::Passed)
        };
        table().iter().map(|scenario| scenario.number).filter(|number| passed(number)).collect()
    }

    /// Returns the numbers of the scenarios that ran without being skipped in at least one encoding.
    pub fn applicable(&self) -> Vec<&'static str> {
        let applies = |number: &str| {
            let mut of_it = self.reports.iter().filter(|report| report.number == number);
            of_it.any(|report| !matches!(report.outcome, Outcome::Skipped(_)))
        };
        table().iter().map(|scenario| scenario.number).filter(|number| applies(number)).collect()
    }

    /// Returns the name and reason of every failure.
    pub fn failures(&self) -> Vec<(&str, &str)> {
        let failure = |report| match report {
            &Report { ref name, outcome: Outcome::Failed(ref reason), .. } => {
                Some((name.as_str(), reason.as_str()))
            }
            _other => None,
        };
        self.reports.iter().filter_map(failure).collect()
    }
}

/// Runs the selected scenarios and passes each report to `tell` as soon as it is ready.
///
/// # Errors
/// If a selector matches no scenario, or a cluster fails to start.
pub async fn run(settings: &Settings, mut tell: impl FnMut(&Report)) -> anyhow::Result<Summary> {
    let chosen = choose(&settings.selectors)?;
    let mut summary = Summary::default();
    let _lock = tokio::task::block_in_place(harness::MachineLock::shared)?;
    for needs in [Needs::Calm, Needs::Quick, Needs::Limited, Needs::Trio, Needs::Swift, Needs::Mixed] {
        let here: Vec<_> = chosen.iter().filter(|(_, built)| built.needs == needs).collect();
        let mut context: Option<Context> = None;
        for (scenario, built) in here {
            for media in built.encodings.list() {
                let mut cluster = match context.take() {
                    Some(context) => context,
                    None => Box::pin(Context::start(needs, settings)).await?,
                };
                let began = Instant::now();
                let mut outcome = Box::pin(attempt(built, &mut cluster, *media)).await;
                let timings = std::mem::take(&mut cluster.timings);
                // A cluster that cannot be reset is replaced, and the scenario fails.
                match cluster.mend().await {
                    Ok(()) => context = Some(cluster),
                    Err(error) if outcome == Outcome::Passed => {
                        outcome = Outcome::Failed(format!(
                            "failed to reset the cluster: {error:#}\n{}",
                            cluster.cluster.log_tails()
                        ));
                    }
                    Err(_again) => {}
                }
                let encoding = if *media == MediaType::Json { "json" } else { "protobuf" };
                let report = Report {
                    number: scenario.number,
                    name: format!("{}_{} [{encoding}]", scenario.tag(), scenario.name),
                    encoding: *media,
                    outcome,
                    took: began.elapsed(),
                    timings,
                };
                tell(&report);
                summary.reports.push(report);
            }
        }
    }
    Ok(summary)
}

fn choose(selectors: &[String]) -> anyhow::Result<Vec<(&'static Scenario, Built)>> {
    if let Some(unknown) = selectors.iter().find(|selector| !table().iter().any(|one| one.matches(selector)))
    {
        anyhow::bail!("unknown scenario {unknown}; list the scenarios with `conformance --list`");
    }
    let wanted =
        |scenario: &Scenario| selectors.is_empty() || selectors.iter().any(|one| scenario.matches(one));
    let built = |scenario: &'static Scenario| match scenario.state {
        State::Built(built) => Some((scenario, built)),
        State::Later(_) => None,
    };
    Ok(table().iter().filter(|scenario| wanted(scenario)).filter_map(built).collect())
}

async fn attempt(built: &Built, context: &mut Context, media: MediaType) -> Outcome {
    if let Err(error) = context.begin(media) {
        return Outcome::Failed(format!("{error:#}"));
    }
    let guarded = AssertUnwindSafe((built.run)(context)).catch_unwind();
    let error = match tokio::time::timeout(LONGEST, guarded).await {
        Ok(Ok(Ok(()))) => return Outcome::Passed,
        Ok(Ok(Err(error))) => error,
        Ok(Err(_panic)) => anyhow::anyhow!("panicked"),
        Err(_late) => anyhow::anyhow!("timed out after {LONGEST:?}"),
    };
    match error.downcast::<Skipped>() {
        Ok(skipped) => Outcome::Skipped(skipped.0),
        Err(error) => Outcome::Failed(format!("{error:#}")),
    }
}
