//! HTTP client of the peer port: chooses between TLS and plain text, and reconnects when certificates change.
//!
//! A replica learns of mode `mixed` from the log, so the leader must still reach one that has no certificate. A peer
//! that has once responded over TLS is not contacted in plain text again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use reqwest::{Client, Request, RequestBuilder, Response};
use tepui_std_ext::sync::lock;
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tepui_tls::{Mode, Tls};

const HTTP2_WINDOW_BYTES: u32 = 4 << 20;
/// Interval between attempts to use TLS with a peer that had no certificate.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(2);

/// How a peer last responded in mode `mixed`.
#[derive(Clone, Copy)]
enum PeerProtocol {
    Tls,
    Plain { probed_at: Instant },
}

/// One connection to each peer.
pub(super) struct Dialer {
    tls: Tls,
    connect_timeout: Duration,
    /// Whether to detect dead connections with pings.
    keep_alive: bool,
    /// The client, and the generation of the TLS settings that its connections use.
    client: Mutex<Option<(u64, Client)>>,
    protocols: Arc<Mutex<BTreeMap<String, PeerProtocol>>>,
}

impl Dialer {
    pub(super) fn new(tls: Tls, connect_timeout: Duration) -> Dialer {
        // Applications may rely on this.
        tepui_tls::install_crypto();
        Dialer {
            tls,
            connect_timeout,
            keep_alive: false,
            client: Mutex::default(),
            protocols: Arc::default(),
        }
    }

    /// Returns a dialer with its own, monitored connections, which shares what is known about the peers.
    pub(super) fn new_lane(&self, connect_timeout: Duration) -> Arc<Dialer> {
        let protocols = Arc::clone(&self.protocols);
        Arc::new(Dialer { keep_alive: true, protocols, ..Dialer::new(self.tls.clone(), connect_timeout) })
    }

    /// Begins a request, which must be sent with [`send`](Self::send).
    pub(super) fn post(&self, address: &str, path: &str) -> reqwest::Result<RequestBuilder> {
        let scheme = match self.tls.mode() {
            Mode::Strict => "https",
            Mode::Mixed if self.tls.has_certificate() => "https",
            Mode::Off | Mode::Mixed => "http",
        };
        Ok(self.current_client()?.post(format!("{scheme}://{address}{path}")))
    }

    pub(super) async fn send(&self, request: RequestBuilder) -> reqwest::Result<Response> {
        let (client, request) = request.build_split();
        let request = request?;
        if self.tls.mode() != Mode::Mixed || request.url().scheme() == "http" {
            return client.execute(request).await;
        }

        let address = request.url().authority().to_owned();
        let known = lock(&self.protocols).get(&address).copied();
        // A streamed body cannot be sent twice, so it never probes a plain peer.
        let copy = request.try_clone();
        if let Some(PeerProtocol::Plain { probed_at }) = known
            && (copy.is_none() || probed_at.elapsed() < UPGRADE_INTERVAL)
        {
            return client.execute(to_plain(request)).await;
        }

        let error = match client.execute(request).await {
            Ok(response) => {
                lock(&self.protocols).insert(address, PeerProtocol::Tls);
                return Ok(response);
            }
            Err(error) => error,
        };

        // Only a peer that has never shown a certificate may be asked in plain text.
        let may_lack_tls = error.is_connect()
            && !tepui_tls::is_certificate_error(&error)
            && !matches!(known, Some(PeerProtocol::Tls));
        let response = match copy {
            Some(copy) if may_lack_tls => client.execute(to_plain(copy)).await?,
            _ => return Err(error),
        };

        // Another request may have reached the peer over TLS meanwhile.
        let mut protocols = lock(&self.protocols);
        if response.status().is_success() && !matches!(protocols.get(&address), Some(PeerProtocol::Tls)) {
            protocols.insert(address, PeerProtocol::Plain { probed_at: Instant::now() });
        }
        Ok(response)
    }

    fn current_client(&self) -> reqwest::Result<Client> {
        let mut cached = lock(&self.client);
        let generation = self.tls.generation();
        if let Some((_, client)) = cached.as_ref().filter(|(built_for, _)| *built_for == generation) {
            return Ok(client.clone());
        }

        // The timeout covers the handshake, which needs another round trip and the peer's process to run.
        let factor = if self.tls.has_certificate() { 3 } else { 1 };
        let timeouts = TimeoutPolicy::Connect(self.connect_timeout * factor);
        let client = client_builder(ProxyPolicy::Direct, TlsPolicy::masters(&self.tls), timeouts)
            .redirect(reqwest::redirect::Policy::none())
            .http2_prior_knowledge()
            .tcp_nodelay(true)
            .http2_initial_stream_window_size(HTTP2_WINDOW_BYTES)
            .http2_initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .http2_keep_alive_interval(self.keep_alive.then_some(Duration::from_secs(1)))
            .http2_keep_alive_timeout(Duration::from_secs(2))
            .http2_keep_alive_while_idle(true)
            .build()?;

        *cached = Some((generation, client.clone()));
        Ok(client)
    }
}

fn to_plain(mut request: Request) -> Request {
    let url = request.url_mut();
    let port = url.port_or_known_default();
    url.set_scheme("http").and_then(|()| url.set_port(port)).expect("an https URL is also valid with http");
    request
}
