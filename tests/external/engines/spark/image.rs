//! Spark in a Debian image with a JVM that the agent pulls from a registry: in local mode, and as driver and executors.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use tepui::cluster::Options;
use tepui_testkit::image::{Compression, Layer, TestImage};
use tepui_testkit::registry::{self, Access, Registry};
use tepui_testkit::{Prerequisite, require};

use super::job::assert_contains;
use super::migration::{FACTS_JAR, FACTS_JOB, parse_facts, write_inputs};
use crate::harness::{self, Cluster, Engine};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full containers"]
async fn a_job_runs_in_a_pulled_image_whose_jvm_sizes_itself_to_the_container() -> anyhow::Result<()> {
    let base = Path::new(&Engine::Spark4.home()).with_file_name("java-image.tar");
    if !require(Prerequisite::Engines)
        || !require(Prerequisite::Containers(&[registry::PROGRAM, "curl", &base.to_string_lossy()]))
    {
        return Ok(());
    }
    let registry = Registry::start(Access::Open);
    let configure = |options: &mut Options| {
        options.agents = 1;
        options.agent_variants.truncate(1);
        let flags = ["--cgroups-enable-cfs", "--image-pulls=true", "--docker-registry", &registry.address];
        options.agent_variants[0].1.extend(flags.map(str::to_owned));
    };
    harness::run_with(Engine::Spark4, configure, async |cluster| {
        let image = registry.push("team/spark", "4", &build_image(cluster, &base).await?);
        cluster.note("the image is pushed");
        // With the overhead of a command, the container has one CPU and 1,536 MiB.
        let run = async |line| {
            cluster.tepui(&["run", "--image", &image, "--cpus=0.9", "--mem=1504", "--", line]).await
        };
        assert_contains(
            &run("java -XX:+UseG1GC -cp app.jar ContainerSize").await?,
            "1 CPU, 1536 MiB, heap 384 MiB\n",
        );
        cluster.note("the image is pulled");
        let output = run("spark-submit --master 'local[*]' --class SumOfSquares app.jar . sum").await?;
        assert_contains(&output, "sum 14\nsum 21\n/spark\n");
        cluster.wait_until_idle().await
    })
    .await
}

