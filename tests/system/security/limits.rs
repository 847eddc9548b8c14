//! Request limits of masters and agents, on processes under a memory cap. See `docs/reference/limits.md`.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use futures::stream::{self, FuturesUnordered, StreamExt};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use serde_json::{Value, json};
use tepui_proto::tepui::agent_link;
use tepui_proto::{MediaType, decoded_size, v1, wire};
use tepui_testkit::peak_rss;
use tepui_tests::harness::{self, TestCluster};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::harness::{TEPUI, https};

/// The stated bound, without its allowance for connections.
const MEMORY_CAP_BYTES: u64 = 3 << 30;
/// Reached only on failure.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const SCHEDULER: &str = "/api/v1/scheduler";
const EXECUTOR: &str = "/api/v1/executor";

/// A cluster whose leader and agent abort if they exceed the memory cap.
struct CappedCluster {
    test: TestCluster,
    master: String,
    agent: String,
    pids: [i32; 2],
    client: reqwest::Client,
}

impl CappedCluster {
    async fn start(masters: usize) -> Result<Self> {
        Self::start_with(masters, &[]).await
    }

    async fn start_with(masters: usize, flags: &[&str]) -> Result<Self> {
        let mut options = harness::stable_options(TEPUI, masters, 1);
        options.master_args.extend(flags.iter().map(|&flag| flag.to_owned()));
        let test = harness::start(options).await?;
        let cluster = &test.cluster;
        let leader = cluster.wait_for_leader(TEST_TIMEOUT).await?;
        let pids =
            [cluster.master_pid(leader).context("no master")?, cluster.agent_pid(0).context("no agent")?];
        for pid in pids {
            let cap = Rlimit { current: Some(MEMORY_CAP_BYTES), maximum: Some(MEMORY_CAP_BYTES) };
            prlimit(Pid::from_raw(pid), Resource::Data, cap)?;
        }
        let (master, agent) = (cluster.masters().remove(leader), cluster.agents().remove(0));
        Ok(Self { test, master, agent, pids, client: https()? })
    }

    async fn post(&self, address: &str, path: &str, body: impl Into<Bytes>) -> Result<reqwest::Response> {
        let body: Bytes = body.into();
        let media = if body.starts_with(b"{") { MediaType::Json } else { MediaType::Protobuf };
        let secret = std::fs::read_to_string(self.test.cluster.secret_file())?;
        let request = self.client.post(format!("http://{address}{path}")).timeout(TEST_TIMEOUT);
        let request =
            request.header("content-type", media.as_str()).header("tepui-cluster-secret", secret.trim());
        Ok(request.body(body).send().await?)
    }

    async fn read_metrics(&self) -> Result<String> {
        let response = self.client.get(format!("http://{}/metrics", self.master)).send().await?;
        Ok(response.error_for_status()?.text().await?)
    }

    /// Subscribes a framework. Returns its stream and its first event.
    async fn subscribe(&self, mut info: Value) -> Result<(reqwest::Response, String)> {
        info["user"] = json!("nobody");
        info["capabilities"] = json!([{"type": "MULTI_ROLE"}]);
        let call = json!({"type": "SUBSCRIBE", "subscribe": {"framework_info": info}});
        let mut stream = self.post(&self.master, SCHEDULER, call.to_string()).await?;
        let first = stream.chunk().await?.context("no event")?;
        Ok((stream, String::from_utf8_lossy(&first).into_owned()))
    }

    async fn check_small_calls(&self) -> Result<()> {
        for address in [&self.master, &self.agent] {
            self.post(address, "/api/v1", r#"{"type":"GET_HEALTH"}"#).await?.error_for_status()?;
        }
        Ok(())
    }
}

/// Encodes `count` empty messages in the field that the numbers in `path` lead to.
fn encode_empty(path: &[u8], count: usize) -> Bytes {
    let (last, parents) = path.split_last().expect("the path is not empty");
    let wrap = |inner: Vec<u8>, number: &u8| {
        let mut outer = Vec::new();
        prost::encoding::bytes::encode((*number).into(), &inner, &mut outer);
        outer
    };
    parents.iter().rev().fold([last << 3 | 2, 0].repeat(count), wrap).into()
}

/// Sends all but the last byte of a body.
async fn stall(address: &str, path: &str, body: &[u8]) -> Result<TcpStream> {
    // The senders share the kernel's TCP memory with the servers. With default buffers, 10,000 of them take 1 GiB of
    // it, and a kernel that is short of it drops the packets of any connection.
    let socket = TcpSocket::new_v4()?;
    socket.set_send_buffer_size(u32::try_from(body.len() / 64)?.max(16 << 10))?;
    let mut stream = socket.connect(address.parse()?).await?;
    let length = body.len() + 1;
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body).await?;
    Ok(stream)
}

