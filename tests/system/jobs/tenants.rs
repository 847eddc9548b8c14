//! Separation of the users of a secure cluster.

use std::fmt::Debug;
use std::fs;

use anyhow::{Context, Result};
use tepui::cluster::Options;
use tepui_jobs::driver::JobClient;
use tepui_jobs_core::spec::JobKind;
use tepui_jobs_core::{Command, JobState, Response};
use tepui_sdk::operator::Client;
use tepui_sdk::relay::RequestReceiver;
use tepui_sdk::state_store::RegisterReader;
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::{self, eventually};

use crate::driver::{build_job, send_raw, to_run, wait_for_result};

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");

#[track_caller]
fn assert_mentions(outcome: impl Debug, expected: &str) {
    let text = format!("{outcome:?}");
    assert!(text.contains(expected), "expected {expected} in {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_cannot_reach_anothers_jobs_secrets_or_unix_user() -> Result<()> {
    let test = harness::start(Options { secure: true, ..harness::stable_options(TEPUI, 1, 1) }).await?;
    // Only agents that run as root switch users. The masters authorize them in any case.
    let switches_users = require(Prerequisite::Root);
    let create_user = async |name, roles, unix_user| {
        let flags = ["--user", name, "--preset", "submitter", "--role", roles, "--run-as", unix_user];
        let config = test.cluster.client_config()?.with_token(&test.cluster.create_token(&flags).await?)?;
        anyhow::Ok(Client::with_config(test.cluster.masters(), &config)?)
    };
    let (ana, bob) = (
        create_user("ana", "etl,shared", "nobody").await?,
        create_user("bob", "web,shared", "daemon").await?,
    );
    let connect =
        async |user: &Client, role, owner| JobClient::connect(user.clone(), Some(role), owner).await;
    let (admin, input) = (test.operator()?, tempfile::NamedTempFile::new()?);
    fs::write(&input, "hunter2")?;
    let set = test
        .cluster
        .command()
        .args(["secret", "set", "db", "--role", "etl"])
        .stdin(input.reopen()?)
        .output()
        .await?;
    assert!(set.status.success(), "{set:?}");

    // The same job gets the secret only for its owner.
    let (anas, bobs) = (connect(&ana, "etl", None).await?, connect(&bob, "shared", None).await?);
    let mut job = build_job("job", JobKind::Batch, "test $DB = hunter2");
    job.task.secrets.push("db,env=DB".to_owned());
    anas.send(&to_run(&job)).await?;
    bobs.send(&to_run(&job)).await?;
    assert_eq!(wait_for_result(&anas, "job").await?.summary.state, JobState::Succeeded);
    assert_mentions(wait_for_result(&bobs, "job").await?, "role 'shared' has no secret 'db'");
    assert_mentions(connect(&bob, "etl", None).await?.send(&to_run(&job)).await, "submit_drivers");

    // Another's Unix user is denied at once, and at the launch for a client that sends no sample task.
    let mut job =
        build_job("user", JobKind::Batch, if switches_users { "test $(id -un) = daemon" } else { "true" });
    bobs.send(&to_run(&job)).await?;
    assert_eq!(wait_for_result(&bobs, "user").await?.summary.state, JobState::Succeeded);
    for user in ["root", "nobody"] {
        job.task.user = Some(user.to_owned());
        assert_mentions(bobs.send(&to_run(&job)).await, "run_tasks");
    }
    assert_mentions(send_raw(&bob, bobs.driver_name(), &to_run(&job), true).await?, "read-only");
    send_raw(&bob, bobs.driver_name(), &to_run(&job), false).await?;
    assert_mentions(wait_for_result(&bobs, "user").await?, "run_tasks");

    // No one else can take the name of a driver before its owner starts it.
    let anas = connect(&ana, "shared", None).await?;
    let driver = anas.driver_name();
    let mut spec = bob.get_drivers(Some(bobs.driver_name())).await?.remove(0).spec.context("a spec")?;
    for (user, suffix) in [(&bob, ""), (&bob, ".r2"), (&admin, "")] {
        spec.name = Some(format!("{driver}{suffix}"));
        assert_mentions(user.submit_driver(spec.clone()).await, "reserved");
    }

    // A shared role gives no access to another's jobs.
    let mut web = build_job("web", JobKind::Service, "exec sleep 1000");
    web.task.ports.push("http".to_owned());
    anas.send(&to_run(&web)).await?;
    eventually("an endpoint", || async { anas.endpoints("web", None).await.ok()?.pop() }).await?;
    let foreign = connect(&bob, "shared", Some("ana")).await?;
    let (list, stop) = (Command::List { after: None }, Command::Stop { name: "web".to_owned(), purge: true });
    for command in [&list, &stop, &to_run(&web)] {
        assert_mentions(foreign.send(command).await, "manage_drivers");
    }
    assert_mentions(bobs.send(&stop).await, "NotFound");
    assert!(foreign.endpoints("web", None).await?.is_empty());
    assert_mentions(RegisterReader::new(bob.clone(), driver).list("").await, "read_registers");
    assert_mentions(RequestReceiver::new(bob.clone(), driver, "wrong").receive().await, "needs the token");
    assert_mentions(bob.kill_driver(driver, None).await, "manage_drivers");

    // An administrator manages the jobs, which keep their owner's rights.
    let managed = connect(&admin, "shared", Some("ana")).await?;
    web.task.user = Some("root".to_owned());
    assert_mentions(managed.send(&to_run(&web)).await, "run_tasks");
    assert!(matches!(managed.send(&stop).await?, Some(Response::Applied(applied)) if applied.changed));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_is_not_restarted_or_updated_without_the_only_secret_of_its_role() -> Result<()> {
    let test = harness::start(Options { secure: true, ..harness::stable_options(TEPUI, 1, 1) }).await?;
    let input = tempfile::NamedTempFile::new()?;
    fs::write(&input, "hunter2")?;
    let mut set = test.cluster.command();
    set.args(["secret", "set", "db", "--role", "etl"]).stdin(input.reopen()?);
    assert!(set.output().await?.status.success());

    let job = "name = 'db'\nkind = 'service'\nrole = 'etl'\ncommand = 'exec sleep 1000'
        secrets = ['db,env=DB']\nupdate.min_healthy_time = '0s'";
    fs::write(test.cluster.dir().join("db.toml"), job)?;
    test.run(&["job", "run", "db.toml", "--wait"]).await?;
    test.run(&["secret", "delete", "db", "--role", "etl"]).await?;

    for command in [&["job", "restart", "db", "--role", "etl"][..], &["job", "run", "db.toml"]] {
        let error = test.run(command).await.unwrap_err();
        assert_mentions(error, "role etl has no secret db;");
    }
    Ok(())
}
