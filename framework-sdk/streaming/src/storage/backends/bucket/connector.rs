//! HTTP clients for a bucket and for `object_store`, whose own connector accepts no certificate verifier.
//!
//! The settings are those of that connector: HTTP/1, the environment's proxies, and addresses in random order.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientConfigKey, ClientOptions};
use rand::seq::SliceRandom as _;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tepui_tls::resolver::{self, NameScope};
use tepui_tls::{Alpn, TrustRoots};

use super::transfer::{RESPONSE_TIMEOUT, Transport};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the peer may accept none of the bytes that wait in a socket.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the clients for a bucket and for the services that issue its credentials.
#[derive(Debug)]
pub(super) struct S3Connector(pub(super) TrustRoots);

impl S3Connector {
    pub(super) fn open_transport(&self, allows_http: bool) -> reqwest::Result<Transport> {
        self.build_client(allows_http, TimeoutPolicy::Connect(CONNECT_TIMEOUT)).map(Transport::new)
    }

    fn build_role_client(
        &self,
        options: &ClientOptions,
    ) -> Result<reqwest::Client, Box<dyn Error + Send + Sync>> {
        // The library changes these two options for the services that issue credentials.
        let get = |key| options.get_config_value(&key).unwrap_or_default();
        let allows_http: bool = get(ClientConfigKey::AllowHttp).parse()?;
        let connect = get(ClientConfigKey::ConnectTimeout).parse::<SignedDuration>()?.unsigned_abs();
        Ok(self
            .build_client(allows_http, TimeoutPolicy::ConnectAndTotal { connect, total: RESPONSE_TIMEOUT })?)
    }

    fn build_client(&self, allows_http: bool, timeouts: TimeoutPolicy) -> reqwest::Result<reqwest::Client> {
        let tls = TlsPolicy::External(self.0.clone(), Alpn::Http1);
        let builder = client_builder(ProxyPolicy::Environment, tls, timeouts)
            .user_agent(concat!("tepui/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .tcp_user_timeout(SEND_TIMEOUT)
            .https_only(!allows_http)
            .dns_resolver(Arc::new(ShufflingResolver));

        // A program that links this crate may enable decompression, which would change the size of objects.
        builder.no_gzip().no_brotli().no_zstd().no_deflate().build()
    }
}

impl HttpConnector for S3Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self.build_role_client(options);
        client.map(HttpClient::new).map_err(|source| object_store::Error::Generic { store: "S3", source })
    }
}

/// Spreads connections over all addresses of a name.
struct ShufflingResolver;

impl Resolve for ShufflingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let mut addresses = resolver::resolve(name.as_str(), 0, NameScope::External).await?;
            addresses.shuffle(&mut rand::rng());
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}
