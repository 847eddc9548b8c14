//! The job routes on one secure cluster of three masters, used as curl would: without redirects or a leader lookup.

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use tepui::cluster::Options;
use tepui_proto::artifact::ArtifactId;
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT, eventually};

use crate::harness::{TEPUI, User, https, task_user};

/// One user's requests to one master.
#[derive(Clone)]
struct Api {
    http: reqwest::Client,
    master: String,
    credentials: (&'static str, String),
}

impl Api {
    fn new(master: &str, user: &User) -> Result<Self> {
        let credentials = ("authorization", format!("Bearer {}", user.token));
        Ok(Self { http: https()?, master: master.to_owned(), credentials })
    }

    /// `line` is a method and a path below `/tepui/v1/`.
    fn request(&self, line: &str) -> RequestBuilder {
        let (method, path) = line.split_once(' ').unwrap_or(("GET", line));
        let method = Method::from_bytes(method.as_bytes()).expect("a method");
        let request = self.http.request(method, format!("https://{}/tepui/v1/{path}", self.master));
        request.header(self.credentials.0, &self.credentials.1)
    }

    fn with_json(&self, line: &str, body: &Value) -> RequestBuilder {
        self.request(line).header("content-type", "application/json").body(body.to_string())
    }

    async fn get(&self, path: &str) -> Result<Value> {
        expect(200, self.request(path)).await
    }

    /// Repeats a long poll until it has a result.
    async fn wait(&self, name: &str, query: &str) -> Result<Value> {
        let path = format!("jobs/{name}/wait?timeout=5s&{query}");
        eventually(&path, || async { self.get(&path).await.ok().filter(|result| result["done"] == true) })
            .await
    }

