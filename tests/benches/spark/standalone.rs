//! Spark's standalone cluster with high availability: the ZooKeeper server from Spark's jars, two masters and a worker.

use std::fs;
use std::path::Path;

use tepui_testkit::reserve_port;
use tepui_tests::harness::wait_for_text;

use super::Round;

/// The tick of the configuration that ZooKeeper ships. A session lasts at most 20 ticks, so the 60 s that Spark
/// requests become 40 s.
const TICK_MS: u32 = 2_000;

pub(super) struct StandaloneCluster {
    pub(super) url: String,
    pub(super) leader_pid: i32,
}

impl StandaloneCluster {
    pub(super) async fn start(round: &mut Round) -> anyhow::Result<Self> {
        let zookeeper = reserve_port();
        let [first, second] = [reserve_port(), reserve_port()].map(|port| port.to_string());
        let url = format!("spark://127.0.0.1:{first},127.0.0.1:{second}");
        write_configuration(round, zookeeper)?;

        let server = ["org.apache.zookeeper.server.ZooKeeperServerMain", &round.path("conf/zoo.cfg")];
        start_daemon(round, "zookeeper", &server, "").await?;
        let master = |port| ["org.apache.spark.deploy.master.Master", "--host", "127.0.0.1", "--port", port];
        let leader_pid = start_daemon(round, "master-1", &master(&first), "elected leader").await?;
        start_daemon(round, "master-2", &master(&second), "Starting ZooKeeper LeaderElection").await?;
        let worker =
            ["org.apache.spark.deploy.worker.Worker", "-c", "4", "-m", "8g", "-d", &round.path("work"), &url];
        start_daemon(round, "worker", &worker, "Successfully registered").await?;
        Ok(Self { url, leader_pid })
    }
}

fn write_configuration(round: &Round, zookeeper_port: u16) -> anyhow::Result<()> {
    fs::create_dir(round.path("conf"))?;
    let zookeeper = format!(
        "tickTime={TICK_MS}\ndataDir={}\nclientPortAddress=127.0.0.1\nclientPort={zookeeper_port}\n\
         admin.enableServer=false\n",
        round.path("zookeeper")
    );
    fs::write(round.path("conf/zoo.cfg"), zookeeper)?;
    let spark = format!(
        "spark.deploy.recoveryMode ZOOKEEPER\nspark.deploy.zookeeper.url 127.0.0.1:{zookeeper_port}\n\
         spark.master.rest.enabled false\nspark.master.ui.port 0\nspark.worker.ui.port 0\n"
    );
    Ok(fs::write(round.path("conf/spark-defaults.conf"), spark)?)
}

/// Runs a class of Spark's jars, waits until it has logged `ready`, and returns its PID.
async fn start_daemon(round: &mut Round, name: &str, arguments: &[&str], ready: &str) -> anyhow::Result<i32> {
    let pid = round.spawn(name, &round.home.join("bin/spark-class"), arguments)?;
    wait_for_text(Path::new(&round.path(&format!("{name}.log"))), ready).await?;
    Ok(pid)
}
