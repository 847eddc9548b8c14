//! Dashboard benchmark: time and size of the first view and of list pages in a large cluster, and the latency of writes
//! beside their readers.
//!
//! It fetches what a browser with an empty cache would, one request after another, and renders nothing.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use tepui_tests::harness::MachineLock;

use super::synthetic_registry::{ClusterSize, SyntheticCluster, bootstrap_master};
use crate::{Figure, Settings};

const ID: &str = "dashboard";
const READERS: usize = 20;
const FIRST_VIEW: [&str; 7] = [
    "/",
    "/tepui/assets/app.css",
    "/tepui/assets/app.js",
    "/tepui/v1/auth/session",
    "/tepui/v1/view/cluster",
    "/tepui/v1/view/overview",
    "/tepui/v1/view/events",
];
const PAGES: [(&str, &str); 6] = [
    ("newest tasks", "/tepui/v1/view/tasks"),
    ("sorted tasks", "/tepui/v1/view/tasks?sort=hostname&order=desc&offset=1000"),
    ("searched tasks", "/tepui/v1/view/tasks?q=12"),
    ("sorted agents", "/tepui/v1/view/agents?sort=cpus&order=desc"),
    ("frameworks", "/tepui/v1/view/frameworks"),
    ("roles", "/tepui/v1/view/roles"),
];

struct Bench {
    http: reqwest::Client,
    base: String,
}

impl Bench {
    /// Returns the size of the compressed body.
    async fn fetch(&self, path: &str) -> anyhow::Result<usize> {
        let request = self.http.get(format!("{}{path}", self.base)).header("accept-encoding", "gzip");
        Ok(request.send().await?.error_for_status()?.bytes().await?.len())
    }

    async fn measure_view(&self, what: &str, paths: &[String], rounds: usize) -> anyhow::Result<[Figure; 2]> {
        let (mut times, mut sizes) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            let (start, mut bytes) = (Instant::now(), 0);
            for path in paths {
                bytes += self.fetch(path).await?;
            }
            times.push(start.elapsed().as_secs_f64() * 1e3);
            sizes.push(bytes as f64 / 1e3);
        }
        Ok([Figure::of(ID, what, "ms", "<= 1000", times), Figure::of(ID, what, "kB", "<= 500", sizes)])
    }

    async fn measure_writes(&self, what: &str, samples: usize) -> anyhow::Result<Figure> {
        let mut times = Vec::new();
        for sample in 0..samples {
            let body = format!(r#"[{{"role":"role-1","weight":{}}}]"#, 1 + sample % 5);
            let start = Instant::now();
            self.http.put(format!("{}/weights", self.base)).body(body).send().await?.error_for_status()?;
            times.push(start.elapsed().as_secs_f64() * 1e3);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(Figure::of(ID, &format!("a weight is changed, {what} (compare p99)"), "ms", "", times))
    }

    async fn read_until_error(&self, path: &str) -> anyhow::Error {
        loop {
            if let Err(error) = self.fetch(path).await {
                return error;
            }
        }
    }
}

fn list_first_view() -> anyhow::Result<Vec<String>> {
    let mut paths = FIRST_VIEW.map(str::to_owned).to_vec();
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scheduler/dashboard");
    for dir in ["modules", "modules/pages"] {
        for entry in std::fs::read_dir(sources.join(dir)).context("list the dashboard's modules")? {
            paths.push(format!("/tepui/assets/{dir}/{}", entry?.file_name().display()));
            paths.pop_if(|path| !path.ends_with(".js"));
        }
    }
    Ok(paths)
}

pub(crate) async fn views(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let (agents, frameworks, rounds) = if settings.short { (200, 10, 2) } else { (10_000, 250, 10) };
    let size = ClusterSize { agents, tasks_per_agent: 20, frameworks, reregistering: 0 };
    let registry = tokio::task::spawn_blocking(move || {
        let mut cluster = SyntheticCluster::new(size);
        cluster.build();
        cluster.into_registry()
    });
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let cluster = bootstrap_master(settings, dir.path(), registry.await?).await?;
    let base = cluster.url(cluster.masters().first().context("the cluster has no master")?);
    let bench = Bench { http: reqwest::Client::builder().no_proxy().build()?, base };

    let what = format!("first view, {agents} agents, {} tasks", agents * size.tasks_per_agent);
    let mut figures = bench.measure_view(&what, &list_first_view()?, rounds).await?.to_vec();
    for (what, path) in PAGES {
        figures.extend(bench.measure_view(what, &[path.to_owned()], rounds).await?);
    }
    figures.push(bench.measure_writes("no readers", rounds * 50).await?);
    let readers = PAGES.iter().cycle().take(READERS).map(|(_, path)| Box::pin(bench.read_until_error(path)));
    let what = format!("beside {READERS} readers that never pause");
    tokio::select! {
        figure = bench.measure_writes(&what, rounds * 50) => figures.push(figure?),
        (error, ..) = futures::future::select_all(readers) => return Err(error),
    }
    Ok(figures)
}
