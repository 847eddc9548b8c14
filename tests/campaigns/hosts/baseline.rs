//! Counts needless elections and restarts.

use std::collections::BTreeSet;

use tepui_proto::v1::TaskState;
use tepui_sdk::operator::Client;

use super::HostCluster;
use crate::figure::Figure;

/// What stays the same in a cluster without failures.
pub struct Baseline {
    term: u64,
    generations: u64,
    tasks: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Changes {
    pub(super) elections: u64,
    pub(super) driver_restarts: u64,
    pub(super) lost_tasks: u64,
}

impl Baseline {
    pub async fn take(cluster: &HostCluster) -> anyhow::Result<Self> {
        let term = cluster.raft_status().await?.term();
        Self::read(&cluster.operator, term).await
    }

    pub async fn read(operator: &Client, term: u64) -> anyhow::Result<Self> {
        let drivers = operator.get_drivers(None).await?;
        let mut tasks = operator.get_tasks().await?.tasks;
        tasks.retain(|task| task.state() != TaskState::TaskFinished);

        Ok(Self {
            term,
            generations: drivers.iter().map(|driver| driver.generation()).sum(),
            tasks: tasks.into_iter().filter_map(|task| task.task_id?.value).collect(),
        })
    }

    pub fn compare(&self, now: &Self, id: &'static str, load: &str) -> [Figure; 3] {
        let changes = self.find_changes(now);
        let counts = [
            ("driver restarts", changes.driver_restarts),
            ("original drivers and executors lost", changes.lost_tasks),
            ("elections", changes.elections),
        ];
        counts.map(|(what, count)| Figure::single(id, &format!("{what} {load}"), "", "0", count as f64))
    }

    pub(super) fn find_changes(&self, now: &Self) -> Changes {
        Changes {
            elections: now.term - self.term,
            driver_restarts: now.generations - self.generations,
            lost_tasks: self.tasks.difference(&now.tasks).count() as u64,
        }
    }
}