    async fn list_names(&self, query: &str) -> Result<Vec<String>> {
        let mut names = Vec::new();
        let mut cursor = String::new();
        loop {
            let page = self.get(&format!("jobs?{query}{cursor}")).await?;
            names.extend(page["items"].as_array().context("items")?.iter().map(|job| text(&job["name"])));
            let Some(next) = page["next_cursor"].as_str() else { return Ok(names) };
            cursor = format!("&cursor={next}");
        }
    }
}

async fn send(request: RequestBuilder) -> Result<(u16, Value)> {
    let response = request.send().await?;
    let status = response.status().as_u16();
    let body = response.text().await?;
    Ok((status, serde_json::from_str(&body).with_context(|| format!("{status} {body}"))?))
}

async fn expect(status: u16, request: RequestBuilder) -> Result<Value> {
    let (actual, body) = send(request).await?;
    ensure!(actual == status, "expected {status}, got {actual} {body}");
    Ok(body)
}

/// Returns the status, the code and the key of an error.
async fn refusal(request: RequestBuilder) -> Result<String> {
    let (status, body) = send(request).await?;
    let error = &body["error"];
    Ok(format!("{status} {} {}", text(&error["code"]), error["key"].as_str().unwrap_or("-")))
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn batch(name: &str, command: &str) -> Value {
    json!({"name": name, "kind": "batch", "command": command})
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_are_managed_over_http_on_any_master_with_the_callers_rights() -> Result<()> {
    let mut test = harness::start(Options { secure: true, ..harness::options(TEPUI, 3, 1) }).await?;
    let unix_user = task_user();
    let flags = |roles| ["--preset", "submitter", "--role", roles, "--run-as", &unix_user];
    let ana = User::create(&test, "ana", &flags("etl,web")).await?;
    let bob = User::create(&test, "bob", &flags("etl")).await?;

    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let standby = (leader + 1) % 3;
    let masters = test.cluster.masters();
    let api = Api::new(&masters[standby], &ana)?;
    let other = Api::new(&masters[(leader + 2) % 3], &ana)?;

    Box::pin(run_a_batch_job(&api, &other)).await.context("a batch job")?;
    Box::pin(attach(&api, &other, &ana)).await.context("attaching")?;
    Box::pin(use_artifacts(&api)).await.context("artifacts")?;
    Box::pin(manage_a_service(&api)).await.context("a service")?;
    Box::pin(keep_to_the_callers_rights(&test, &api, &ana, &bob)).await.context("rights")?;
    let log = test.cluster.master_dir(standby).join("audit.log");
    harness::wait_for_text(&log, "POST /tepui/v1/jobs: job hello in role etl, version 1").await?;
    harness::wait_for_text(&log, r#""object":"/tepui/v1/jobs/once/scale""#).await?;

    Box::pin(retry_through_a_failover(&mut test, &api, &other)).await.context("a failover")
}

async fn run_a_batch_job(api: &Api, other: &Api) -> Result<()> {
    assert_eq!(refusal(api.request("jobs/hello")).await?, "404 not_found -");
    let file = "name = 'hello'\nkind = 'batch'\ncommand = 'echo aé€; echo oops >&2; exit 3'";
    let response =
        api.request("POST jobs").header("content-type", "application/toml").body(file).send().await?;
    assert_eq!(response.status(), 201);
    assert_eq!(response.headers()["location"], "/tepui/v1/jobs/hello?role=etl");
    assert_eq!(api.get("jobs/hello").await?["role"], "etl");

    let result = other.wait("hello", "run=1").await?;
    assert_eq!(
        json!([result["succeeded"], result["exit_code"], result["job"]["state"]]),
        json!([false, 3, "failed"])
    );
    assert_eq!(refusal(api.request("jobs/hello/wait?run=2")).await?, "404 not_found run");
    assert_eq!(refusal(api.request("jobs/hello/logs?index=1")).await?, "404 not_found index");
    assert_eq!(
        refusal(api.with_json("POST jobs/hello/scale", &json!({"count": 2}))).await?,
        "409 conflict -"
    );

    let mut page = api.get("jobs/hello/logs?limit=4").await?;
    let mut output = text(&page["data"]);
    while page["complete"] == false {
        let query = format!("limit=4&task={}&offset={}", text(&page["task_id"]), page["next_offset"]);
        page = other.get(&format!("jobs/hello/logs?{query}")).await?;
        output += &text(&page["data"]);
    }
    assert_eq!(output, "aé€\n");
    assert_eq!(api.get("jobs/hello/logs?file=stderr&tail=5").await?["data"], "oops\n");

    let mut dependent = batch("dependent", "true");
    dependent["after"] = json!(["missing"]);
    assert_eq!(refusal(api.with_json("POST jobs", &dependent)).await?, "422 invalid_job after");
    Ok(())
}

async fn attach(api: &Api, other: &Api, ana: &User) -> Result<()> {
    let submit = |api: &Api| send(api.with_json("POST jobs?if_exists=attach", &batch("once", "true")));
    let race = |(api, command): (&Api, &str)| {
        send(api.with_json("POST jobs?if_exists=attach", &batch("once", command)))
    };
    let rivals = [(api, "true"), (other, "true"), (api, "exit 0"), (other, "echo")];
    let mut created = 0;
    for (status, change) in try_join_all(rivals.map(race)).await? {
        ensure!(matches!(status, 200 | 201) && change["run"] == 1, "{status} {change}");
        assert_eq!(json!([change["changed"], change["attached"]]), json!([status == 201, status == 200]));
        created += u32::from(status == 201);
    }
    assert_eq!(created, 1);
    api.wait("once", "").await?;

    let (status, change) = submit(other).await?;
    assert_eq!(json!([status, change["attached"], change["run"]]), json!([200, true, 1]));
    let path = ana.client_file.with_file_name("once.toml");
    std::fs::write(&path, "name = 'once'\nkind = 'batch'\ncommand = 'false'")?;
    let printed =
        ana.run(&["job", "run", &path.to_string_lossy(), "--if-exists", "attach", "--wait"]).await?;
    assert_eq!(printed, "job once: 1/1 succeeded\n");

    assert_eq!(expect(201, api.with_json("POST jobs", &batch("once", "true"))).await?["run"], 2);
    Ok(())
}

async fn use_artifacts(api: &Api) -> Result<()> {
    let content = "uploaded\n";
    let id = ArtifactId::from_content(content.as_bytes());
    let uri = format!("tepui://artifacts/{id}/data.txt");
    let mut job = batch("files", "cat data.txt app.conf");
    job["fetch"] = json!([uri]);
    assert_eq!(refusal(api.with_json("POST jobs", &job)).await?, "422 invalid_job fetch[0].uri");
    job["files"] = json!([{"path": "app.conf", "source": uri}]);
    assert_eq!(refusal(api.with_json("POST jobs", &job)).await?, "422 invalid_job files[0].source");

    api.request(&format!("PUT artifacts/{id}")).body(content).send().await?.error_for_status()?;
    expect(201, api.with_json("POST jobs", &job)).await?;
    assert_eq!(api.wait("files", "").await?["exit_code"], 0);
    assert_eq!(api.get("jobs/files/logs").await?["data"], content.repeat(2));
    Ok(())
}

async fn manage_a_service(api: &Api) -> Result<()> {
    let service = json!({"name": "once", "kind": "service", "command": "echo up; exec sleep 1000"});
    assert_eq!(refusal(api.with_json("POST jobs", &service)).await?, "409 conflict kind");
    expect(201, api.with_json("POST jobs?role=web", &service)).await?;
    assert_eq!(refusal(api.request("POST jobs/once/stop")).await?, "409 conflict role");
    assert_eq!(expect(200, api.with_json("POST jobs?role=web", &service)).await?["changed"], false);

    expect(200, api.with_json("POST jobs/once/scale?role=web", &json!({"count": 2}))).await?;
    assert_eq!(api.wait("once", "role=web").await?["job"]["counts"]["healthy"], 2);
    assert_eq!(api.get("jobs/once/logs?role=web&index=1").await?["complete"], false);
    assert_eq!(api.get("jobs/once/wait?role=web&until=deleted&timeout=0s").await?["succeeded"], false);

    let mut names = api.list_names("limit=1").await?;
    names.sort();
    assert_eq!(names, ["files", "hello", "once", "once"]);
    assert_eq!(api.list_names("state=failed").await?, ["hello"]);

    expect(200, api.request("POST jobs/once/stop?role=web")).await?;
    assert_eq!(api.wait("once", "role=web&until=stopped").await?["succeeded"], true);
    let delete = || api.request("DELETE jobs/once?role=web").header("idempotency-key", "k");
    let first = expect(200, delete()).await?;
    assert_eq!(api.wait("once", "role=web&until=deleted").await?["job"], Value::Null);
    assert_eq!(expect(200, delete()).await?, first);
    assert_eq!(refusal(api.request("DELETE jobs/once?role=web")).await?, "404 not_found -");
    Ok(())
}

async fn keep_to_the_callers_rights(test: &TestCluster, api: &Api, ana: &User, bob: &User) -> Result<()> {
    let anonymous = Api { credentials: ("x-none", String::new()), ..api.clone() };
    assert_eq!(refusal(anonymous.request("jobs")).await?, "401 unauthenticated -");
    assert_eq!(anonymous.get("openapi.json").await?["openapi"], "3.1.0");
    assert_eq!(refusal(api.request("POST jobs").body(vec![b' '; (1 << 20) + 1])).await?, "413 too_large -");

    let bobs = Api::new(&api.master, bob)?;
    assert_eq!(bobs.list_names("").await?, [""; 0]);
    for line in ["jobs/hello?owner=ana", "jobs/hello/logs?owner=ana", "DELETE jobs/hello?owner=ana"] {
        assert_eq!(refusal(bobs.request(line)).await?, "403 forbidden -", "{line}");
    }
    assert_eq!(refusal(bobs.with_json("POST jobs?role=web", &batch("a", "true"))).await?, "403 forbidden -");
    let admin = Api::new(&api.master, &User::admin(test)?)?;
    assert_eq!(admin.get("jobs/hello?owner=ana").await?["exit_code"], 3);

    expect(200, anonymous.request("jobs/hello").basic_auth("ana", Some(&ana.token))).await?;
    let key = text(&expect(200, api.request("POST auth/session")).await?["session_key"]);
    let session = Api { credentials: ("tepui-session", key), ..api.clone() };
    assert_eq!(session.get("jobs/hello/logs").await?["data"], "aé€\n");

    let mut job = batch("session", "true");
    for line in ["POST jobs", "POST streams", "DELETE jobs/hello"] {
        assert_eq!(refusal(session.with_json(line, &job)).await?, "403 forbidden -", "{line}");
    }
    job["user"] = "root".into();
    assert_eq!(refusal(api.with_json("POST jobs", &job)).await?, "403 forbidden -");
    Ok(())
}

async fn retry_through_a_failover(test: &mut TestCluster, api: &Api, other: &Api) -> Result<()> {
    let job = json!({"generate_name": "gen-", "kind": "batch", "command": "true"});
    let submit = async |api: &Api, key: usize| {
        let attempt = || async {
            let result = send(api.with_json("POST jobs", &job).header("idempotency-key", key)).await;
            (!matches!(result, Ok((503 | 504, _)))).then_some(result)
        };
        let (status, change) = eventually("a response", attempt).await??;
        ensure!(status == 201 && change["run"] == 1, "{status} {change}");
        Ok(text(&change["name"]))
    };

    let mut names = vec![submit(api, 0).await?];
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    // The leader may have changed, and these two must survive.
    let victim =
        test.cluster.masters().iter().position(|master| ![&api.master, &other.master].contains(&master));
    let victim = victim.context("a third master")?;
    if leader != victim {
        test.run(&["raft", "transfer", &(victim + 1).to_string()]).await?;
    }
    test.cluster.kill_master(victim);
    names.extend(try_join_all((1..6).map(|key| submit(api, key))).await?);
    for name in &names {
        api.wait(name, "").await?;
    }

    let driver = tepui_proto::job_driver::derive_name(Some("ana"), "etl");
    test.run(&["restart-driver", &driver]).await?;
    assert_eq!(try_join_all((0..6).map(|key| submit(other, key))).await?, names);

    names.sort();
    assert_eq!(other.list_names("prefix=gen-&limit=4").await?, names);
    for name in &names {
        assert_eq!(other.get(&format!("jobs/{name}")).await?["runs"].as_array().map(Vec::len), Some(1));
    }
    Ok(())
}
