//! The four oracles, which every fault on separate hosts must satisfy.
//!
//! | Oracle | Holds if | Checked by |
//! |---|---|---|
//! | Safety | each acknowledged record is in the output once, and each volume has its content | the workloads |
//! | Progress | new records are committed while the fault is in place | [`check_progress`] |
//! | Truth | `status --check` fails and names the host, and passes after the repair | [`wait_for_problems`] |
//! | Advice | the recommended commands work, and repair what the hardware's repair does not | [`follow_advice`] |

use std::collections::BTreeSet;

use anyhow::Context;
use serde::Deserialize;

use super::{HostCluster, Pipeline, wait_for};

/// A problem of `tepui status`.
#[derive(Debug, Deserialize)]
pub struct Problem {
    pub kind: String,
    pub what: String,
    pub why: String,
    pub command: String,
}

#[derive(Deserialize)]
struct Status {
    problems: Vec<Problem>,
}

pub async fn check_progress(pipeline: &Pipeline) -> anyhow::Result<()> {
    pipeline.wait_for_new_records().await.map(drop).context("the progress oracle failed")
}

/// Waits until the status names a host, and returns all its problems.
pub async fn wait_for_problems(cluster: &HostCluster, host: usize) -> anyhow::Result<Vec<Problem>> {
    let ip = cluster.hosts[host].ip().to_string();
    let check = async || {
        let problems = read_problems(cluster)?;
        anyhow::ensure!(problems.iter().any(|problem| problem.names(&ip)), "{problems:#?}");
        Ok(problems)
    };
    wait_for(&format!("a problem of {ip}"), check).await.context("the truth oracle failed")
}

/// Runs each `tepui` command that the status recommends once, until it reports no problem.
pub async fn follow_advice(cluster: &HostCluster) -> anyhow::Result<()> {
    let mut followed = BTreeSet::new();
    let check = async || {
        let problems = read_problems(cluster)?;
        for problem in &problems {
            if !followed.contains(&problem.command) {
                problem.run_command(cluster)?;
                followed.insert(problem.command.clone());
            }
        }
        anyhow::ensure!(problems.is_empty(), "{problems:#?}");
        Ok(())
    };
    wait_for("a status without problems", check).await.context("the advice oracle failed")
}

/// Panics, so that no caller retries, unless the exit code of `status --check` agrees with its report.
fn read_problems(cluster: &HostCluster) -> anyhow::Result<Vec<Problem>> {
    let output = cluster.cli("status --check --output json && echo passed || true")?;
    let report = output.strip_suffix("passed\n");

    let status: Status = serde_json::from_str(report.unwrap_or(&output)).context("read the status")?;
    assert_eq!(report.is_some(), status.problems.is_empty(), "the exit code is wrong: {output}");
    Ok(status.problems)
}

impl Problem {
    /// Runs the recommended command, unless it is a diagnostic tool of the operating system.
    pub fn run_command(&self, cluster: &HostCluster) -> anyhow::Result<()> {
        if self.command.starts_with("tepui ") {
            cluster.shell(&self.command).with_context(|| format!("follow the advice of {self:#?}"))?;
        }
        Ok(())
    }

    fn names(&self, ip: &str) -> bool {
        let text = format!("{} {}", self.what, self.why);
        let mut numbers = text.split(|character: char| !character.is_ascii_digit() && character != '.');
        numbers.any(|number| number.trim_end_matches('.') == ip)
    }
}