async fn read_status(stream: &mut TcpStream) -> Result<u16> {
    let mut line = [0; 12];
    timeout(TEST_TIMEOUT, stream.read_exact(&mut line)).await??;
    Ok(std::str::from_utf8(&line[9..])?.parse()?)
}

/// Opens an HTTP/2 connection that never accepts a byte of a response body.
async fn connect_unread(
    address: &str,
    tasks: &mut JoinSet<()>,
) -> Result<http2::SendRequest<axum::body::Body>> {
    let stream = TokioIo::new(TcpStream::connect(address).await?);
    stream.inner().set_nodelay(true)?;
    let (sender, connection) =
        http2::Builder::new(TokioExecutor::new()).initial_stream_window_size(0).handshake(stream).await?;
    tasks.spawn(async move { drop(connection.await) });
    Ok(sender)
}

#[test]
fn large_real_calls_fit_the_decoding_limits() -> Result<()> {
    let resource =
        json!({"name": "cpus", "type": "SCALAR", "scalar": {"value": 1}, "allocation_info": {"role": "a"}});
    let id = json!({"value": "i".repeat(40)});
    let variables = vec![json!({"name": "n".repeat(20), "value": "v".repeat(50)}); 10];
    let task = json!({"name": "t", "task_id": id, "agent_id": id, "resources": vec![resource; 4],
        "command": {"value": "c".repeat(200), "environment": {"variables": variables}}});
    let mut task: v1::TaskInfo = wire::decode(MediaType::Json, task.to_string().as_bytes())?;
    let launch = v1::offer::operation::Launch { task_infos: vec![task.clone(); 100] };
    for media in [MediaType::Json, MediaType::Protobuf] {
        let body = wire::encode(media, &launch);
        let bytes = body.len() + decoded_size::estimate::<v1::offer::operation::Launch>(media, &body);
        ensure!(bytes / 100 * 10_000 < 256 << 20, "a task takes {} bytes in {media}", bytes / 100);
    }
    tepui_proto::payload::strip(&mut task);
    let status = v1::TaskStatus { container_status: Some(Box::default()), ..Default::default() };
    let task = agent_link::AgentTask { task: Some(task), latest_status: Some(status), ..Default::default() };
    let body = agent_link::call::Register { tasks: vec![task; 100], ..Default::default() }.encode_to_vec();
    let bytes = body.len() + decoded_size::estimate::<agent_link::call::Register>(MediaType::Protobuf, &body);
    ensure!(bytes / 100 * 25_000 < 512 << 20, "a registered task takes {} bytes", bytes / 100);
    Ok(())
}

