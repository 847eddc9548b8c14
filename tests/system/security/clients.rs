//! The CLI as a client of secure and plain clusters: contexts, commands that reach agents, and connection errors.

use std::fs;
use std::process::Stdio;

use anyhow::{Context, Result};
use tepui_sdk::lease::{Lease, LeaseLost};
use tepui_sdk::operator::Client;
use tepui_sdk::state_store::{Cas, RegisterClient};
use tepui_sdk::{ClientConfig, ClientContext, ClientFile};
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT, eventually};
use tepui_tls::{CA_LIFETIME, Ca, JoinToken, unix_now};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::harness::*;

/// A user's shell, with an empty environment and a home directory of its own.
struct Shell(tempfile::TempDir);

impl Shell {
    fn new() -> Result<Self> {
        Ok(Self(tempfile::tempdir()?))
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("tepui() {{ exec \"$0\" \"$@\"; }}; {line}"), TEPUI]);
        command.env_clear().env("HOME", self.0.path()).current_dir(&self.0);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    async fn run(&self, line: &str) -> Result<String> {
        run(self.command(line), &[]).await.context(line.to_owned())
    }

    async fn fail(&self, line: &str, expected: &str) {
        let error = self.run(line).await.expect_err(line).root_cause().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }

    /// Checks that an operator call and a subscription both fail without waiting for their timeout.
    async fn assert_refused(&self, flags: &str, expected: &str) {
        self.fail(&format!("tepui tasks --timeout 1h {flags}"), expected).await;
        self.fail(&format!("tepui run --timeout 1h {flags} -- true"), expected).await;
    }

    async fn add_context(&self, test: &TestCluster, name: &str, flags: &[&str]) -> Result<User> {
        let (user, master) = (User::create(test, name, flags).await?, &test.cluster.masters()[0]);
        fs::write(self.0.path().join("token"), format!("\u{feff}{}\r\n", user.token))?;
        self.run(&format!("tepui context add {name} --masters {master} < token")).await?;
        Ok(user)
    }

    async fn read_principal(&self, prefix: &str, flags: &str) -> Result<serde_json::Value> {
        let output = self.run(&format!("{prefix} tepui auth whoami -o json {flags}")).await?;
        Ok(serde_json::from_str::<serde_json::Value>(&output)?["principal"].take())
    }

    /// Starts the driver `ticker`, and checks the commands that reach its agent.
    async fn check_agent_commands(&self, prefix: &str) -> Result<()> {
        let run = async |line: &str| self.run(&format!("{prefix} {line}")).await;
        fs::write(
            self.0.path().join("tick.sh"),
            "echo $TEPUI_DRIVER_TOKEN > token; while sleep 0.1; do echo tick; done",
        )?;
        run("tepui submit --name ticker --file tick.sh -- sh tick.sh").await?;
        eventually("the driver's output", || async {
            run("tepui logs ticker").await.ok().filter(|output| output.contains("tick\n"))
        })
        .await?;
        assert_eq!(run("echo exec | tepui exec ticker -- tr a-z A-Z").await?, "EXEC\n");
        assert!(run("echo typed | tepui run --tty -- tr a-z A-Z").await?.contains("TYPED"));
        let mut attach =
            self.command(&format!("{prefix} tepui attach ticker")).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(attach.stdout.take().context("stdout")?).lines();
        assert_eq!(tokio::time::timeout(WAIT_TIMEOUT, lines.next_line()).await??.as_deref(), Some("tick"));
        Ok(())
    }
}

