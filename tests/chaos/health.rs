//! Health checks of the campaign's cluster: all masters are caught up and report the same state, all agents are active,
//! and the driver is writing.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::Value;
use tepui_proto::tepui::operator::RaftMember;

use super::run::Campaign;
use super::writer::open;
use crate::harness::PATIENCE;

/// Maximum lag, in log entries, of a follower that counts as caught up.
const IN_STEP: u64 = 200;
/// Time within which all masters must be observed with the same state. Debug builds get longer, as they may run on a
/// busy machine.
const SAME_WITHIN: Duration = Duration::from_secs(if cfg!(debug_assertions) { 60 } else { 10 });

/// A master's local state, with one line per agent, framework and task, plus a description of how current it is.
struct Picture {
    holds: BTreeSet<String>,
    seen: String,
}

impl Campaign {
    /// Waits until all masters are caught up, all agents are active and the driver's latest launch is writing, so that
    /// each cycle starts from a healthy cluster.
    ///
    /// # Errors
    /// When the cluster does not become healthy in time.
    pub(super) async fn healthy(&mut self) -> anyhow::Result<()> {
        let since = Instant::now();
        loop {
            self.look()?;
            let writes = open(&self.book).first_since(since, self.drivers.newest()).is_some();
            let missing = match (writes, self.missing().await) {
                (true, None) => return Ok(()),
                (_, Some(missing)) => missing,
                (false, None) => "a write by the driver's latest launch".to_owned(),
            };
            anyhow::ensure!(
                since.elapsed() < PATIENCE,
                "not healthy after {PATIENCE:?}: still waiting for {missing}; violations so far: {:?}",
                open(&self.book).violations
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Detects new launches of the driver.
    ///
    /// # Errors
    /// When their directory cannot be read.
    pub(super) fn look(&mut self) -> anyhow::Result<()> {
        self.drivers.look()?;
        if let Some(launch) = self.drivers.launches.last() {
            self.clients.shared.launched(launch);
        }
        Ok(())
    }

    /// Returns what the cluster still lacks to be healthy, if anything.
    pub(super) async fn missing(&self) -> Option<String> {
        let masters = self.cluster.masters();
        let Some(leader) = self.cluster.leader().await else { return Some("a leader".to_owned()) };
        let Ok(raft) = self.operator.get_raft(&masters[leader]).await else {
            return Some("the leader's replication status".to_owned());
        };
        let last = raft.last_log_index();
        let in_step = |member: &&RaftMember| member.matched_index.is_some_and(|at| at + IN_STEP >= last);
        if raft.members.iter().filter(in_step).count() < masters.len() {
            return Some("a master to catch up".to_owned());
        }
        if raft.changing() || raft.members.iter().any(|member| !member.voter()) {
            return Some("a master to become a voter".to_owned());
        }
        let agents = match self.operator.get_agents().await {
            Ok(answer) => answer.agents.iter().filter(|agent| agent.active()).count(),
            Err(_changing) => 0,
        };
        (agents < self.cluster.agents().len()).then(|| "an agent to become active".to_owned())
    }

    /// Waits until all masters report the same local state. Returns a description of the differences on timeout.
    pub(super) async fn differing(&self) -> Option<String> {
        let until = Instant::now() + SAME_WITHIN;
        loop {
            // Query concurrently: streams start and finish in the meantime, and responses may be slow.
            let masters = self.cluster.masters();
            let pictures = join_all(masters.iter().map(|master| self.picture(master))).await;
            let first = pictures[0].as_ref().map(|picture| &picture.holds);
            if first.is_some() && pictures.iter().all(|one| one.as_ref().map(|one| &one.holds) == first) {
                return None;
            }
            if Instant::now() > until {
                let silent = pictures.iter().filter(|picture| picture.is_none()).count();
                // Distinguishes a stalled master from a slow one.
                let seen: Vec<String> =
                    pictures.iter().flatten().map(|picture| picture.seen.clone()).collect();
                let all: Vec<BTreeSet<String>> =
                    pictures.into_iter().flatten().map(|picture| picture.holds).collect();
                let common =
                    all.iter().skip(1).fold(all.first().cloned().unwrap_or_default(), |common, one| {
                        common.intersection(one).cloned().collect()
                    });
                let own: Vec<_> =
                    all.iter().map(|one| one.difference(&common).take(5).collect::<Vec<_>>()).collect();
                return Some(format!(
                    "masters still differ after {SAME_WITHIN:?} ({silent} not responding); \
                     responses: {seen:?}; differing entries: {own:?}"
                ));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Reads a master's local state.
    async fn picture(&self, master: &str) -> Option<Picture> {
        let asked = Instant::now();
        let url = format!("http://{master}/state?tepui_read=local");
        let answer = self.http.get(url).send().await.ok().filter(|answer| answer.status() == 200)?;
        let header = |name: &str| {
            answer.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or("?").to_owned()
        };
        let (index, age) = (header("tepui-applied-index"), header("tepui-applied-age-ms"));
        let state: Value = serde_json::from_slice(&answer.bytes().await.ok()?).ok()?;
        let mut lines = BTreeSet::new();
        let list = |of: &Value, name: &str| of[name].as_array().cloned().unwrap_or_default();
        for agent in list(&state, "slaves") {
            lines.insert(format!("agent {} uses {}", agent["id"], agent["used_resources"]));
        }
        for framework in list(&state, "frameworks") {
            lines.insert(format!("framework {}", framework["id"]));
            for name in ["tasks", "completed_tasks"] {
                for task in list(&framework, name) {
                    lines.insert(format!("{name}: {} {} on {}", task["id"], task["state"], task["slave_id"]));
                }
            }
        }
        let seen = format!("entry {index}, {age} ms old, responded in {:?}", asked.elapsed());
        Some(Picture { holds: lines, seen })
    }
}
