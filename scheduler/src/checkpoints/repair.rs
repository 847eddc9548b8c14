//! Repair pass: fetches the live files that other masters have and this one lacks, and reports what remains.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tepui_checkpoints::local::RepairPlan;
use tepui_checkpoints::protocol::{self, Inventory};
use tepui_checkpoints::{FileId, Refusal};
use tepui_raft_store::NodeId;
use tepui_scheduler_core::Registry;
use tepui_std_ext::sync::lock;

use super::peers::PeerClient;
use super::store::{CheckpointStore, RegistryCatalog};

const MAX_CONCURRENT_FETCHES: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct SyncReport {
    /// Number of live files that are known to exist, and have no intact copy here.
    pub(crate) missing: usize,
    /// Those of them of which no master that responds has an intact copy.
    pub(crate) lost: BTreeSet<FileId>,
    /// The voters whose inventory is unknown.
    pub(crate) unreachable: Vec<NodeId>,
    /// Whether the inventories of a majority of the voters are known, including this master's.
    pub(crate) has_majority: bool,
    /// Whether another master may have deleted a file that the registry calls live and this master never had.
    pub(crate) is_outdated: bool,
    /// Why one of the files is missing.
    pub(crate) failure: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PassKind {
    /// Leaves a file that is arriving from its client to that client.
    Periodic,
    /// Also checks that the indexed copies are on the disk.
    Complete,
}

impl CheckpointStore {
    /// Fetches every live file that was acknowledged before this call.
    pub(crate) async fn sync(&self) -> Result<SyncReport, Refusal> {
        self.catch_up().await?;
        let report = self.sync_for(&self.state.latest().registry).await;
        Ok(SyncReport { is_outdated: false, ..report })
    }

    /// Fetches the files that `registry` calls live.
    pub(crate) async fn sync_for(&self, registry: &Registry) -> SyncReport {
        self.repair(registry, PassKind::Complete).await
    }

    pub(super) async fn repair(&self, registry: &Registry, kind: PassKind) -> SyncReport {
        if !RegistryCatalog(registry).has_stores() {
            lock(&self.missing).clear();
            return SyncReport { has_majority: true, ..SyncReport::default() };
        }

        Box::pin(self.run_pass(registry.clone(), kind)).await.unwrap_or_else(|refusal| SyncReport {
            unreachable: self.describe_master().voters.into_keys().collect(),
            failure: Some(refusal.to_string()),
            ..SyncReport::default()
        })
    }

    async fn run_pass(&self, registry: Registry, kind: PassKind) -> Result<SyncReport, Refusal> {
        if kind == PassKind::Complete {
            self.check_presence().await?;
        }

        let view = self.describe_master();
        let peers = PeerClient::new(self, &view)?;
        let inventories = self.fetch_inventories(&peers).await;
        let is_unknown = |node: &NodeId| *node != self.node_id && !inventories.contains_key(node);
        let unreachable: Vec<_> = view.voters.keys().copied().filter(is_unknown).collect();
        let omitted = inventories.values().map(|inventory| inventory.omitted).max().unwrap_or(0);
        let mut missing: BTreeMap<_, _> =
            inventories.iter().map(|(node, found)| (*node, found.missing)).collect();

        let planned = self.with_local(move |local, _, _| {
            let mut plan = local.plan_repair(&RegistryCatalog(&registry), &inventories);
            if kind == PassKind::Periodic {
                plan.missing.retain(|file, _| !local.is_being_written(file));
            }
            Ok(plan)
        });
        let plan = planned.await?;

        let lost = plan.missing.iter().filter(|(_, sources)| sources.is_empty());
        let mut report = SyncReport {
            lost: lost.map(|(file, _)| file.clone()).collect(),
            missing: plan.missing.len() + omitted,
            has_majority: 2 * unreachable.len() < view.voters.len(),
            unreachable,
            is_outdated: plan.is_outdated,
            failure: None,
        };
        missing.insert(self.node_id, report.missing);
        *lock(&self.missing) = missing;

        self.fetch_files(&peers, order_fetches(plan, kind), &mut report).await;
        Ok(report)
    }

    async fn fetch_inventories(&self, peers: &PeerClient) -> BTreeMap<NodeId, Inventory> {
        let digests = protocol::encode(&self.local.compute_digests());
        let requests: Vec<_> =
            peers.addresses.keys().map(|node| peers.fetch_inventory(*node, &digests)).collect();
        let responses = join_all(requests).await;

        let mut inventories = BTreeMap::new();
        for (node, response) in peers.addresses.keys().zip(responses) {
            match response {
                Ok(inventory) => {
                    inventories.insert(*node, inventory);
                }
                Err(error) => tracing::debug!(node, %error, "failed to get a master's checkpoint inventory"),
            }
        }
        inventories
    }

    async fn fetch_files(
        &self,
        peers: &PeerClient,
        files: Vec<(FileId, Vec<NodeId>)>,
        report: &mut SyncReport,
    ) {
        let mut waiting = files.into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < MAX_CONCURRENT_FETCHES
                && let Some((file, sources)) = waiting.next()
            {
                running.push(async move { (self.fetch_file(peers, &file, &sources).await, file) });
            }

            let Some((result, file)) = running.next().await else { return };
            match result {
                Ok(()) => report.missing -= 1,
                Err(Refusal::Garbage(_)) => {
                    report.missing -= 1;
                    report.is_outdated = true;
                }
                Err(refusal) => report.failure = Some(format!("{file}: {refusal}")),
            }
            lock(&self.missing).insert(self.node_id, report.missing);
        }
    }

    async fn fetch_file(&self, peers: &PeerClient, file: &FileId, sources: &[NodeId]) -> Result<(), Refusal> {
        let mut result = Err(Refusal::Unavailable("no master that responds has an intact copy".to_owned()));
        for source in sources {
            if self.local.has_intact(file) {
                return Ok(());
            }
            result = match peers.fetch_file(*source, file).await {
                Ok((checksum, mut body)) => self.receive(file.clone(), None, checksum, &mut body).await,
                Err(refusal) => Err(refusal),
            };
        }
        result
    }

    /// Reads every live copy, so that the next pass repairs the corrupt ones.
    pub(crate) async fn verify_live(&self) -> Result<(), Refusal> {
        self.with_local(|local, catalog, _| {
            for file in local.list_live(catalog).iter().filter(|file| local.has_intact(file)) {
                report_fault(file, local.verify(file));
            }
            Ok(())
        })
        .await
    }

    /// Marks the live copies that were deleted or truncated on the disk, without reading their content.
    pub(super) async fn check_presence(&self) -> Result<(), Refusal> {
        self.with_local(|local, catalog, _| {
            for file in local.list_live(catalog).iter().filter(|file| local.has_intact(file)) {
                report_fault(file, local.measure_file(file).map(drop));
            }
            Ok(())
        })
        .await
    }
}

