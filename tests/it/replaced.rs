//! Replacement of all masters, one by one, until none that clients and agents were configured with remains. A task, a
//! scheduler and an event subscriber keep running throughout; then every agent restarts with its original master list.

use std::fs;
use std::path::Path;

use anyhow::Context;
use tepui_sdk::operator::Client;
use tepui_sdk::scheduler::Event;
use tepui_sdk::v1::TaskState::{TaskFinished, TaskRunning, TaskStaging, TaskStarting};
use tepui_tests::harness::{self, PATIENCE, TestCluster, TestFramework, task};

use crate::TEPUI;
use crate::members::{done, end, join, voters, works};

/// Returns the sorted IDs of all active agents.
async fn agents(operator: &Client) -> anyhow::Result<Vec<String>> {
    let agents = operator.get_agents().await?.agents;
    let active = agents.iter().filter(|agent| agent.active());
    let ids = active.filter_map(|agent| agent.agent_info.as_ref()?.id.as_ref()?.value.clone());
    let mut ids: Vec<String> = ids.collect();
    ids.sort();
    Ok(ids)
}

/// Returns whether any file under the directory contains `text`.
fn is_written(folder: &Path, text: &str) -> bool {
    let Ok(entries) = fs::read_dir(folder) else { return false };
    entries.filter_map(Result::ok).any(|entry| {
        let path = entry.path();
        match entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            true => is_written(&path, text),
            false => fs::read(&path)
                .is_ok_and(|bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes())),
        }
    })
}

/// Reads the leader's events until the stream ends, like a client that makes no other calls.
fn listen(operator: Client) -> tokio::task::JoinHandle<anyhow::Result<()>> {
    #[expect(clippy::disallowed_methods, reason = "awaited by the test")]
    tokio::spawn(async move {
        let mut events = operator.subscribe().await?;
        while let Ok(Some(_event)) = events.next().await {}
        Ok(())
    })
}

/// Removes a master and waits for it to exit.
async fn remove(test: &mut TestCluster, id: usize, left: &[u64]) -> anyhow::Result<()> {
    done(test, &["remove", &id.to_string()]).await?;
    let words = end(test, id - 1).await?;
    anyhow::ensure!(words.contains("was removed"), "{words}");
    voters(test, left).await
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_with_the_original_master_list_reregister_after_all_masters_are_replaced() -> anyhow::Result<()>
{
    let mut test = harness::start(harness::options(TEPUI, 3, 2)).await?;
    let first = test.cluster.masters();
    let mut framework = TestFramework::subscribe(first.clone(), "replaced").await?;
    let operator = Client::new(first.clone())?.retry_timeout(PATIENCE);
    let folder = tempfile::tempdir()?;
    let (gate, marks) = (folder.path().join("gate"), folder.path().join("marks"));
    let command =
        format!("echo began >> {}; while [ ! -e {} ]; do sleep 0.1; done", marks.display(), gate.display());
    framework.launch(vec![task("long", &command)]).await?;
    framework.wait_state("long", TaskRunning).await?;
    let known = agents(&operator).await?;
    assert_eq!(known.len(), 2);

    // The first master to be removed is the leader.
    done(&test, &["transfer", "1"]).await?;
    join(&mut test, &[1, 2, 3, 4]).await?;
    remove(&mut test, 1, &[2, 3, 4]).await?;
    works(&mut framework, "without-1").await?;
    // From here on the leader stays the same, so the subscriber sees neither a leader change nor the end of its stream.
    done(&test, &["transfer", "4"]).await?;
    let listening = listen(operator.clone());
    join(&mut test, &[2, 3, 4, 5]).await?;
    remove(&mut test, 2, &[3, 4, 5]).await?;
    works(&mut framework, "without-2").await?;
    join(&mut test, &[3, 4, 5, 6]).await?;
    remove(&mut test, 3, &[4, 5, 6]).await?;
    works(&mut framework, "without-3").await?;
    assert!(!listening.is_finished(), "the subscription to the fourth master stays open");

    // Every agent learns the new master list and checkpoints it.
    let last = test.cluster.masters().pop().context("the last master")?;
    for agent in 0..2 {
        let folder = test.cluster.agent_dir(agent).join("meta");
        harness::eventually("the last master in the agent's checkpoint", || async {
            is_written(&folder, &last).then_some(())
        })
        .await?;
    }
    // None of the masters in the agents' flags is running.
    for address in &first {
        assert!(tokio::net::TcpStream::connect(address).await.is_err(), "{address}");
    }
    for agent in 0..2 {
        test.cluster.stop_agent(agent, PATIENCE).await?;
    }
    test.wait_for_agents(0).await?;
    for agent in 0..2 {
        test.cluster.start_agent(agent)?;
    }
    test.wait_for_agents(2).await?;
    works(&mut framework, "again").await?;

    // Kill the leader. The operator client learned of the other masters while it was subscribed.
    test.cluster.kill_master(3);
    tokio::time::timeout(PATIENCE, listening)
        .await
        .context("the stream of a killed master did not end")???;
    operator.get_agents().await.context("find the remaining masters")?;
    let again = operator.subscribe().await?;
    assert!(test.cluster.masters()[4..].iter().any(|master| master == again.master()), "{again:?}");
    test.wait_for_agents(2).await?;
    assert_eq!(agents(&operator).await?, known, "they are the same agents");
    works(&mut framework, "after-4").await?;

    let strange = framework.updates().find(|status| {
        status.task_id.as_ref().is_some_and(|id| id.value() == "long")
            && !matches!(status.state(), TaskStaging | TaskStarting | TaskRunning)
    });
    assert!(strange.is_none(), "the task was disrupted: {strange:?}");
    fs::write(&gate, "")?;
    framework.wait_state("long", TaskFinished).await?;
    assert_eq!(fs::read_to_string(&marks)?, "began\n", "it ran once");
    let other = framework.heard.iter().any(
        |event| matches!(event, Event::Subscribed { framework_id, .. } if *framework_id != framework.id),
    );
    assert!(!other, "the framework ID changed");
    Ok(())
}
