//! Lifecycle of a secure cluster: tokens, joining, revocation, renewal, rotation, migration and disaster recovery.

use std::path::Path;

use anyhow::{Context, Result};
use prost::Message;
use serde_json::{Value, json};
use tepui_proto::tepui::agent_link::{Call, call};
use tepui_proto::v1;
use tepui_testkit::run_command;
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT, eventually};
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tepui_tls::{Alpn, CA_LIFETIME, Ca, Expect, HostKind, Identity, JoinToken, PrivateKey, Tls, unix_now};

use crate::harness::*;

async fn start(masters: usize, agents: usize, flags: &[&str]) -> Result<TestCluster> {
    let mut options = harness::options(TEPUI, masters, agents);
    options.secure = true;
    options.master_args.extend(flags.iter().map(ToString::to_string));
    harness::start(options).await
}

/// Runs a command line in the cluster's directory, and returns whether it succeeded and what it printed.
pub(crate) async fn execute(test: &TestCluster, line: &str) -> Result<(bool, String)> {
    let mut command = test.cluster.command();
    command.args(line.split_whitespace()).current_dir(test.cluster.dir()).kill_on_drop(true);
    let output = run_command(&mut command).await?;
    let text = if output.status.success() { output.stdout } else { output.stderr };
    Ok((output.status.success(), text))
}

pub(crate) async fn run(test: &TestCluster, line: &str) -> Result<String> {
    let (succeeded, text) = execute(test, line).await?;
    anyhow::ensure!(succeeded, "{line}: {text}\n{}", test.cluster.log_tails());
    Ok(text.trim().to_owned())
}

pub(crate) async fn expect_error(test: &TestCluster, line: &str, expected: &str) -> Result<()> {
    let (succeeded, text) = execute(test, line).await?;
    anyhow::ensure!(!succeeded && text.contains(expected), "{line}: {text}");
    Ok(())
}

async fn get_status(test: &TestCluster) -> Result<Value> {
    Ok(serde_json::from_str(&run(test, "security status --output json").await?)?)
}

/// Sends a join or a renewal to the first master.
async fn post(test: &TestCluster, route: &str, body: &Value) -> Result<(u16, String)> {
    let url = format!("https://{}/tepui/v1/security/{route}", test.cluster.masters()[0]);
    let response = https()?.post(url).json(body).send().await?;
    Ok((response.status().as_u16(), response.text().await?))
}

async fn register(test: &TestCluster, tls: &Tls, agent_id: Option<&str>) -> Result<reqwest::Response> {
    let info = v1::AgentInfo { hostname: Some("mock".into()), port: Some(5051), ..Default::default() };
    let call = Call {
        format: Some(tepui_scheduler_core::validation::AGENT_LINK_FORMAT),
        r#type: Some(call::Type::Register as i32),
        agent_id: agent_id.map(|id| tepui_scheduler_core::ids::AgentId::from(id).to_proto()),
        register: Some(call::Register {
            boot_id: Some("boot".into()),
            agent_info: Some(info),
            ..Default::default()
        }),
        ..Default::default()
    };
    let url = format!("https://{}/tepui/v1/agent", test.cluster.masters()[0]);
    let http =
        client_builder(ProxyPolicy::Direct, TlsPolicy::masters(tls), TimeoutPolicy::Total(WAIT_TIMEOUT));
    let request = http.build()?.post(url);
    Ok(request.header("content-type", "application/x-protobuf").body(call.encode_to_vec()).send().await?)
}

async fn recover_admin(test: &TestCluster) -> Result<()> {
    let (dir, file) = (test.cluster.master_dir(0).display(), test.cluster.client_file());
    run(test, &format!("security recover-admin --work-dir {dir} --write-client-file recovered.toml")).await?;
    Ok(std::fs::rename(test.cluster.dir().join("recovered.toml"), file)?)
}

#[tokio::test]
async fn a_host_speaks_only_for_its_own_agent_and_only_until_it_is_revoked() -> Result<()> {
    // Without pings, only the revocation can end the mock agent's stream.
    let test = start(1, 1, &["--agent-ping-timeout", "1hrs"]).await?;
    let other = get_status(&test).await?["hosts"][0]["agent_id"].as_str().context("agent ID")?.to_owned();
    let (key, token) = (PrivateKey::generate()?, run(&test, "token create --agent --uses 1").await?);
    let request = json!({"token": token, "public_key": key.public_key()});
    for (field, value, status, reason) in [
        ("token", Value::Null, 403, "is missing"),
        ("token", json!(User::admin(&test)?.token), 403, "is for users"),
        ("master", json!(true), 403, "is for agents"),
        ("agent_id", json!(other), 409, "another key"),
    ] {
        let mut request = request.clone();
        request[field] = value;
        let refusal = post(&test, "join", &request).await?;
        assert!(refusal.0 == status && refusal.1.contains(reason), "{field}: {refusal:?}");
    }
    assert_eq!(post(&test, "renew", &request).await?.0, 403);
    for _ in 0..2 {
        assert_eq!(post(&test, "join", &request).await?.0, 200);
    }
    let second = json!({"token": token, "public_key": PrivateKey::generate()?.public_key()});
    assert!(post(&test, "join", &second).await?.1.contains("has been used"));

    let grant: Value = serde_json::from_str(&post(&test, "renew", &request).await?.1)?;
    let tls = Tls::trusting(&run(&test, "ca show").await?)?;
    assert_eq!(register(&test, &tls, None).await?.status(), 403);
    tls.set_certificate(&key, grant["chain"].as_str().context("chain")?)?;
    assert_eq!(register(&test, &tls, Some(&other)).await?.status(), 403);
    let stream = register(&test, &tls, None).await?.error_for_status()?;
    test.wait_for_agents(2).await?;

    run(&test, &format!("token revoke --host {}", grant["host_id"].as_str().context("host ID")?)).await?;
    stream.bytes().await?;
    assert_eq!(register(&test, &tls, None).await?.status(), 403);
    assert_eq!(post(&test, "renew", &request).await?.0, 403);
    Ok(())
}

