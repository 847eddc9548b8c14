//! The JSON API of the dashboard, as a signed-in browser uses it on a standby of a secure cluster.

use std::fs;

use anyhow::{Context, Result, ensure};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use tepui::cluster::Options;
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT, eventually};

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");

#[derive(Clone)]
struct Session {
    http: reqwest::Client,
    origin: String,
    key: String,
}

impl Session {
    async fn log_in(test: &TestCluster, master: usize, preset: &str) -> Result<Session> {
        let token =
            test.cluster.create_token(&["--user", &format!("the-{preset}"), "--preset", preset]).await?;
        tepui_sdk::transport::install_crypto();
        let http = reqwest::Client::builder().tls_danger_accept_invalid_certs(true).no_proxy();
        let http = http.redirect(reqwest::redirect::Policy::none()).timeout(WAIT_TIMEOUT).build()?;
        let origin = test.cluster.url(&test.cluster.masters()[master]);
        let state =
            read_json(http.post(format!("{origin}/tepui/v1/auth/session")).bearer_auth(token)).await?;
        Ok(Session { http, origin, key: state["session_key"].as_str().context("a session key")?.to_owned() })
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http
            .request(method, format!("{}/tepui/v1/{path}", self.origin))
            .header("tepui-session", &self.key)
    }

    async fn wait_for(&self, view: &str, condition: fn(&Value) -> bool) -> Result<Value> {
        let fetch = || read_json(self.request(Method::GET, &format!("view/{view}")));
        let found = eventually(view, || async { fetch().await.ok().filter(condition) }).await;
        match found {
            Err(error) => Err(error.context(format!("the last response was {:?}", fetch().await))),
            found => found,
        }
    }

    fn action(&self, body: &Value) -> RequestBuilder {
        self.request(Method::POST, "actions")
            .header("content-type", "application/json")
            .body(body.to_string())
    }

    async fn act(&self, body: Value) -> Result<Value> {
        read_json(self.action(&body).header("origin", &self.origin)).await.context(body)
    }
}

async fn read_json(request: RequestBuilder) -> Result<Value> {
    let response = request.send().await?;
    let (status, text) = (response.status(), response.text().await?);
    ensure!(status == 200, "{status}: {text}");
    Ok(text.parse()?)
}

async fn run_service(test: &TestCluster, greeting: &str) -> Result<()> {
    let job = format!(
        "name = 'web'\nkind = 'service'\ncount = 1\ncommand = 'mkdir data; echo {greeting}; exec sleep 600'\n\
         resources = {{ cpus = 0.1, mem = 32 }}\nports = ['http']\n[update]\nmin_healthy_time = '0s'\n"
    );
    fs::write(test.cluster.dir().join("web.toml"), job)?;
    test.run(&["job", "run", "web.toml", "--wait"]).await.map(drop)
}

async fn check_service(test: &TestCluster, admin: &Session, reader: &Session) -> Result<()> {
    run_service(test, "hello").await?;
    let job = reader.wait_for("job?id=we", |job| job["tasks"][0]["state"] == "healthy").await?;
    let task = admin.wait_for("task?id=web", |task| task["state"] == "TASK_RUNNING").await?;
    assert_eq!((&job["actions"], &task["actions"]), (&json!([]), &json!(["kill"])));
    assert_eq!(task["ports"], json!([{"name": "http", "port": job["endpoints"][0]["port"]}]));
    assert_eq!(task["owner"]["parent"], job["driver"]);
    let usage = reader.wait_for("usage?id=web", |usage| usage["mem_bytes"].as_u64() > Some(0)).await?;
    assert!(usage["mem_bytes"].as_u64() < usage["mem_limit_bytes"].as_u64(), "{usage}");
    reader.wait_for("top?q=web", |top| top["total"] == 1 && top["items"][0]["cpus_used"].is_number()).await?;
    admin.wait_for("files?id=web&q=data", |files| files["items"][0]["is_directory"] == true).await?;
    let ids = ["agent_id", "framework_id", "task_id"]
        .map(|key| format!("{key}={}", task[key].as_str().unwrap_or_default()));
    let read_log =
        |session: &Session| session.request(Method::GET, &format!("sandbox?{}", ids.join("&"))).send();
    eventually("the log", || async { read_log(admin).await.ok()?.text().await.ok()?.find("hello\n") })
        .await?;
    assert_eq!(read_log(reader).await?.status(), 403);

    let kill =
        json!({"kind": "task", "action": "kill", "id": task["task_id"], "parent": task["framework_id"]});
    let on_job =
        |action| json!({"kind": "job", "action": action, "id": "web", "parent": job["driver"], "count": 2});
    for action in [&kill, &on_job("stop"), &json!({"kind": "driver", "action": "kill", "id": job["driver"]})]
    {
        assert_eq!(reader.action(action).send().await?.status(), 403, "{action}");
    }
    admin.act(kill).await?;
    let killed = reader.wait_for("tasks?q=web&state=killed", |tasks| tasks["total"] == 1).await?;
    assert_eq!(killed["items"][0]["task_id"], task["task_id"]);
    run_service(test, "again").await?;
    admin.act(on_job("rollback")).await?;
    admin.act(on_job("scale")).await?;
    reader.wait_for("job?id=web", |job| job["version"] == 1 && job["counts"]["desired"] == 2).await?;
    admin.act(on_job("stop")).await.map(drop)
}

