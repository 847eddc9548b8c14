//! Rolling restart of all masters under write load, as described in `docs/operations/masters.md`: standbys first, the
//! leader last, waiting for each. Also a rolling upgrade to a higher feature level, which cannot be rolled back once it
//! is complete.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::Context;
use tepui_scheduler_core::registry::FEATURE_LEVEL;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::response::GetRaft;
use tepui_sdk::v1::TaskState::{TaskFinished, TaskRunning, TaskStarting};
use tepui_sdk::v1::WeightInfo;
use tepui_sdk::v1::master::Call;
use tepui_sdk::v1::master::call::{Type, UpdateWeights};
use tepui_tests::harness::{self, TestCluster, TestFramework, WAIT_TIMEOUT, task};

use crate::TEPUI;
use crate::masters::runbook::Runbook;

const BACKUP: &str = "tepui raft backup /backup/before-upgrade --masters m1:5050,m2:5050,m3:5050";
const ROLE: &str = "rolling";

/// Background writer that sets a role's weight to 1, 2, 3, …, retrying each write until it is acknowledged.
struct Writer {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<anyhow::Result<()>>,
}

impl Writer {
    fn start(client: Client) -> Writer {
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, counted) = (stop.clone(), acknowledged.clone());
        let client = client.retry_timeout(WAIT_TIMEOUT);
        #[expect(clippy::disallowed_methods, reason = "owned by the value, awaited when it is finished")]
        let task = tokio::spawn(async move {
            while !stopped.load(Ordering::Relaxed) {
                let next = counted.load(Ordering::Relaxed) + 1;
                #[expect(clippy::cast_precision_loss, reason = "a test writes no 2^52 weights")]
                let weight = Some(next as f64);
                let weight_infos = vec![WeightInfo { role: Some(ROLE.to_owned()), weight }];
                let update_weights = Some(UpdateWeights { weight_infos });
                let call =
                    Call { r#type: Some(Type::UpdateWeights as i32), update_weights, ..Call::default() };
                client.call(&call).await.with_context(|| format!("write {next}"))?;
                counted.store(next, Ordering::Relaxed);
            }
            Ok(())
        });
        Writer { stop, acknowledged, task }
    }

