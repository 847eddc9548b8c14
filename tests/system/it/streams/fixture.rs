//! Helpers for testing streaming jobs on real processes: submitting with fail points, observing progress, sending
//! input, and finding a job's processes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tepui::cluster::{Options, find_processes};
use tepui_proto::stream_scaling::{SCALING_KEY, StreamScaling};
use tepui_proto::stream_status::StreamStatus;
use tepui_proto::tepui::operator::{Driver, DriverSpec};
use tepui_sdk::environment::DRIVER_NAME;
use tepui_sdk::operator::Client;
use tepui_sdk::v1;
use tepui_streaming::Job;
use tepui_streaming::register::{REGISTER_KEY, Register, WAITING_KEY};
use tepui_streaming::submit::driver_spec;
use tepui_streaming::testing::EACH_ONCE;
use tepui_testkit::run_command;
use tepui_tests::harness::{
    self, TestCluster, WAIT_TIMEOUT, eventually, receiver_addresses, stream_processes,
};

use crate::TEPUI;

pub(crate) const DRIVER: &str = "stream-driver";
pub(crate) const EXECUTOR: &str = "stream-executor";

/// Starts three masters and two agents with enough resources for many jobs.
pub(crate) async fn start_cluster() -> anyhow::Result<TestCluster> {
    start_with_resources(harness::options(TEPUI, 3, 2)).await
}

/// Like [`start_cluster`], for a test that expects the leader to stay.
pub(crate) async fn start_stable_cluster() -> anyhow::Result<TestCluster> {
    start_with_resources(harness::stable_options(TEPUI, 3, 2)).await
}

async fn start_with_resources(mut options: Options) -> anyhow::Result<TestCluster> {
    options.resources = "cpus:16;mem:16384;disk:4096;ports:[31000-32000]".to_owned();
    harness::start(options).await
}

/// Returns a driver spec whose generations each fail at one of `points` and restart with a constant backoff.
pub(crate) fn spec_with_fail_points(job: &Job, points: &[&str]) -> anyhow::Result<DriverSpec> {
    let mut spec = driver_spec(job)?;
    let variable = (!points.is_empty()).then(|| v1::environment::Variable {
        name: Some("TEPUI_STREAM_FAIL_POINTS".to_owned()),
        value: Some(points.join(",")),
        ..Default::default()
    });
    spec.command.get_or_insert_default().environment.get_or_insert_default().variables.extend(variable);
    let supervise = spec.supervise.get_or_insert_default();
    supervise.backoff_max_ms = supervise.backoff_initial_ms;
    Ok(spec)
}

pub(crate) fn signal(pids: &[i32], signal: Signal) {
    for pid in pids {
        let _gone = kill(Pid::from_raw(*pid), signal);
    }
}

pub(crate) async fn wait_for_exit(pids: &[i32]) -> anyhow::Result<()> {
    let is_gone = |pid: &i32| process_state(*pid).is_none_or(|state| state == 'Z');
    eventually("the processes to exit", || async { pids.iter().all(is_gone).then_some(()) }).await
}

/// Fails with the discrepancy that `recount.py` reported.
pub(crate) fn ensure_exactly_once(verdict: String) -> anyhow::Result<()> {
    anyhow::ensure!(verdict == EACH_ONCE, verdict);
    Ok(())
}

pub(crate) struct SubmittedJob {
    pub(crate) job: Job,
    spec: DriverSpec,
    operator: Client,
    http: reqwest::Client,
    masters: Vec<String>,
    cluster_dir: PathBuf,
}

impl SubmittedJob {
    /// Submits a job with a very long lease, so that only the test causes a driver to be replaced, even on a slow
    /// machine.
    pub(crate) async fn new(test: &TestCluster, job: Job, points: &[&str]) -> anyhow::Result<Self> {
        let spec = DriverSpec { lease_ms: Some(600_000), ..spec_with_fail_points(&job, points)? };
        Box::pin(Self::with_spec(test, job, spec)).await
    }

