//! The link to the leading master: finds the leader, opens the event stream, posts calls, and reconnects.
//!
//! ```text
//! leader update ────┐
//! backoff (jitter) ─┴─► master ─► Open ─► POST REGISTER ─307─► POST there ─200─► events in, calls out ─► Closed ─► …
//! ```
//! There is one connection per master, which carries leader updates, the registration and calls. While any master is
//! reachable, the agent waits for one to become leader; otherwise it tries all of them in turn. The core decides
//! whether to stay with a master, and leaves by closing the call queue.

mod candidates;
mod leaders;
mod session;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use rand::Rng;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::candidates::Candidates;
use self::leaders::{Leader, Scouts, Sight};
use self::session::{Ended, Session};
use crate::config::{Config, Timers};
use crate::runtime::{Handle, Observed};
use crate::{Error, Secret};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// HTTP/2 flow control window. A launch can be large and would need many round trips with the default window.
const WINDOW_BYTES: u32 = 4 << 20;
/// Retry interval while masters are reachable but none is the leader.
const LEADERLESS: Duration = Duration::from_secs(3);

pub(crate) struct MasterLink {
    client: reqwest::Client,
    /// Master addresses from the configuration.
    given: Vec<String>,
    /// Master addresses as last reported by a master.
    told: watch::Receiver<Vec<String>>,
    candidates: Candidates,
    secret: Option<Secret>,
    timers: Timers,
    handle: Handle,
    observed: Arc<Observed>,
    tasks_max: usize,
}

impl MasterLink {
    /// Creates the link. `tasks_max` is the maximum number of tasks on the agent, and `told` tracks the master
    /// addresses that masters report.
    ///
    /// # Errors
    /// The HTTP client cannot be created, or no masters are configured.
    pub(crate) fn new(
        config: &Config,
        tasks_max: usize,
        handle: Handle,
        observed: Arc<Observed>,
        told: watch::Receiver<Vec<String>>,
    ) -> Result<Self, Error> {
        if config.masters.is_empty() {
            return Err(Error::Config("no masters are configured".to_owned()));
        }
        // Another part of the process may have installed it already.
        drop(rustls::crypto::ring::default_provider().install_default());
        let client = reqwest::Client::builder()
            .tls_certs_only([])
            .no_proxy()
            // A single connection to each master carries everything and is already open when it is needed.
            .http2_prior_knowledge()
            .http2_initial_stream_window_size(WINDOW_BYTES)
            .http2_initial_connection_window_size(2 * WINDOW_BYTES)
            .tcp_nodelay(true)
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .build()?;
        let candidates = Candidates::new(union(&config.masters, &told.borrow()));
        Ok(Self {
            client,
            given: config.masters.clone(),
            told,
            candidates,
            secret: config.secret.clone(),
            timers: config.timers.clone(),
            handle,
            observed,
            tasks_max,
        })
    }

    /// Maintains the link until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let (addresses, list) = watch::channel(union(&self.given, &self.told.borrow()));
        let (scouts, sight) = Scouts::new(self.client.clone(), list);
        let (mut told, given) = (self.told.clone(), self.given.clone());
        let follow = async {
            while told.changed().await.is_ok() {
                addresses.send_replace(union(&given, &told.borrow_and_update()));
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = scouts.run(stop.clone()) => {}
            () = follow => {}
            () = self.keep(sight, stop) => {}
        }
    }

