//! Settings and flags that come from YARN and `flink run`, and the results that `--wait` returns.

use std::fs;

use anyhow::{Result, ensure};
use tepui_testkit::run_command;

use super::job::{self, NAME, STORAGE, wait_for_progress};

const CONFIGURATION: &str = "yarn:
  application.queue: root.etl
  ship-files: [conf, missing]
  ship-archives: model.tgz
  containers.vcores: 1
  tags: nightly
containerized: {master.env.GREETING: hello, taskmanager.env.GREETING: hi}
parallelism.default: 1
";
const INPUTS: &str = "mkdir conf hadoop flink-conf
    printf shipped >conf/app.conf
    printf '<configuration/>' >hadoop/core-site.xml
    printf unpacked >Zürich.txt
    tar czf model.tgz Zürich.txt";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn the_settings_of_yarn_are_applied_or_reported() -> Result<()> {
    job::run_small(1, async |cluster| {
        job::build_jar(cluster, "FactsJob").await?;
        cluster.output(cluster.command("sh").args(["-ec", INPUTS])).await?;
        fs::write(cluster.path("flink-conf/config.yaml"), CONFIGURATION)?;
        let submit = async |flags: &str, mode: &str| {
            let mut command = cluster.tepui_command();
            command.env("FLINK_CONF_DIR", "flink-conf").env("HADOOP_CONF_DIR", "hadoop");
            command.env("HADOOP_CLASSPATH", "/nowhere/*");
            command.args(["flink", "run", "--wait", "--storage-dir", STORAGE]).args(job::SETTINGS);
            command.args(flags.split(' ')).args([
                "-ynm",
                "Daily Facts",
                "-ys",
                "2",
                "job.jar",
                "--",
                &cluster.path(""),
                mode,
            ]);
            let output = run_command(&mut command).await?;
            let messages = output.stderr.clone();
            output.ensure_success().map(|_| messages)
        };

        let messages = submit("-p 3 -c FactsJob -n --env=LC_ALL=C --env=HOME=/nonexistent", "facts").await?;
        for part in ["yarn.tags", "missing of yarn.ship-files", "HADOOP_CLASSPATH are not on"] {
            ensure!(messages.contains(part), "expected {part:?} in {messages}");
        }
        ensure!(!messages.contains("reactive mode"), "{messages}");
        assert_eq!(cluster.driver("Daily-Facts").await?.spec.unwrap_or_default().role(), "etl");
        let read = |file: &str| fs::read_to_string(cluster.path(file));
        assert_eq!(read("jobmanager")?, "shipped unpacked hello <configuration/> home:true");
        assert_eq!(read("taskmanager")?, "shipped unpacked hi <configuration/> home:true parallelism:3");

        let messages = submit("--task-managers 1", "one").await?;
        ensure!(messages.contains("reactive mode overrides the parallelism 1"), "{messages}");
        assert_eq!(read("taskmanager")?, "parallelism:2");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn an_error_in_main_is_retried_only_in_a_failover_and_a_cancellation_is_no_success() -> Result<()> {
    job::run_small(1, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        cluster.allow_failures(NAME);
        job::arm(cluster, "throw-in-main")?;
        job::submit_count(cluster, &[]).await?;
        job::expect_failure(cluster, &["java.io.FileNotFoundException: settings"]).await?;
        let error = cluster.tepui_error(&["wait", NAME]).await?;
        ensure!(error.contains("java.io.FileNotFoundException"), "{error}");

        job::submit_count(cluster, &["-Dtaskmanager.numberOfTaskSlots=2"]).await?;
        wait_for_progress(cluster, 2).await?;
        assert_eq!(job::status(cluster, "warning").await?, "");
        let generation = cluster.driver(NAME).await?.generation();
        job::arm(cluster, "throw-in-main")?;
        cluster.kill_driver(NAME).await?;
        cluster.wait_for_driver(NAME, generation + 2).await?;
        wait_for_progress(cluster, 2).await?;

        let has_link =
            async || Ok(Some(job::status(cluster, "web_ui_url").await?).filter(|url| !url.is_empty()));
        let url = cluster.wait_for("the link to the web UI", has_link).await?;
        let record = cluster.operator.state_get(NAME, "flink.job").await?.value.unwrap_or_default();
        let record: serde_json::Value = serde_json::from_slice(&record)?;
        let job_url = format!("{url}/jobs/{}", record["state_owner"].as_str().unwrap_or_default());
        cluster
            .output(cluster.command("curl").args(["-fsS", "--noproxy", "*", "-X", "PATCH", &job_url]))
            .await?;

        let error = cluster.tepui_error(&["wait", NAME]).await?;
        ensure!(error.contains("the job was canceled"), "{error}");
        assert_eq!(job::status(cluster, "state").await?, "CANCELED");

        job::submit_count(cluster, &[]).await?;
        wait_for_progress(cluster, 1).await?;
        job::stop(cluster, &[]).await?;
        cluster.tepui(&["wait", NAME]).await.map(drop)
    })
    .await
}
