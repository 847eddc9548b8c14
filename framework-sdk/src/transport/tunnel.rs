//! Routes to servers whose advertised addresses this host may not reach, as behind a forwarded port or a load balancer.
//!
//! An *entrance* is a configured address that leads to any master. That master passes requests on to the other servers.
//! A route is chosen by health checks before a request is sent, so no request is sent twice.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tepui_proto::outcome::{ERROR_CLASS_HEADER, ErrorClass};
use tepui_std_ext::sync::lock;
use tepui_tls::resolver;
use tokio::time::{Instant, sleep, timeout};

use super::{SendError, Transport, TransportError, read_response};
use crate::master_detector::authority;

/// How long a server's own address is tried alone.
const HEAD_START: Duration = Duration::from_millis(150);
/// Above the time for connecting, and below that after which the detector calls the outcome of a request unknown.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);
/// What the entrances still get when the direct route fails late.
const MIN_SEARCH_TIME: Duration = Duration::from_millis(500);
/// A route through an entrance is then chosen again, because a master that hangs causes no error.
const ENTRANCE_LIFETIME: Duration = Duration::from_secs(10);
/// More than any real cluster has masters.
const MAX_ROUTES: usize = 128;

/// The routes to the masters, which all clients of one configuration share.
pub(crate) struct RouteTable {
    entrances: Vec<String>,
    chosen: Mutex<BTreeMap<String, MasterRoute>>,
    is_used: AtomicBool,
}

#[derive(Clone)]
enum MasterRoute {
    Direct,
    /// It was direct, and a request on an open connection has failed since.
    Unconfirmed,
    Tunnel {
        base: String,
        expires_at: Instant,
    },
}

impl RouteTable {
    pub(crate) fn new(entrances: &[String]) -> Self {
        let entrances = entrances.iter().map(|entrance| authority(entrance).to_owned()).collect();
        Self { entrances, chosen: Mutex::default(), is_used: AtomicBool::new(false) }
    }

    fn record(&self, address: &str, base: Option<String>) {
        self.is_used.fetch_or(base.is_some(), Ordering::Relaxed);
        let route = match base {
            Some(base) => MasterRoute::Tunnel { base, expires_at: Instant::now() + ENTRANCE_LIFETIME },
            None => MasterRoute::Direct,
        };

        let mut chosen = lock(&self.chosen);
        if chosen.len() >= MAX_ROUTES {
            chosen.clear();
        }
        chosen.insert(address.to_owned(), route);
    }

    fn record_failure(&self, address: &str, was_connected: bool) {
        let mut chosen = lock(&self.chosen);
        let was_direct =
            matches!(chosen.remove(address), Some(MasterRoute::Direct | MasterRoute::Unconfirmed));
        if was_direct && was_connected {
            chosen.insert(address.to_owned(), MasterRoute::Unconfirmed);
        }
    }
}

impl Transport {
    /// Returns the base for [`Self::request_through`] if a master reaches the agent and the check `direct` does not.
    /// Not a stable interface.
    #[doc(hidden)]
    pub async fn find_tunnel_to_agent<E>(
        &self,
        agent_id: &str,
        address: &str,
        direct: impl Future<Output = Result<(), E>>,
    ) -> Result<Option<String>, E> {
        self.choose_route(address, self.list_bases("agent", agent_id), direct).await
    }

    /// Starts a request through the tunnel, with this client's credentials. Not a stable interface.
    #[doc(hidden)]
    pub fn request_through(
        &self,
        base: &str,
        method: reqwest::Method,
        path: &str,
    ) -> reqwest::RequestBuilder {
        self.authenticate(self.client.request(method, format!("{}://{base}{path}", self.scheme())), false)
    }

    /// Returns whether any master has been reached through the tunnel.
    pub(crate) fn uses_tunnel(&self) -> bool {
        self.config.routes.as_ref().is_some_and(|routes| routes.is_used.load(Ordering::Relaxed))
    }

    /// Returns what replaces a master's address in a URL, if it is reached through the tunnel.
    pub(super) async fn find_tunnel(&self, address: &str) -> Result<Option<String>, SendError> {
        let Some(routes) = &self.config.routes else { return Ok(None) };
        let known = lock(&routes.chosen).get(address).cloned();
        match known {
            Some(MasterRoute::Direct) => return Ok(None),
            Some(MasterRoute::Tunnel { base, expires_at }) if Instant::now() < expires_at => {
                return Ok(Some(base));
            }
            // A health check would queue at a busy master, and use up the time of the request.
            Some(MasterRoute::Unconfirmed) => {
                if let Ok(Ok(_)) = Box::pin(timeout(HEAD_START, resolver::connect(address))).await {
                    routes.record(address, None);
                    return Ok(None);
                }
            }
            Some(MasterRoute::Tunnel { .. }) | None => {}
        }

        // An address with a password must not become part of a path.
        let bases = self.list_bases("master", address);
        if bases.is_empty() || address.contains('@') {
            return Ok(None);
        }

        let base = Box::pin(self.choose_route(address, bases, self.probe_directly(address))).await?;
        routes.record(address, base.clone());
        Ok(base)
    }