    async fn keep(mut self, mut sight: watch::Receiver<Sight>, stop: CancellationToken) {
        let mut pause = self.timers.reconnect_min;
        let mut attempt = 0;
        // The highest epoch seen on any link so far.
        let mut served = 0;
        let mut last_failure = String::new();
        loop {
            self.candidates.replace(union(&self.given, &self.told.borrow()));
            if let Some(leader) = sight.borrow_and_update().leader.clone() {
                self.candidates.point_to(leader.address);
            }
            attempt += 1;
            let session = Session {
                client: &self.client,
                secret: self.secret.as_ref(),
                timers: &self.timers,
                handle: &self.handle,
                observed: &self.observed,
                attempt,
                tasks_max: self.tasks_max,
                sight: sight.clone(),
                epoch: AtomicU64::new(0),
                together: AtomicU32::new(0),
            };
            let address = self.candidates.current().to_owned();
            let ended = tokio::select! {
                ended = session.run(&mut self.candidates) => ended,
                () = stop.cancelled() => return,
            };
            // An agent that is always pointed to the leader never wraps around its list, so back off in this case too.
            let leader_said_no = matches!(ended, Ended::Failed { .. })
                && sight.borrow().leader.as_ref().is_some_and(|leader| leader.address == address);
            match ended {
                Ended::AgentStops => return,
                Ended::Served { reason, epoch } => {
                    tracing::info!(reason, "the link to the master ended");
                    served = served.max(epoch);
                    pause = self.timers.reconnect_min;
                    last_failure.clear();
                }
                Ended::Failed { reason } => {
                    // Log a repeated failure only once. Most failures are transient, but a 403 is not.
                    if reason == last_failure {
                        tracing::debug!(address, reason, "failed to register");
                    } else if reason.contains(session::FORBIDDEN) {
                        tracing::warn!(address, reason, "failed to register");
                    } else {
                        tracing::info!(address, reason, "failed to register");
                    }
                    last_failure = reason;
                }
            }
            if self.candidates.advance() || leader_said_no {
                pause = pause.saturating_mul(2).min(self.timers.reconnect_max);
            }
            tokio::select! {
                () = wait(&mut sight, served, pause) => {}
                () = stop.cancelled() => return,
            }
        }
    }
}

/// Waits until a new leader is reported or the backoff expires. Both delays have jitter, so that agents that lost the
/// same master do not all reconnect at once.
async fn wait(sight: &mut watch::Receiver<Sight>, served: u64, pause: Duration) {
    let is_new = |leader: &Leader| leader.epoch > served;
    let pause = match &*sight.borrow() {
        Sight { leader: None, open } if *open > 0 => LEADERLESS.max(pause),
        _ => pause,
    };
    let patience = tokio::time::sleep(draw(pause));
    let news = async {
        // The failed attempt already knew the current leader, unless the value has changed since.
        let mut known = sight.has_changed().unwrap_or(false);
        loop {
            let leader = sight.borrow_and_update().leader.clone().filter(|leader| known && is_new(leader));
            if let Some(leader) = leader {
                return leader;
            }
            known = true;
            if sight.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    };
    tokio::select! {
        () = patience => {}
        leader = news => tokio::time::sleep(draw(leader.spread)).await,
    }
}

fn draw(longest: Duration) -> Duration {
    rand::rng().random_range(Duration::ZERO..=longest)
}

/// Merges the address lists. Reported addresses come first; the configured ones help if those are stale.
fn union(given: &[String], told: &[String]) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    for address in told.iter().chain(given) {
        if !all.contains(address) {
            all.push(address.clone());
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn led(epoch: u64) -> Sight {
        let leader = Leader { address: "a:1".to_owned(), epoch, spread: Duration::ZERO };
        Sight { leader: Some(leader), open: 1 }
    }

    #[tokio::test]
    async fn a_new_leader_ends_the_backoff_and_a_known_one_does_not() {
        let hour = Duration::from_secs(3_600);
        let (sender, mut sight) = watch::channel(led(4));
        sight.mark_unchanged();
        let both = async {
            tokio::join!(wait(&mut sight, 4, hour), async {
                sender.send_replace(Sight { leader: None, open: 1 });
                tokio::task::yield_now().await;
                sender.send_replace(led(5));
            })
        };
        tokio::time::timeout(Duration::from_secs(20), both).await.expect("the new leader ends the backoff");
        // An update that arrived during the attempt ends the wait immediately.
        sender.send_replace(led(6));
        let waited = wait(&mut sight, 5, hour);
        tokio::time::timeout(Duration::from_secs(20), waited).await.expect("the new leader is already known");
        // The failed attempt already knew this leader, so only the backoff ends the wait.
        sender.send_replace(led(6));
        sight.mark_unchanged();
        let waited = wait(&mut sight, 5, hour);
        assert!(tokio::time::timeout(Duration::from_millis(50), waited).await.is_err());
    }

    #[test]
    fn reported_addresses_come_before_configured_ones() {
        let list = |one: &[&str]| one.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        assert_eq!(union(&list(&["a", "b"]), &list(&["c", "b"])), ["c", "b", "a"]);
    }
}