/// Returns the missing files, each with the masters that have it, in the order in which a pass fetches them.
///
/// A joining master runs both kinds at once, and a pass skips only finished copies. In the same order, both would fetch
/// every file. From opposite ends, they divide the work.
fn order_fetches(plan: RepairPlan, kind: PassKind) -> Vec<(FileId, Vec<NodeId>)> {
    match kind {
        PassKind::Periodic => plan.missing.into_iter().rev().collect(),
        PassKind::Complete => plan.missing.into_iter().collect(),
    }
}

pub(super) fn report_fault(file: &FileId, checked: Result<(), Refusal>) {
    match checked {
        // An absent file has been collected in the meantime.
        Ok(()) | Err(Refusal::Absent) => {}
        Err(error) => tracing::warn!(%file, %error, "a checkpoint file needs repair"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_passes_start_at_opposite_ends() {
        let find_first = |kind| {
            let mut plan = RepairPlan::default();
            for path in ["job.1/dead-letters/b1", "job.1/dead-letters/b2", "job.1/state/b2"] {
                plan.missing.insert(path.parse().unwrap(), vec![1]);
            }
            order_fetches(plan, kind)[0].0.to_string()
        };

        assert_eq!(find_first(PassKind::Periodic), "job.1/state/b2");
        assert_eq!(find_first(PassKind::Complete), "job.1/dead-letters/b1");
    }
}
