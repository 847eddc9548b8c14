//! Test of `tepui cluster` without systemd. `.ci/systemd` tries it with systemd.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui::cluster::find_processes;
use tepui_testkit::{CommandOutput, eventually, reserve_port, run_command};

/// The directories and ports of one host.
struct TestHost {
    dir: tempfile::TempDir,
    flags: String,
}

impl TestHost {
    fn new() -> anyhow::Result<Self> {
        let flags = format!(
            "--no-systemd --config-dir etc --data-dir data --ip 127.0.0.1 \
             --port {} --peer-port {} --agent-port {}",
            reserve_port(),
            reserve_port(),
            reserve_port()
        );
        Ok(Self { dir: tempfile::tempdir_in(std::env::temp_dir().canonicalize()?)?, flags })
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    async fn run(&self, line: &str) -> anyhow::Result<CommandOutput> {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_tepui"));
        command.args(line.split_whitespace()).current_dir(self.path());
        command.env_clear().env("TEPUI_CLIENT_FILE", self.path().join("client.toml"));
        run_command(&mut command).await
    }

    async fn set_up(&self, line: &str) -> anyhow::Result<CommandOutput> {
        // The command has no shell.
        self.run(&format!("{} {}", line.replace("<<<", "--token"), self.flags)).await
    }

    fn kill_servers(&self) {
        let settings_file = self.path().join("etc/tepui.toml");
        for pid in find_processes(&[("TEPUI_CONFIG", settings_file.as_path())]) {
            let _gone = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

impl Drop for TestHost {
    fn drop(&mut self) {
        self.kill_servers();
    }
}

/// Stops a host and deletes its settings, as a purge of the package does.
async fn purge(host: &TestHost) -> anyhow::Result<()> {
    host.kill_servers();
    std::fs::remove_dir_all(host.path().join("etc"))?;

    let ports_are_free = async {
        for port in host.flags.split_whitespace().filter_map(|word| word.parse::<u16>().ok()) {
            while TcpListener::bind(("127.0.0.1", port)).is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    };
    Ok(tokio::time::timeout(Duration::from_mins(1), ports_are_free).await?)
}

/// `join` needs a token with a use left.
async fn check_join_after_purge(host: &TestHost, join: &str) -> anyhow::Result<()> {
    purge(host).await?;
    let refused = host.set_up("cluster init").await?.ensure_failure()?;
    assert!(refused.stderr.contains("To keep using the data"), "{refused}");

    let without_data = format!("{join} {}", host.flags.replace("--data-dir data", "--data-dir empty"));
    let refused = host.run(&without_data.replace("<<<", "--token")).await?.ensure_failure()?;
    assert!(refused.stderr.contains("tepui raft remove"), "{refused}");
    assert!(!host.path().join("etc").exists());

    let other = TestHost::new()?;
    std::os::unix::fs::symlink(host.path().join("data"), other.path().join("data"))?;
    let refused = other.set_up(join).await?.ensure_failure()?;
    assert!(refused.stderr.contains("listened on"), "{refused}");

    let joined = host.set_up(join).await?.ensure_exit_code(0)?;
    assert_eq!(joined.stderr.matches("keeps its data").count(), 2, "{joined}");
    Ok(())
}

/// Returns the first command of an invitation, which adds a master.
fn find_join_command(invitation: &str) -> anyhow::Result<&str> {
    let command = invitation.lines().find_map(|line| line.strip_prefix("    tepui "));
    command.with_context(|| format!("no command in {invitation}"))
}

async fn check_join_after_removal(removed: &TestHost, member: &TestHost) -> anyhow::Result<()> {
    purge(removed).await?;
    let invitation = member.run("cluster invite --new-masters 1").await?.ensure_success()?;
    let join = format!("{} --master-only", find_join_command(&invitation)?);

    // A standby learns of the removal a moment after the leader.
    let dry_run = format!("{join} --dry-run");
    let refused =
        eventually("a refusal", || async { removed.set_up(&dry_run).await.ok()?.ensure_failure().ok() });
    let refused = refused.await?;
    assert!(refused.stderr.contains("move the directory away"), "{refused}");

    std::fs::rename(removed.path().join("data/master"), removed.path().join("removed"))?;
    removed.set_up(&join).await?.ensure_success()?;
    Ok(())
}

#[tokio::test]
async fn a_join_refuses_the_master_data_of_another_cluster() -> anyhow::Result<()> {
    let member = TestHost::new()?;
    let stranger = TestHost::new()?;
    let invitation = member.set_up("cluster init --master-only").await?.ensure_success()?;
    stranger.set_up("cluster init --master-only").await?.ensure_success()?;
    purge(&stranger).await?;

    let join = format!("{} --master-only", find_join_command(&invitation)?);
    let refused = stranger.set_up(&join).await?.ensure_failure()?;
    assert!(refused.stderr.contains("belongs to a cluster already"), "{refused}");
    assert!(!stranger.path().join("etc").exists());
    Ok(())
}

#[tokio::test]
async fn hosts_join_with_the_printed_commands_and_keep_no_token() -> anyhow::Result<()> {
    let hosts = [TestHost::new()?, TestHost::new()?, TestHost::new()?, TestHost::new()?];
    let [first, second, third, worker] = &hosts;

    first.set_up("cluster init --dry-run").await?.ensure_success()?;
    assert_eq!(first.path().read_dir()?.count(), 0);

    let printed = first.set_up("cluster init --master-only --raft-profile wan").await?.ensure_success()?;
    let commands: Vec<&str> = printed.lines().filter_map(|line| line.strip_prefix("    tepui ")).collect();
    let [join_master, join_agent] = commands[..] else { panic!("{printed}") };
    let invitation = first.run("cluster invite").await?.ensure_success()?;
    for text in [join_master, invitation.as_str()] {
        assert!(text.contains("--raft-profile wan"), "{text}");
    }

    let refused = second.set_up(&join_agent.replace("--agent-only", "")).await?.ensure_failure()?;
    assert!(refused.stderr.contains("is for agents"), "{refused}");
    assert_eq!(second.path().read_dir()?.count(), 0);

    second.set_up(join_master).await?.ensure_success()?;
    third.set_up(&format!("{join_master} --master-only")).await?.ensure_success()?;
    let refused = worker.set_up(&format!("{join_master} --master-only")).await?.ensure_failure()?;
    assert!(refused.stderr.contains("has been used"), "{refused}");
    assert_eq!(worker.path().read_dir()?.count(), 0);
    worker.set_up(join_agent).await?.ensure_success()?;
    let agents = first.run("agents").await?.ensure_success()?;
    assert_eq!(agents.split_whitespace().filter(|word| *word == "registered").count(), 2, "{agents}");

    for (host, line) in [(first, "cluster init --master-only"), (second, join_master), (worker, join_agent)] {
        let repeated = host.set_up(line).await?.ensure_exit_code(0)?;
        assert!(
            ["wrote ", "started ", "added "].iter().all(|change| !repeated.stderr.contains(change)),
            "{repeated}"
        );
        for file in ["etc/master.token", "etc/agent.token", "data/unfinished-init"] {
            assert!(!host.path().join(file).exists(), "{file}");
        }
    }

    Box::pin(check_join_after_purge(second, find_join_command(&invitation)?)).await?;

    let status = third.run("security status --output json").await?.ensure_success()?;
    let status: serde_json::Value = serde_json::from_str(&status)?;
    assert_eq!(status["mode"], "strict");
    assert_eq!(status["hosts"].as_array().map(Vec::len), Some(2), "{status}");

    let removal = third.run("raft remove 1 --timeout 30secs").await?.ensure_exit_code(0)?;
    assert!(removal.stderr.contains("revoked the administrator's token"), "{removal}");
    let tokens = second.run("token list").await?.ensure_success()?;
    assert_eq!(tokens.lines().filter(|line| line.contains("admin")).count(), 2, "{tokens}");

    Box::pin(check_join_after_removal(first, second)).await
}
