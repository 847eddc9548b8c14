//! Cluster helpers for the third-party client tests: starting a cluster, killing its leader, and observing tasks and
//! frameworks independently of the client.

use std::time::Duration;

use tepui_sdk::v1;
use tepui_tests::harness::{self, PATIENCE, TestCluster};

use crate::TEPUI;

/// Starts a cluster with a heartbeat every two seconds: mesos-framework abandons a stream after ten silent seconds, and
/// mesoshttp handles a record only when the next one arrives.
pub(crate) async fn start(masters: usize, agents: usize) -> anyhow::Result<TestCluster> {
    start_with(masters, agents, &[], &[]).await
}

/// Starts a cluster with extra arguments for its masters and agents.
pub(crate) async fn start_with(
    masters: usize,
    agents: usize,
    of_masters: &[String],
    of_agents: &[String],
) -> anyhow::Result<TestCluster> {
    let mut options = harness::options(TEPUI, masters, agents);
    options.master_args.extend_from_slice(of_masters);
    options.agent_args.extend_from_slice(of_agents);
    options.master_args.extend(["--heartbeat-interval".to_owned(), "2secs".to_owned()]);
    harness::start(options).await
}

/// Returns the indexes of the leading master and of one follower.
pub(crate) async fn leader_and_follower(test: &TestCluster) -> anyhow::Result<(usize, usize)> {
    let leader = test.cluster.wait_for_leader(PATIENCE).await?;
    Ok((leader, (leader + 1) % test.cluster.masters().len()))
}

/// Kills the leading master and waits until all agents have re-registered with a new one. Returns the killed master's
/// index.
pub(crate) async fn kill_leader(test: &mut TestCluster) -> anyhow::Result<usize> {
    let dead = test.cluster.wait_for_leader(PATIENCE).await?;
    test.cluster.kill_master(dead);
    test.wait_for_agents(test.cluster.agents().len()).await?;
    Ok(dead)
}

/// Waits until the framework is completed and has no active tasks.
pub(crate) async fn torn_down(test: &TestCluster, framework: &str) -> anyhow::Result<()> {
    let operator = test.operator()?;
    harness::eventually("the framework to be removed", || async {
        let frameworks = operator.get_frameworks().await.ok()?;
        let tasks = operator.get_tasks().await.ok()?;
        let completed = frameworks.completed_frameworks.iter();
        let is = |id: &Option<v1::FrameworkId>| {
            id.as_ref().and_then(|id| id.value.as_deref()).is_some_and(|id| id == framework)
        };
        let over = completed
            .filter_map(|framework| framework.framework_info.as_ref())
            .any(|framework| is(&framework.id));
        let left = tasks.tasks.iter().any(|task| is(&task.framework_id));
        (over && !left).then_some(())
    })
    .await
}

/// Returns a command that appends `word` to a file on every start and then waits for a gate file.
pub(crate) fn marked(folder: &std::path::Path, word: &str) -> String {
    format!(
        "echo {word} >> {}; while [ ! -e {} ]; do sleep 0.1; done",
        folder.join("marks").display(),
        folder.join("gate").display()
    )
}

/// Returns the sorted lines that the commands of [`marked`] have written.
pub(crate) fn marks(folder: &std::path::Path) -> Vec<String> {
    let text = std::fs::read_to_string(folder.join("marks")).unwrap_or_default();
    let mut marks: Vec<String> = text.lines().map(str::to_owned).collect();
    marks.sort();
    marks
}

/// Lets the commands of [`marked`] exit.
pub(crate) fn open_gate(folder: &std::path::Path) -> anyhow::Result<()> {
    Ok(std::fs::write(folder.join("gate"), "")?)
}

/// Prints a timing to the test's output without asserting on it.
#[expect(clippy::print_stdout, reason = "a test's output")]
pub(crate) fn note(what: &str, took: Option<Duration>) {
    println!("{what}: {took:?}");
}