#[tokio::test]
async fn contexts_select_the_user_and_mismatches_fail_at_once() -> Result<()> {
    let (test, plain) = (start_secure(1, 0).await?, harness::start(harness::options(TEPUI, 1, 0)).await?);
    let (master, plain_master) = (&test.cluster.masters()[0], &plain.cluster.masters()[0]);
    let (shell, admin) = (Shell::new()?, User::admin(&test)?);
    let ana = shell.add_context(&test, "ana", &["--preset", "reader"]).await?;
    let import = format!("tepui context add ops --from '{}'", admin.client_file.display());
    shell.run(&import).await?;
    shell.fail(&import, "--replace").await;
    assert_eq!(shell.read_principal("", "").await?, "ana");
    assert_eq!(shell.read_principal("", "--context ops").await?, "admin");
    assert_eq!(shell.read_principal("eval \"$(tepui context env ops)\";", "").await?, "admin");
    let (list, token) = (shell.run("tepui context list -o json").await?, JoinToken::parse(&ana.token)?);
    assert!(list.contains(&token.id) && !list.contains(&token.secret), "{list}");

    shell.run(&format!("tepui tasks --masters {plain_master}")).await?;
    shell.assert_refused(&format!("--context ana --masters {plain_master}"), "does not use TLS").await;
    shell.assert_refused(&format!("--context none --masters {master}"), "403").await;
    let other = Ca::generate(unix_now(), CA_LIFETIME)?;
    let other_token = JoinToken::generate(other.pin()).encode();
    let context = ClientContext::new(vec![master.clone()], other.certificate(), &other_token);
    ClientFile::with_context("other", context).write(&shell.0.path().join("other.toml"))?;
    shell.assert_refused("--client-file other.toml", "not from this cluster's CA").await;
    shell.fail(&format!("echo {other_token} | tepui context add x --masters {master}"), "token's pin").await;

    admin.run(&["ca", "rotate"]).await?;
    shell.run("tepui context refresh").await?;
    let file = ClientFile::read(&shell.0.path().join(".config/tepui/client.toml"))?;
    assert_eq!(file.context(None)?.ca_cert, admin.run(&["ca", "show"]).await?);
    assert_eq!(file.context(None)?.masters, test.cluster.masters());
    shell.run("tepui context use ops").await?;
    assert_eq!(shell.read_principal("", "").await?, "admin");
    assert_eq!(shell.read_principal("export TEPUI_TOKEN=\"$(cat token)\";", "").await?, "ana");

    admin.run(&["token", "revoke", "--user", "ana"]).await?;
    shell.assert_refused("--context ana", "401").await;
    shell.run("tepui context remove ana").await?;
    shell.fail("tepui context use ana", "no context \"ana\"").await;
    Ok(())
}

#[tokio::test]
async fn commands_reach_a_secure_agent_with_a_ticket() -> Result<()> {
    let (test, shell) = (start_secure(1, 1).await?, Shell::new()?);
    shell
        .add_context(&test, "ana", &["--preset", "submitter", "--role", "etl", "--run-as", &task_user()])
        .await?;
    shell.add_context(&test, "bob", &["--preset", "reader"]).await?;
    shell.check_agent_commands("").await?;
    shell.fail("tepui exec --context bob ticker -- true", "403").await;
    shell.fail("tepui logs --context bob --follow ticker", "403").await;
    shell.fail("tepui run --context bob --timeout 1h --file tick.sh -- true", "403").await;
    check_driver_token(&test, &shell).await
}

/// The token of `ticker` authenticates the SDK until the driver is restarted, which fences it.
async fn check_driver_token(test: &TestCluster, shell: &Shell) -> Result<()> {
    let (token, ca) = (shell.run("tepui logs ticker --file token").await?, shell.run("tepui ca show").await?);
    let (token, masters) = (token.trim(), test.cluster.masters());
    let mut as_driver = shell.command(&format!("tepui auth whoami --masters {}", masters[0]));
    as_driver.env("TEPUI_CA_CERT", &ca).env("TEPUI_DRIVER_TOKEN", token);
    assert!(run(as_driver, &[]).await?.contains("ana"));
    let client = Client::with_config(masters, &ClientConfig::trusting(&ca)?)?;
    let registers = RegisterClient::new(client.clone(), "ticker", 1, token);
    assert!(matches!(registers.cas("key", 0, "value".into()).await?, Cas::Ok(_)));
    shell.run("tepui restart-driver ticker").await?;
    eventually("the fence", || async {
        registers.cas("key", 0, "other".into()).await.ok().filter(|cas| *cas == Cas::Fenced { generation: 2 })
    })
    .await?;
    assert_eq!(Lease::new(client, "ticker", 1, token).keep().await, LeaseLost::Replaced { generation: 2 });
    Ok(())
}

#[tokio::test]
async fn commands_reach_a_plain_agent_with_basic_credentials() -> Result<()> {
    let (shell, mut options) = (Shell::new()?, harness::options(TEPUI, 1, 1));
    let credentials = shell.0.path().join("credentials");
    tepui_tls::write_private(&credentials, b"ana password\n")?;
    options.master_args.push(format!("--credentials={}", credentials.display()));
    options.master_args.push("--authenticate-http-readwrite".to_owned());
    let mut test = harness::prepare(options)?;
    test.cluster.start_all(WAIT_TIMEOUT).await?;
    test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let master = &test.cluster.masters()[0];
    shell
        .check_agent_commands(&format!(
            "export TEPUI_MASTERS={master} TEPUI_PRINCIPAL=ana TEPUI_SECRET=password;"
        ))
        .await
}
