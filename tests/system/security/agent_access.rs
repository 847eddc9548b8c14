//! The agent in a protected cluster: its port, its executors, and what tasks can read on its host.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tepui_proto::recordio::Decoder;
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::{self, TestCluster, eventually, wait_for_text};

use crate::harness::*;

const WAIT_FOR_FILE: &str = "until [ -e finish ]; do sleep 0.1; done";

/// Starts a master and an agent that has credentials in its environment.
async fn start(secure: bool, master_args: &[&str]) -> Result<TestCluster> {
    let mut options = harness::stable_options(TEPUI, 1, 1);
    options.secure = secure;
    options.master_args.extend(master_args.iter().map(ToString::to_string));
    options.agent_args.extend([
        "--share-env=SHARED_TOKEN".to_owned(),
        "--executor-reregistration-timeout=15secs".to_owned(),
    ]);
    let mut test = harness::prepare(options)?;
    let variables = [("HOST_PASSWORD", "host-hush"), ("SHARED_TOKEN", "for-all")];
    test.cluster
        .agent_environment(0)
        .extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    test.cluster.start_all(harness::WAIT_TIMEOUT).await?;
    Ok(test)
}

/// A client with an `Authorization` header, unless that is empty.
struct Client {
    master: String,
    agent: String,
    authorization: String,
}

impl Client {
    fn new(test: &TestCluster, authorization: &str) -> Self {
        let [master, agent] =
            [test.cluster.masters(), test.cluster.agents()].map(|all| test.cluster.url(&all[0]));
        Self { master, agent, authorization: authorization.to_owned() }
    }

    fn with_token(test: &TestCluster, token: &str) -> Self {
        Self::new(test, &format!("Bearer {token}"))
    }

    fn post(&self, url: String, body: &Value) -> Result<reqwest::RequestBuilder> {
        let request = if body.is_null() { https()?.get(url) } else { https()?.post(url).json(body) };
        Ok(if self.authorization.is_empty() {
            request
        } else {
            request.header("authorization", &self.authorization)
        })
    }

    /// Sends a request to the agent until it is available, checks the status and returns the body.
    async fn expect(&self, status: u16, path: &str, body: &Value) -> Result<String> {
        let send = || async {
            let response = self.post(format!("{}{path}", self.agent), body).ok()?.send().await.ok()?;
            (response.status() != 503 || status == 503).then_some(response)
        };
        let response = eventually(path, send).await?;
        let (found, text) = (response.status(), response.text().await?);
        anyhow::ensure!(found == status, "{path} {body}: {found} instead of {status}: {text}");
        Ok(text)
    }

    async fn get(&self, status: u16, path: &str) -> Result<String> {
        self.expect(status, path, &Value::Null).await
    }

    async fn exec(&self, status: u16, container: &str) -> Result<()> {
        let id = json!({ "value": tepui_tls::random_id(), "parent": { "value": container } });
        let session = json!({ "container_id": id, "command": { "value": "true" } });
        let call =
            json!({ "type": "LAUNCH_NESTED_CONTAINER_SESSION", "launch_nested_container_session": session });
        self.expect(status, "/api/v1", &call).await.map(drop)
    }

    async fn wait_for_state(&self, text: &str) -> Result<String> {
        eventually(text, || async { self.get(200, "/state").await.ok().filter(|state| state.contains(text)) })
            .await
    }

