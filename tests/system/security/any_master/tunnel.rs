//! The tunnel: what it refuses, and the commands of a team on a host that reaches one forwarded port and nothing else.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use reqwest::Method;
use serde_json::{Value, json};
use tepui::cluster::Options;
use tepui_tests::chaos::isolation;
use tepui_tests::harness::{self, WAIT_TIMEOUT};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::task::JoinSet;

use super::{Client, expect};
use crate::harness::{TEPUI, User, https, run, task_user};

/// Exists only in the laptop's network namespace.
const FORWARDED: &str = "127.0.0.1:1050";

pub(super) async fn check_guards(client: &Client, leader: usize, standby: usize) -> Result<()> {
    let to_leader = |path: &str| format!("/tepui/v1/tunnel/master/{}{path}", client.masters[leader]);
    let get = |path: &str| client.request(standby, Method::GET, path);
    expect(200, get(&to_leader("/state"))).await?;
    expect(401, client.anonymous(standby, Method::GET, &to_leader("/state"))).await?;
    expect(404, get(&to_leader("/tepui/v1/security/keys"))).await?;

    let to_agent = "/tepui/v1/tunnel/agent/unknown/health";
    expect(401, client.anonymous(standby, Method::GET, to_agent)).await?;
    expect(502, get(to_agent)).await?;

    let other = std::net::TcpListener::bind("127.0.0.1:0")?;
    other.set_nonblocking(true)?;
    expect(502, get(&format!("/tepui/v1/tunnel/master/{}/health", other.local_addr()?))).await?;
    ensure!(other.accept().is_err(), "the master connected to a server that is not a member");
    Ok(())
}

#[tokio::test]
async fn agents_that_do_not_authenticate_are_reached_only_with_the_flag() -> Result<()> {
    for (flag, status) in [(None, 403), (Some("--agent-tunnel"), 200)] {
        let mut options = harness::stable_options(TEPUI, 1, 1);
        options.master_args.extend(flag.map(str::to_owned));
        let test = harness::start(options).await?;
        let master = test.cluster.url(&test.cluster.masters()[0]);

        let agents: Value = https()?.get(format!("{master}/slaves")).send().await?.json().await?;
        let id = agents["slaves"][0]["id"].as_str().context("no agent is registered")?;
        let call = https()?.post(format!("{master}/tepui/v1/tunnel/agent/{id}/api/v1"));
        expect(status, call.json(&json!({ "type": "GET_HEALTH" }))).await?;
    }
    Ok(())
}

/// A network namespace with one port that leads to a master.
struct Laptop {
    namespace: File,
    dir: PathBuf,
    _forwarder: JoinSet<()>,
}

impl Laptop {
    fn new(master: String, dir: PathBuf) -> Result<Self> {
        let isolated = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            ensure!(std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status()?.success());
            anyhow::Ok((File::open("/proc/thread-self/ns/net")?, std::net::TcpListener::bind(FORWARDED)?))
        });
        let (namespace, listener) = isolated.join().expect("the thread does not panic")?;
        listener.set_nonblocking(true)?;

        let mut forwarder = JoinSet::new();
        forwarder.spawn(forward(TcpListener::from_std(listener)?, master));
        Ok(Self { namespace, dir, _forwarder: forwarder })
    }

    async fn run(&self, team: &str, line: &str, stdin: Stdio) -> Result<String> {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd()))
            .args(["--", TEPUI]);
        command
            .env("TEPUI_CLIENT_FILE", self.dir.join(format!("laptop-{team}.toml")))
            .env_remove("TEPUI_MASTERS");
        command.current_dir(&self.dir).stdin(stdin).kill_on_drop(true);
        run(command, &line.split(' ').collect::<Vec<_>>()).await
    }
}

async fn forward(listener: TcpListener, master: String) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let master = master.clone();
        connections.spawn(async move {
            let mut server = TcpStream::connect(master).await?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_works_through_one_port_of_a_standby() -> Result<()> {
    if !isolation::require_support() {
        return Ok(());
    }
    let test = harness::start(Options { secure: true, ..harness::stable_options(TEPUI, 3, 1) }).await?;
    let standby = (test.cluster.wait_for_leader(WAIT_TIMEOUT).await? + 1) % 3;
    let laptop = Laptop::new(test.cluster.masters()[standby].clone(), test.cluster.dir().to_owned())?;

    for team in ["etl", "ml"] {
        let user =
            User::create(&test, team, &["--preset", "submitter", "--role", team, "--run-as", &task_user()])
                .await?;
        tepui_tls::write_private(&laptop.dir.join("token"), user.token.as_bytes())?;
        laptop
            .run(team, &format!("context add work --masters {FORWARDED} --token-file token"), Stdio::null())
            .await?;
    }
    let as_etl = |line: &'static str| laptop.run("etl", line, Stdio::null());

    // This command asks each master only once, and a busy one may not respond in time.
    let read_raft = || async {
        let raft: Value = serde_json::from_str(&as_etl("raft status --output json").await.ok()?).ok()?;
        let is_complete = raft["masters"].as_array()?.iter().all(|master| master["status"].is_object());
        is_complete.then_some(raft)
    };
    let raft = harness::eventually("the status of every master", read_raft).await?;
    assert_eq!(raft["masters"].as_array().map(Vec::len), Some(3), "{raft}");

    std::fs::write(laptop.dir.join("note"), "uploaded\n")?;
    assert!(as_etl("run --file note -- cat note").await?.contains("uploaded"));

    std::fs::write(laptop.dir.join("wait.sh"), "echo started; sleep 600\n")?;
    as_etl("submit --name waiter --file wait.sh -- sh wait.sh").await?;
    let read_log = || async { as_etl("logs waiter").await.ok().filter(|log| log.contains("started")) };
    harness::eventually("the driver's output", read_log).await?;

    let input = File::open(laptop.dir.join("note"))?;
    assert_eq!(laptop.run("etl", "exec waiter -- cat", input.into()).await?.trim(), "uploaded");
    assert!(laptop.run("ml", "exec waiter -- true", Stdio::null()).await.is_err());
    Ok(())
}
