//! The link to the leading master: finds the leader, opens the event stream, posts calls, and reconnects.
//!
//! ```text
//! leader update ────┐
//! backoff (jitter) ─┴─► master ─► Open ─► POST REGISTER ─307─► POST there ─200─► events in, calls out ─► Closed ─► …
//! ```
//! There is one connection per master, which carries leader updates, the registration and calls. While any master is
//! reachable, the agent waits for one to become leader; otherwise it tries all of them in turn. The core decides
//! whether to stay with a master, and leaves by closing the call queue.

mod checks;
mod detector;
mod error;
mod known_hosts;
mod session;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use rand::RngExt;
use tepui_backoff::Backoff;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(crate) use self::checks::PADDING_HEADER;
use self::checks::{CheckSignals, LinkChecks};
use self::detector::{Leader, LeaderDetector, LeaderView};
pub(crate) use self::known_hosts::load_known_hosts;
use self::session::{Session, SessionOutcome};
use crate::config::{Config, Secret, Timers};
use crate::error::Error;
use crate::layout::KNOWN_HOSTS_PATH;
use crate::loop_handle::LoopHandle;
use crate::master_addresses::{MasterCandidates, merge_addresses};
use crate::security::Security;
use crate::stats::AgentStats;

const LEADERLESS_RETRY_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) struct MasterLink {
    security: Arc<Security>,
    configured: Vec<String>,
    /// Master addresses as last reported by a master.
    reported: watch::Receiver<Vec<String>>,
    candidates: MasterCandidates,
    known_hosts: PathBuf,
    secret: Option<Secret>,
    timers: Timers,
    handle: LoopHandle,
    stats: Arc<AgentStats>,
    max_tasks: usize,
    signals: Arc<CheckSignals>,
}

impl MasterLink {
    /// Creates the link. `max_tasks` is the maximum number of tasks on the agent, and `reported` tracks the master
    /// addresses that masters report.
    pub(crate) fn new(
        config: &Config,
        security: Arc<Security>,
        max_tasks: usize,
        handle: LoopHandle,
        stats: Arc<AgentStats>,
        reported: watch::Receiver<Vec<String>>,
    ) -> Result<Self, Error> {
        if config.masters.is_empty() {
            return Err(Error::Config("no masters are configured".to_owned()));
        }

        let candidates = MasterCandidates::new(merge_addresses(&config.masters, &reported.borrow()));
        Ok(Self {
            security,
            configured: config.masters.clone(),
            reported,
            candidates,
            known_hosts: config.work_dir.join(KNOWN_HOSTS_PATH),
            secret: config.secret.clone(),
            timers: config.timers.clone(),
            handle,
            stats,
            max_tasks,
            signals: Arc::default(),
        })
    }

    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut client = self.security.watch_client();
        while self.security.is_joining() {
            if stop.run_until_cancelled(client.changed()).await.is_none() {
                return;
            }
        }

        let (addresses, list) = watch::channel(merge_addresses(&self.configured, &self.reported.borrow()));
        let (detector, view) = LeaderDetector::new(client, list.clone());
        let store_addresses =
            Box::pin(known_hosts::store_changes(self.known_hosts.clone(), list, view.clone()));

        let mut reported = self.reported.clone();
        let configured = self.configured.clone();
        let follow = async {
            while reported.changed().await.is_ok() {
                addresses.send_replace(merge_addresses(&configured, &reported.borrow_and_update()));
            }
            std::future::pending::<()>().await;
        };

        let stale_connection = detector.stale_connection.clone();
        let security = self.security.clone();
        let reconnect = async {
            loop {
                stale_connection.notified().await;
                security.reconnect();
            }
        };

        let checks = LinkChecks {
            security: self.security.clone(),
            secret: self.secret.clone(),
            handle: self.handle.clone(),
            stats: self.stats.clone(),
            view: view.clone(),
            signals: self.signals.clone(),
        };

