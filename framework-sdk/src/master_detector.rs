//! Leader detection: the list of known masters, the cached leader, and the queries that find it.
//!
//! Any master can be queried, because standbys name the leader in a redirect. After losing a leader, the detector
//! watches all masters until one reports that it is the leader. Retrying calls is left to the caller.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use thiserror::Error;
use tokio::time::Instant;
use tracing::debug;

use crate::masters::{Listener, Said};
use crate::transport::{Request, Transport};

/// Delay after which the next master is queried in parallel to one that has not responded.
const STAGGER: Duration = Duration::from_millis(100);
/// Timeout of one leader query.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after a leader failed, other masters that still name it are ignored: they have not noticed yet.
const DISTRUST: Duration = Duration::from_millis(300);
/// How long to wait for a successor to a lost leader before the lookup fails and has to be retried.
const LISTEN: Duration = Duration::from_secs(2);
/// Maximum length of a learned master list; more than any real cluster has.
const LEARNED_MAX: usize = 64;

/// No master could name a leader.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("no leading master found among {asked}: {reason}")]
pub struct NoLeader {
    /// The masters that were queried, comma-separated.
    pub asked: String,
    /// The last failure.
    pub reason: String,
}

/// Cheaply cloneable leader detector. Clones share the cached state.
#[derive(Debug, Clone)]
pub struct MasterDetector {
    /// The configured masters.
    masters: Arc<[String]>,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Debug, Default)]
struct Memory {
    leader: Option<String>,
    failed: Option<(String, Instant)>,
    /// The master list most recently reported by a leader.
    learned: Vec<String>,
    /// Index of the master to query first. Advances with every failure.
    first: usize,
    /// Number of leader checks so far.
    checks: usize,
}

impl MasterDetector {
    /// Creates a detector from the `host:port` of masters, in any order. The list may be incomplete and may include
    /// dead masters.
    pub fn new<S: Into<String>>(masters: impl IntoIterator<Item = S>) -> Self {
        let masters = masters.into_iter().map(|master| authority(&master.into()).to_owned()).collect();
        MasterDetector { masters, memory: Arc::default() }
    }

    /// Returns all known masters: those last reported by a leader, then the configured ones.
    pub fn masters(&self) -> Vec<String> {
        let mut all = self.memory(|memory| memory.learned.clone());
        for master in self.masters.iter() {
            if !all.contains(master) {
                all.push(master.clone());
            }
        }
        all
    }

    /// Stores the master list that a leader reported. An empty list is ignored.
    pub fn learn(&self, masters: &[String]) {
        if !masters.is_empty() && masters.len() <= LEARNED_MAX {
            self.memory(|memory| {
                if memory.learned != masters {
                    memory.learned = masters.to_vec();
                }
            });
        }
    }

    /// Returns the cached leader without querying any master.
    pub fn leader(&self) -> Option<String> {
        self.memory(|memory| memory.leader.clone())
    }

    /// Records that `address` responded as the leader.
    pub fn confirmed(&self, address: &str) {
        self.memory(|memory| {
            memory.leader = Some(address.to_owned());
            memory.failed = None;
        });
    }

    /// Records that `address` did not respond or is not the leader, and evicts it if it is the cached leader.
    pub fn failed(&self, address: &str) {
        self.memory(|memory| {
            if memory.leader.as_deref() == Some(address) {
                memory.leader = None;
            }
            memory.failed = Some((address.to_owned(), Instant::now()));
            memory.first = memory.first.wrapping_add(1);
        });
    }

    /// Returns the cached leader, or finds it by querying the masters in staggered order. If a leader was lost, waits
    /// up to two seconds for its successor.
    pub async fn locate(&self, transport: &Transport) -> Result<String, NoLeader> {
        if let Some(leader) = self.leader() {
            return Ok(leader);
        }
        let lost = self.memory(|memory| memory.failed.is_some());
        match lost {
            true => self.listen(transport).await,
            false => self.ask_in_turn(transport).await,
        }
    }

    /// Waits until a master reports that it is the leader.
    async fn listen(&self, transport: &Transport) -> Result<String, NoLeader> {
        let mut listener = Listener::new(transport, self.masters());
        let deadline = Instant::now() + LISTEN;
        let mut reason = String::from("no master reports being the leader");
        loop {
            let Ok((master, said)) = tokio::time::timeout_at(deadline, listener.next()).await else {
                return Err(NoLeader { asked: self.masters().join(","), reason });
            };
            match said {
                Said::News(news) if news.serving() => {
                    debug!(%master, epoch = news.epoch(), "a master reports being the leader");
                    self.learn(&news.masters);
                    self.memory(|memory| memory.leader = Some(master.clone()));
                    return Ok(master);
                }
                // A standby's report is not authoritative, but the master that it names is worth watching too.
                Said::News(news) => news.leader.into_iter().for_each(|leader| listener.add(leader)),
                Said::Gone => reason = format!("{master} is unreachable"),
                Said::Unknown => return self.ask_in_turn(transport).await,
            }
        }
    }

    async fn ask_in_turn(&self, transport: &Transport) -> Result<String, NoLeader> {
        let masters = self.masters();
        let first = self.memory(|memory| memory.first);
        let distrusted = self.memory(|memory| memory.failed.clone());
        let distrusted = distrusted.filter(|(_, at)| at.elapsed() < DISTRUST).map(|(address, _)| address);
        let mut waiting = in_turn(&masters, first);
        let mut asked = FuturesUnordered::new();
        let mut reason = String::from("the list of masters is empty");
        loop {
            if asked.is_empty() {
                let Some(master) = waiting.next() else { break };
                asked.push(ask(transport, master));
            }
            let Ok(answer) = tokio::time::timeout(STAGGER, asked.next()).await else {
                asked.extend(waiting.next().map(|master| ask(transport, master)));
                continue;
            };
            match answer {
                Some((master, Ok(leader))) if Some(&leader) == distrusted.as_ref() && leader != master => {
                    reason = format!("{master} still redirects to {leader}, which is not responding");
                }
                Some((master, Ok(leader))) => {
                    debug!(%master, %leader, "found the leading master");
                    self.memory(|memory| memory.leader = Some(leader.clone()));
                    return Ok(leader);
                }
                Some((master, Err(said))) => reason = format!("{master}: {said}"),
                None => {}
            }
        }
        Err(NoLeader { asked: masters.join(","), reason })
    }

