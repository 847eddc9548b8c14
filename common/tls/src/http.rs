//! HTTP client factory. Every `reqwest` client of the product starts here, and states its proxy, TLS and timeouts.
//!
//! The library's defaults would send cluster traffic to the environment's proxy, fail on a host without CA
//! certificates, and wait forever.

use std::sync::Arc;
use std::time::Duration;

use reqwest::ClientBuilder;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::resolver::NameScope;
use crate::{Alpn, Expect, Tls, TrustRoots, Verification, install_crypto};

/// How long the peer's kernel may acknowledge nothing before [`detect_lost_connections`] closes a connection.
pub const LOST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(6);
/// These leave time for four keepalive probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The proxies that a client uses.
pub enum ProxyPolicy {
    /// None, as for all traffic within a cluster.
    Direct,
    /// Those of `HTTP_PROXY`, `HTTPS_PROXY` and `ALL_PROXY`, except for `NO_PROXY`.
    Environment,
    /// The first of these that matches.
    Only(Vec<reqwest::Proxy>),
}

/// The servers that a client accepts for `https` URLs. No policy forbids `http` URLs.
pub enum TlsPolicy<'a> {
    /// Every handshake fails at the certificate.
    TrustNone,
    /// Hosts of the cluster, to which the client presents its own certificate.
    Cluster(&'a Tls, Expect, Alpn),
    /// Servers outside the cluster, verified by name.
    External(TrustRoots, Alpn),
    /// Like `External`, and the client presents this certificate.
    ExternalMutual(TrustRoots, Alpn, Arc<CertifiedKey>),
    /// Any server, as for the health checks of local tasks.
    Unverified,
}

impl<'a> TlsPolicy<'a> {
    /// Accepts the masters, with either HTTP version.
    pub fn masters(tls: &'a Tls) -> Self {
        Self::Cluster(tls, Expect::Master, Alpn::Both)
    }
}

/// The time limits that a client applies to every request.
#[derive(Clone, Copy, Debug)]
pub enum TimeoutPolicy {
    /// None: the caller limits each request.
    PerRequest,
    /// Only for connecting, because responses are streams or have their own limits.
    Connect(Duration),
    /// For connecting and for each read, so that a download can take as long as it makes progress.
    Stall { connect: Duration, read: Duration },
    /// For the whole request.
    Total(Duration),
    /// For connecting and for the whole request.
    ConnectAndTotal { connect: Duration, total: Duration },
}

/// Returns the builder of a client with these policies. The caller adds the rest, such as redirects and pooling.
pub fn client_builder(proxy: ProxyPolicy, tls: TlsPolicy<'_>, timeouts: TimeoutPolicy) -> ClientBuilder {
    install_crypto();
    let scope = match tls {
        TlsPolicy::TrustNone | TlsPolicy::Cluster(..) => NameScope::Cluster,
        TlsPolicy::External(..) | TlsPolicy::ExternalMutual(..) | TlsPolicy::Unverified => {
            NameScope::External
        }
    };
    let builder = ClientBuilder::new().dns_resolver(Arc::new(scope));

    let builder = match proxy {
        ProxyPolicy::Direct => builder.no_proxy(),
        ProxyPolicy::Environment => builder,
        ProxyPolicy::Only(proxies) => proxies.into_iter().fold(builder.no_proxy(), ClientBuilder::proxy),
    };

    let builder = match tls {
        TlsPolicy::TrustNone => builder.tls_certs_only([]),
        TlsPolicy::Cluster(tls, expect, alpn) => {
            builder.tls_backend_preconfigured(tls.client_config(expect, alpn))
        }
        TlsPolicy::External(roots, alpn) => {
            let mut config = roots.into_client_config(Verification::Full);
            config.alpn_protocols = alpn.protocols();
            builder.tls_backend_preconfigured(config)
        }
        TlsPolicy::ExternalMutual(roots, alpn, certificate) => {
            let mut config = roots.into_client_config(Verification::Full);
            config.alpn_protocols = alpn.protocols();
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certificate));
            builder.tls_backend_preconfigured(config)
        }
        TlsPolicy::Unverified => builder.tls_danger_accept_invalid_certs(true),
    };

    match timeouts {
        TimeoutPolicy::PerRequest => builder,
        TimeoutPolicy::Connect(connect) => builder.connect_timeout(connect),
        TimeoutPolicy::Stall { connect, read } => builder.connect_timeout(connect).read_timeout(read),
        TimeoutPolicy::Total(total) => builder.timeout(total),
        TimeoutPolicy::ConnectAndTotal { connect, total } => builder.connect_timeout(connect).timeout(total),
    }
}

/// Makes a client close a connection that a firewall has forgotten, idle or not, after [`LOST_CONNECTION_TIMEOUT`]
/// instead of 30 seconds. A paused or slow server keeps its connections, because its kernel responds, unless it leaves
/// a large request unread for that long.
pub fn detect_lost_connections(builder: ClientBuilder) -> ClientBuilder {
    builder
        .tcp_keepalive(KEEPALIVE_IDLE)
        .tcp_keepalive_interval(KEEPALIVE_INTERVAL)
        .tcp_user_timeout(LOST_CONNECTION_TIMEOUT)
}

impl Tls {
    /// Returns the builder of a client for `http` and `https` URLs that uses no proxy. Programs reach it through the
    /// SDK's `ClientConfig::tls`.
    #[deprecated(note = "use `tepui_tls::http::client_builder`")]
    pub fn client_builder(&self, expect: Expect) -> ClientBuilder {
        let tls = TlsPolicy::Cluster(self, expect, Alpn::Both);
        client_builder(ProxyPolicy::Direct, tls, TimeoutPolicy::PerRequest)
    }
}
