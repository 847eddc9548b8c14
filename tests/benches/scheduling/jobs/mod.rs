//! Benchmarks of `tepui job`: batch throughput and service start-up beside Nomad.

mod nomad;

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use tepui::cluster::{LocalCluster, Options};
use tepui_testkit::find_program;
use tepui_tests::harness::{self, TestCluster, eventually};

use self::nomad::NomadCluster;
use crate::{Figure, Settings};

const TASKS: usize = 1000;
const WEB_SERVER: &str = "exec python3 -m http.server -b 127.0.0.1";

/// Alternates between the two systems. Each has room for about 200 tasks at a time.
pub(crate) async fn compare(settings: &Settings) -> Result<Vec<Figure>> {
    let test = start_cluster(settings).await?;
    let cluster = &test.cluster;
    let nomad = match find_program("nomad") {
        Some(program) => Some(NomadCluster::start(&program, cluster.dir()).await?),
        None => None,
    };
    let mut samples: [Vec<f64>; 4] = Default::default();
    for round in 0..5 {
        let name = format!("web-{round}");
        samples[0].push(run_service(cluster, &name).await?);
        if let Some(nomad) = &nomad {
            samples[1].push(nomad.run_service(&name).await?);
        }
    }
    for round in 0..if settings.short { 1 } else { 3 } {
        let name = format!("batch-{round}");
        let keys = format!("kind = 'batch'\ncommand = 'true'\ncount = {TASKS}");
        samples[2].push(submit(cluster, &name, &keys, &["--wait"]).await?);
        if let Some(nomad) = &nomad {
            samples[3].push(nomad.run_batch(&name).await?);
        }
    }
    let rows = [
        ("submission to the first healthy instance", "<= Nomad"),
        ("the same on Nomad, if .ci/peers has installed it", ""),
        ("1,000 `true` tasks", "<= Nomad / 10"),
        ("the same on Nomad", ""),
    ];
    Ok(rows
        .into_iter()
        .zip(samples)
        .map(|((what, target), all)| Figure::of("jobs", what, "s", target, all))
        .collect())
}

async fn start_cluster(settings: &Settings) -> Result<TestCluster> {
    let mut options = Options::new(&settings.executable, "");
    (options.agents, options.log, options.master_args) = (1, "warn".to_owned(), settings.master_args());
    options.resources = "cpus:100;mem:6400;disk:10000;ports:[31000-32000]".to_owned();
    harness::start(options).await
}

/// Returns the seconds that `tepui job run` takes.
async fn submit(cluster: &LocalCluster, name: &str, keys: &str, flags: &[&str]) -> Result<f64> {
    let path = cluster.dir().join("job.toml");
    fs::write(&path, format!("name = '{name}'\nresources = {{ cpus = 0.01, mem = 32 }}\n{keys}\n"))?;
    let began = Instant::now();
    let output = cluster.command().args(["job", "run"]).arg(path).args(flags).output().await?;
    ensure!(output.status.success(), "job {name}: {output:?}");
    Ok(began.elapsed().as_secs_f64())
}

/// Returns the seconds until a service has an endpoint, and stops it.
async fn run_service(cluster: &LocalCluster, name: &str) -> Result<f64> {
    let keys = format!(
        "kind = 'service'\ncommand = '{WEB_SERVER} $PORT_HTTP'\nports = ['http']\nhealth = {{ http = '/' }}"
    );
    let url = format!("http://{}/tepui/v1/endpoints?service={name}", cluster.masters()[0]);
    let http = reqwest::Client::builder().no_proxy().build()?;
    let began = Instant::now();
    submit(cluster, name, &keys, &[]).await?;
    let list =
        || async { http.get(&url).send().await.ok()?.json::<Vec<serde_json::Value>>().await.ok()?.pop() };
    eventually("an endpoint", list).await?;
    let seconds = began.elapsed().as_secs_f64();
    ensure!(cluster.command().args(["job", "stop", name]).output().await?.status.success(), "stop {name}");
    Ok(seconds)
}
