//! State on S3 and HDFS, through Flink's own connectors.

use std::fs;

use anyhow::{Result, ensure};
use tepui_streaming::testing::Minio;
use tepui_testkit::{reserve_port, run_command};

use super::job::{self, NAME, wait_for_progress};
use crate::harness::Cluster;

/// Returns the flags that point a client to this server, and keep it from looking for a cloud's metadata service.
pub(super) fn s3_flags(server: &Minio) -> [String; 6] {
    [
        "--storage-dir=s3://streams/flink".to_owned(),
        format!("-Ds3.endpoint=http://127.0.0.1:{}", server.port()),
        "-Ds3.path.style.access=true".to_owned(),
        "-Ds3.endpoint.region=us-east-1".to_owned(),
        "--env=AWS_EC2_METADATA_DISABLED=true".to_owned(),
        "-Dcontainerized.taskmanager.env.AWS_EC2_METADATA_DISABLED=true".to_owned(),
    ]
}

/// Runs `CountJob` with RocksDB through a kill of its JobManager, a stop and a restart, and recounts its output.
async fn check_recovery(cluster: &Cluster, flags: &[&str], scheme: &str) -> Result<()> {
    let submit = async || {
        let mut command = cluster.tepui_command();
        command.env("HADOOP_CONF_DIR", "hadoop").args(["flink", "submit", "--name", NAME, "-p", "1"]);
        command.args(job::SETTINGS).args(flags).args(job::ROCKSDB).args([
            "job.jar",
            "--",
            &cluster.path("out"),
        ]);
        cluster.output(&mut command).await
    };

    submit().await?;
    wait_for_progress(cluster, 1).await?;
    cluster.kill_driver(NAME).await?;
    cluster.wait_for_driver(NAME, 2).await?;
    wait_for_progress(cluster, 1).await?;
    ensure!(job::status(cluster, "checkpoint").await?.starts_with(scheme));
    let savepoint = cluster.tepui(&["flink", "stop", NAME]).await?;
    ensure!(savepoint.starts_with(scheme), "{savepoint}");

    submit().await?;
    wait_for_progress(cluster, 1).await?;
    cluster.tepui(&["flink", "stop", NAME]).await?;
    job::recount(cluster).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn a_job_recovers_from_s3_with_an_uploaded_plugin() -> Result<()> {
    let Some(server) = tokio::task::block_in_place(|| Minio::start(false)) else { return Ok(()) };
    job::run_small(1, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        fs::create_dir(cluster.path("hadoop"))?;
        let flags = flags_with_plugin(&server)?;
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        check_recovery(cluster, &flags, "s3://streams/flink/count/").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn a_job_manager_that_is_cut_off_is_replaced_before_its_lease_ends() -> Result<()> {
    let Some(server) = tokio::task::block_in_place(|| Minio::start(false)) else { return Ok(()) };
    job::run_small(2, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        let mut command = cluster.tepui_command();
        command.args(["flink", "submit", "--name", NAME, "--task-managers", "2"]).args(job::SETTINGS);
        command.args(flags_with_plugin(&server)?).args(["job.jar", "--", &cluster.path("out")]);
        cluster.output(&mut command).await?;
        wait_for_progress(cluster, 2).await?;

        let first = cluster.wait_for_driver(NAME, 1).await?;
        cluster.cut_off(first.agent).await?;
        cluster.wait_for_driver(NAME, 2).await?;
        ensure!(!cluster.pids(&first).is_empty(), "the generations did not overlap");

        cluster
            .wait_until("the old JobManager to exit", async || Ok(cluster.pids(&first).is_empty()))
            .await?;
        cluster.heal()?;
        wait_for_progress(cluster, 2).await?;
        cluster.tepui(&["flink", "stop", NAME]).await?;
        job::recount(cluster).map(drop)
    })
    .await
}

fn flags_with_plugin(server: &Minio) -> Result<Vec<String>> {
    let mut flags = s3_flags(server).to_vec();
    flags.push(format!(
        "--plugin={}/flink-s3-fs-presto.jar",
        job::find_installed("flink-storage", "--storage")?
    ));
    flags.push("-Ds3.access-key=tepui".to_owned());
    flags.push(format!("-Ds3.secret-key={}", Minio::SECRET));
    Ok(flags)
}

/// Starts a NameNode and a DataNode, and writes the clients' configuration to `hadoop/`.
async fn start_hdfs(cluster: &Cluster, jars: &str) -> Result<()> {
    let address = || format!("127.0.0.1:{}", reserve_port());
    let settings = [
        ("fs.defaultFS", format!("hdfs://{}", address())),
        ("hadoop.tmp.dir", cluster.path("hdfs")),
        ("dfs.replication", "1".to_owned()),
        ("dfs.namenode.http-address", address()),
        ("dfs.datanode.address", address()),
        ("dfs.datanode.ipc.address", address()),
        ("dfs.datanode.http.address", address()),
    ];
    let properties = settings
        .map(|(name, value)| format!("<property><name>{name}</name><value>{value}</value></property>"));
    fs::create_dir(cluster.path("hadoop"))?;
    for file in ["hadoop/core-site.xml", "hadoop/hdfs-site.xml"] {
        fs::write(cluster.path(file), format!("<configuration>{}</configuration>", properties.concat()))?;
    }

    // Flink has the other logging libraries that Hadoop's jars lack.
    let hadoop = ["api", "runtime", "minicluster"].map(|part| format!("{jars}/hadoop-client-{part}.jar"));
    let class_path =
        format!("hadoop:{}:{jars}/commons-logging.jar:{}/lib/*", hadoop.join(":"), cluster.engine.home());
    let java = |class: &str| {
        let mut command = cluster.command("java");
        command.args(["-Xmx256m", "-cp", &class_path, &format!("org.apache.hadoop.hdfs.{class}")]);
        command
    };
    cluster.output(java("server.namenode.NameNode").arg("-format")).await?;
    cluster.spawn("namenode", &mut java("server.namenode.NameNode"))?;
    cluster.spawn("datanode", &mut java("server.datanode.DataNode"))?;

    let is_ready = async || {
        let report = run_command(java("tools.DFSAdmin").arg("-report")).await?;
        Ok(report.stdout.contains("Live datanodes (1)"))
    };
    cluster.wait_until("HDFS", is_ready).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn a_job_recovers_from_the_hdfs_of_the_submitters_configuration() -> Result<()> {
    job::run_small(1, async |cluster| {
        let jars = job::find_installed("flink-storage", "--storage")?;
        job::build_jar(cluster, "CountJob").await?;
        Box::pin(start_hdfs(cluster, &jars)).await?;

        let [api, runtime] = ["api", "runtime"].map(|part| format!("--jar={jars}/hadoop-client-{part}.jar"));
        check_recovery(cluster, &["--storage-dir=hdfs:///flink", &api, &runtime], "hdfs:").await
    })
    .await
}