        tokio::select! {
            () = checks.run() => {}
            () = detector.run(stop.clone()) => {}
            () = follow => {}
            () = store_addresses => {}
            () = reconnect => {}
            () = self.maintain(view, stop) => {}
        }
    }

    async fn maintain(mut self, mut view: watch::Receiver<LeaderView>, stop: CancellationToken) {
        let backoff = Backoff { first: self.timers.reconnect_min, max: self.timers.reconnect_max };
        let mut delay = backoff.first;
        let mut attempt = 0;
        // The highest epoch seen on any link so far.
        let mut seen_epoch = 0;
        let mut last_failure = String::new();

        loop {
            self.candidates.replace(merge_addresses(&self.configured, &self.reported.borrow()));
            if let Some(leader) = view.borrow_and_update().leader.clone() {
                self.candidates.prefer(leader.address);
            }

            attempt += 1;
            let session = Session {
                security: &self.security,
                secret: self.secret.as_ref(),
                timers: &self.timers,
                handle: &self.handle,
                stats: &self.stats,
                attempt,
                max_tasks: self.max_tasks,
                view: view.clone(),
                epoch: AtomicU64::new(0),
                max_batch_calls: AtomicU32::new(0),
                signals: &self.signals,
                ping_interval: watch::Sender::default(),
            };
            let address = self.candidates.current().to_owned();
            let outcome = tokio::select! {
                outcome = session.run(&mut self.candidates) => outcome,
                () = stop.cancelled() => return,
            };

            if let SessionOutcome::Served { error, .. } | SessionOutcome::Failed { error } = &outcome
                && error.is_silence()
            {
                self.security.reconnect();
            }

            // An agent that is always pointed to the leader never wraps around its list, so back off in this case too.
            let leader_rejected = matches!(outcome, SessionOutcome::Failed { .. })
                && view.borrow().leader.as_ref().is_some_and(|leader| leader.address == address);
            match outcome {
                SessionOutcome::AgentStopping => return,
                SessionOutcome::Served { error, epoch } => {
                    tracing::info!(reason = error.to_string(), "the link to the master ended");
                    seen_epoch = seen_epoch.max(epoch);
                    delay = backoff.first;
                    last_failure.clear();
                }
                SessionOutcome::Failed { error } => {
                    let reason = error.to_string();
                    // Log a repeated failure only once.
                    if reason == last_failure {
                        tracing::debug!(address, reason, "failed to register");
                    } else if error.is_permanent() {
                        tracing::warn!(address, reason, "failed to register");
                    } else {
                        tracing::info!(address, reason, "failed to register");
                    }
                    last_failure = reason;
                }
            }

            if self.candidates.advance() || leader_rejected {
                delay = backoff.next_delay(delay);
            }
            tokio::select! {
                () = wait_before_retry(&mut view, seen_epoch, delay) => {}
                () = stop.cancelled() => return,
            }
        }
    }
}

/// Waits until a new leader is reported or the backoff expires. Both delays have jitter, so that agents that lost the
/// same master do not all reconnect at once.
async fn wait_before_retry(view: &mut watch::Receiver<LeaderView>, seen_epoch: u64, backoff: Duration) {
    let is_new = |leader: &Leader| leader.epoch > seen_epoch;
    let backoff = match &*view.borrow() {
        LeaderView { leader: None, open_streams, .. } if *open_streams > 0 => {
            LEADERLESS_RETRY_INTERVAL.max(backoff)
        }
        _ => backoff,
    };
    let sleep = tokio::time::sleep(jitter(backoff));

    let new_leader = async {
        // The failed attempt already knew the current leader, unless the value has changed since.
        let mut has_changed = view.has_changed().unwrap_or(false);
        loop {
            let leader =
                view.borrow_and_update().leader.clone().filter(|leader| has_changed && is_new(leader));
            if let Some(leader) = leader {
                return leader;
            }
            has_changed = true;
            if view.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    };

    tokio::select! {
        () = sleep => {}
        leader = new_leader => tokio::time::sleep(jitter(leader.reconnect_spread)).await,
    }
}

fn jitter(max: Duration) -> Duration {
    rand::rng().random_range(Duration::ZERO..=max)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view_with_leader(epoch: u64) -> LeaderView {
        let leader = Leader { address: "a:1".to_owned(), epoch, reconnect_spread: Duration::ZERO };
        LeaderView { leader: Some(leader), open_streams: 1, ..LeaderView::default() }
    }

    #[tokio::test]
    async fn a_new_leader_ends_the_backoff_and_a_known_one_does_not() {
        let hour = Duration::from_secs(3_600);
        let (sender, mut view) = watch::channel(view_with_leader(4));
        view.mark_unchanged();
        let both = async {
            tokio::join!(wait_before_retry(&mut view, 4, hour), async {
                sender.send_replace(LeaderView { leader: None, open_streams: 1, ..LeaderView::default() });
                tokio::task::yield_now().await;
                sender.send_replace(view_with_leader(5));
            })
        };
        tokio::time::timeout(Duration::from_secs(20), both).await.expect("the new leader ends the backoff");
        // An update that arrived during the attempt ends the wait immediately.
        sender.send_replace(view_with_leader(6));
        let waited = wait_before_retry(&mut view, 5, hour);
        tokio::time::timeout(Duration::from_secs(20), waited).await.expect("the new leader is already known");
        // The failed attempt already knew this leader, so only the backoff ends the wait.
        sender.send_replace(view_with_leader(6));
        view.mark_unchanged();
        let waited = wait_before_retry(&mut view, 5, hour);
        assert!(tokio::time::timeout(Duration::from_millis(50), waited).await.is_err());
    }

    #[test]
    fn reported_addresses_come_before_configured_ones() {
        let list = |items: &[&str]| items.iter().map(|items| (*items).to_owned()).collect::<Vec<_>>();
        assert_eq!(merge_addresses(&list(&["a", "b"]), &list(&["c", "b"])), ["c", "b", "a"]);
    }
}
