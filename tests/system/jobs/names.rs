//! DNS names, from a job file through the masters to a lookup in a task. Only absolute names of the cluster are looked
//! up, so that no query leaves the agents.

use std::fs;
use std::process::Stdio;

use anyhow::Result;
use tepui::cluster::Options;
use tepui_testkit::{Prerequisite, finish_command, require};
use tepui_tests::harness::{self, eventually};

use crate::cluster::{JobCluster, TEPUI};
use crate::streams::assert_contains;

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

#[tokio::test(flavor = "multi_thread")]
async fn users_learn_of_agents_without_names_of_a_name_that_is_taken_and_of_kept_uploads() -> Result<()> {
    let mut options = Options { secure: true, ..harness::stable_options(TEPUI, 1, 1) };
    options.agent_args.push("--dns=false".to_owned());
    let test = harness::start(options).await?;
    let head = "name = 'db'\nkind = 'service'\ncommand = 'exec sleep 600'\n";
    fs::write(test.cluster.dir().join("plain.toml"), head)?;
    fs::write(test.cluster.dir().join("db.toml"), format!("{head}env.PEER = '0.db.shared.tepui'"))?;

    let create_user = async |name| {
        let flags = ["--user", name, "--preset", "submitter", "--role", "shared", "--run-as", "nobody"];
        test.cluster.create_token(&flags).await
    };
    let run = async |token: &str, line: &str, code| {
        let mut command = test.cluster.command();
        command.args(line.split(' ')).current_dir(test.cluster.dir()).env("TEPUI_TOKEN", token);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let output = finish_command(child).await?.ensure_exit_code(code)?;
        anyhow::Ok(output.stdout + &output.stderr)
    };
    let ana = create_user("ana").await?;
    let bob = create_user("bob").await?;

    let unresolvable = "which its tasks cannot resolve on agent ";
    assert_contains(&run(&ana, "job run db.toml --file plain.toml", 0).await?, unresolvable);
    for line in ["job plan db.toml", "job run db.toml"] {
        let output = run(&ana, line, 0).await?;
        assert_contains(&output, unresolvable);
        assert_contains(&output, "kept from an earlier run: plain.toml (sha256 ");
    }

    let taken = "another owner has a service of this name in the role, so db.shared.tepui and";
    assert_contains(&run(&bob, "job run db.toml", 1).await?, &format!("job db is refused: {taken}"));
    assert_contains(&run(&bob, "job run plain.toml", 0).await?, &format!("warning: job db: {taken}"));

    for (token, text) in [(&ana, unresolvable), (&bob, "lead to another service")] {
        eventually(text, || async {
            run(token, "job status db", 0).await.ok()?.contains(text).then_some(())
        })
        .await?;
    }
    assert_eq!(test.operator()?.get_agents().await?.agents[0].version(), env!("CARGO_PKG_VERSION"));
    Ok(())
}
