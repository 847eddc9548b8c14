//! Link checks: probe the leader and other agents with large packets, and report what the agent waits for.
//!
//! ```text
//! journal, disk probe ─┐                 ┌─► leader
//! leader probe ────────┼─► wait recorder ┤
//! peer probes ─────────┘                 └─► a standby, while the leader is waited for
//! ```
//! A large packet that is lost blocks all later data of its connection. Probes, reports and the link therefore each
//! have their own connections.

mod client;
mod ports;
mod probes;
mod reports;

use std::sync::Arc;
use std::time::Duration;

use tepui_proto::observation::{Observation, ProbeRequest};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::detector::LeaderView;
use crate::config::Secret;
use crate::loop_handle::LoopHandle;
use crate::security::Security;
use crate::stats::AgentStats;

/// Header of a probe of another agent, which repeats it in its response.
pub(crate) const PADDING_HEADER: &str = "tepui-padding";

/// Interval of reports, and of probes that fail or that the leader has requested.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_LIFETIME: Duration = Duration::from_secs(3);
/// A longer interval means a cluster so large that the leader should not hold further connections for each agent.
const MAX_DEDICATED_INTERVAL: Duration = Duration::from_secs(4);

/// What the checks and the sessions of the link notify each other of.
#[derive(Default)]
pub(super) struct CheckSignals {
    /// The leader's latest request, and when it arrived.
    request: watch::Sender<Option<(ProbeRequest, Instant)>>,
    /// Notified when the leader responds again after a failed probe.
    pub(super) recovered: Notify,
}

impl CheckSignals {
    pub(super) fn request_probes(&self, request: ProbeRequest) {
        self.request.send_replace(Some((request, Instant::now())));
    }

    fn current_request(&self) -> Option<ProbeRequest> {
        let (request, arrived_at) = self.request.borrow().clone()?;
        (arrived_at.elapsed() < REQUEST_LIFETIME).then_some(request)
    }
}

pub(super) struct LinkChecks {
    pub(super) security: Arc<Security>,
    pub(super) secret: Option<Secret>,
    pub(super) handle: LoopHandle,
    pub(super) stats: Arc<AgentStats>,
    pub(super) view: watch::Receiver<LeaderView>,
    pub(super) signals: Arc<CheckSignals>,
}

impl LinkChecks {
    /// Never completes.
    pub(super) async fn run(self) {
        let latest = watch::Sender::new(Observation::default());
        tokio::join!(
            Box::pin(self.probe_leaders()),
            Box::pin(self.probe_peers()),
            Box::pin(self.poll_waits(&latest)),
            Box::pin(self.report_to_leader(latest.subscribe())),
            Box::pin(self.report_to_standbys(latest.subscribe())),
        );
    }
}
