//! Authorization through the CLI: presets, `tepui auth`, and the ownership of drivers across a master restart.

use anyhow::{Result, ensure};
use tepui::cluster::Options;
use tepui_tests::harness::{self, eventually};

use crate::harness::{TEPUI, User, task_user};

const ACLS: &str =
    r#"{"submit_drivers": [{"principals": {"type": "NONE"}, "roles": {"values": ["etl/old"]}}]}"#;

async fn run(user: &User, line: &str) -> Result<String> {
    user.run(&line.split(' ').collect::<Vec<_>>()).await
}

async fn expect_failure(user: &User, line: &str, expected: &str) -> Result<()> {
    let text = user.fail(&line.split(' ').collect::<Vec<_>>()).await?;
    ensure!(text.contains(expected), "{line}: {text}");
    Ok(())
}

async fn wait_for_output(user: &User, line: &str, expected: &str) -> Result<()> {
    let has_output = || async { run(user, line).await.ok()?.contains(expected).then_some(()) };
    eventually(&format!("{expected} from {line}"), has_output).await
}

#[tokio::test]
async fn a_submitter_stays_within_its_roles_users_and_drivers() -> Result<()> {
    let mut options = Options { secure: true, ..harness::stable_options(TEPUI, 1, 1) };
    options.master_args.push(format!("--acls={ACLS}"));
    let mut test = harness::start(options).await?;
    let unix_user = task_user();
    let flags = ["--preset", "submitter", "--role", "etl,etl/%", "--run-as", &unix_user];
    let (alice, bob) =
        (User::create(&test, "alice", &flags).await?, User::create(&test, "bob", &flags).await?);
    let (admin, reader) =
        (User::admin(&test)?, User::create(&test, "reader", &["--preset", "reader"]).await?);

    let identity = run(&alice, "auth whoami").await?;
    let row: Vec<_> = identity.lines().skip(1).flat_map(str::split_whitespace).collect();
    assert_eq!(row, ["alice", "submitter", "etl,etl/%", &unix_user, "strict"]);
    let allowed = "yes: allowed by the preset submitter\n";
    assert_eq!(run(&alice, &format!("auth can-i run_tasks {unix_user}")).await?, allowed);
    assert_eq!(run(&admin, "auth can-i submit_drivers etl/new --as bob").await?, allowed);
    let submit = |role: &str, user: &str| {
        format!("submit --name job --policy never --role {role} --user {user} -- whoami")
    };
    for (user, line, expected) in [
        (&alice, "auth can-i run_tasks root", "no: denied by the preset submitter"),
        (&alice, "auth can-i submit_drivers etl/old", "no: denied by rule 1 of submit_drivers in --acls"),
        (&alice, "auth can-i run_tasks root --as admin", "manage_security"),
        (&alice, "auth can-i fly", "unknown action"),
        (&alice, &submit("etl", "root"), "user 'root'"),
        (&alice, &submit("web", &unix_user), "role 'web'"),
        (&alice, &submit("etl/old", &unix_user), "rule 1 of submit_drivers"),
        (&alice, "run --role etl --user root -- true", "user 'root'"),
        (&reader, &submit("etl", &unix_user), "the preset reader"),
    ] {
        expect_failure(user, line, expected).await?;
    }

    let job = submit("etl", &unix_user);
    run(&alice, &job).await?;
    wait_for_output(&alice, "logs job", &unix_user).await?;
    wait_for_output(&alice, "drivers", "FINISHED").await?;
    test.cluster.kill_master(0);
    test.cluster.start_master(0)?;
    test.wait_for_agents(1).await?;
    for line in [job.as_str(), "kill-driver job", "restart-driver job"] {
        expect_failure(&bob, line, "manage_drivers").await?;
    }
    run(&alice, &job).await?;
    Ok(())
}
