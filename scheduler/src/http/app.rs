//! Shared state of the HTTP handlers. It holds handles to the master's components, never the components themselves.

use std::path::PathBuf;
use std::sync::Arc;

use tepui_proto::origin::Origin;
use tepui_raft_store::NodeId;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::config::{Authentication, Limits};
use crate::http::error::Refusal;
use crate::http::flow::Flows;
use crate::http::metrics::Metrics;
use crate::http::rate::Gate;
use crate::runtime::audit::Findings;
use crate::runtime::board::Board;
use crate::runtime::events::Hub;
use crate::runtime::handle::Handle;
use crate::runtime::masters::Told;
use crate::runtime::operator_events;
use crate::runtime::reads::ReadView;
use crate::runtime::replica::Replica;
use crate::runtime::role::Role;
use crate::runtime::verbosity::Verbosity;
use crate::secret::Secret;
use crate::stats::Stats;

/// Information about this master that is constant for the life of the process.
#[derive(Clone, Debug)]
pub(crate) struct Info {
    pub(crate) node_id: NodeId,
    pub(crate) hostname: String,
    pub(crate) ip: String,
    pub(crate) port: u16,
    /// `host:port` at which clients reach this master.
    pub(crate) api_address: String,
    pub(crate) cluster: Option<String>,
    pub(crate) origin: Origin,
    pub(crate) started_wall_ms: u64,
    /// Path of the log file, if the process logs to a file.
    pub(crate) log_file: Option<PathBuf>,
    /// The configuration as name-value pairs, with secrets redacted.
    pub(crate) flags: Vec<(String, String)>,
}

/// State shared by all handlers.
pub(crate) struct App {
    pub(crate) info: Info,
    pub(crate) handle: Handle,
    pub(crate) role: watch::Receiver<Role>,
    pub(crate) board: Arc<Board>,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) operator_events: operator_events::Handle,
    pub(crate) events: Arc<Hub>,
    /// The current leader and member list.
    pub(crate) masters: watch::Receiver<Arc<Told>>,
    /// Limits the number of subscribers to `masters`.
    pub(crate) listeners: Arc<Semaphore>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) stats: Arc<Stats>,
    /// Results of the consistency checks.
    pub(crate) findings: Arc<Findings>,
    pub(crate) verbosity: Arc<Verbosity>,
    pub(crate) secret: Option<Secret>,
    pub(crate) authentication: Authentication,
    pub(crate) rate: Gate,
    pub(crate) limits: Limits,
    /// Limits the large responses in flight.
    pub(crate) flows: Flows,
    /// Limits how many large responses are rendered concurrently.
    pub(crate) renderers: Arc<Semaphore>,
    /// Limits concurrent backup downloads.
    pub(crate) backups: Arc<Semaphore>,
    /// Limits concurrent requests proxied to agents.
    pub(crate) relays: Arc<Semaphore>,
    pub(crate) stop: CancellationToken,
}

impl App {
    /// Read barrier: waits until the latest view includes every write that any master acknowledged before this call.
    ///
    /// # Errors
    /// 503 if that cannot be confirmed.
    pub(crate) async fn settle(&self) -> Result<(), Refusal> {
        let settled = self.replica.settle().await;
        settled.map_err(unproven)?;
        self.sound()
    }

    /// Checks that the registry still follows the log. After a fatal error the registry is frozen while the log keeps
    /// advancing, until the process exits.
    ///
    /// # Errors
    /// 503 after a fatal error.
    pub(crate) fn sound(&self) -> Result<(), Refusal> {
        match &*self.board.fatal().borrow() {
            Some(reason) => Err(unproven(reason)),
            None => Ok(()),
        }
    }

    /// Returns the latest view of this replica's registry.
    pub(crate) fn read_view(&self) -> ReadView {
        ReadView::aged(&self.board, &*self.replica)
    }
}

/// Returns the 503 for a consistent read that could not be confirmed.
pub(crate) fn unproven(reason: impl std::fmt::Display) -> Refusal {
    Refusal::unavailable(format!("failed to confirm that the read is current: {reason}"))
}