    /// Asks another master whether `leader` is still the leader, and returns its successor if it is not.
    ///
    /// A frozen or partitioned leader neither closes its streams nor sends anything. The successor has to confirm, so
    /// that two addresses of one master are not mistaken for two masters.
    pub async fn replaced(&self, transport: &Transport, leader: &str) -> Option<String> {
        let turn = self.memory(|memory| {
            memory.checks = memory.checks.wrapping_add(1);
            memory.checks
        });
        let masters = self.masters();
        let other = in_turn(&masters, turn).find(|master| *master != leader)?;
        let (_, named) = ask(transport, other).await;
        let named = named.ok().filter(|named| named != leader)?;
        let (_, confirmed) = ask(transport, &named).await;
        confirmed.ok().filter(|confirmed| confirmed != leader)
    }

    /// Waits until a master other than `leader` reports itself as leader with a higher epoch, and returns its address.
    /// Never returns if the masters do not report leadership.
    ///
    /// Stores in `together` the maximum number of scheduler calls per batched request, as soon as `leader` reports it.
    pub(crate) async fn succeeded(
        &self,
        transport: &Transport,
        leader: &str,
        together: Option<&AtomicUsize>,
    ) -> String {
        let mut listened = self.masters();
        let mut listener = Listener::new(transport, listened.clone());
        let mut epoch = None;
        loop {
            let (master, said) = listener.next().await;
            let Said::News(news) = said else { continue };
            if !news.serving() {
                news.leader.into_iter().for_each(|leader| listener.add(leader));
                continue;
            }
            self.learn(&news.masters);
            if master == leader {
                epoch = epoch.max(Some(news.epoch()));
                if let Some(together) = together {
                    together.store(news.calls_together() as usize, Ordering::Relaxed);
                }
            } else if epoch.is_some_and(|epoch| news.epoch() > epoch) {
                return master;
            }
            let now = self.masters();
            if now != listened {
                // Stop watching masters that have been removed.
                listener = Listener::new(transport, now.clone());
                listened = now;
            }
        }
    }

    fn memory<T>(&self, with: impl FnOnce(&mut Memory) -> T) -> T {
        with(&mut self.memory.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Iterates over all masters once, starting at index `first` and wrapping around.
fn in_turn(masters: &[String], first: usize) -> impl Iterator<Item = &str> {
    let count = masters.len();
    (0..count).map(move |position| masters[first.wrapping_add(position) % count].as_str())
}

/// Queries one master for the leader.
async fn ask<'a>(transport: &Transport, master: &'a str) -> (&'a str, Result<String, String>) {
    let request = Request::get("/redirect").answer_within(ASK_TIMEOUT);
    let answer = match transport.send(master, &request).await {
        Ok(answer) if answer.status == 307 => match answer.location.as_deref().and_then(redirect_target) {
            Some(leader) => Ok(leader.to_owned()),
            None => Err("redirect without a valid Location header".to_owned()),
        },
        // A master without the `/redirect` endpoint is assumed to be a single master, and so the leader.
        Ok(answer) if answer.status == 404 || answer.status == 405 => Ok(master.to_owned()),
        Ok(answer) => Err(format!("{} {}", answer.status, answer.reason())),
        Err(error) => Err(error.to_string()),
    };
    (master, answer)
}

/// Extracts `host:port` from a `DriverLocation` header of the form `//host:port/path`, with or without a scheme.
pub fn redirect_target(location: &str) -> Option<&str> {
    let target = authority(location);
    let (host, port) = target.rsplit_once(':')?;
    (!host.is_empty() && port.parse::<u16>().is_ok()).then_some(target)
}

fn authority(address: &str) -> &str {
    let rest = address.trim();
    let rest = rest.strip_prefix("http:").unwrap_or(rest);
    let rest = rest.strip_prefix("//").unwrap_or(rest);
    rest.split('/').next().unwrap_or(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_redirect_locations() {
        let cases = [
            ("//10.0.0.1:5050/api/v1/scheduler", Some("10.0.0.1:5050")),
            ("//leader.example:5050", Some("leader.example:5050")),
            ("http://10.0.0.1:5050/x?y=z", Some("10.0.0.1:5050")),
            ("//10.0.0.1/api/v1", None),
            ("/api/v1", None),
            ("", None),
        ];
        for (location, expected) in cases {
            assert_eq!(redirect_target(location), expected, "{location:?}");
        }
    }

    #[test]
    fn forgets_only_the_leader_that_failed() {
        let detector = MasterDetector::new(["http://a:1/", "b:2"]);
        assert_eq!(detector.masters(), ["a:1", "b:2"]);
        detector.learn(&["c:3".to_owned(), "b:2".to_owned()]);
        detector.learn(&[]);
        assert_eq!(detector.masters(), ["c:3", "b:2", "a:1"], "the configured masters remain as a fallback");
        assert_eq!(detector.leader(), None);
        detector.confirmed("a:1");
        detector.failed("b:2");
        assert_eq!(detector.clone().leader().as_deref(), Some("a:1"));
        detector.failed("a:1");
        assert_eq!(detector.leader(), None);
    }
}
