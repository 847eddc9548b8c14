//! Shared state of the HTTP handlers. It holds handles to the master's components, never the components themselves.

use std::sync::Arc;
use std::time::Duration;

use tepui_http::HttpError;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::artifacts::ArtifactStore;
use crate::checkpoints::CheckpointStore;
use crate::config::{Authentication, Limits, ProcessInfo};
use crate::dns::ZoneFeed;
use crate::http::access::AuditLog;
use crate::http::gateway::Gateway;
use crate::http::middleware::forward::Forwarder;
use crate::http::middleware::rate_limit::CallLimiter;
use crate::http::response::chunked_body::ChunkedBodies;
use crate::runtime::applied_state::AppliedState;
use crate::runtime::background::announcer::EncodedLeaderUpdate;
use crate::runtime::background::consistency_check::CheckResults;
use crate::runtime::background::verbosity::Verbosity;
use crate::runtime::events::EventHub;
use crate::runtime::handle::EventLoopHandle;
use crate::runtime::operator_events;
use crate::runtime::read_view::ReadView;
use crate::runtime::replica::Replica;
use crate::runtime::request_relay::RequestRelay;
use crate::runtime::role::Role;
use crate::secret::Secret;
use crate::security::Security;
use crate::stats::{Metrics, Stats};

/// A master that may have been behind the majority for longer is cut off, or is still catching up.
const MAX_STALENESS: Duration = Duration::from_secs(5);

/// State shared by all handlers.
pub(crate) struct App {
    pub(crate) info: ProcessInfo,
    pub(crate) handle: EventLoopHandle,
    pub(crate) role: watch::Receiver<Role>,
    pub(crate) applied_state: Arc<AppliedState>,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) artifacts: Arc<ArtifactStore>,
    pub(crate) checkpoints: Arc<CheckpointStore>,
    pub(crate) operator_events: operator_events::OperatorEventsHandle,
    pub(crate) events: Arc<EventHub>,
    pub(crate) dns: Arc<ZoneFeed>,
    /// The current leader and member list.
    pub(crate) masters: watch::Receiver<Arc<EncodedLeaderUpdate>>,
    /// Limits the number of subscribers to `masters`.
    pub(crate) leader_subscribers: Arc<Semaphore>,
    /// Held while a part of a role's quota or policy is changed.
    pub(crate) role_changes: tokio::sync::Mutex<()>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) stats: Arc<Stats>,
    /// Results of the consistency checks.
    pub(crate) consistency_checks: Arc<CheckResults>,
    pub(crate) verbosity: Arc<Verbosity>,
    pub(crate) secret: Option<Secret>,
    pub(crate) authentication: Authentication,
    pub(crate) security: Arc<Security>,
    pub(crate) audit: Arc<AuditLog>,
    pub(crate) rate_limiter: CallLimiter,
    pub(crate) limits: Limits,
    /// Limits the large responses in flight.
    pub(crate) chunked_bodies: ChunkedBodies,
    /// Limits how many large responses are rendered concurrently.
    pub(crate) render_permits: Arc<Semaphore>,
    /// Limits concurrent backup downloads.
    pub(crate) backup_permits: Arc<Semaphore>,
    /// Limits concurrent requests proxied to agents.
    pub(crate) proxy_permits: Arc<Semaphore>,
    pub(crate) relay: RequestRelay,
    pub(crate) forwarder: Forwarder,
    pub(crate) gateway: Option<Arc<dyn Gateway>>,
    pub(crate) stop: CancellationToken,
}

impl App {
    /// Read barrier: waits until the latest view includes every write that any master acknowledged before this call.
    ///
    /// # Errors
    /// 503 if that cannot be confirmed.
    pub(crate) async fn read_barrier(&self) -> Result<(), HttpError> {
        let confirmed = self.replica.wait_caught_up().await;
        confirmed.map_err(unconfirmed_read)?;
        self.ensure_healthy()
    }

    /// Checks that the registry still follows the log. After a fatal error the registry is frozen while the log keeps
    /// advancing, until the process exits.
    ///
    /// # Errors
    /// 503 after a fatal error.
    pub(crate) fn ensure_healthy(&self) -> Result<(), HttpError> {
        match &*self.applied_state.fatal().borrow() {
            Some(reason) => Err(unconfirmed_read(reason)),
            None => Ok(()),
        }
    }

    /// Returns whether this master is in contact with a majority, itself or through the leader. Its role alone does not
    /// show that, because a blocked leader cannot step down.
    pub(crate) fn has_majority(&self) -> bool {
        let has_leader = *self.role.borrow() != Role::Following { leader: None };
        has_leader && self.replica.age().is_some_and(|age| age <= MAX_STALENESS)
    }

    /// Returns the latest view of this replica's registry.
    pub(crate) fn read_view(&self) -> ReadView {
        ReadView::with_age(&self.applied_state, &*self.replica)
    }
}

/// Returns the 503 for a consistent read that could not be confirmed.
pub(crate) fn unconfirmed_read(reason: impl std::fmt::Display) -> HttpError {
    HttpError::unavailable(format!("failed to confirm that the read is current: {reason}"))
}
