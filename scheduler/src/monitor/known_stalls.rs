//! The stalls that only the leader sees, of which the standbys keep a copy.
//!
//! A new leader times each stream's steps from zero. The copy keeps it from reporting health meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tepui_proto::stream_status::REGISTER_KEY;
use tepui_proto::tepui::operator::DriverState;
use tepui_scheduler_core::{LocalView, Registry};

use super::Monitor;
use super::detect::verdicts::list_driver_waits;
use super::streams::is_stalled;
use crate::replication::peer_reports::STALLS_QUERY;

const QUERY_INTERVAL: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_STALLS: usize = 100;

/// Where each stalled stream stands, by name.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct KnownStalls(BTreeMap<String, Position>);

#[derive(PartialEq, Serialize, Deserialize)]
struct Position {
    generation: u64,
    register_version: Option<u64>,
}

impl KnownStalls {
    pub(super) fn find(registry: &Registry, local: Option<&LocalView>) -> Self {
        let stalls = list_driver_waits(local)
            .filter(|wait| wait.is_stall() && is_stalled(registry, local, wait.driver));
        let positions =
            stalls.filter_map(|wait| Some((wait.driver.to_owned(), find_position(registry, wait.driver)?)));
        Self(positions.take(MAX_STALLS).collect())
    }

    /// Returns whether one of the streams has not advanced, and yet is not listed as stalled.
    pub(super) fn has_unlisted(&self, registry: &Registry, local: Option<&LocalView>) -> bool {
        self.0.iter().any(|(name, position)| {
            find_position(registry, name).as_ref() == Some(position) && !is_stalled(registry, local, name)
        })
    }

    pub(super) fn load(monitor: &Monitor) -> Self {
        serde_json::from_slice(&monitor.node.applied_state.reports.stalls.load()).unwrap_or_default()
    }

    pub(super) fn publish(&self, monitor: &Monitor) {
        monitor
            .node
            .applied_state
            .reports
            .stalls
            .store(Arc::new(serde_json::to_vec(self).unwrap_or_default()));
    }
}

fn find_position(registry: &Registry, name: &str) -> Option<Position> {
    let driver = registry.driver(name).filter(|driver| driver.state() == DriverState::DriverRunning)?;
    let register_version = registry.register(name, REGISTER_KEY).map(|record| record.version);
    Some(Position { generation: driver.generation, register_version })
}

/// Copies the leader's stalls while this master is a standby.
pub(super) async fn poll_leader(monitor: &Monitor) {
    loop {
        tokio::time::sleep(QUERY_INTERVAL).await;

        let status = monitor.node.replica.status();
        let Some(leader) = status.leader.filter(|leader| *leader != status.node_id) else { continue };
        let Some((peer, _)) = status.members.get(&leader) else { continue };

        let query = monitor.node.replica.query_peer(
            leader,
            peer.clone(),
            Bytes::from_static(STALLS_QUERY),
            QUERY_TIMEOUT,
        );
        if let Some(response) = query.await {
            monitor.node.applied_state.reports.stalls.store(Arc::new(response.to_vec()));
        }
    }
}