async fn build_image(cluster: &Cluster, base: &Path) -> anyhow::Result<TestImage> {
    let script = r#"javac -proc:none --release 17 -d . -cp "$SPARK_HOME/jars/*" "$0"/*.java
        jar cf app.jar *.class
        ln -s "$SPARK_HOME" spark
        tar chf layer.tar app.jar spark/bin spark/jars"#;
    cluster
        .output(cluster.command("sh").args(["-ec", script, &harness::source("tests/external/engines/spark")]))
        .await?;
    Ok(TestImage::scratch()
        .tar(fs::read(base)?, Compression::Zstd)
        .tar(fs::read(cluster.path("layer.tar"))?, Compression::None)
        .config("Env", json!(["PATH=/spark/bin:/usr/bin", "SPARK_HOME=/spark", "SPARK_LOCAL_IP=127.0.0.1"])))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full containers"]
async fn a_submitter_runs_driver_and_executors_in_a_private_image() -> anyhow::Result<()> {
    let base = Path::new(&Engine::Spark4.home()).with_file_name("java-image.tar");
    if !require(Prerequisite::Engines)
        || !require(Prerequisite::Containers(&[registry::PROGRAM, "curl", &base.to_string_lossy()]))
    {
        return Ok(());
    }
    let registry = Registry::start(Access::Password);
    let configure = |options: &mut Options| {
        options.masters = 1;
        options.agents = 1;
        options.secure = true;
        options.agent_variants.truncate(1);
        options.agent_variants[0]
            .1
            .extend(["--image-pulls=true", "--docker-registry", &registry.address].map(str::to_owned));
    };
    harness::run_with(Engine::Spark4, configure, async |cluster| {
        let image = registry.push("apache/spark", "4", &build_official_layout(cluster, &base).await?);
        write_inputs(cluster).await?;
        fs::write(cluster.path("login"), registry::LOGIN)?;
        cluster.tepui(&["secret", "set", "hub", "--role=etl", "--from-file=login"]).await?;
        cluster.tepui(&["secret", "set", "city", "--role=etl", "--from-file=Zürich.txt"]).await?;
        let token = [
            "--user=ana",
            "--preset=submitter",
            "--role=etl",
            "--run-as=nobody",
            "--write-client-file=ana.toml",
        ];
        cluster.output(cluster.tepui_command().args(["token", "create"]).args(token)).await?;

        Box::pin(check_supervised(cluster, &image)).await?;
        Box::pin(check_client_mode(cluster, &image)).await?;
        Box::pin(check_wrong_version(cluster, &image)).await?;
        cluster.wait_until_idle().await?;
        Box::pin(check_job(cluster, &image)).await
    })
    .await
}

/// Has the paths, the variables and the user of `apache/spark`, and no account for the user `nobody`.
async fn build_official_layout(cluster: &Cluster, base: &Path) -> anyhow::Result<TestImage> {
    let script = r#"tar chf layer.tar -C "$SPARK_HOME" --transform 's,^,opt/spark/,' bin jars python"#;
    cluster.output(cluster.command("sh").args(["-ec", script])).await?;

    let accounts = "root:x:0:0::/root:/bin/bash\nspark:x:185:185::/nonexistent:/bin/sh\n";
    Ok(TestImage::scratch()
        .tar(fs::read(base)?, Compression::None)
        .tar(fs::read(cluster.path("layer.tar"))?, Compression::None)
        .layer(Layer::new().file("etc/passwd", accounts))
        .config(
            "Env",
            json!(["PATH=/usr/bin", "SPARK_HOME=/opt/spark", "JAVA_TOOL_OPTIONS=-XX:TieredStopAtLevel=1"]),
        )
        .config("Entrypoint", json!(["/opt/entrypoint.sh"]))
        .config("WorkingDir", json!("/opt/spark/work-dir"))
        .config("User", json!("spark")))
}

fn submit(cluster: &Cluster, name: &str, image: &str) -> tokio::process::Command {
    let mut command = cluster.tepui_command();
    command.env("TEPUI_CLIENT_FILE", cluster.path("ana.toml")).env("HADOOP_CONF_DIR", cluster.path("hadoop"));
    command.args(["spark", "submit", "--wait", "--name", name, "--image", image, "--registry-secret=hub"]);
    command.args([
        "--properties-file",
        &harness::source("tests/external/engines/spark/spark.conf"),
        "--num-executors=1",
    ]);
    command
}

async fn check_supervised(cluster: &Cluster, image: &str) -> anyhow::Result<()> {
    let mut command = submit(cluster, "supervised", image);
    command.args([
        "--queue=other",
        "--secret=city",
        "--secret=city,file=key",
        "--archives=env.zip#env",
        "--jars",
        FACTS_JAR,
    ]);
    command.args(["--conf=spark.local.dir=/mnt/disk", "--conf=spark.pyspark.python=env/bin/python"]);
    cluster.spawn("supervised", command.arg(harness::source(FACTS_JOB)).args(["key", "env/data"]))?;
    assert_contains(&cluster.wait_for_exit("supervised").await?, "you may not use the role other");

    let facts = parse_facts(&cluster.tepui(&["logs", "supervised"]).await?)?;
    for process in ["driver", "executor"] {
        assert_in_image(&facts[process]);
        assert_eq!(facts[process]["city"], "Zürich");
        assert_eq!(facts[process]["files"], json!({"key": "Zürich", "env/data": "packed"}));
        assert_eq!(facts[process]["site"], "present");
        assert_eq!(facts[process]["hadoop_user"], "nobody");
    }
    Ok(())
}

async fn check_client_mode(cluster: &Cluster, image: &str) -> anyhow::Result<()> {
    let jar = cluster.tepui(&["spark", "jar"]).await?;
    let mut command = cluster.command(format!("{}/bin/spark-submit", cluster.engine.home()));
    command.env("TEPUI_CLIENT_FILE", cluster.path("ana.toml")).env("HADOOP_CONF_DIR", cluster.path("hadoop"));
    // The driver's Python must have the image's version.
    command.env("SPARK_USER", "nobody").env("PYSPARK_PYTHON", "/usr/bin/python3");
    command.args([
        "--master",
        &format!("spark+tepui://{}", cluster.masters()),
        "--jars",
        &format!("{},{FACTS_JAR}", jar.trim()),
    ]);
    command.args([
        "--properties-file",
        &harness::source("tests/external/engines/spark/spark.conf"),
        "--num-executors",
        "1",
    ]);
    for setting in [
        &format!("kubernetes.container.image={image}"),
        "tepui.executor.registrySecret=hub",
        "mesos.role=etl",
    ] {
        command.arg(format!("--conf=spark.{setting}"));
    }
    cluster.spawn("client", command.arg(harness::source(FACTS_JOB)))?;

    let log = cluster.wait_for_exit("client").await?;
    let facts = parse_facts(&log)?;
    assert_in_image(&facts["executor"]);
    assert_eq!(facts["executor"]["site"], "present");
    assert_eq!(log.matches("Launching executor").count(), 1, "{log}");
    Ok(())
}

async fn check_wrong_version(cluster: &Cluster, image: &str) -> anyhow::Result<()> {
    cluster.allow_failures("old");
    let mut command = submit(cluster, "old", image);
    cluster.spawn("old", command.env("SPARK_HOME", Engine::Spark3.home()).arg(harness::source(FACTS_JOB)))?;
    assert_contains(
        &cluster.wait_for_exit("old").await?,
        "in /opt/spark, but the application was submitted with Spark 3.5",
    );
    Ok(())
}

async fn check_job(cluster: &Cluster, image: &str) -> anyhow::Result<()> {
    let application = harness::source(FACTS_JOB);
    let settings = harness::source("tests/external/engines/spark/spark.conf");
    let job = format!(
        "name = 'facts'\nkind = 'batch'\nimage = '{image}'\nimage_secret = 'hub'\n\n[spark]\n\
         application = '{application}'\nproperties_file = '{settings}'\njars = ['{FACTS_JAR}']\n\
         executors = 1\nlease = '2m'\n"
    );
    fs::write(cluster.path("facts.toml"), job)?;

    let job_command = |arguments: &[&str]| {
        let mut command = cluster.tepui_command();
        command
            .env("TEPUI_CLIENT_FILE", cluster.path("ana.toml"))
            .env("HADOOP_CONF_DIR", cluster.path("hadoop"));
        command.arg("job").args(arguments);
        command
    };
    cluster.spawn("job", &mut job_command(&["run", "facts.toml", "--wait"]))?;
    cluster.wait_for_exit("job").await?;

    let facts = parse_facts(&cluster.output(&mut job_command(&["logs", "facts"])).await?)?;
    for process in ["driver", "executor"] {
        assert_in_image(&facts[process]);
        assert_eq!(facts[process]["site"], "present");
    }
    Ok(())
}

#[track_caller]
fn assert_in_image(facts: &Value) {
    assert_eq!(facts["spark_home"], "/opt/spark");
    assert_eq!(facts["uid"], 65534);
    assert_eq!(facts["has_home"], true);
}
