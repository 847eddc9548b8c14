//! Check of the shipped Grafana dashboard: a real Prometheus scrapes a cluster and evaluates every query.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use reqwest::Url;
use serde_json::{Value, json};
use tepui_testkit::{BackgroundProcess, child_process, find_program, require_found, reserve_port};
use tepui_tests::harness::{self, eventually};

use super::list;

const DASHBOARD: &str = include_str!("../../../docs/operations/grafana.json");

const STREAM: &str = r#"name = "clicks"
window = { size = "1s" }
aggregate = { keys = ["page"], values = [{ function = "count", as = "clicks" }] }
sink = { kind = "files", path = "out" }
executors = { count = 1, cpus = 0.2 }

[source]
kind = "files"
path = "in"
columns = [{ name = "time", type = "time" }, { name = "page" }]
event_time = { column = "time" }
"#;

struct Prometheus {
    _server: BackgroundProcess,
    address: String,
    client: reqwest::Client,
}

impl Prometheus {
    fn start(program: &Path, dir: &Path, masters: &[String]) -> Result<Self> {
        let config = json!({
            "global": { "scrape_interval": "1s" },
            "scrape_configs": [{ "job_name": "tepui", "static_configs": [{ "targets": masters }] }],
        });
        fs::write(dir.join("prometheus.yml"), config.to_string())?;

        let address = format!("127.0.0.1:{}", reserve_port());
        let mut command = child_process::command(program);
        command.current_dir(dir).arg(format!("--web.listen-address={address}"));
        let server = BackgroundProcess::start_server(command, dir.join("prometheus.log"), || {
            std::net::TcpStream::connect(&address)
        })?;

        tepui_tls::install_crypto();
        Ok(Self { _server: server, address, client: reqwest::Client::builder().no_proxy().build()? })
    }

    /// Returns the values of a query's series, with Grafana's variables filled in.
    async fn evaluate(&self, query: &str) -> Result<Vec<f64>> {
        let query = query.replace("$job", "tepui").replace("$__rate_interval", "1m");
        let url =
            Url::parse_with_params(&format!("http://{}/api/v1/query", self.address), [("query", query)])?;
        let response: Value = self.client.get(url).send().await?.error_for_status()?.json().await?;

        let parse = |series: &Value| series["value"][1].as_str()?.parse::<f64>().ok();
        list(&response["data"]["result"]).iter().map(parse).collect::<Option<_>>().context("parse a sample")
    }
}

#[tokio::test]
#[ignore = "needs Prometheus; see .ci/full operations"]
async fn every_query_of_the_grafana_dashboard_has_a_result() -> Result<()> {
    let Some(program) = require_found("Prometheus (.ci/peers prometheus)", find_program("prometheus")) else {
        return Ok(());
    };
    let test =
        Box::pin(harness::start(harness::options(env!("CARGO_BIN_EXE_tepui-under-test"), 3, 2))).await?;
    let dir = test.cluster.dir();
    let prometheus = &Prometheus::start(&program, dir, &test.cluster.masters())?;

    fs::create_dir(dir.join("in"))?;
    fs::write(dir.join("in/1.csv"), "time,page\n2020-01-01T00:00:10Z,a\n2020-01-01T00:00:20Z,b\n")?;
    fs::write(dir.join("clicks.toml"), STREAM)?;
    test.run(&["submit", "clicks.toml"]).await?;

    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    for panel in list(&dashboard["panels"]).iter().filter(|panel| panel["type"] != "row") {
        // A query that adds up the masters' copies of a value would triple these.
        let expected = match panel["title"].as_str() {
            Some("Leaders") => Some(1.0),
            Some("Masters that respond") => Some(3.0),
            Some("Registered agents") => Some(2.0),
            _ => None,
        };

        for target in list(&panel["targets"]) {
            let query = target["expr"].as_str().context("read a query")?;
            eventually(query, || async {
                let values = prometheus.evaluate(query).await.ok()?;
                let is_right = match expected {
                    Some(value) => values == [value],
                    None => !values.is_empty() && values.iter().all(|value| value.is_finite()),
                };
                is_right.then_some(())
            })
            .await?;
        }
    }
    Ok(())
}