    /// Launches a task under a new framework. With an executor of type DEFAULT, it is a task group.
    async fn launch(&self, role: &str, user: &str, mut task: Value) -> Result<Workload> {
        let url = format!("{}/api/v1/scheduler", self.master);
        let info =
            json!({ "name": role, "role": role, "user": user, "checkpoint": true, "failover_timeout": 3600 });
        let subscribe = json!({ "type": "SUBSCRIBE", "subscribe": { "framework_info": info } });
        let open =
            || async { self.post(url.clone(), &subscribe).ok()?.send().await.ok()?.error_for_status().ok() };
        let (mut stream, mut decoder) = (eventually("a subscription", open).await?, Decoder::new(1 << 20));
        let offer = loop {
            match decoder.next_record()?.map(|record| serde_json::from_slice::<Value>(&record)).transpose()? {
                Some(event) if event["type"] == "OFFERS" => break event["offers"]["offers"][0].clone(),
                Some(_) => {}
                None => decoder.push(&stream.chunk().await?.context("an offer")?),
            }
        };
        let scalar = |(name, value)| json!({ "name": name, "type": "SCALAR", "scalar": { "value": value } });
        let resources = json!([("cpus", 0.2), ("mem", 200.0), ("disk", 32.0)].map(scalar));
        (task["name"], task["task_id"]) = (json!("t"), json!({ "value": "t" }));
        (task["agent_id"], task["resources"]) = (offer["agent_id"].clone(), resources.clone());
        if let Some(executor) = task.get_mut("executor") {
            (executor["executor_id"], executor["resources"]) = (json!({ "value": "t" }), resources);
        }
        let operation = if task["executor"]["type"] == "DEFAULT" {
            let executor = task["executor"].take();
            json!({ "type": "LAUNCH_GROUP", "launch_group": { "executor": executor, "task_group": { "tasks": [task] } } })
        } else {
            json!({ "type": "LAUNCH", "launch": { "task_infos": [task] } })
        };
        let accept = json!({ "offer_ids": [offer["id"]], "operations": [operation] });
        let call = json!({ "type": "ACCEPT", "framework_id": offer["framework_id"], "accept": accept });
        self.post(url, &call)?
            .header("mesos-stream-id", &stream.headers()["mesos-stream-id"])
            .send()
            .await?
            .error_for_status()?;
        let id = offer["framework_id"]["value"].as_str().context("an ID")?;
        let state: Value = serde_json::from_str(&self.wait_for_state(id).await?)?;
        let framework =
            state["frameworks"].as_array().and_then(|all| all.iter().find(|item| item["id"] == id));
        let field = |name: &str| Some(framework?["executors"][0][name].as_str()?.to_owned());
        let (container, sandbox) = field("container").zip(field("directory")).context(state.to_string())?;
        Ok(Workload { framework_id: id.to_owned(), container, sandbox: sandbox.into() })
    }

    /// Launches a task group whose launch and checks go through the agent's operator API.
    async fn launch_group(&self, role: &str) -> Result<Workload> {
        let command = json!({ "command": { "value": "echo checked > checks" } });
        let task = json!({
            "executor": { "type": "DEFAULT" },
            "command": { "value": WAIT_FOR_FILE },
            "container": { "type": "MESOS", "linux_info": { "share_cgroups": false } },
            "check": { "type": "COMMAND", "command": command, "delay_seconds": 0, "interval_seconds": 0.2 },
        });
        let group = self.launch(role, &task_user(), task).await?;
        wait_for_text(&group.sandbox.join("tasks/t/checks"), "checked").await?;
        Ok(group)
    }
}

struct Workload {
    framework_id: String,
    container: String,
    sandbox: PathBuf,
}

fn restart_agent(test: &mut TestCluster) -> Result<()> {
    test.cluster.kill_agent(0);
    test.cluster.start_agent(0)
}

#[tokio::test]
async fn an_agent_protects_the_realms_that_its_masters_protect_even_without_them() -> Result<()> {
    let credentials = tempfile::NamedTempFile::new()?;
    fs::write(&credentials, "ops sesame\n")?;
    let flag = format!("--credentials={}", credentials.path().display());
    let mut test = start(false, &[&flag, "--authenticate-http-readwrite"]).await?;
    let basic = |text: &str| Client::new(&test, &format!("Basic {}", BASE64_STANDARD.encode(text)));
    let (anonymous, ops) = (Client::new(&test, ""), basic("ops:sesame"));
    let group = anonymous.launch_group("a").await?;
    anonymous.exec(401, &group.container).await?;
    basic("ops:wrong").exec(401, &group.container).await?;
    ops.exec(200, &group.container).await?;

    let uri = format!("http://me:url-hush@{}/missing?token=query-hush", test.cluster.agents()[0]);
    let variables = json!({ "variables": [{ "name": "TEPUI_DRIVER_TOKEN", "value": "env-hush" }] });
    let command = json!({ "value": "true", "uris": [{ "value": uri }], "environment": variables });
    anonymous.launch("a", &task_user(), json!({ "command": command })).await?;
    let shown = anonymous.wait_for_state("failed to fetch").await?
        + &ops.expect(200, "/api/v1", &json!({ "type": "GET_STATE" })).await?
        + &test.cluster.log_tails();
    assert!(shown.contains("TEPUI_DRIVER_TOKEN") && !shown.contains("-hush"), "{shown}");

    test.cluster.kill_master(0);
    restart_agent(&mut test)?;
    anonymous.get(200, "/state").await?;
    anonymous.exec(503, &group.container).await
}