    /// Classifies the result of a request. After a failure, the route is chosen again.
    pub(super) async fn check_sent(
        &self,
        address: &str,
        sent: reqwest::Result<reqwest::Response>,
    ) -> Result<reqwest::Response, SendError> {
        let failure = match sent {
            Ok(response) if is_dead_end(&response) => {
                let refusal = Box::pin(read_response(address, response)).await;
                let reason = refusal.map_or_else(|error| error.to_string(), |refusal| refusal.reason());
                SendError::Other(TransportError::NotSent { address: address.to_owned(), reason })
            }
            Ok(response) => return Ok(response),
            Err(error) => self.classify(address, &error),
        };

        if let Some(routes) = &self.config.routes {
            let was_connected = matches!(failure, SendError::Other(TransportError::Unknown { .. }));
            routes.record_failure(address, was_connected);
        }
        Err(failure)
    }

    fn list_bases(&self, kind: &str, name: &str) -> Vec<String> {
        let entrances = self.config.routes.iter().flat_map(|routes| &routes.entrances);
        let others = entrances.filter(|entrance| *entrance != name);
        others.map(|entrance| format!("{entrance}/tepui/v1/tunnel/{kind}/{name}")).collect()
    }

    /// Returns a route that works, or else the error of the direct one. A server that is only slow or far away is
    /// reached directly, because a session through an entrance ends with that master.
    async fn choose_route<E>(
        &self,
        address: &str,
        bases: Vec<String>,
        direct: impl Future<Output = Result<(), E>>,
    ) -> Result<Option<String>, E> {
        let started = Instant::now();
        let head_start = if self.uses_tunnel() { Duration::ZERO } else { HEAD_START };
        let mut direct = Box::pin(direct);
        let mut search = Box::pin(self.probe_bases(bases));
        let mut delayed_search = Box::pin(async {
            sleep(head_start).await;
            search.as_mut().await
        });

        // This takes one round trip, where `direct` takes several. Most checks end before it starts.
        let mut connecting = Box::pin(async {
            sleep(head_start / 3).await;
            resolver::connect(address).await.is_ok()
        });
        let mut accepts_connections = None;

        let error = loop {
            tokio::select! {
                biased;
                result = &mut direct => match result {
                    Ok(()) => return Ok(None),
                    Err(error) => break error,
                },
                accepts = &mut connecting, if accepts_connections.is_none() => accepts_connections = Some(accepts),
                // The handshakes of a search would further slow down servers that are busy.
                found = &mut delayed_search, if accepts_connections != Some(true) => {
                    return if found.is_some() { Ok(found) } else { direct.await.map(|()| None) };
                }
            }
        };

        drop(delayed_search);
        let remaining = PROBE_TIMEOUT.saturating_sub(started.elapsed()).max(MIN_SEARCH_TIME);
        timeout(remaining, search).await.ok().flatten().map(Some).ok_or(error)
    }

    /// A master that accepts the connection counts as reachable, however slow it is.
    async fn probe_directly(&self, address: &str) -> Result<(), SendError> {
        match self.probe(address).await {
            Err(error) if error.is_connect() => Err(self.classify(address, &error)),
            _ => Ok(()),
        }
    }

    async fn probe_bases(&self, bases: Vec<String>) -> Option<String> {
        let mut probes = FuturesUnordered::new();
        for base in bases {
            probes.push(async move { (self.probe(&base).await, base) });
        }

        while let Some((sent, base)) = probes.next().await {
            match sent {
                // After a 429, the request itself gets that refusal and its reason.
                Ok(response) if matches!(response.status().as_u16(), 200 | 429) => return Some(base),
                // The other entrances may be silent, and must not delay the news that a server is down.
                Ok(response) if is_dead_end(&response) => return None,
                _ => {}
            }
        }
        None
    }

    async fn probe(&self, base: &str) -> reqwest::Result<reqwest::Response> {
        self.request_through(base, reqwest::Method::GET, "/health").timeout(PROBE_TIMEOUT).send().await
    }
}

/// Returns whether a master reports that it could not pass a request on.
fn is_dead_end(response: &reqwest::Response) -> bool {
    response.status() == 502
        && response
            .headers()
            .get(ERROR_CLASS_HEADER)
            .is_some_and(|class| class == ErrorClass::NotSent.as_str_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_direct_route_that_connects_is_spared_the_health_check() {
        for (base, was_connected, is_spared) in
            [(None, true, true), (None, false, false), (Some("b:1"), true, false)]
        {
            let routes = RouteTable::new(&[]);
            routes.record("a:1", base.map(str::to_owned));
            routes.record_failure("a:1", was_connected);
            assert_eq!(lock(&routes.chosen).contains_key("a:1"), is_spared);
        }
    }
}