async fn check_stream(test: &TestCluster, admin: &Session) -> Result<()> {
    let dir = test.cluster.dir();
    fs::create_dir(dir.join("in"))?;
    fs::write(dir.join("in/a.csv"), "n\n1\n2\n")?;
    let job = "name = 'numbers'\n[source]\nkind = 'files'\npath = 'in'\ncolumns = [{ name = 'n' }]\n\
               [sink]\nkind = 'files'\npath = 'out'\n[checkpoint]\npath = 'state'\n\
               [executors]\ncount = 1\ncpus = 0.1\n[batch]\ninterval_ms = 100\n";
    fs::write(dir.join("numbers.toml"), job)?;
    test.run(&["submit", "numbers.toml"]).await?;
    admin.wait_for("stream?id=num", |stream| stream["records"] == 2 && stream["state"] == "running").await?;
    let save = |key| json!({"kind": "stream", "action": "savepoint", "id": "numbers", "path": dir.join("s"), "key": key});
    assert_eq!(admin.act(save("first")).await?, admin.act(save("first")).await?);
    tepui_streaming::savepoint::Savepoint::open(&dir.join("s"))?;
    let scale = |count| json!({"kind": "stream", "action": "scale", "id": "numbers", "count": count});
    for refused in [save("second"), scale(0)] {
        assert_eq!(admin.action(&refused).send().await?.status(), 409, "{refused}");
    }
    admin.act(scale(2)).await?;
    admin
        .wait_for("tasks?framework_id=tepui-driver-numbers&state=running", |tasks| tasks["total"] == 2)
        .await?;
    admin.act(json!({"kind": "stream", "action": "restart", "id": "numbers"})).await?;
    admin.wait_for("driver?id=numbers", |driver| driver["generation"].as_u64() >= Some(3)).await?;
    admin.act(json!({"kind": "stream", "action": "kill", "id": "numbers"})).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_views_and_acts_through_a_standby_and_survives_leader_changes() -> Result<()> {
    let mut test = harness::start(Options { secure: true, ..harness::stable_options(TEPUI, 3, 1) }).await?;
    harness::wait_for_followers(&test.cluster).await?;
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let standby = (leader + 1) % 3;
    let admin = Session::log_in(&test, standby, "admin").await?;
    let reader = Session::log_in(&test, standby, "reader").await?;
    tokio::try_join!(Box::pin(check_service(&test, &admin, &reader)), Box::pin(check_stream(&test, &admin)))?;
    let is_audited = |line: &str| line.contains("the-admin") && line.contains("the kill of task");
    let log = test.cluster.master_dir(leader).join("audit.log");
    eventually("the audit record", || async { fs::read_to_string(&log).ok()?.lines().position(is_audited) })
        .await?;
    assert_eq!(admin.request(Method::GET, "backup").send().await?.status(), 401);

    admin.act(json!({"kind": "master", "action": "transfer", "id": (standby + 1).to_string()})).await?;
    admin
        .wait_for("cluster", |view| view["leader"] == view["node_id"] && view["actions"][0] == "transfer")
        .await?;
    let agents = admin.wait_for("agents?state=active", |agents| agents["total"] == 1).await?;
    let drain = json!({"kind": "agent", "action": "drain", "id": agents["items"][0]["agent_id"]});
    admin.act(drain.clone()).await?;
    admin.wait_for("agents?q=drain", |agents| agents["total"] == 1).await?;

    // The page's own master dies, and the page reads from another.
    test.cluster.kill_master(standby);
    let moved = Session { origin: test.cluster.url(&test.cluster.masters()[leader]), ..admin.clone() };
    for method in [Method::OPTIONS, Method::GET] {
        let response = moved.request(method, "view/agents").header("origin", &admin.origin).send().await?;
        assert_eq!(response.error_for_status()?.headers()["access-control-allow-origin"], admin.origin);
    }
    assert_eq!(moved.action(&drain).header("origin", &admin.origin).send().await?.status(), 403);
    let expired = Session { key: format!("{}x", moved.key), ..moved };
    let response = expired.request(Method::GET, "view/agents").send().await?;
    assert_eq!(
        (response.status().as_u16(), response.headers()["www-authenticate"].to_str()?),
        (401, "Bearer")
    );
    Ok(())
}