#[tokio::test]
async fn tokens_are_revocable_and_the_administrator_is_never_locked_out() -> Result<()> {
    let test = start(1, 0, &[]).await?;
    let (admin, reader) = (User::admin(&test)?, User::create(&test, "ana", &["--preset", "reader"]).await?);
    reader.run(&["agents"]).await?;
    reader.fail(&["token", "create", "--agent"]).await?;
    expect_error(&test, "token create --user ana --preset admin", "exists").await?;
    let (token, listed) = (JoinToken::parse(&reader.token)?, run(&test, "token list --output json").await?);
    assert!(listed.contains(&token.id) && !listed.contains(&token.secret), "{listed}");
    run(&test, "token revoke --user ana").await?;
    let refusal = reader.fail(&["raft", "status"]).await?;
    assert!(refusal.contains("401") && !refusal.contains("no leading master"), "{refusal}");

    let revoke = format!("token revoke {}", JoinToken::parse(&admin.token)?.id);
    expect_error(&test, &revoke, "no administrator").await?;
    recover_admin(&test).await?;
    run(&test, &revoke).await?;
    let request = https()?.get(format!("https://{}/state", test.cluster.masters()[0]));
    assert_eq!(request.bearer_auth(&admin.token).send().await?.status(), 401);

    let token = JoinToken { pin: [7; 32], ..JoinToken::parse(&run(&test, "token create --master").await?)? };
    std::fs::write(test.cluster.dir().join("wrong.token"), token.encode())?;
    let join = format!(
        "master --port 0 --work-dir joiner --token-file wrong.token --join {}",
        test.cluster.masters()[0]
    );
    expect_error(&test, &join, "CA").await?;
    let tokens: Vec<Value> = serde_json::from_str(&run(&test, "token list --output json").await?)?;
    assert!(tokens.iter().any(|listed| listed["id"] == token.id && listed["uses_left"] == 1), "{tokens:?}");
    Ok(())
}

#[tokio::test]
async fn a_rotation_waits_for_every_master_and_an_offline_agent_survives_it() -> Result<()> {
    let mut test = start(3, 1, &[]).await?;
    let before = get_status(&test).await?["ca_certs"].clone();
    test.cluster.kill_agent(0);
    test.cluster.kill_master(2);
    get_status(&test).await?;
    expect_error(&test, "ca rotate --force --timeout 4s", "cannot be checked").await?;
    test.cluster.start_master(2)?;
    run(&test, "ca rotate --force").await?;
    let after = get_status(&test).await?["ca_certs"].clone();
    assert!(after[0] != before[0] && after[1].is_null());

    test.cluster.start_agent(0)?;
    // An upload needs a majority, so the masters copy it over TLS.
    std::fs::write(test.cluster.dir().join("data.txt"), "rotated")?;
    assert_eq!(run(&test, "run --file data.txt -- cat data.txt").await?, "rotated");
    Ok(())
}

#[tokio::test]
#[ignore = "waits for certificates to expire, twice"]
async fn certificates_renew_while_running_and_after_the_whole_cluster_was_off_past_expiry() -> Result<()> {
    async fn wait_for_expiry() -> Result<()> {
        let expiry = unix_now() + 15;
        eventually("the certificates to expire", || async move { (unix_now() > expiry).then_some(()) }).await
    }
    let mut test = start(3, 1, &["--certificate-lifetime", "15secs"]).await?;
    wait_for_expiry().await?;
    assert_eq!(run(&test, "run -- echo renewed").await?, "renewed");
    let tokens: Vec<Value> = serde_json::from_str(&run(&test, "token list --output json").await?)?;
    for token in tokens.iter().filter(|token| token["kind"] != "user") {
        run(&test, &format!("token revoke {}", token["id"].as_str().context("ID")?)).await?;
    }
    test.cluster.kill_agent(0);
    (0..3).for_each(|index| _ = test.cluster.kill_master(index));
    wait_for_expiry().await?;
    (0..3).try_for_each(|index| test.cluster.start_master(index))?;
    test.cluster.start_agent(0)?;
    test.wait_for_agents(1).await?;
    assert_eq!(run(&test, "run -- echo back").await?, "back");
    Ok(())
}

