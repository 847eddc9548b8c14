//! HTTP clients for `object_store`, whose own connector accepts no certificate verifier.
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
use tepui_tls::{Alpn, TrustRoots};

/// Timeout of one request, including the transfer of its object.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Creates the clients for a bucket and for the services that issue its credentials.
#[derive(Debug)]
pub(super) struct S3Connector(pub(super) TrustRoots);

impl S3Connector {
    fn build_client(&self, options: &ClientOptions) -> Result<reqwest::Client, Box<dyn Error + Send + Sync>> {
        // The library changes these two options for the services that issue credentials.
        let get = |key| options.get_config_value(&key).unwrap_or_default();
        let allows_http: bool = get(ClientConfigKey::AllowHttp).parse()?;
        let connect = get(ClientConfigKey::ConnectTimeout).parse::<SignedDuration>()?.unsigned_abs();

        let tls = TlsPolicy::External(self.0.clone(), Alpn::Http1);
        let timeouts = TimeoutPolicy::ConnectAndTotal { connect, total: REQUEST_TIMEOUT };
        let builder = client_builder(ProxyPolicy::Environment, tls, timeouts)
            .user_agent(concat!("tepui/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .https_only(!allows_http)
            .dns_resolver(Arc::new(ShufflingResolver));

        // A program that links this crate may enable decompression, which would change the size of objects.
        Ok(builder.no_gzip().no_brotli().no_zstd().no_deflate().build()?)
    }
}

impl HttpConnector for S3Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self.build_client(options);
        client.map(HttpClient::new).map_err(|source| object_store::Error::Generic { store: "S3", source })
    }
}

/// Spreads connections over all addresses of a name.
struct ShufflingResolver;

impl Resolve for ShufflingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let mut addresses: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            addresses.shuffle(&mut rand::rng());
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}
