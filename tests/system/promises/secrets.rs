//! Secrets from `tepui secret set` to the process that uses them, and the places where they must not appear.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tepui_proto::recordio::Decoder;
use tepui_tests::harness::{TestCluster, WAIT_TIMEOUT, eventually, wait_for_text};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::secure_cluster::*;

const VALUE: &str = "correct-horse%41@battery";
/// Base64 of `u:` and the value.
const BASIC_CREDENTIALS: &str = "dTpjb3JyZWN0LWhvcnNlJTQxQGJhdHRlcnk=";
/// Prints the variable and the file in upper case, so that the value itself is in no output.
const PRINT: &str = "echo $DB $(cat keys/db) | tr a-z A-Z";
const BINDINGS: [&str; 4] = ["--secret", "db", "--secret", "db,file=keys/db"];

fn printed() -> String {
    format!("{VALUE} {VALUE}\n").to_uppercase()
}

async fn create_submitter(test: &TestCluster, role: &str) -> Result<User> {
    User::create(test, role, &["--preset", "submitter", "--role", role, "--run-as", &task_user()]).await
}

/// Creates a submitter of the role `etl`, who sets the secret `db`.
async fn create_owner(test: &TestCluster) -> Result<User> {
    let (user, input) = (create_submitter(test, "etl").await?, tempfile::NamedTempFile::new()?);
    fs::write(&input, format!("\u{feff}{VALUE}\r\n"))?;
    let output = user.command().args(["secret", "set", "db"]).stdin(input.reopen()?).output().await?;
    anyhow::ensure!(output.status.success(), "{output:?}");
    Ok(user)
}

fn create_shared_dir(test: &TestCluster) -> Result<PathBuf> {
    let dir = test.cluster.dir().join("shared");
    fs::create_dir(&dir)?;
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o777))?;
    Ok(dir)
}

fn assert_no_file_has_the_value(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            assert_no_file_has_the_value(&entry.path());
        } else if kind.is_file() && entry.file_name() != "reserve" {
            let bytes = fs::read(entry.path()).unwrap_or_default();
            assert!(!String::from_utf8_lossy(&bytes).contains(VALUE), "{entry:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_reaches_only_its_role_and_is_stored_nowhere() -> Result<()> {
    let test = start_secure(1, 1).await?;
    let (etl, web) = (create_owner(&test).await?, create_submitter(&test, "web").await?);
    let run = [&["run"], &BINDINGS[..], &[PRINT]].concat();
    assert_eq!(etl.run(&run).await?, printed());
    assert!(web.fail(&run).await?.contains("role 'web' has no secret 'db'"));
    assert!(web.fail(&["secret", "delete", "db", "--role", "etl"]).await?.contains("manage_secrets"));
    for (user, expected) in [(&etl, json!("db")), (&web, Value::Null)] {
        let list: Value = serde_json::from_str(&user.run(&["secret", "list", "-o", "json"]).await?)?;
        assert_eq!(list[0]["name"], expected);
    }
    let (url, admin) = (test.cluster.url(&test.cluster.masters()[0]), User::admin(&test)?);
    let release = json!({"agent_id": "a", "framework_id": "f", "executor_id": "e", "names": ["db"]});
    assert_eq!(
        post(&admin, &format!("{url}/tepui/v1/secrets/release"), &release)?.send().await?.status(),
        401
    );

    let dir = create_shared_dir(&test)?;
    check_job_password(&etl, &dir).await?;
    let subscription = check_executors(&etl, &url, &dir).await?;
    admin.run(&["raft", "backup", &dir.join("backup").display().to_string()]).await?;
    assert_no_file_has_the_value(test.cluster.dir());

    let stored = find_stored(&test.cluster.agent_dir(0).join("meta"));
    assert!(stored.len() >= 3, "the job's driver, the executor and the group's task: {stored:?}");
    drop(subscription);
    etl.run(&["kill-driver", "job"]).await?;
    eventually("the removal of all values", || async { stored.iter().all(|dir| !dir.exists()).then_some(()) })
        .await
}

/// Returns the directories of values to which the runtime directories below `dir` link.
fn find_stored(dir: &Path) -> Vec<PathBuf> {
    let nested =
        fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| find_stored(&entry.path()));
    nested.chain(fs::read_link(dir.join("secrets"))).collect()
}

async fn check_job_password(user: &User, dir: &Path) -> Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let (path, address) = (dir.join("job.toml"), listener.local_addr()?);
    let job = format!(
        "name = 'job'\ncheckpoint.path = 'state'\nexecutors = {{ count = 1, cpus = 0.1 }}\n\
         source = {{ kind = 'generator', records = 1 }}\n\
         sink = {{ kind = 'webhook', url = 'http://u@{address}/', password_secret = 'db' }}\n"
    );
    fs::write(&path, job)?;
    user.run(&["submit", &path.display().to_string(), "--secret", "db"]).await?;
    let (stream, _) =
        tokio::time::timeout(WAIT_TIMEOUT, listener.accept()).await.context("the job's request")??;
    let (mut lines, mut headers) = (BufReader::new(stream).lines(), Vec::new());
    while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
        headers.push(line);
    }
    assert!(headers.contains(&format!("authorization: Basic {BASIC_CREDENTIALS}")), "{headers:?}");
    Ok(())
}

