//! Spark in local mode, in a Debian image with a JVM that the agent pulls from a registry.

use std::fs;
use std::path::Path;

use serde_json::json;
use tepui::cluster::Options;
use tepui_testkit::image::{Compression, TestImage};
use tepui_testkit::registry::{self, Access, Registry};
use tepui_testkit::{Prerequisite, require};

use super::job::assert_contains;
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
        .output(cluster.command("sh").args(["-ec", script, &harness::source("tests/engines/spark")]))
        .await?;
    Ok(TestImage::scratch()
        .tar(fs::read(base)?, Compression::Zstd)
        .tar(fs::read(cluster.path("layer.tar"))?, Compression::None)
        .config("Env", json!(["PATH=/spark/bin:/usr/bin", "SPARK_HOME=/spark", "SPARK_LOCAL_IP=127.0.0.1"])))
}