#[tokio::test]
async fn small_requests_cannot_expand_in_memory() -> Result<()> {
    let cluster = CappedCluster::start(1).await?;
    let (master, agent) = (&cluster.master, &cluster.agent);
    let objects = "{},".repeat(300_000);
    let accept = |count| encode_empty(&[4, 2, 2, 1], count);
    for (address, path, body) in [
        (master, SCHEDULER, accept(300_000)),
        (master, SCHEDULER, format!(r#"{{"accept":{{"operations":[{objects}"#).into()),
        (master, "/tepui/v1/scheduler", tepui_proto::recordio::frame(&accept(5_000)).repeat(60).into()),
        (master, "/tepui/v1/agent", encode_empty(&[5, 3], 300_000)),
        (master, "/machine/down", format!("[{objects}").into()),
        (agent, EXECUTOR, format!(r#"{{"subscribe":{{"unacknowledged_tasks":[{objects}"#).into()),
        (agent, "/api/v1", format!(r#"{{"launch_container":{{"container":{{"volumes":[{objects}"#).into()),
    ] {
        let response = cluster.post(address, path, body).await?;
        let (status, reason) = (response.status(), response.text().await?);
        ensure!(status == 413 && reason.contains("split it"), "{path}: {status} {reason}");
    }

    let deep: Vec<_> = (0..100).map(|number| format!("r{number}{}", "/a".repeat(500))).collect();
    let (_, event) = cluster.subscribe(json!({"name": "deep", "roles": deep})).await?;
    ensure!(event.contains("ancestors"), "{event}");

    let name = "\x1b\r\"".repeat(100_000);
    let roles: Vec<_> = (0..100).map(|number| format!("r{number}")).collect();
    let (_stream, event) =
        cluster.subscribe(json!({"name": name, "principal": name, "roles": roles})).await?;
    ensure!(event.contains("SUBSCRIBED"), "{event}");
    let metrics = cluster.read_metrics().await?;
    ensure!(metrics.contains("framework=\"%1B%0D%22") && !metrics.contains(['\x1b', '\r']));
    ensure!(metrics.len() < 300_000, "{} bytes of metrics", metrics.len());
    for pid in cluster.pids {
        ensure!(peak_rss(pid)? < 256.0, "{} MiB", peak_rss(pid)?);
    }
    Ok(())
}

#[tokio::test]
async fn stalled_clients_are_evicted_in_favor_of_others() -> Result<()> {
    let cluster = CappedCluster::start(1).await?;
    let master = &cluster.master;
    let (padding, mut stalled) = (vec![b' '; 20 << 20], Vec::new());
    for _ in 0..12 {
        stalled.push(stall(master, "/api/v1", &padding).await?);
    }
    cluster.check_small_calls().await?;
    let large = [br#"{"type":"GET_HEALTH"}"#, &padding[..1 << 20]].concat();
    assert_eq!(cluster.post(master, "/api/v1", large).await?.status(), 200);
    stalled[0].write_all(b" ").await?;
    assert_eq!(read_status(&mut stalled[0]).await?, 503);
    drop(stalled);

    // More stalled HTTP/2 requests than the shared limit. A new connection still has its guaranteed ones.
    let (mut connections, mut responses) = (JoinSet::new(), FuturesUnordered::new());
    for _ in 0..12 {
        let mut sender = connect_unread(master, &mut connections).await?;
        for _ in 0..190 {
            let body = axum::body::Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
            let request = hyper::Request::post("http://x/api/v1").header("content-type", "application/json");
            responses.push(sender.send_request(request.body(body)?));
        }
    }
    assert_eq!(responses.next().await.context("no response")??.status(), 503);
    let get = |path: &str| hyper::Request::get(format!("http://x{path}")).body(axum::body::Body::empty());
    let mut sender = connect_unread(master, &mut connections).await?;
    assert_eq!(sender.send_request(get("/health")?).await?.status(), 200);

    // Unread responses beyond the pool's capacity close the oldest connection.
    let (mut readers, mut unread) = (JoinSet::new(), Vec::new());
    let script = cluster
        .client
        .get(format!("http://{master}/tepui/assets/app.js"))
        .send()
        .await?
        .error_for_status()?;
    let count = (256 << 20) / script.bytes().await?.len();
    while unread.len() < count {
        let mut sender = connect_unread(master, &mut readers).await?;
        for _ in 0..190 {
            unread.push(sender.send_request(get("/tepui/assets/app.js")?).await?);
        }
    }
    let first = axum::body::Body::new(unread.swap_remove(0).into_body());
    ensure!(timeout(TEST_TIMEOUT, axum::body::to_bytes(first, usize::MAX)).await?.is_err());
    cluster.check_small_calls().await
}

#[tokio::test]
async fn unread_snapshots_of_operator_streams_are_evicted_in_favor_of_a_reader() -> Result<()> {
    let cluster = CappedCluster::start_with(1, &["--max-stream-bytes", "262144"]).await?;
    let (_stream, _) = cluster.subscribe(json!({"name": "n".repeat(600_000), "roles": ["a"]})).await?;
    let call = r#"{"type":"SUBSCRIBE"}"#;

    // Each snapshot exceeds the limit of one stream, and four exceed that of all.
    let (mut connections, mut unread) = (JoinSet::new(), Vec::new());
    for _ in 0..6 {
        let request = hyper::Request::post("http://x/api/v1").header("content-type", "application/json");
        let mut sender = connect_unread(&cluster.master, &mut connections).await?;
        unread.push(sender.send_request(request.body(call.into())?).await?);
    }

    let mut reader = cluster.post(&cluster.master, "/api/v1", call).await?.error_for_status()?;
    let mut received = 0;
    while received < 600_000 {
        received += reader.chunk().await?.context("the reader was evicted")?.len();
    }

    let first = axum::body::Body::new(unread.swap_remove(0).into_body());
    ensure!(timeout(TEST_TIMEOUT, axum::body::to_bytes(first, usize::MAX)).await?.is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "sends 20 GB over 10,000 connections"]
async fn all_budgets_filled_at_once_stay_under_the_cap_and_keep_the_leader() -> Result<()> {
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files })?;
    let cluster = &CappedCluster::start(3).await?;
    let (master, agent) = (&cluster.master, &cluster.agent);
    let read_epoch = async || {
        let metrics = cluster.read_metrics().await?;
        let line = metrics.lines().find(|line| line.starts_with("tepui_") && line.contains("epoch "));
        line.map(str::to_owned).context("no epoch")
    };
    let epoch = read_epoch().await?;
    let (_stream, _) = cluster.subscribe(json!({"name": "n".repeat(3 << 20), "roles": ["a"]})).await?;
    let mut silent = stall(master, "/api/v1", b"{").await?;
    let padding = &Bytes::from(vec![b' '; 79 << 20]);
    let stalled = [
        (master, "/api/v1", 6_000, 1 << 20),
        (master, SCHEDULER, 40, padding.len()),
        (agent, "/api/v1", 3_900, (1 << 20) - 1),
        (agent, EXECUTOR, 40, padding.len()),
    ];
    // A rejected body may be cut off, so errors are expected.
    let stalled = join_all(stalled.map(|(address, path, count, bytes)| {
        join_all((0..count).map(move |_| stall(address, path, &padding[..bytes])))
    }));
    let oversized = join_all((0..40).map(|_| cluster.post(master, "/tepui/v1/agent", padding.clone())));
    // Each of these is just within the limit for decoding, and then fails validation.
    let fit = |mib: usize, size: usize| (mib << 20) / (2 * size + 8);
    let expanding = [
        (master, SCHEDULER, encode_empty(&[4, 2, 2, 1], fit(255, size_of::<v1::TaskInfo>()))),
        (master, "/tepui/v1/agent", encode_empty(&[5, 3, 2, 4], fit(511, size_of::<v1::Resource>()))),
        (agent, EXECUTOR, encode_empty(&[4, 1], fit(511, size_of::<v1::TaskInfo>()))),
    ];
    let expanding = expanding.iter().cycle().take(120);
    let expanding =
        try_join_all(expanding.map(|(address, path, body)| cluster.post(address, path, body.clone())));
    let unread = async {
        let (mut connections, mut responses) = (JoinSet::new(), Vec::new());
        for _ in 0..120 {
            let request = hyper::Request::get("http://x/state").body(axum::body::Body::empty())?;
            responses.push(connect_unread(master, &mut connections).await?.send_request(request).await);
            cluster.check_small_calls().await?;
        }
        anyhow::Ok((connections, responses))
    };
    let (_stalled, _, expanding, unread) = tokio::join!(stalled, oversized, expanding, unread);
    let _unread = unread.with_context(|| cluster.test.cluster.log_tails())?;
    let statuses: Vec<u16> = expanding
        .with_context(|| cluster.test.cluster.log_tails())?
        .iter()
        .map(|response| response.status().as_u16())
        .collect();
    ensure!(
        statuses.contains(&400) && statuses.iter().all(|status| matches!(status, 400 | 503)),
        "{statuses:?}"
    );
    assert_eq!(read_status(&mut silent).await?, 408);
    assert_eq!(read_epoch().await?, epoch);
    cluster.test.wait_for_agents(1).await?;
    println!(
        "peak RSS: leader {:.0} MiB, agent {:.0} MiB",
        peak_rss(cluster.pids[0])?,
        peak_rss(cluster.pids[1])?
    );
    Ok(())
}