#[tokio::test]
async fn users_and_executors_reach_only_their_own_containers_and_sandboxes() -> Result<()> {
    let (test, user) = (start(true, &[]).await?, task_user());
    let create = async |name: &str, preset: &[&str]| {
        let created = User::create(&test, name, &[&["--role", name, "--preset"], preset].concat()).await?;
        anyhow::Ok(Client::with_token(&test, &created.token))
    };
    let submitter = ["submitter", "--run-as", &user];
    let (ann, bob, reader) = (
        create("ann", &submitter).await?,
        create("bob", &submitter).await?,
        create("eve", &["reader"]).await?,
    );
    let group = ann.launch_group("ann").await?;
    let line = format!("ln -s {} link; env; echo ready; {WAIT_FOR_FILE}", group.sandbox.display());
    let custom = bob.launch("bob", &user, json!({ "executor": { "command": { "value": line } } })).await?;
    let environment = wait_for_text(&custom.sandbox.join("stdout"), "ready\n").await?;
    assert!(environment.contains("TEPUI_CA_CERT=-----BEGIN") && environment.contains("SHARED_TOKEN=for-all"));
    assert!(!environment.contains("HOST_PASSWORD"));

    let anonymous = Client::new(&test, "");
    let open_paths = ["/health", "/version", "/help", "/tepui/v1/health/ready"];
    for path in tepui_agent::route_paths() {
        let status = if open_paths.contains(&path) { 200 } else { 401 };
        anonymous.get(status, path).await?;
        Client::with_token(&test, "wrong").get(status, path).await?;
    }
    let read = |workload: &Workload, path: &str| {
        format!("/files/read?offset=0&path={}/{path}", workload.sandbox.display())
    };
    for (client, status) in [(&ann, 200), (&bob, 403), (&reader, 403)] {
        client.exec(status, &group.container).await?;
        client.get(status, &read(&group, "stdout")).await?;
        client
            .get(status, &format!("/tepui/v1/sandbox?framework_id={}&task_id=t", group.framework_id))
            .await?;
    }
    bob.get(404, &read(&custom, "link/stdout")).await?;
    bob.get(
        404,
        &read(&custom, &format!("../../../../../{}/executors/t/runs/latest/stdout", group.framework_id)),
    )
    .await?;
    bob.get(
        403,
        &format!(
            "/files/read?path=/frameworks/../frameworks/{}/executors/t/runs/latest/stdout",
            group.framework_id
        ),
    )
    .await?;
    for path in ["/state", "/containers"] {
        assert!(!bob.get(200, path).await?.contains(&group.framework_id), "{path}");
        assert!(reader.get(200, path).await?.contains(&group.framework_id), "{path}");
    }

    let plain = |client: Client| Client { agent: client.agent.replace("https", "http"), ..client };
    plain(ann).get(403, "/state").await?;
    let token =
        environment.lines().find_map(|line| line.strip_prefix("MESOS_EXECUTOR_AUTHENTICATION_TOKEN="));
    let executor = plain(Client::with_token(&test, token.context("an executor token")?));
    executor.exec(200, &custom.container).await?;
    let container = json!({ "type": "MESOS", "mesos": { "image": { "type": "DOCKER", "docker": { "name": "127.0.0.1:1/app" } } } });
    let id = json!({ "value": "undeclared", "parent": { "value": custom.container } });
    let launch = json!({ "container_id": id, "command": { "value": "true" }, "container": container });
    let call = json!({ "type": "LAUNCH_CONTAINER", "launch_container": launch });
    assert!(executor.expect(400, "/api/v1", &call).await?.contains("declares the image"));
    executor.exec(403, &group.container).await?;
    executor.expect(403, "/api/v1", &json!({ "type": "GET_STATE" })).await?;
    if require(Prerequisite::Root) {
        check_another_unix_user(&test, &group).await?;
    }
    Ok(())
}

