//! Stream recovery benchmark (P15): the pause in commits after an executor, the driver or the leading master is killed.

use std::time::Duration;

use anyhow::Context;
use tepui::cluster::Options;
use tepui_tests::harness::{MachineLock, SteadyStream, Victim};

use crate::{Figure, Settings};

/// For a pause at least this long, the benchmark prints what the processes logged during it.
const LONG_PAUSE: Duration = Duration::from_secs(3);

pub(crate) async fn pauses(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let mut options = Options::new(&settings.executable, dir.path().join("cluster"));
    options.agents = 2;
    options.master_args = settings.master_args();
    let mut stream = Box::pin(SteadyStream::start(options, dir.path(), None)).await?;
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
        let usual = if victim == Victim::Leader { SteadyStream::BATCH_INTERVAL } else { Duration::ZERO };
        let mut samples = Vec::new();
        for _round in 0..if settings.short { 1 } else { 20 } {
            Box::pin(stream.wait_until_healthy()).await?;
            let impact = Box::pin(stream.kill_and_recover(victim)).await?.context("the stream has ended")?;
            if impact.pause >= LONG_PAUSE {
                eprintln!("{what}: {:?}\n{}", impact.pause, impact.log_lines.join("\n"));
            }
            samples.push(impact.pause.saturating_sub(usual).as_secs_f64() * 1_000.0);
            if victim == Victim::Driver {
                relaunched.push(stream.relaunch_delay().await?.as_secs_f64() * 1_000.0);
            }
        }
        figures.push(Figure::of("P15", what, "ms", target, samples));
    }
    stream.unexpected_exits().iter().for_each(|server| eprintln!("{server}"));
    let what = "the driver killed: until the masters launched the next one, of which 200 ms are meant";
    figures.push(Figure::of("P15", what, "ms", "", relaunched));
    Ok(figures)
}
