//! Stream recovery benchmark (P15): the pause in commits after an executor, the driver or the leading master is killed.

use std::time::Duration;

use anyhow::Context;
use tepui::cluster::Options;

use super::{Figure, Settings};
use crate::harness::{MachineLock, SteadyStream, Victim};

/// For a pause at least this long, the benchmark prints what the processes logged during it.
const STRANGE: Duration = Duration::from_secs(3);

pub(super) async fn pauses(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let folder = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let mut options = Options::new(&settings.executable, folder.path().join("cluster"));
    options.agents = 2;
    options.master_args = settings.master_args();
    let mut stream = Box::pin(SteadyStream::start(options, folder.path(), None)).await?;
    let mut relaunched = Vec::new();
    let mut figures = Vec::new();
    for (victim, what, target) in [
        (Victim::Executor, "an executor killed: longest time between two commits", "<= 2000"),
        (Victim::Driver, "the driver killed: longest time between two commits", "<= 3000"),
        (
            Victim::Leader,
            "the leading master killed: what that adds to the time between two commits",
            "<= 1000",
        ),
    ] {
        let usual = if victim == Victim::Leader { SteadyStream::INTERVAL } else { Duration::ZERO };
        let mut samples = Vec::new();
        for _round in 0..if settings.short { 1 } else { 20 } {
            Box::pin(stream.settle()).await?;
            let struck = Box::pin(stream.strike(victim)).await?.context("the stream has ended")?;
            if struck.pause >= STRANGE {
                eprintln!("{what}: {:?}\n{}", struck.pause, struck.said.join("\n"));
            }
            samples.push(struck.pause.saturating_sub(usual).as_secs_f64() * 1_000.0);
            if victim == Victim::Driver {
                relaunched.push(stream.relaunched_after().await?.as_secs_f64() * 1_000.0);
            }
        }
        figures.push(Figure::of("P15", what, "ms", target, samples));
    }
    stream.ended().iter().for_each(|server| eprintln!("{server}"));
    let what = "the driver killed: until the masters launched the next one, of which 200 ms are meant";
    figures.push(Figure::of("P15", what, "ms", "", relaunched));
    Ok(figures)
}