/// Checks that a task of another Unix user can neither read nor fetch a sandbox or the agent's keys.
async fn check_another_unix_user(test: &TestCluster, other: &Workload) -> Result<()> {
    let admin = Client::with_token(test, &User::admin(test)?.token);
    let (output, keys) =
        (other.sandbox.join("stdout"), test.cluster.agent_dir(0).join("security/state.json"));
    let line = format!("LC_ALL=C cat {} {} 2>&1; echo ready", output.display(), keys.display());
    let reading = admin.launch("c", "daemon", json!({ "command": { "value": line } })).await?;
    let printed = wait_for_text(&reading.sandbox.join("stdout"), "ready").await?;
    assert_eq!(printed.matches("Permission denied").count(), 2, "{printed}");
    admin
        .launch("c", "daemon", json!({ "command": { "value": "true", "uris": [{ "value": keys }] } }))
        .await?;
    admin.wait_for_state("state.json: Permission denied").await.map(drop)
}

#[tokio::test]
async fn an_executor_without_a_token_survives_the_migration_and_a_restart() -> Result<()> {
    let mut test = start(false, &[]).await?;
    let group = Client::new(&test, "").launch_group("a").await?;
    let [key, client_file] =
        [test.cluster.master_dir(0).join("security/sealing.key"), test.cluster.client_file()]
            .map(|path| path.display().to_string());
    run(test.cluster.command(), &["security", "create-key", &key]).await?;
    run(
        test.cluster.command(),
        &["security", "enable", "--timeout", "100s", "--key-file", &key, "--write-client-file", &client_file],
    )
    .await?;
    let state = test.cluster.agent_dir(0).join("security/state.json");
    wait_for_text(&state, "chain").await?;
    run(test.cluster.command(), &["security", "strict", "--force"]).await?;
    wait_for_text(&state, "\"strict\"").await?;
    restart_agent(&mut test)?;

    let anonymous = Client::new(&test, "");
    anonymous.exec(401, &group.container).await?;
    anonymous.get(401, "/api/v1/executor").await?;
    let task = group.sandbox.join("tasks/t");
    fs::remove_file(task.join("checks"))?;
    wait_for_text(&task.join("checks"), "checked").await?;
    fs::write(task.join("finish"), "")?;
    Client::with_token(&test, &User::admin(&test)?.token).wait_for_state("TASK_FINISHED").await.map(drop)
}

#[tokio::test]
async fn a_revoked_agent_returns_only_with_a_new_token() -> Result<()> {
    let mut test = start(true, &[]).await?;
    let admin = User::admin(&test)?;
    let client = Client::with_token(&test, &admin.token);
    let state: Value = serde_json::from_str(&client.wait_for_state("\"registered\":true").await?)?;
    admin.run(&["token", "revoke", "--host", state["id"].as_str().context("an ID")?]).await?;
    eventually("a refused renewal", || async {
        test.cluster.log_tails().contains("unknown or revoked").then_some(())
    })
    .await?;
    client.get(503, "/state").await?;
    let token_file = state["flags"]["token_file"].as_str().context("the token file")?;
    fs::write(token_file, format!("\u{feff}{}\r\n", test.cluster.create_token(&["--agent"]).await?))?;
    client.wait_for_state("\"registered\":true").await?;
    fs::remove_file(token_file)?;
    restart_agent(&mut test)?;
    let upload = test.cluster.dir().join("upload");
    fs::write(&upload, "uploaded")?;
    assert_eq!(
        admin.run(&["run", "--file", &upload.display().to_string(), "--", "cat", "upload"]).await?,
        "uploaded"
    );
    Ok(())
}
