//! Benchmark of many small jobs from Python: their rate, and the job driver's memory as they come and expire.
//!
//! It uses the package in this checkout. `TEPUI_PYTHON` names an interpreter that has httpx; the default is `python3`.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use tepui_testkit::rss;
use tepui_tests::harness::eventually;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::{find_driver, start_cluster};
use crate::{Figure, Settings};

const SCRIPT: &str = include_str!("submit_jobs.py");
/// Each submits a job and waits for its exit code, over and over.
const THREADS: usize = 32;
/// The script reports after each of this many equal parts of the jobs.
const PARTS: usize = 10;
/// By the end of this part, as many jobs expire as arrive.
const STEADY_PART: usize = 3;

pub(crate) async fn measure(settings: &Settings) -> Result<Vec<Figure>> {
    let count: usize = if settings.short { 1_000 } else { 10_000 };
    let test = start_cluster(settings).await?;
    let cluster = &test.cluster;

    let mut script = Command::new(std::env::var_os("TEPUI_PYTHON").unwrap_or_else(|| "python3".into()))
        .args(["-B", "-c", SCRIPT, &count.to_string(), &THREADS.to_string()])
        .env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../../framework-sdk/python/src"))
        .env("TEPUI_MASTERS", cluster.masters().join(","))
        .env("TEPUI_CONTEXT", "none")
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("start Python")?;

    let mut lines = BufReader::new(script.stdout.take().context("the script has no output")?).lines();
    let mut driver = None;
    let mut sizes = Vec::new();
    let mut seconds = 0.0;
    while let Some(line) = lines.next_line().await? {
        seconds = line.parse()?;
        // A driver that had restarted would have no such process.
        let pid = driver.map_or_else(|| find_driver(cluster), Ok)?;
        driver = Some(pid);
        sizes.push(rss(pid)?);
    }
    ensure!(script.wait().await?.success() && sizes.len() == PARTS, "the script has failed");

    eventually("the expiry of all jobs", || async {
        let output = cluster.command().args(["job", "status", "-o", "json"]).output().await.ok()?;
        (output.stdout.trim_ascii() == b"[]").then_some(())
    })
    .await?;

    let figure = |what: &str, unit, target, value| Figure::of("python-jobs", what, unit, target, vec![value]);
    let what = format!("{count} jobs with expiry, from submission to exit code");
    let mut figures = vec![figure(&what, "jobs/s", ">= 100", count as f64 / seconds)];
    for (part, size) in (1..).zip(&sizes) {
        figures.push(figure(
            &format!("RSS of the driver after {} jobs", part * count / PARTS),
            "MB",
            "",
            *size,
        ));
    }

    let what = format!("its growth after the first {} jobs", STEADY_PART * count / PARTS);
    figures.push(figure(&what, "MB", "<= 3", sizes[PARTS - 1] - sizes[STEADY_PART - 1]));
    Ok(figures)
}