    fn written(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until `count` further writes have been acknowledged.
    async fn wait_for_writes(&self, count: u64) -> anyhow::Result<()> {
        let until = self.written() + count;
        harness::eventually("writes", || async { (self.written() >= until).then_some(()) }).await
    }

    /// Stops writing and checks that the masters hold the last acknowledged value.
    async fn finish(self, client: &Client) -> anyhow::Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await??;
        let written = self.acknowledged.load(Ordering::Relaxed);
        let call = Call { r#type: Some(Type::GetWeights as i32), ..Call::default() };
        let weights = client.call(&call).await?.get_weights.unwrap_or_default().weight_infos;
        #[expect(clippy::cast_precision_loss, reason = "a test writes no 2^52 weights")]
        let expected = written as f64;
        let actual = weights.iter().find(|info| info.role() == ROLE).map(WeightInfo::weight);
        assert_eq!(actual, Some(expected), "the last acknowledged write is visible");
        Ok(written)
    }
}

async fn status(test: &TestCluster, master: usize) -> Option<GetRaft> {
    test.operator().ok()?.get_raft(&test.cluster.masters()[master]).await.ok()
}

/// Stops one master, changes its arguments, starts it, and waits until it has applied everything that the leader had
/// committed by then.
pub(crate) async fn restart_master(
    test: &mut TestCluster,
    master: usize,
    change: impl FnOnce(&mut Vec<String>),
) -> anyhow::Result<()> {
    test.cluster.stop_master(master, WAIT_TIMEOUT).await?;
    change(test.cluster.master_arguments(master));
    test.cluster.start_master(master)?;
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let committed = harness::eventually("the leader's commit index", || async {
        Some(status(test, leader).await?.committed_index())
    })
    .await?;
    harness::eventually("the restarted master", || async {
        (status(test, master).await?.applied_index() >= committed).then_some(())
    })
    .await
}

/// Returns the restart order: standbys first, the leader last.
pub(crate) async fn restart_order(test: &TestCluster) -> anyhow::Result<Vec<usize>> {
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let mut order: Vec<usize> = (0..3).filter(|master| *master != leader).collect();
    order.push(leader);
    Ok(order)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_loses_no_write_task_or_agent() -> anyhow::Result<()> {
    let mut test = harness::start(harness::stable_options(TEPUI, 3, 1)).await?;
    let mut framework = TestFramework::subscribe(test.cluster.masters(), "rolling").await?;
    framework.launch(vec![task("long", "exec sleep 1000")]).await?;
    framework.wait_state("long", TaskRunning).await?;
    let writer = Writer::start(test.operator()?);
    let order = restart_order(&test).await?;
    for master in &order {
        writer.wait_for_writes(5).await?;
        restart_master(&mut test, *master, |_| {}).await?;
    }
    let last = order[2];
    let log = test.cluster.log(&format!("master-{}", last + 1));
    assert!(log.contains("transferred leadership to="), "no leadership transfer in the log:\n{log}");
    writer.wait_for_writes(5).await?;
    let written = writer.finish(&test.operator()?).await?;
    assert!(written >= 20, "{written}");
    test.wait_for_agents(1).await?;
    framework.launch(vec![task("after", "true")]).await?;
    framework.wait_state("after", TaskFinished).await?;
    let spurious = framework.updates().filter(|status| {
        status.task_id.as_ref().is_some_and(|id| id.value() == "long")
            && !matches!(status.state(), TaskStarting | TaskRunning)
    });
    assert_eq!(spurious.count(), 0, "the task was disrupted");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_feature_level_rises_with_the_last_master_and_prevents_a_rollback() -> anyhow::Result<()> {
    let mut options = harness::options(TEPUI, 3, 1);
    // This flag simulates the older build.
    options.master_args.extend(["--feature-level".to_owned(), "0".to_owned()]);
    let mut test = harness::start(options).await?;
    let masters = test.cluster.masters().join(",");
    let backup = test.cluster.dir().join("before-upgrade").display().to_string();
    let runbook = Runbook::open(&[("m1:5050,m2:5050,m3:5050", masters), ("/backup/before-upgrade", backup)])?;
    let manifest = runbook.run_json(BACKUP, &["--output", "json"])?;
    assert_eq!(manifest["feature_level"], 0);
    let writer = Writer::start(test.operator()?);
    let order = restart_order(&test).await?;
    let upgrade = |arguments: &mut Vec<String>| {
        let at =
            arguments.iter().position(|argument| argument == "--feature-level").unwrap_or(arguments.len());
        arguments.drain(at..(at + 2).min(arguments.len()));
    };
    let levels = async |test: &TestCluster| {
        let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
        let status = status(test, leader).await.context("ask the leader")?;
        let mut levels: Vec<u32> = status.members.iter().filter_map(|member| member.feature_level).collect();
        levels.sort_unstable();
        anyhow::Ok((status.cluster_feature_level(), levels))
    };
    // A restarted master may already have all committed entries on disk before the leader learns its new feature level.
    let stays_at_zero = async |test: &TestCluster, expected: &[u32]| {
        let reported = || async { levels(test).await.ok().filter(|(_, reported)| reported == expected) };
        let (level, _) =
            harness::eventually(&format!("masters at feature levels {expected:?}"), reported).await?;
        assert_eq!(level, 0, "one master is still on the older build");
        anyhow::Ok(())
    };
    for (number, master) in order.iter().enumerate() {
        writer.wait_for_writes(5).await?;
        if number == 1 {
            // A rollback is possible as long as one master is still on the older build.
            restart_master(&mut test, order[0], |arguments| {
                arguments.extend(["--feature-level".to_owned(), "0".to_owned()]);
            })
            .await?;
            stays_at_zero(&test, &[0, 0, 0]).await?;
            restart_master(&mut test, order[0], upgrade).await?;
        }
        restart_master(&mut test, *master, upgrade).await?;
        if number == 1 {
            stays_at_zero(&test, &[0, FEATURE_LEVEL, FEATURE_LEVEL]).await?;
        }
    }
    harness::eventually("the new level", || async {
        levels(&test).await.ok().filter(|levels| *levels == (FEATURE_LEVEL, vec![FEATURE_LEVEL; 3]))
    })
    .await?;
    writer.wait_for_writes(5).await?;
    writer.finish(&test.operator()?).await?;

    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let victim = (leader + 1) % 3;
    harness::eventually("the level at the standby", || async {
        (status(&test, victim).await?.cluster_feature_level() == FEATURE_LEVEL).then_some(())
    })
    .await?;
    test.cluster.stop_master(victim, WAIT_TIMEOUT).await?;
    test.cluster.master_arguments(victim).extend(["--feature-level".to_owned(), "0".to_owned()]);
    test.cluster.start_master(victim)?;
    harness::eventually("the older build to exit", || {
        let exited = test.cluster.master_has_exited(victim);
        async move { exited.then_some(()) }
    })
    .await?;
    let log = test.cluster.log(&format!("master-{}", victim + 1));
    let message = format!("the cluster is at feature level {FEATURE_LEVEL}, this build supports only 0");
    assert!(log.rsplit("--- start of").next().is_some_and(|log| log.contains(&message)), "{log}");
    // The failed start left its directory intact.
    upgrade(test.cluster.master_arguments(victim));
    restart_master(&mut test, victim, |_| {}).await?;
    Ok(())
}
