//! Checkpoints on two hosts that share the scenario's directory, except for its subdirectory `disk`.

use tepui::cluster::{Options, Placement};
use tepui_proto::tepui::operator::DriverState;
use tepui_testkit::{Prerequisite, require};

use super::job::{Job, assert_contains};
use crate::harness::{self, Cluster, Engine};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn a_checkpoint_that_hosts_do_not_share_is_reported_on_spark4() -> anyhow::Result<()> {
    run(Engine::Spark4).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn a_checkpoint_that_hosts_do_not_share_is_reported_on_spark3() -> anyhow::Result<()> {
    run(Engine::Spark3).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn a_job_fails_even_if_its_stream_with_an_unshared_checkpoint_is_short() -> anyhow::Result<()> {
    if !require(Prerequisite::Containers(&["unshare"])) {
        return Ok(());
    }
    harness::run_with(Engine::Spark4, separate_hosts, run_a_short_stream).await
}

async fn run(engine: Engine) -> anyhow::Result<()> {
    if !require(Prerequisite::Containers(&["unshare"])) {
        return Ok(());
    }
    harness::run_with(engine, separate_hosts, move_the_driver).await
}

/// A driver selects a host by asking for the resource of its name.
fn separate_hosts(options: &mut Options) {
    const SCRIPT: &str =
        r#"echo "$0" >/proc/sys/kernel/hostname; mkdir -p "$1"; mount -t tmpfs disk "$1"; exec "${@:2}""#;
    let disk = options.dir.with_file_name("disk").display().to_string();

    options.masters = 1;
    options.agents = 2;
    options.agent_variants.truncate(2);
    options.placements = vec![Placement::default()];
    for (variant, host) in options.agent_variants.iter_mut().zip(["first", "second"]) {
        variant.0.push_str(&format!(";{host}:1"));
        let wrapper = ["unshare", "--mount", "--uts", "bash", "-ec", SCRIPT, host, &disk];
        options
            .placements
            .push(Placement { wrapper: wrapper.map(str::to_owned).to_vec(), ..Placement::default() });
    }
}

async fn move_the_driver(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.allow_failures("");
    let job = Job::new(cluster, "streams")?;

    submit(cluster, &job, "first", &["disk/dstream", "shared", "disk/query"]).await?;
    job.wait_for_file(cluster, "started-1").await?;
    let is_reported = async || Ok(cluster.tepui(&["status"]).await?.contains("(and 1 more in the log)"));
    cluster.wait_until("a warning about the two local checkpoints", is_reported).await?;
    assert_contains(&cluster.tepui(&["drivers", job.name]).await?, "but an executor on second");

    // The executor has shown that the second host shares this one, so it can only have been deleted.
    std::fs::rename(cluster.path("shared"), cluster.path("deleted"))?;
    submit(cluster, &job, "second", &["shared", "disk/query"]).await?;
    assert_contains(&wait_for_failure(cluster, &job).await?, "disk/query is missing on second");

    submit(cluster, &job, "first", &["disk/dstream"]).await?;
    job.wait_for_file(cluster, "started-3").await?;
    submit(cluster, &job, "second", &["disk/dstream"]).await?;
    assert_contains(&wait_for_failure(cluster, &job).await?, "generation 3 kept it on first");
    assert!(!job.dir.join("started-2").exists() && !job.dir.join("started-4").exists());

    submit(cluster, &job, "second", &["disk/query"]).await?;
    job.wait_for_file(cluster, "started-5").await?;
    let is_reported =
        async || Ok(cluster.tepui(&["drivers", job.name]).await?.contains("of an earlier submission"));
    cluster.wait_until("a warning about the new start", is_reported).await
}

async fn run_a_short_stream(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.allow_failures("");
    let job = Job::new(cluster, "short")?;
    job.write("input", "a line")?;

    let sources = harness::source("tests/external/engines/spark");
    let text = format!(
        "name = 'short'\nkind = 'batch'\nconstraints = ['agent == 1']\n[spark]\nexecutors = 1\n\
         application = '{sources}/short_stream.py'\narguments = ['{}', '{}']\n\
         properties_file = '{sources}/spark.conf'\nconf = {{ 'spark.mesos.constraints' = 'agent:2' }}\n",
        job.dir.display(),
        cluster.path("disk/query")
    );
    job.write("job.toml", &text)?;
    cluster.tepui(&["job", "run", "short/job.toml"]).await?;

    let has_ended = async || {
        let status = cluster.tepui(&["job", "status", job.name, "-o", "json"]).await?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        Ok(matches!(status["summary"]["state"].as_str(), Some("failed" | "succeeded")))
    };
    cluster.wait_until("the job's end", has_ended).await?;
    assert_contains(&cluster.tepui(&["job", "status", job.name]).await?, "but an executor on second");
    Ok(())
}

/// Submits or replaces the driver. Its executor runs on the second host.
async fn submit(cluster: &Cluster, job: &Job, host: &str, checkpoints: &[&str]) -> anyhow::Result<()> {
    let resources = format!("--resources=cpus:1;mem:1280;{host}:1");
    let options =
        ["--replace", "--policy=never", "--num-executors=1", "spark.mesos.constraints=agent:2", &resources];
    let paths: Vec<String> = checkpoints.iter().map(|name| cluster.path(name)).collect();
    let arguments: Vec<&str> = paths.iter().map(String::as_str).collect();
    job.submit(cluster, &options, "tests/external/engines/spark/checkpoint_job.py", &arguments).await
}

/// Returns what `tepui drivers` then shows.
async fn wait_for_failure(cluster: &Cluster, job: &Job) -> anyhow::Result<String> {
    let has_failed = async || Ok(cluster.driver(job.name).await?.state() == DriverState::DriverFailed);
    cluster.wait_until("the driver to fail", has_failed).await?;
    cluster.tepui(&["drivers", job.name]).await
}
