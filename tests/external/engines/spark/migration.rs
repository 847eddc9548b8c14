//! A command line from YARN, for a user without a home directory on an agent without a locale.

use anyhow::Context;
use serde_json::{Value, json};
use tepui::cluster::Options;
use tepui_testkit::{Prerequisite, require};

use super::job::assert_contains;
use crate::harness::{self, Cluster};

pub(super) const FACTS_JOB: &str = "tests/external/engines/spark/facts_job.py";
/// The jar that the job needs, among the files of [`write_inputs`].
pub(super) const FACTS_JAR: &str = "repository/example/facts/1/facts-1.jar";

pub(super) async fn write_inputs(cluster: &Cluster) -> anyhow::Result<()> {
    let script = harness::source("tests/external/engines/spark/migration_inputs.py");
    cluster.output(cluster.command("python3").args(["-B", &script])).await.map(drop)
}

pub(super) fn parse_facts(log: &str) -> anyhow::Result<Value> {
    // `tepui job logs` puts the task's ID before each line.
    let facts = log.lines().find_map(|line| line.get(line.find("facts {")? + "facts ".len()..));
    Ok(serde_json::from_str(facts.with_context(|| format!("no facts in:\n{log}"))?)?)
}

fn use_one_host(options: &mut Options) {
    options.masters = 1;
    options.agents = 1;
    options.agent_variants.truncate(1);
    options.agent_variants[0].1 = vec!["--attributes=disk:ssd".to_owned()];
    options.master_args.push("--roles=data/etl".to_owned());
}

on_both_versions!(files_and_settings_arrive_as_on_yarn, super::use_one_host);
async fn files_and_settings_arrive_as_on_yarn(cluster: &mut Cluster) -> anyhow::Result<()> {
    if !require(Prerequisite::Root) || !require(Prerequisite::Program("/usr/bin/python3")) {
        return Ok(());
    }
    write_inputs(cluster).await?;
    let port = tepui_testkit::reserve_port().to_string();
    cluster
        .spawn("server", cluster.command("python3").args(["-m", "http.server", "-b", "127.0.0.1", &port]))?;
    let url = format!("http://127.0.0.1:{port}/remote.txt");
    cluster.wait_until("the file server", async || Ok(reqwest::get(&url).await.is_ok())).await?;

    let mut command = cluster.tepui_command();
    command.env("SPARK_CONF_DIR", cluster.path("conf")).env("PYSPARK_PYTHON", "./env/bin/python");
    command.args([
        "spark",
        "submit",
        "--name=facts",
        "--user=nobody",
        "--queue=root.data.etl",
        "--num-executors=1",
    ]);
    command.args(["--properties-file", &harness::source("tests/external/engines/spark/spark.conf")]);
    command.args(["--env=LC_ALL=C", "--packages=example:facts:1", "--archives=env.zip#env,plain.tar"]);
    command
        .args([format!("--files=jvm.options,{url}#alias"), "--driver-java-options=@jvm.options".to_owned()]);
    for setting in [
        "executor.extraJavaOptions=@jvm.options",
        "executorEnv.CITY=Zürich",
        "executorEnv.LC_ALL=C",
        "jars.ivySettings=ivysettings.xml",
        "kubernetes.executor.request.cores=300m",
        "kubernetes.node.selector.disk=ssd",
        "yarn.appMasterEnv.CITY=Zürich",
        "yarn.appMasterEnv.HADOOP_USER_NAME=hdfs-user",
        "yarn.dist.files=Zürich.txt",
        "yarn.submit.waitAppCompletion=true",
        "yarn.tags=nightly",
    ] {
        command.arg(format!("--conf=spark.{setting}"));
    }
    let names = ["Zürich.txt", "env/data", "plain.tar/remote.txt", "alias"];
    cluster.spawn("submit", command.arg(harness::source(FACTS_JOB)).args(names))?;

    let said = cluster.wait_for_exit("submit").await?;
    for part in [
        "becomes --role data/etl",
        "the constraint disk:ssd",
        "tags has no effect",
        "etl.keytab is not uploaded",
    ] {
        assert_contains(&said, part);
    }

    let facts = parse_facts(&cluster.tepui(&["logs", "facts"]).await?)?;
    let mut expected = json!({
        "city": "Zürich",
        "early": "yes",
        "files": {
            "Zürich.txt": "Zürich",
            "env/data": "packed",
            "plain.tar/remote.txt": "downloaded",
            "alias": "downloaded",
        },
        "hadoop_user": "hdfs-user",
        "has_home": true,
        "has_resource": true,
        "is_packed_python": true,
        "site": "present",
        "spark_files": names,
        "spark_home": cluster.engine.home(),
        "uid": 65534,
    });
    assert_eq!(facts["executor"], expected);
    // Spark knows a downloaded file by its own name.
    expected["spark_files"] = json!(names[..3]);
    assert_eq!(facts["driver"], expected);
    Ok(())
}
