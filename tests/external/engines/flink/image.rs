//! Flink in containers: an image with the layout of the official one, and the limit on a TaskManager's memory.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;
use tepui::cluster::Options;
use tepui_streaming::testing::Minio;
use tepui_testkit::image::{Compression, Layer, TestImage};
use tepui_testkit::registry::{self, Access, Registry};
use tepui_testkit::{Prerequisite, require};

use super::job::{self, NAME};
use super::storage::s3_flags;
use crate::harness::{self, Cluster, Engine};

/// Lacks the user of the job, which Hadoop's login would reject.
const ACCOUNTS: &str = "root:x:0:0::/root:/bin/sh\nflink:x:9999:9999::/opt/flink:/bin/sh\n";
const BUILD_LAYER: &str = r#"mkdir -p opt/flink/opt opt/flink/usrlib opt/flink/plugins
    ln -s "$FLINK_HOME/lib" opt/flink
    ln -s "$0/flink-s3-fs-hadoop.jar" opt/flink/opt
    cp job.jar opt/flink/usrlib
    tar chf layer.tar --owner=9999 --group=9999 --mode=go+rX opt/flink"#;

async fn build_image(cluster: &Cluster, base: &Path) -> Result<TestImage> {
    job::build_jar(cluster, "CountJob").await?;
    let jars = job::find_installed("flink-storage", "--storage")?;
    cluster.output(cluster.command("sh").args(["-ec", BUILD_LAYER, &jars])).await?;

    let options = "JAVA_TOOL_OPTIONS=-XX:TieredStopAtLevel=1 -XX:+UseSerialGC";
    Ok(TestImage::scratch()
        .tar(fs::read(base)?, Compression::None)
        .tar(fs::read(cluster.path("layer.tar"))?, Compression::None)
        .layer(Layer::new().file("etc/passwd", ACCOUNTS).mode(0o644))
        .config("Env", json!(["PATH=/opt/flink/bin:/usr/bin", "FLINK_HOME=/opt/flink", options]))
        .config("Entrypoint", json!(["/docker-entrypoint.sh"]))
        .config("Cmd", json!(["help"]))
        .config("WorkingDir", json!("/opt/flink"))
        .config("User", json!("9999")))
}

async fn create_submitter(cluster: &Cluster) -> Result<()> {
    let secrets =
        [("hub", registry::LOGIN), ("aws-access-key-id", "tepui"), ("aws-secret-access-key", Minio::SECRET)];
    for (name, value) in secrets {
        fs::write(cluster.path("value"), value)?;
        cluster.tepui(&["secret", "set", name, "--role=etl", "--from-file=value"]).await?;
    }

    let token = ["--user=ana", "--preset=submitter", "--role=etl", "--write-client-file=ana.toml"];
    cluster.tepui(&[&["token", "create", "--run-as=nobody"], &token[..]].concat()).await.map(drop)
}

async fn wait_for_checkpoints(cluster: &Cluster) -> Result<()> {
    for _ in 0..3 {
        let last = job::status(cluster, "checkpoint").await?;
        cluster
            .wait_until("a checkpoint", async || Ok(job::status(cluster, "checkpoint").await? != last))
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full containers"]
async fn a_submitter_runs_a_job_in_a_private_image_with_its_state_on_s3() -> Result<()> {
    let base = Path::new(&Engine::Flink.home()).with_file_name("java-image.tar");
    if !require(Prerequisite::Engines)
        || !require(Prerequisite::Containers(&[registry::PROGRAM, "curl", &base.to_string_lossy()]))
    {
        return Ok(());
    }
    let Some(server) = tokio::task::block_in_place(|| Minio::start(false)) else { return Ok(()) };
    let registry = Registry::start(Access::Password);
    let configure = |options: &mut Options| {
        job::shrink(options, 1);
        options.secure = true;
        let flags = ["--image-pulls=true", "--docker-registry", &registry.address];
        options.agent_variants[0].1.extend(flags.map(str::to_owned));
    };

    harness::run_with(Engine::Flink, configure, async |cluster| {
        let image = registry.push("library/flink", "2.3", &build_image(cluster, &base).await?);
        Box::pin(create_submitter(cluster)).await?;
        let as_submitter = |subcommand: &str| {
            let mut command = cluster.tepui_command();
            command.env("TEPUI_CLIENT_FILE", "ana.toml").args(["flink", subcommand]);
            command
        };

        let mut submit = as_submitter("submit");
        submit.args(["--name", NAME, "-p", "2", "--registry-secret=hub", "--lease=5mins"]);
        submit.args(job::SETTINGS).args(job::ROCKSDB).args(s3_flags(&server));
        submit.arg(format!("-Dkubernetes.container.image.ref={image}"));
        submit.args(["--env=ENABLE_BUILT_IN_PLUGINS=flink-s3-fs-hadoop.jar"]);
        submit.args(["--secret=aws-access-key-id", "--secret=aws-secret-access-key"]);
        submit.args(["local:///opt/flink/usrlib/job.jar", "--", "s3://streams/results/out"]);
        cluster.output(&mut submit).await?;

        Box::pin(wait_for_checkpoints(cluster)).await?;
        for task in cluster.wait_for_tasks(NAME, 2).await? {
            let process = format!("/proc/{}", cluster.pids(&task)[0]);
            ensure!(Path::new(&process).join("root/opt/flink/usrlib").is_dir(), "{} has no image", task.id);
            ensure!(fs::read_to_string(process + "/status")?.contains("Uid:\t65534\t"));
        }

        cluster.kill_driver(NAME).await?;
        cluster.wait_for_driver(NAME, 2).await?;
        let savepoint = cluster.output(as_submitter("savepoint").args([NAME, "--type=native"])).await?;
        ensure!(savepoint.starts_with("s3://streams/flink/count/savepoints/savepoint-"), "{savepoint}");
        Box::pin(wait_for_checkpoints(cluster)).await?;
        cluster.output(as_submitter("stop").arg(NAME)).await?;

        tokio::task::block_in_place(|| {
            server.download_output("results/out", Path::new(&cluster.path("out")))
        });
        job::recount(cluster)?;
        cluster.wait_until_idle().await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full containers"]
async fn a_task_manager_that_is_killed_for_its_memory_names_the_limit_and_the_setting() -> Result<()> {
    if !require(Prerequisite::Containers(&[])) {
        return Ok(());
    }
    job::run_small(1, async |cluster| {
        job::build_jar(cluster, "FactsJob").await?;
        cluster.allow_failures("");
        let flags =
            ["-Drestart-strategy.type=none", "-Denv.java.opts.taskmanager=-XX:MaxDirectMemorySize=4g"];
        job::submit(cluster, &[&flags[..], &["job.jar", "--", &cluster.path(""), "leak"]].concat()).await?;
        job::expect_failure(cluster, &["memory limit of 1200 MiB", "raise taskmanager.memory.process.size"])
            .await
    })
    .await
}
