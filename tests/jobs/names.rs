//! DNS names, from a job file through the masters to a lookup in a task. Only absolute names of the cluster are looked
//! up, so that no query leaves the agents.

use anyhow::Result;
use tepui_testkit::{Prerequisite, require};

use crate::cluster::JobCluster;

/// Each instance looks up its own name once, as its first action, and is healthy when the file `ready` exists.
const SERVICE: &str = r#"
name = "db"
kind = "service"
count = 2
role = "eng/data"
command = "getent hosts $TEPUI_TASK_DNS. >> $DIR/own || echo failed >> $DIR/own; exec sleep 600"
health = { command = "test -e $DIR/ready", interval = "100ms", grace_period = "10m" }
"#;

const CLIENT: &str = r#"
name = "client"
kind = "batch"
command = """
getent hosts 1.db.eng--data.tepui. && ! getent hosts db.eng--data.tepui. && touch $DIR/ready &&
until getent hosts db.eng--data.tepui.; do sleep 0.05; done
"""
"#;

#[tokio::test]
async fn an_instance_has_its_name_from_its_start_and_its_service_once_it_is_healthy() -> Result<()> {
    if !require(Prerequisite::Containers(&["getent", "/etc/resolv.conf"])) {
        return Ok(());
    }

    let cluster = JobCluster::start().await?;
    cluster.write("db.toml", SERVICE)?;
    cluster.write("client.toml", CLIENT)?;
    cluster.run("run db.toml").await?;
    cluster.wait_for_lines("own", 2).await?;

    let lines = cluster.read_sorted_lines("own");
    let words: Vec<&str> = lines.iter().flat_map(|line| line.split_whitespace()).collect();
    assert_eq!(words, ["127.0.0.1", "0.db.eng--data.tepui", "127.0.0.1", "1.db.eng--data.tepui"]);
    cluster.run("run client.toml --wait").await?;
    Ok(())
}