/// Starts the only master on the directory `name`, with the administrator's file of the directory that it replaces.
pub(crate) async fn restart_from(test: &mut TestCluster, name: &str) -> Result<()> {
    let (dir, admin) = (test.cluster.master_dir(0), std::fs::read(test.cluster.client_file())?);
    std::fs::remove_dir_all(dir)?;
    std::fs::rename(test.cluster.dir().join(name), dir)?;
    tepui_tls::write_private(&test.cluster.client_file(), &admin)?;
    test.cluster.start_master(0)?;
    harness::wait_for_text(&test.cluster.master_dir(0).join("endpoint.json"), "api").await.map(drop)
}

#[tokio::test]
async fn a_secure_cluster_is_recovered_and_restored_with_or_without_its_key() -> Result<()> {
    let mut test = start(1, 1, &[]).await?;
    let (dir, ca) = (test.cluster.master_dir(0).display().to_string(), run(&test, "ca show").await?);
    run(&test, "raft backup backup").await?;
    let backup = std::fs::read(test.cluster.dir().join("backup"))?;
    for secret in ["PRIVATE KEY", &JoinToken::parse(&User::admin(&test)?.token)?.secret] {
        assert!(!String::from_utf8_lossy(&backup).contains(secret));
    }
    let address = test.cluster.masters()[0].replace(':', &format!(":{}/", test.cluster.peer_ports()[0]));
    let restore = format!("raft restore backup --work-dir new --master 1={address}");
    expect_error(&test, &restore, "--key-file").await?;
    run(&test, "security create-key other.key").await?;
    expect_error(&test, &format!("{restore} --key-file other.key"), "another key").await?;

    for line in [
        format!("{restore} --key-file {dir}/security/sealing.key"),
        format!("raft recover {dir} --into new --yes"),
    ] {
        test.cluster.stop_master(0, WAIT_TIMEOUT).await?;
        run(&test, &line).await?;
        restart_from(&mut test, "new").await?;
        test.wait_for_agents(1).await?;
        assert_eq!(run(&test, "run -- echo back").await?, "back");
    }

    test.cluster.kill_master(0);
    run(&test, &format!("{restore} --new-ca")).await?;
    restart_from(&mut test, "new").await?;
    recover_admin(&test).await?;
    assert_ne!(run(&test, "ca show").await?, ca);
    let status = get_status(&test).await?;
    assert_eq!((&status["mode"], &status["hosts"]), (&json!("strict"), &json!([])));
    Ok(())
}

#[tokio::test]
async fn enabling_needs_the_key_on_every_master_and_strict_ends_plain_streams() -> Result<()> {
    let test = harness::start(harness::stable_options(TEPUI, 2, 0)).await?;
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let url = format!("http://{}/tepui/v1/events", test.cluster.masters()[leader]);
    let stream = https()?.get(url).timeout(WAIT_TIMEOUT).send().await?.error_for_status()?;
    expect_error(&test, "token create --agent", "tepui security enable").await?;
    run(&test, "security create-key key").await?;
    let enable = "security enable --key-file key --write-client-file";
    for index in [leader, 1 - leader] {
        expect_error(&test, &format!("{enable} other.toml"), "security/sealing.key").await?;
        std::fs::copy(
            test.cluster.dir().join("key"),
            test.cluster.master_dir(index).join("security/sealing.key"),
        )?;
    }
    run(&test, &format!("{enable} {}", test.cluster.client_file().display())).await?;
    expect_error(&test, &format!("{enable} other.toml"), "already enabled").await?;
    expect_error(&test, "security strict --quiet-period 0s --timeout 4s", "plain HTTP").await?;
    run(&test, "security strict --force").await?;
    stream.bytes().await?;
    assert_eq!(get_status(&test).await?["mode"], "strict");
    Ok(())
}

#[tokio::test]
async fn the_operators_certificate_is_served_for_its_name() -> Result<()> {
    let (dir, ca, key) =
        (tempfile::tempdir()?, Ca::generate(unix_now(), CA_LIFETIME)?, PrivateKey::generate()?);
    let identity = Identity { cluster: "web".into(), kind: HostKind::Master, host: "web".into() };
    let chain = ca.issue(&identity, &key.public_key(), &["tepui.test".into()], unix_now(), CA_LIFETIME)?;
    let file = dir.path().join("web.pem").display().to_string();
    tepui_tls::write_private(Path::new(&file), (chain + &key.to_pem()).as_bytes())?;
    let test = start(1, 0, &["--tls-cert", &file, "--tls-key", &file]).await?;

    let mut config = Tls::trusting(ca.certificate())?.client_config(Expect::Master, Alpn::Both);
    config.enable_sni = true;
    let address: std::net::SocketAddr = test.cluster.masters()[0].parse()?;
    let browser = reqwest::Client::builder()
        .no_proxy()
        .tls_backend_preconfigured(config)
        .resolve("tepui.test", address);
    browser
        .build()?
        .get(format!("https://tepui.test:{}/health", address.port()))
        .send()
        .await?
        .error_for_status()?;
    run(&test, "agents").await.map(drop)
}
