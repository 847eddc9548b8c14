//! Client mode: spark-submit, pyspark and spark-sql with the plugin's jar.

use std::fs::File;

use tepui::cluster::Options;

use super::job::{Job, assert_contains, build_distribution};
use crate::harness::{self, Cluster};

const CREDENTIALS: [&str; 3] =
    ["spark.cores.max=1", "spark.mesos.principal=analyst", "spark.mesos.secret=right"];

fn require_credentials(options: &mut Options) {
    let credentials =
        format!("--credentials={}", harness::source("tests/external/engines/spark/credentials.txt"));
    options.master_args.extend([credentials, "--authenticate-http-frameworks".to_owned()]);
}

on_both_versions!(the_shells_authenticate_and_leave_nothing_behind, super::require_credentials);
async fn the_shells_authenticate_and_leave_nothing_behind(cluster: &mut Cluster) -> anyhow::Result<()> {
    let job = Job::new(cluster, "shell")?;
    job.write("input", "print('total', sc.range(1000).sum())\nsc.stop()\n")?;
    let mut pyspark = job.build_client(cluster, "pyspark", &CREDENTIALS).await?;
    // Python runs the shell's startup file only in interactive mode.
    pyspark.env("PYSPARK_DRIVER_PYTHON_OPTS", "-i").stdin(File::open(job.dir.join("input"))?);
    // The package is not in site-packages, where the shell expects it.
    pyspark.env("PYTHONPATH", format!("{}/python/lib/pyspark.zip", cluster.engine.home()));
    cluster.spawn("pyspark", &mut pyspark)?;
    assert_contains(&cluster.wait_for_exit("pyspark").await?, "total 499500");

    let mut sql = job.build_client(cluster, "spark-sql", &CREDENTIALS).await?;
    cluster.spawn("spark-sql", sql.args(["-e", "SELECT 'total', sum(id) FROM range(1000)"]))?;
    assert_contains(&cluster.wait_for_exit("spark-sql").await?, "total\t499500");
    cluster.wait_until_idle().await?;
    let completed = cluster.operator.get_frameworks().await?.completed_frameworks;
    let principals: Vec<&str> =
        completed.iter().filter_map(|each| Some(each.framework_info.as_ref()?.principal())).collect();
    assert_eq!(principals, ["analyst"; 2]);

    cluster.allow_failures(job.name);
    job.spawn(cluster, &["spark.mesos.principal=analyst", "spark.mesos.secret=wrong"]).await?;
    assert_contains(&cluster.wait_for_exit(job.name).await?, "rejected SUBSCRIBE");
    Ok(())
}

on_both_versions!(a_client_with_fetched_executors_works_without_masters);
async fn a_client_with_fetched_executors_works_without_masters(cluster: &mut Cluster) -> anyhow::Result<()> {
    let archive = build_distribution(cluster).await?;
    let job = Job::new(cluster, "client")?;
    job.begin_round(1)?;
    let options = [
        &format!("spark.executor.uri={archive}"),
        "spark.cores.max=2",
        "spark.authenticate=true",
        "spark.authenticate.secret=hidden-value",
        "spark.ui.enabled=true",
        "spark.ui.port=0",
    ];
    job.spawn(cluster, &options).await?;
    let executor = job.wait_for_executors(cluster, 1).await?.remove(0);
    let read_command_line = |pid| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok();
    let commands: String = cluster.pids(&executor).into_iter().filter_map(read_command_line).collect();
    assert_contains(&commands, "/spark-bin/jars/");
    assert!(!format!("{commands} {:?}", cluster.operator.get_state().await?).contains("hidden-value"));

    let frameworks = cluster.operator.get_frameworks().await?.frameworks;
    let ui: String = frameworks.into_iter().filter_map(|each| each.framework_info?.webui_url).collect();
    let url = format!("{ui}/api/v1/applications/{}/executors", executor.framework_id);
    let has_link = async || Ok(reqwest::get(&url).await?.text().await?.contains("task_id=executor-1"));
    cluster.wait_until("the link to the executor's log", has_link).await?;

    for master in 0..3 {
        cluster.servers.kill_master(master);
    }
    job.finish_round(cluster, 1).await?;
    cluster
        .wait_until("a long outage", async || {
            Ok(cluster.log(job.name).matches("still not subscribed").count() >= 3)
        })
        .await?;
    job.begin_round(2)?;
    job.finish_round(cluster, 2).await
}
