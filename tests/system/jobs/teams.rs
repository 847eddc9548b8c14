//! Teams: shared work, handovers, and the default separation of roles.

use std::fs;

use anyhow::Result;
use tepui::cluster::Options;
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::{self, TestCluster, eventually};

use crate::streams::{assert_contains, run_as};

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");
const FORMER_DEFAULT_USER: &str = "nobody";
const SERVICE: &str = "name = 'shop'\nkind = 'service'\npersistent_volumes = [{ path = 'data', size = '1MiB' }]\n\
                       command = 'echo run >> data/runs; echo \"$PWD $$ $(id -un)\"; exec sleep 1000'\n";

async fn start() -> Result<TestCluster> {
    let test = harness::start(Options { secure: true, ..harness::stable_options(TEPUI, 1, 1) }).await?;
    fs::write(test.cluster.dir().join("shop.toml"), SERVICE)?;
    Ok(test)
}

async fn create_token(test: &TestCluster, flags: &str) -> Result<String> {
    test.cluster.create_token(&flags.split(' ').collect::<Vec<_>>()).await
}

/// Returns the sandbox, the PID and the Unix user of the service's task.
async fn describe_task(test: &TestCluster, token: &str) -> Result<[String; 3]> {
    eventually("the output of the task", || async {
        let output = run_as(test, Some(token), "job logs shop", 0).await.ok()?;
        let line = output.lines().find(|line| line.contains("/runs/"))?;
        let mut words = line.rsplit(' ').map(str::to_owned);
        let [user, pid, sandbox] = [words.next()?, words.next()?, words.next()?];
        Some([sandbox, pid, user])
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_teams_service_outlives_its_author_and_is_private_to_the_role() -> Result<()> {
    let test = start().await?;
    let ann = create_token(&test, "--user ann --team web --role web").await?;
    let bob = create_token(&test, "--user bob --team web").await?;
    run_as(&test, Some(&ann), "job run shop.toml --wait", 0).await?;
    assert_contains(&run_as(&test, None, "token revoke --user ann", 0).await?, "team web keep running");

    assert_contains(&run_as(&test, Some(&bob), "job run shop.toml -o json", 0).await?, "\"changed\": false");

    let reader = create_token(&test, "--user rea --preset reader").await?;
    assert_contains(&run_as(&test, Some(&reader), "job status --owner web", 0).await?, "shop");
    assert_contains(&run_as(&test, Some(&reader), "job status shop --owner web", 0).await?, "shop (service");
    assert_contains(&run_as(&test, Some(&reader), "job stop shop --owner web", 1).await?, "manage_drivers");

    let [sandbox, pid, user] = describe_task(&test, &bob).await?;
    if require(Prerequisite::Root) {
        assert_eq!(user, tepui_proto::role_user::derive_name(&["web".to_owned()]));
        let other = create_token(&test, "--user cy --preset submitter --role other").await?;
        let read = run_as(&test, Some(&other), &format!("run -- cat {sandbox}/stdout"), 1).await?;
        assert_contains(&read, "Permission denied");
        let signal = run_as(&test, Some(&other), &format!("run -- kill -0 {pid}"), 1).await?;
        assert_contains(&signal, "not permitted");
    } else {
        assert_contains(&run_as(&test, None, "security status", 0).await?, "as one Unix user");
    }
    run_as(&test, Some(&bob), "job stop shop --wait", 0).await?;

    let audit_log = test.cluster.master_dir(0).join("audit.log");
    eventually("both members in the audit log", || async {
        let log = fs::read_to_string(&audit_log).ok()?;
        let has = |member: &str, action: &str| {
            log.lines()
                .any(|line| line.contains(&format!("\"member\":\"{member}\"")) && line.contains(action))
        };
        (has("ann", "submit_drivers") && has("bob", "manage_drivers")).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_users_service_keeps_its_task_and_volume_through_a_handover() -> Result<()> {
    let test = start().await?;
    let flags = format!("--user ann --preset submitter --role web --run-as {FORMER_DEFAULT_USER}");
    let ann = create_token(&test, &flags).await?;
    // The team's default role is not the job's.
    let bob = create_token(&test, "--user bob --team web --role front").await?;
    run_as(&test, Some(&ann), "job run shop.toml --wait", 0).await?;
    let before = describe_task(&test, &ann).await?;

    let remedy = "tepui security hand-over --from ann";
    assert_contains(&run_as(&test, None, "token revoke --user ann", 0).await?, remedy);
    assert_contains(&run_as(&test, None, "job scale shop 2 --owner ann", 1).await?, remedy);
    assert_contains(&run_as(&test, None, "security hand-over --from ann --to web", 1).await?, "--grant");
    run_as(&test, None, "security hand-over --from ann --to web --grant", 0).await?;

    assert_contains(&run_as(&test, Some(&bob), "job run shop.toml -o json", 0).await?, "\"changed\": false");
    assert_eq!(describe_task(&test, &bob).await?, before);
    assert_eq!(fs::read_to_string(format!("{}/data/runs", before[0]))?, "run\n");

    // The former owner gets a new job driver, whose job of the same name cannot follow.
    let ann = create_token(&test, "--user ann --preset submitter --role web").await?;
    run_as(&test, Some(&ann), "job run shop.toml", 0).await?;
    let clash = run_as(&test, None, "security hand-over --from ann --to web", 1).await?;
    assert_contains(&clash, "both owners have a job \"shop\"");

    // The purge ends only after the volume, which names the former owner, is destroyed.
    run_as(&test, Some(&bob), "job stop shop --purge --wait", 0).await.map(drop)
}