    pub(crate) async fn with_spec(test: &TestCluster, job: Job, spec: DriverSpec) -> anyhow::Result<Self> {
        let operator = test.operator()?.retry_timeout(WAIT_TIMEOUT);
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(60)).build()?;
        let (masters, cluster_dir) = (test.cluster.masters(), test.cluster.dir().to_owned());
        let submitted = Self { job, spec, operator, http, masters, cluster_dir };
        submitted.submit().await?;
        Ok(submitted)
    }

    pub(crate) async fn submit(&self) -> anyhow::Result<()> {
        self.operator.submit_driver(self.spec.clone()).await?;
        Ok(())
    }

    /// Stops the job once all committed output is published, and returns the number of committed records.
    pub(crate) async fn stop(&self) -> anyhow::Result<u64> {
        run_tepui(&self.masters, &["stream", "stop", &self.job.name, "--timeout", "100secs"]).await?;
        Ok(self.register().await?.totals.records)
    }

    async fn read<T: serde::de::DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_slice(self.operator.state_get(&self.job.name, key).await.ok()?.value()).ok()
    }

    pub(crate) async fn eventually<T>(
        &self,
        what: &str,
        poll: impl AsyncFn() -> Option<T>,
    ) -> anyhow::Result<T> {
        match eventually(what, || Box::pin(poll())).await {
            Err(error) => Err(error.context(self.status(&[]).await?)),
            poll => poll,
        }
    }

    /// Waits until the status that the masters monitor meets a condition.
    pub(crate) async fn wait_for_status(
        &self,
        what: &str,
        condition: impl Fn(&StreamStatus) -> bool,
    ) -> anyhow::Result<StreamStatus> {
        self.eventually(what, async || self.read(REGISTER_KEY).await.filter(&condition)).await
    }

    pub(crate) async fn wait_for_scaling(
        &self,
        what: &str,
        condition: impl Fn(&StreamScaling) -> bool,
    ) -> anyhow::Result<StreamScaling> {
        self.eventually(what, async || self.read(SCALING_KEY).await.filter(&condition)).await
    }

    pub(crate) async fn register(&self) -> anyhow::Result<Register> {
        self.wait_until("register", |_| true).await
    }

    pub(crate) async fn wait_until(
        &self,
        what: &str,
        condition: impl Fn(&Register) -> bool,
    ) -> anyhow::Result<Register> {
        self.eventually(what, async || self.read(REGISTER_KEY).await.filter(&condition)).await
    }

    /// Waits until a batch is committed that had not started at the time of the call.
    pub(crate) async fn wait_for_progress(&self) -> anyhow::Result<Register> {
        let before = self.register().await?.committed.batch;
        self.wait_until("a further batch", |register| register.committed.batch > before + 2).await
    }

    pub(crate) async fn wait_for_driver(
        &self,
        condition: impl Fn(&Driver) -> bool,
    ) -> anyhow::Result<Driver> {
        let poll =
            async || self.operator.get_drivers(Some(&self.job.name)).await.ok()?.pop().filter(&condition);
        self.eventually("a matching driver", poll).await
    }

    pub(crate) async fn wait_for_error(&self) -> anyhow::Result<String> {
        self.eventually("the job's error", async || self.read::<Register>(REGISTER_KEY).await?.trouble).await
    }

    pub(crate) async fn status(&self, flags: &[&str]) -> anyhow::Result<String> {
        let mut command = tokio::process::Command::new(TEPUI);
        command.args(["stream", "status", &self.job.name, "--masters", &self.masters.join(",")]).args(flags);
        let output = run_command(&mut command).await?;

        anyhow::ensure!(!output.stdout.is_empty(), "no status from {output}");
        Ok(output.stdout)
    }

    /// Waits until the API, the CLI and the metrics all report a stall with this reason, or no stall for `None`.
    pub(crate) async fn wait_for_stall(&self, reason: Option<&str>) -> anyhow::Result<()> {
        let agrees = |reported: Option<&str>| match reported.zip(reason) {
            Some((reported, reason)) => reported.contains(reason),
            None => reported == reason,
        };
        let gauge =
            format!("tepui_stream_waiting{{stream=\"{}\"}} {}", self.job.name, u8::from(reason.is_some()));
        let all_agree = async || {
            agrees(self.read::<Value>(WAITING_KEY).await?["for"].as_str()).then_some(())?;
            agrees(self.status(&[]).await.ok()?.lines().find(|line| line.contains(" is waiting for ")))
                .then_some(())?;
            let metrics = self.http.get(format!("http://{}/metrics", self.masters[0])).send().await.ok()?;
            metrics.text().await.ok()?.contains(&gauge).then_some(())
        };
        self.eventually(&format!("the stall reason {reason:?}"), all_agree).await
    }

    /// Waits until the job has processes of this kind, and returns their PIDs.
    pub(crate) async fn processes(&self, kind: &str) -> anyhow::Result<Vec<i32>> {
        self.eventually(kind, async || {
            let own = find_processes(&[(DRIVER_NAME, Path::new(&self.job.name))]);
            let mut pids = stream_processes(&self.cluster_dir, kind);
            pids.retain(|pid| own.contains(pid));
            (!pids.is_empty()).then_some(pids)
        })
        .await
    }

    /// Waits until the job's driver has paused at its fail point, and returns its PID.
    pub(crate) async fn wait_for_pause(&self) -> anyhow::Result<i32> {
        let pid = self.processes(DRIVER).await?[0];
        self.eventually("pause", async || (process_state(pid)? == 'T').then_some(pid)).await
    }

    /// Waits until a driver that paused at its fail point has a working successor, then resumes it and waits for it to
    /// exit. Returns the successor's generation and the old driver's log.
    pub(crate) async fn resume_after_replacement(&self, test: &TestCluster) -> anyhow::Result<(u64, String)> {
        let zombie = self.wait_for_pause().await?;
        // Pause its agent, which would otherwise kill it on the masters' order.
        let sandbox = std::fs::read_link(format!("/proc/{zombie}/cwd"))?;
        let agent = (0..2).find(|agent| sandbox.starts_with(test.cluster.agent_dir(*agent)));
        let agent = agent.and_then(|agent| test.cluster.agent_pid(agent)).context("its agent")?;
        signal(&[agent], Signal::SIGSTOP);
        let successor = self.wait_for_progress().await?.generation;
        signal(&[zombie], Signal::SIGCONT);
        wait_for_exit(&[zombie]).await?;
        signal(&[agent], Signal::SIGCONT);
        assert_eq!(self.wait_for_progress().await?.generation, successor);
        Ok((successor, std::fs::read_to_string(sandbox.join("stderr"))?))
    }

    /// Builds a request to one of the job's receivers, chosen round-robin by `attempt`.
    pub(crate) fn request(
        &self,
        attempt: usize,
        number: Option<u64>,
        body: &str,
    ) -> Option<reqwest::RequestBuilder> {
        let receivers = receiver_addresses(&self.job);
        let (_, address) = receivers.get(attempt.checked_rem(receivers.len())?)?;
        let request = self
            .http
            .post(format!("http://{address}/records"))
            .header("tepui-job", &self.job.name)
            .body(body.to_owned());
        Some(match number {
            Some(number) => request.header("tepui-sender", "test").header("tepui-number", number),
            None => request,
        })
    }

    /// Retries a request until it is acknowledged.
    pub(crate) async fn send(&self, number: Option<u64>, body: &str) -> anyhow::Result<()> {
        let mut attempt = usize::try_from(number.unwrap_or_default())?;
        let acknowledged = eventually("acknowledgement", || {
            attempt += 1;
            let request = self.request(attempt, number, body);
            async { request?.send().await.ok()?.status().is_success().then_some(()) }
        });
        acknowledged.await.with_context(|| format!("request {number:?} to {}", self.job.name))
    }
}

/// Returns a process's state letter as `ps` shows it, or `None` if the process is gone.
pub(crate) fn process_state(pid: i32) -> Option<char> {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?.rsplit_once(") ")?.1.chars().next()
}

pub(crate) async fn run_tepui(masters: &[String], arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::new(TEPUI);
    run_command(command.args(arguments).env("TEPUI_MASTERS", masters.join(","))).await?.ensure_success()
}
