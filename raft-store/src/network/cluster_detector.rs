//! Cluster detector: notices that an existing cluster still counts a peer address among its members.
//!
//! A replica that lost its data directory knows neither its peers nor their CA, so it cannot ask them. But their leader
//! keeps sending it entries, and without a leader they request its vote.

use std::io;
use std::net::IpAddr;

use futures::{TryStreamExt, stream};
use tepui_tls::{ClientGreeting, read_client_greeting};
use tokio::net::{TcpListener, TcpStream};

use super::header;

/// Number of connections that are inspected at once.
const MAX_CONNECTIONS: usize = 256;
/// Limit of a request's headers.
const MAX_HEADER_BYTES: u32 = 32 << 10;

/// Waits until a member of any cluster connects to a peer port, and returns its address. Call it with a timeout, before
/// opening an empty replica that is to bootstrap a cluster alone.
///
/// Clients are not authenticated and get no response. Health checks and replicas that want to join are ignored.
///
/// # Errors
/// If the listener fails.
pub async fn wait_for_cluster_member(listener: TcpListener) -> io::Result<IpAddr> {
    let mut inspected = stream::poll_fn(|context| listener.poll_accept(context).map(Some))
        .map_ok(|(stream, client)| async move { Ok((client.ip(), is_member(stream).await)) })
        .try_buffer_unordered(MAX_CONNECTIONS);

    loop {
        if let Some((ip, true)) = inspected.try_next().await? {
            return Ok(ip);
        }
    }
}

async fn is_member(stream: TcpStream) -> bool {
    match read_client_greeting(stream).await {
        // A replica uses TLS only with a certificate, which it got from a cluster.
        Ok(ClientGreeting::ClusterTls) => true,
        Ok(ClientGreeting::Plain(stream)) => sends_cluster_id(stream).await,
        Ok(ClientGreeting::OtherTls) | Err(_) => false,
    }
}

async fn sends_cluster_id(stream: TcpStream) -> bool {
    let handshake =
        h2::server::Builder::new().max_header_list_size(MAX_HEADER_BYTES).handshake::<_, &[u8]>(stream);
    let Ok(mut connection) = handshake.await else { return false };
    let Some(Ok((request, _))) = connection.accept().await else { return false };

    request.headers().contains_key(header::CLUSTER)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
    use tepui_tls::{Alpn, Tls, TrustRoots};

    use super::*;
    use crate::network::join::JoinClient;

    const TIMEOUT: Duration = Duration::from_mins(2);

    fn create_client(tls: TlsPolicy<'_>) -> reqwest::Client {
        let builder = client_builder(ProxyPolicy::Direct, tls, TimeoutPolicy::Connect(TIMEOUT));
        builder.http2_prior_knowledge().build().unwrap()
    }

    /// Returns whether the first connection of `client` is taken for a member's.
    async fn inspect<T>(client: impl AsyncFnOnce(String) -> T) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = async move { is_member(listener.accept().await.unwrap().0).await };

        tokio::join!(server, client(address)).0
    }

    #[tokio::test]
    async fn health_checks_and_joining_replicas_are_not_members() {
        assert!(!inspect(async |address| drop(TcpStream::connect(address).await)).await);

        let joining = JoinClient::new(None, Tls::default());
        assert!(!inspect(async |address| joining.hello(&address, TIMEOUT).await).await);

        let monitor = create_client(TlsPolicy::External(TrustRoots::none(), Alpn::Both));
        assert!(!inspect(async |address| monitor.get(format!("https://{address}")).send().await).await);
    }

    #[tokio::test]
    async fn a_member_is_detected_behind_a_silent_connection() {
        let member = create_client(TlsPolicy::masters(&Tls::default()));

        for scheme in ["http", "https"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let _silent = TcpStream::connect(address).await.unwrap();

            let request = member.post(format!("{scheme}://{address}")).header(header::CLUSTER, "old").send();
            let detection = tokio::time::timeout(TIMEOUT, wait_for_cluster_member(listener));
            let (detected, _) = tokio::join!(detection, request);
            assert_eq!(detected.unwrap().unwrap(), address.ip());
        }
    }
}
