//! The Python examples that ship with Spark 4, unmodified. `examples.toml` says how each runs, or why it cannot.
//!
//! `TEPUI_SPARK_EXAMPLES` restricts a run to the examples whose path contains one of its comma-separated parts.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, ensure};
use serde::Deserialize;
use tepui::cluster::Options;
use tepui_proto::tepui::operator::DriverState;

use crate::harness::{self, Cluster, Engine, Kafka, Task};

const EXAMPLES_DIR: &str = "examples/src/main/python";
const LINE: &str = "tepui mesa tepui";
const POINT: &str = "(1.0,[1.0,2.0,3.0])\n";
const SECONDS_PER_FILE: u64 = 5;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Catalog {
    inputs: BTreeMap<String, String>,
    exceptions: BTreeMap<String, String>,
    examples: BTreeMap<String, Example>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Example {
    #[serde(skip)]
    path: String,
    arguments: Vec<String>,
    options: Vec<String>,
    prints: Option<String>,
    endless: bool,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn streams_and_some_others_run_as_submissions_of_their_own() -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| {
        let mut failures = Vec::new();
        for example in prepare(cluster).await?.iter().filter(|example| example.prints.is_some()) {
            if !Box::pin(run_alone(cluster, example)).await? {
                failures.push(example.path.clone());
            }
        }
        ensure!(failures.is_empty(), "these examples failed: {failures:?}");
        Ok(())
    };
    harness::run_with(Engine::Spark4, use_one_agent, scenario).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn those_of_ml_run_in_a_shared_driver() -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| run_together(cluster, |path| path.starts_with("ml/")).await;
    harness::run_with(Engine::Spark4, use_one_agent, scenario).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn the_rest_run_in_a_shared_driver() -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| run_together(cluster, |path| !path.starts_with("ml/")).await;
    harness::run_with(Engine::Spark4, use_one_agent, scenario).await
}

fn use_one_agent(options: &mut Options) {
    options.masters = 1;
    options.agents = 1;
    options.agent_variants.truncate(1);
}

/// Packs the data and the examples for the drivers' working directories, and returns the examples that can run.
async fn prepare(cluster: &Cluster) -> anyhow::Result<Vec<Example>> {
    let catalog: Catalog =
        toml::from_str(&fs::read_to_string(harness::source("tests/external/engines/spark/examples.toml"))?)?;
    for (name, text) in &catalog.inputs {
        let path = PathBuf::from(cluster.path(name));
        fs::create_dir_all(path.parent().context("an input needs a directory")?)?;
        fs::write(path, text.repeat(20))?;
    }

    // Hadoop refuses an archive with the entry `./`.
    let script = r#"cp -r "$SPARK_HOME/examples" .
        tar -cf examples.tar -C examples $(ls examples)
        tar -cf data.tar -C "$SPARK_HOME/data" $(ls "$SPARK_HOME/data")
        cd "$0"
        find . -name '*.py' ! -name __init__.py -printf '%P\n' | sort"#;
    let listing = cluster.output(cluster.command("sh").args(["-ec", script, EXAMPLES_DIR])).await?;
    let paths: Vec<&str> = listing.lines().collect();
    for listed in catalog.exceptions.keys().chain(catalog.examples.keys()) {
        ensure!(paths.contains(&listed.as_str()), "examples.toml lists {listed}, which Spark does not have");
    }

    let selection = std::env::var("TEPUI_SPARK_EXAMPLES").unwrap_or_default();
    let selected = paths.into_iter().filter(|path| selection.split(',').any(|part| path.contains(part)));
    let runnable = selected.filter(|path| !catalog.exceptions.contains_key(*path));
    let describe = |path: &str| Example {
        path: path.to_owned(),
        ..catalog.examples.get(path).cloned().unwrap_or_default()
    };
    Ok(runnable.map(describe).collect())
}

/// Returns the directory of the Python packages and the JDBC driver that the examples need.
fn locate_packages() -> String {
    Path::new(&Engine::Spark4.home()).with_file_name("packages/spark-examples").display().to_string()
}

/// Returns the driver's task.
async fn submit(cluster: &Cluster, name: &str, command_line: &[String]) -> anyhow::Result<Task> {
    let packages = locate_packages();
    ensure!(Path::new(&packages).is_dir(), "{packages} is missing; run .ci/engines --examples");

    let mut command = cluster.tepui_command();
    command.args(["spark", "submit", "--name", name, "--policy=never", "--lease=5mins"]);
    command.args(["--properties-file", &harness::source("tests/external/engines/spark/examples.conf")]);
    command.arg("--archives=data.tar#data,examples.tar#examples");
    for prefix in ["--env=", "--conf=spark.executorEnv."] {
        command.arg(format!("{prefix}PYTHONPATH={packages}"));
    }

    // The result of each example is checked, and an endless one's executor may notice its end.
    cluster.allow_failures("");
    cluster.output(command.args(command_line)).await?;
    cluster.wait_for_driver(name, 1).await
}

async fn has_ended(cluster: &Cluster, name: &str) -> anyhow::Result<bool> {
    Ok(cluster.driver(name).await?.state() != DriverState::DriverRunning)
}

async fn run_together(cluster: &Cluster, is_in_shard: fn(&str) -> bool) -> anyhow::Result<()> {
    let mut examples = prepare(cluster).await?;
    examples.retain(|example| example.prints.is_none() && is_in_shard(&example.path));

    let to_command = |example: &Example| {
        [vec![format!("{EXAMPLES_DIR}/{}", example.path)], example.arguments.clone()].concat()
    };
    let commands: Vec<Vec<String>> = examples.iter().map(to_command).collect();
    let runner = harness::source("tests/external/engines/spark/run_examples.py");
    let task = submit(cluster, "shared", &[runner, serde_json::to_string(&commands)?]).await?;

    let mut failures = Vec::new();
    for example in &examples {
        let marker = format!(": {EXAMPLES_DIR}/{} in ", example.path);
        let find_result = async || {
            let is_over = has_ended(cluster, "shared").await?;
            let log = cluster.task_log(&task);
            let line = log.lines().find(|line| line.starts_with("example ") && line.contains(&marker));
            ensure!(line.is_some() || !is_over, "the driver has ended");
            Ok(line.map(str::to_owned))
        };

        let result = cluster.wait_for(&example.path, find_result).await?;
        cluster.note(&result);
        if !result.starts_with("example passed") {
            failures.push(&example.path);
        }
    }

    ensure!(failures.is_empty(), "these examples failed: {failures:?}");
    cluster.wait_for_finish("shared").await
}

/// Returns whether the example has printed what it should, and has finished unless it is endless.
async fn run_alone(cluster: &Cluster, example: &Example) -> anyhow::Result<bool> {
    let name = example.path.replace('/', "-");
    let expected = example.prints.as_deref().unwrap_or_default();
    let mut sources = Box::pin(Sources::start(cluster, &name, example)).await?;

    let program = [cluster.path(&format!("{EXAMPLES_DIR}/{}", example.path))];
    let command_line = example.options.iter().chain(&program).chain(&example.arguments);
    let command_line = command_line.map(|argument| sources.substitute(cluster, argument));
    let task = submit(cluster, &name, &command_line.collect::<anyhow::Result<Vec<_>>>()?).await?;

    let is_done = async || {
        sources.feed().await?;
        Ok(has_ended(cluster, &name).await?
            || (example.endless && cluster.task_log(&task).contains(expected)))
    };
    cluster.wait_until(&example.path, is_done).await?;

    let state = cluster.driver(&name).await?.state();
    let has_passed = cluster.task_log(&task).contains(expected)
        && state == if example.endless { DriverState::DriverRunning } else { DriverState::DriverFinished };
    cluster.note(&format!("example {}: {}", if has_passed { "passed" } else { "failed" }, example.path));

    cluster.tepui(&["kill-driver", &name]).await?;
    cluster.wait_until_idle().await?;
    Ok(has_passed)
}

/// The inputs of a streaming example.
struct Sources {
    listener: TcpListener,
    /// An example would reconnect if its connection were closed.
    clients: Vec<TcpStream>,
    new_files: PathBuf,
    started: Instant,
    kafka: Option<Kafka>,
}

impl Sources {
    async fn start(cluster: &Cluster, name: &str, example: &Example) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let new_files = PathBuf::from(cluster.path(&format!("{name}.in")));
        fs::create_dir(&new_files)?;

        let needs_kafka = example.arguments.iter().any(|argument| argument == "{kafka}");
        let kafka = if needs_kafka { Some(Box::pin(Kafka::start("words", 1)).await?) } else { None };
        Ok(Self { listener, clients: Vec::new(), new_files, started: Instant::now(), kafka })
    }

    fn substitute(&self, cluster: &Cluster, argument: &str) -> anyhow::Result<String> {
        let mut text = argument
            .replace("{port}", &self.listener.local_addr()?.port().to_string())
            .replace("{new_files}", &self.new_files.display().to_string())
            .replace("{packages}", &locate_packages());
        if let Some(kafka) = &self.kafka {
            text = text
                .replace("{kafka}", &kafka.address())
                .replace("{kafka_jars}", &cluster.engine.kafka_jars()?);
        }
        Ok(text)
    }

    /// Keeps adding input, because the examples skip files and records that precede their start.
    async fn feed(&mut self) -> anyhow::Result<()> {
        while let Ok((mut client, _)) = self.listener.accept() {
            client.write_all(format!("{LINE}\n").as_bytes())?;
            self.clients.push(client);
        }

        let file = self.new_files.join((self.started.elapsed().as_secs() / SECONDS_PER_FILE).to_string());
        if file.exists() {
            return Ok(());
        }

        // Spark ignores a name that starts with a dot.
        let unfinished = self.new_files.join(".next");
        fs::write(&unfinished, POINT)?;
        fs::rename(unfinished, file)?;
        match &self.kafka {
            Some(kafka) => Box::pin(kafka.produce([LINE.to_owned()])).await,
            None => Ok(()),
        }
    }
}