fn post(user: &User, url: &str, body: &Value) -> Result<reqwest::RequestBuilder> {
    let request = https()?.post(url).bearer_auth(&user.token).header("content-type", "application/json");
    Ok(request.header("accept", "application/json").body(body.to_string()))
}

/// Launches a custom executor and a task group as a Mesos framework does. They run until the result is dropped.
async fn check_executors(user: &User, url: &str, dir: &Path) -> Result<reqwest::Response> {
    let url = format!("{url}/api/v1/scheduler");
    let info = json!({"user": task_user(), "name": "pods", "role": "etl", "principal": "etl"});
    let subscribe = json!({"type": "SUBSCRIBE", "subscribe": {"framework_info": info}});
    let mut events = post(user, &url, &subscribe)?.send().await?.error_for_status()?;
    let offer = tokio::time::timeout(WAIT_TIMEOUT, next_offer(&mut events)).await.context("an offer")??;
    let secret = json!({"type": "REFERENCE", "reference": {"name": "db"}});
    let scalar = |name, value| json!({"name": name, "type": "SCALAR", "scalar": {"value": value}});
    let resources = json!([scalar("cpus", 0.1), scalar("mem", 64.0), scalar("disk", 8.0)]);
    let print = |name: &str| format!("{PRINT} >> {}", dir.join(name).display());
    let with_secrets = |mut object: Value, name: &str| {
        let variables = json!([{"name": "DB", "type": "SECRET", "secret": secret}]);
        let source = json!({"type": "SECRET", "secret": secret});
        let volume = json!({"mode": "RO", "container_path": "keys/db", "source": source});
        let line = format!("{}; exec sleep 1000", print(name));
        object["command"] = json!({"value": line, "environment": {"variables": variables}});
        object["container"] = json!({"type": "MESOS", "volumes": [volume]});
        object
    };
    let (agent, framework) = (&offer["agent_id"], &offer["framework_id"]);
    let task = |id| json!({"name": id, "task_id": {"value": id}, "agent_id": agent, "resources": resources});
    let executor = |kind| json!({"type": kind, "executor_id": {"value": kind}, "framework_id": framework, "resources": resources});
    let (mut custom, mut member) = (task("custom"), with_secrets(task("member"), "member"));
    custom["executor"] = with_secrets(executor("CUSTOM"), "executor");
    member["health_check"] =
        json!({"type": "COMMAND", "command": {"value": print("check")}, "delay_seconds": 0});
    let group = json!({"executor": executor("DEFAULT"), "task_group": {"tasks": [member]}});
    let accept = json!({"type": "ACCEPT", "framework_id": framework, "accept": {
        "offer_ids": [offer["id"]],
        "operations": [
            {"type": "LAUNCH", "launch": {"task_infos": [custom]}},
            {"type": "LAUNCH_GROUP", "launch_group": group},
        ],
    }});
    let stream_id = &events.headers()["mesos-stream-id"];
    post(user, &url, &accept)?.header("mesos-stream-id", stream_id).send().await?.error_for_status()?;
    for name in ["executor", "member", "check"] {
        wait_for_text(&dir.join(name), &printed()).await?;
    }
    Ok(events)
}

async fn next_offer(events: &mut reqwest::Response) -> Result<Value> {
    let mut decoder = Decoder::new(1 << 20);
    loop {
        decoder.push(&events.chunk().await?.context("the subscription ended")?);
        while let Some(record) = decoder.next_record()? {
            if let Some(offer) = serde_json::from_slice::<Value>(&record)?.pointer("/offers/offers/0") {
                return Ok(offer.clone());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_driver_has_its_secrets_across_restarts_of_master_and_agent() -> Result<()> {
    let mut test = start_secure(1, 1).await?;
    let (etl, dir) = (create_owner(&test).await?, create_shared_dir(&test)?);
    let line = format!("{PRINT} >> {0}/out; readlink keys/db >> {0}/links; exec sleep 1000", dir.display());
    etl.run(&[&["submit", "--name", "d"], &BINDINGS[..], &["--", &line]].concat()).await?;
    let first = PathBuf::from(wait_for_text(&dir.join("links"), "\n").await?.trim());
    test.cluster.kill_agent(0);
    test.cluster.kill_master(0);
    test.cluster.start_master(0)?;
    test.cluster.start_agent(0)?;
    test.wait_for_agents(1).await?;
    assert_eq!(fs::read_to_string(&first)?, VALUE);
    test.operator()?.restart_driver("d", None).await?;
    wait_for_text(&dir.join("out"), &printed().repeat(2)).await?;
    eventually("the removal of the first run's secrets", || async { (!first.exists()).then_some(()) })
        .await?;
    etl.run(&["kill-driver", "d"]).await?;
    etl.run(&["secret", "delete", "db"]).await?;
    for line in [&["secret", "delete", "db"][..], &["run", "--secret", "db", "true"]] {
        assert!(etl.fail(line).await?.contains("role 'etl' has no secret 'db'"));
    }
    Ok(())
}
