//! Membership faults under write load, using the same API calls as the operator commands.
//!
//! They transfer leadership, and remove a master (the leader, or one that lost its disk) so that it rejoins at its old
//! address under a new node ID. Optionally the leader is killed during the join.

use std::time::{Duration, Instant};

use anyhow::Context;
use tepui_proto::tepui::operator::response::GetRaft;

use super::run::Campaign;
use crate::harness::PATIENCE;

/// Retry delay for a call that was temporarily rejected.
const PAUSE: Duration = Duration::from_millis(20);

impl Campaign {
    /// Waits for a leader and returns its index and Raft status.
    async fn known(&self) -> anyhow::Result<(usize, GetRaft)> {
        let since = Instant::now();
        loop {
            let leader = self.cluster.wait_for_leader(PATIENCE).await?;
            if let Ok(status) = self.operator.get_raft(&self.cluster.masters()[leader]).await
                && status.leader.is_some()
                && status.leader == status.node_id
            {
                return Ok((leader, status));
            }
            anyhow::ensure!(since.elapsed() < PATIENCE, "no master reports being the leader");
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns a master's node ID according to the leader.
    async fn number(&self, master: usize) -> anyhow::Result<u64> {
        let (_, known) = self.known().await?;
        let address = &self.cluster.masters()[master];
        let member = known.members.iter().find(|member| member.api_addr() == address);
        Ok(member.with_context(|| format!("{address} is not a member"))?.node_id())
    }

    /// Transfers leadership to this master.
    ///
    /// # Errors
    /// When it does not become the leader in time.
    pub(super) async fn move_lead(&self, to: usize) -> anyhow::Result<()> {
        let (number, since) = (self.number(to).await?, Instant::now());
        loop {
            let (leader, _) = self.known().await?;
            if leader == to {
                return Ok(());
            }
            let moved = self.operator.raft_transfer(Some(number)).await;
            let Err(error) = moved else { return Ok(()) };
            anyhow::ensure!(since.elapsed() < PATIENCE, "transfer to master {} failed: {error}", to + 1);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Removes a master from the cluster. If it is the leader, transfers leadership first.
    async fn remove(&self, number: u64) -> anyhow::Result<()> {
        let since = Instant::now();
        loop {
            let (_, known) = self.known().await?;
            if !known.members.iter().any(|member| member.node_id() == number) && !known.changing() {
                return Ok(());
            }
            let outcome = match known.leader == Some(number) {
                true => self.operator.raft_transfer(None).await.map(drop),
                false => self.operator.raft_remove(number).await,
            };
            // The next poll resolves an unknown outcome, and a rejected call may succeed a moment later.
            if let Err(error) = outcome {
                anyhow::ensure!(since.elapsed() < PATIENCE, "failed to remove node {number}: {error}");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Removes a master, waits for it to exit on its own, and restarts it with an empty directory. It then rejoins
    /// automatically.
    async fn renew(&mut self, master: usize, number: u64) -> anyhow::Result<()> {
        self.remove(number).await?;
        let since = Instant::now();
        while !self.cluster.master_has_exited(master) {
            anyhow::ensure!(since.elapsed() < PATIENCE, "master {} still runs after its removal", master + 1);
            tokio::time::sleep(PAUSE).await;
        }
        self.cluster.replace_master(master)?;
        self.cluster.start_master(master)
    }

    /// Replaces a master with a new one at the same address. With `crash`, the master is first killed, as if it had
    /// lost its disk.
    ///
    /// # Errors
    /// When it is not removed, or does not exit, in time.
    pub(super) async fn replace(&mut self, master: usize, crash: bool) -> anyhow::Result<()> {
        let number = self.number(master).await?;
        if crash {
            self.cluster.kill_master(master);
        }
        self.renew(master, number).await
    }

    /// Replaces a crashed master, then kills and restarts the leader `after` the replacement has started. Returns the
    /// time of the kill.
    ///
    /// # Errors
    /// When a step does not complete in time.
    pub(super) async fn replace_in_turmoil(
        &mut self,
        master: usize,
        after: Duration,
    ) -> anyhow::Result<Instant> {
        self.replace(master, true).await?;
        let (leader, _) = self.known().await?;
        tokio::time::sleep(after).await;
        let at = self.cluster.kill_master(leader);
        self.cluster.start_master(leader)?;
        Ok(at)
    }
}
