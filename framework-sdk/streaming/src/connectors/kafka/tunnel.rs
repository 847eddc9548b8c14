//! TLS tunnel to Kafka brokers whose certificates only the shared verifier accepts, or for a client certificate
//! that the client library rejects.
//!
//! `krafka` takes no verifier and no connector, but it does take a proxy:
//!
//! ```text
//! client ──SOCKS5 on loopback──► tunnel, in the same process ──TLS──► broker
//! ```
//!
//! A random password keeps other processes out. A tunnel runs until the process exits: if it released its port while a
//! client exists, another process could bind the port and receive the client's credentials.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use krafka::ProxyConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use socket2::{SockRef, TcpKeepalive};
use tepui_std_ext::sync::lock;
use tepui_tls::resolver::{self, NameScope};
use tepui_tls::{
    HANDSHAKE_TIMEOUT, MaybeTls, TrustRoots, Verification, constant_time_eq, is_certificate_error,
    random_token,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::client_certificate::{ClientCertificate, find_refusal};
use super::internal::connect_tls;
use super::{CONNECT_TIMEOUT, KafkaFault};
use crate::language::job::KafkaCluster;

const MAX_CONNECTIONS: usize = 4096;
/// As on the client's direct connections, so that a NAT gateway keeps an idle one.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long after a handshake a broker may take to refuse the client.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

// Messages and address types of RFC 1928 and RFC 1929.
const USE_PASSWORD: [u8; 2] = [5, 2];
const PASSWORD_ACCEPTED: [u8; 2] = [1, 0];
const CONNECTED: [u8; 10] = [5, 0, 0, IPV4, 0, 0, 0, 0, 0, 0];
const UNREACHABLE: [u8; 10] = [5, 4, 0, IPV4, 0, 0, 0, 0, 0, 0];
const IPV4: u8 = 1;
const DOMAIN_NAME: u8 = 3;
const IPV6: u8 = 4;

/// The tunnels of this process.
static TUNNELS: Mutex<BTreeMap<TlsPaths, ProxyConfig>> = Mutex::new(BTreeMap::new());

/// The files that a handshake needs.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct TlsPaths {
    ca_file: Option<PathBuf>,
    /// The client's certificate and its key.
    certificate: Option<(PathBuf, PathBuf)>,
}

impl TlsPaths {
    fn of(cluster: &KafkaCluster) -> Self {
        let files = cluster.client_certificate.clone();
        Self { ca_file: cluster.ca_file.clone(), certificate: files.map(|files| (files.cert, files.key)) }
    }

    async fn load_certificate(&self) -> io::Result<Option<Arc<CertifiedKey>>> {
        let Some((cert, key)) = &self.certificate else { return Ok(None) };
        Ok(Some(ClientCertificate::load(cert, key).await.map_err(io::Error::other)?.certified))
    }
}

/// Returns whether the client's own verifier rejects the first broker that completes or fails a handshake. If the
/// client found that out itself, it would log a warning. Without `ca_file`, its roots differ from ours.
pub(super) async fn is_needed(cluster: &KafkaCluster) -> bool {
    let Some(ca_file) = &cluster.ca_file else { return false };
    let Ok(roots) = load_roots(Some(ca_file.clone())).await else { return false };
    let roots = roots.without_own_anchors();
    let Ok(certificate) = TlsPaths::of(cluster).load_certificate().await else { return false };

    let mut handshakes = FuturesUnordered::new();
    for (_, host, port) in parse_brokers(cluster) {
        handshakes.push(connect_with_roots(roots.clone(), certificate.clone(), host, port));
    }
    while let Some(result) = handshakes.next().await {
        match result {
            Ok(_) => return false,
            Err(error) if is_certificate_error(&error) => return true,
            Err(_) => {}
        }
    }
    false
}

/// Returns each broker's address, host and port. The client reports malformed addresses itself.
fn parse_brokers(cluster: &KafkaCluster) -> Vec<(&str, &str, u16)> {
    let brokers = cluster.brokers.split(',').map(str::trim).filter_map(|address| {
        let (host, port) = address.rsplit_once(':')?;
        Some((address, host.trim_matches(['[', ']']), port.parse().ok()?))
    });
    brokers.collect()
}

/// Returns the proxy through which a client without TLS reaches the cluster over TLS.
pub(super) async fn open(cluster: &KafkaCluster) -> Result<ProxyConfig, KafkaFault> {
    verify_any_broker(cluster).await?;

    let paths = TlsPaths::of(cluster);
    let mut tunnels = lock(&TUNNELS);
    if let Some(proxy) = tunnels.get(&paths) {
        return Ok(proxy.clone());
    }

    let tunnel = Tunnel { paths: paths.clone(), password: random_token() };
    let proxy = tunnel
        .start()
        .map_err(|error| KafkaFault::transient(format!("failed to start the TLS tunnel: {error}")))?;
    tunnels.insert(paths, proxy.clone());
    Ok(proxy)
}

/// Reports a rejected certificate as a denial. Through the tunnel, it would look like a network error.
async fn verify_any_broker(cluster: &KafkaCluster) -> Result<(), KafkaFault> {
    const REMEDY: &str = "set `ca_file` to the brokers' CA or certificates, and use hosts that they name";
    let paths = TlsPaths::of(cluster);
    let mut outcome = Ok(());
    for (address, host, port) in parse_brokers(cluster) {
        match connect_to_broker(&paths, host, port).await {
            Ok(_) => return Ok(()),
            Err(error) if is_certificate_error(&error) => {
                let message = format!("TLS handshake failed with {address}: {error}; {REMEDY}");
                outcome = Err(KafkaFault::denied(message));
            }
            Err(_) => {}
        }
    }
    outcome
}

/// Reports a denial if the brokers that respond all refuse the client's certificate, or the lack of one. In
/// TLS 1.3 they do so only after the handshake, which looks like a network error to the client.
pub(super) async fn check_admission(cluster: &KafkaCluster) -> Result<(), KafkaFault> {
    let remedy = match cluster.client_certificate {
        Some(_) => "check that the client certificate is current, and that the brokers trust its issuer",
        None => "if it requires a client certificate, set `tls_cert_file` and `tls_key_file`",
    };

    let paths = TlsPaths::of(cluster);
    let mut probes = FuturesUnordered::new();
    for (address, host, port) in parse_brokers(cluster) {
        let paths = &paths;
        probes.push(async move { (address, wait_for_refusal(paths, host, port).await) });
    }

    let mut outcome = Ok(());
    while let Some((address, result)) = probes.next().await {
        let Err(error) = result else { return Ok(()) };
        if let Some(alert) = find_refusal(&error) {
            outcome =
                Err(KafkaFault::denied(format!("{address} refused the client with {alert:?}; {remedy}")));
        }
    }
    outcome
}

/// A broker that admits a client sends nothing before the first request.
async fn wait_for_refusal(paths: &TlsPaths, host: &str, port: u16) -> io::Result<()> {
    let mut broker = connect_to_broker(paths, host, port).await?;
    timeout(REFUSAL_TIMEOUT, broker.read_u8()).await.unwrap_or(Ok(0)).map(drop)
}

async fn connect_to_broker(paths: &TlsPaths, host: &str, port: u16) -> io::Result<MaybeTls> {
    // Read for each connection, because the tunnel outlives a renewal of the certificates.
    let roots = load_roots(paths.ca_file.clone()).await?;
    connect_with_roots(roots, paths.load_certificate().await?, host, port).await
}

pub(super) async fn load_roots(ca_file: Option<PathBuf>) -> io::Result<TrustRoots> {
    let load = move || match ca_file {
        Some(path) => TrustRoots::read_file(&path),
        None => Ok(TrustRoots::host_and_bundled()),
    };
    tokio::task::spawn_blocking(load).await?
}

async fn connect_with_roots(
    roots: TrustRoots,
    certificate: Option<Arc<CertifiedKey>>,
    host: &str,
    port: u16,
) -> io::Result<MaybeTls> {
    let resolving = resolver::resolve(host, port, NameScope::External);
    let addresses = timeout(CONNECT_TIMEOUT, resolving).await?.map_err(io::Error::other)?;
    let stream = timeout(CONNECT_TIMEOUT, resolver::connect_to_any(&addresses)).await??;
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME))?;
    let Some(certificate) = certificate else { return roots.connect(stream, host).await };

    let mut config = roots.into_client_config(Verification::Full);
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certificate));
    let connector = Arc::new(config).into();
    let stream = timeout(HANDSHAKE_TIMEOUT, Box::pin(connect_tls(stream, host, None, &connector))).await?;
    Ok(MaybeTls::Tls(Box::new(stream.map_err(io::Error::other)?.into())))
}

struct Tunnel {
    paths: TlsPaths,
    password: String,
}

impl Tunnel {
    /// Serves on a thread of its own, because the caller's runtime may end before other clients do.
    fn start(self) -> io::Result<ProxyConfig> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let proxy =
            ProxyConfig::with_credentials(listener.local_addr()?.to_string(), "tepui", &self.password);

        let (started, wait_for_start) = std::sync::mpsc::channel();
        let thread = std::thread::Builder::new().name("kafka-tunnel".to_owned()).spawn(move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
                let listener = TcpListener::from_std(listener)?;
                let _caller_gone = started.send(());
                Arc::new(self).serve(listener).await;
                io::Result::Ok(())
            })
        })?;

        if wait_for_start.recv().is_err() {
            let error = thread.join().ok().and_then(Result::err);
            return Err(error.unwrap_or_else(|| io::Error::other("its thread panicked")));
        }
        Ok(proxy)
    }

    async fn serve(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let Ok((client, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };

            while connections.try_join_next().is_some() {}
            if connections.len() < MAX_CONNECTIONS {
                connections.spawn(Arc::clone(&self).relay(client));
            }
        }
    }

    async fn relay(self: Arc<Self>, mut client: TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let (host, port) = timeout(CONNECT_TIMEOUT, self.read_destination(&mut client)).await??;

        let broker = match connect_to_broker(&self.paths, &host, port).await {
            Ok(broker) => broker,
            Err(error) => {
                tracing::warn!(?host, port, %error, "failed to connect to a Kafka broker");
                return client.write_all(&UNREACHABLE).await;
            }
        };
        client.write_all(&CONNECTED).await?;

        // Either side ends the connection. Waiting for both would keep it forever if the broker has lost power.
        let (mut from_client, mut to_client) = client.split();
        let (mut from_broker, mut to_broker) = tokio::io::split(broker);
        tokio::select! {
            sent = tokio::io::copy(&mut from_client, &mut to_broker) => sent.map(drop),
            received = tokio::io::copy(&mut from_broker, &mut to_client) => received.map(drop),
        }
    }

    /// Authenticates a client, and returns the host and port that it asks for.
    async fn read_destination(&self, client: &mut TcpStream) -> io::Result<(String, u16)> {
        let _version = client.read_u8().await?;
        let _methods = read_field(client).await?;
        client.write_all(&USE_PASSWORD).await?;

        let _version = client.read_u8().await?;
        let _user = read_field(client).await?;
        if !constant_time_eq(&read_field(client).await?, self.password.as_bytes()) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        client.write_all(&PASSWORD_ACCEPTED).await?;

        let [_version, _command, _reserved, address_type] = client.read_u32().await?.to_be_bytes();
        let host = match address_type {
            IPV4 => Ipv4Addr::from(client.read_u32().await?).to_string(),
            IPV6 => Ipv6Addr::from(client.read_u128().await?).to_string(),
            DOMAIN_NAME => String::from_utf8(read_field(client).await?).map_err(io::Error::other)?,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        Ok((host, client.read_u16().await?))
    }
}

/// Reads a length byte, and then that many bytes.
async fn read_field(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut field = vec![0; client.read_u8().await?.into()];
    client.read_exact(&mut field).await?;
    Ok(field)
}

#[cfg(test)]
mod tests {
    use krafka::testing::FakeBroker;

    use super::*;
    use crate::connectors::kafka::{connect, describe_topic};
    use crate::language::job::{KafkaLogin, KafkaMechanism};
    use crate::testing::tls_front::{CASES, TlsFront, certificate_path};

    #[tokio::test]
    async fn a_broker_must_be_trusted_and_named_by_its_certificate() {
        let password = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&password, "secret").unwrap();
        let login = KafkaLogin {
            mechanism: KafkaMechanism::Plain,
            user: "user".to_owned(),
            password_file: password.path().into(),
        };

        for (presented, trusted, is_accepted) in CASES {
            let broker = FakeBroker::start_cluster(1).await.unwrap();
            broker.create_topic("events", 2);
            broker.require_sasl_plain("user", "secret");
            let front = TlsFront::start(presented, broker.bootstrap_servers().parse().unwrap()).await;
            broker.with_state(|state| state.brokers[0].port = front.address.port().into());

            let cluster = KafkaCluster {
                brokers: front.address.to_string(),
                tls: true,
                ca_file: trusted.map(certificate_path),
                login: Some(login.clone()),
                client_certificate: None,
                oauth: None,
            };
            match connect(&cluster, "test").await {
                Ok(kafka) => {
                    assert!(is_accepted, "{presented}, {trusted:?}");
                    assert_eq!(describe_topic(&kafka.admin(), "events").await.unwrap().partitions.len(), 2);
                }
                Err(fault) => {
                    assert!(!is_accepted, "{presented}, {trusted:?}: {fault}");
                    assert!(!fault.transient && fault.message.contains("`ca_file`"), "{fault}");
                }
            }
        }
    }

    #[tokio::test]
    async fn a_trusted_broker_causes_no_warning() {
        // The runtime has one thread, so this also covers the client's tasks.
        let log = tempfile::NamedTempFile::new().unwrap();
        let logger = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
        let _guard = tracing::subscriber::set_default(logger.with_writer(log.reopen().unwrap()).finish());

        for (presented, trusted, needs_tunnel) in
            [("self-signed-ip.pem", "self-signed-ip.pem", true), ("server.pem", "ca.pem", false)]
        {
            let broker = FakeBroker::start_cluster(1).await.unwrap();
            let front = TlsFront::start(presented, broker.bootstrap_servers().parse().unwrap()).await;
            broker.with_state(|state| state.brokers[0].port = front.address.port().into());
            let cluster = KafkaCluster {
                brokers: front.address.to_string(),
                tls: true,
                ca_file: Some(certificate_path(trusted)),
                login: None,
                client_certificate: None,
                oauth: None,
            };

            assert_eq!(is_needed(&cluster).await, needs_tunnel, "{presented}");
            assert_eq!(connect(&cluster, "test").await.err().map(|fault| fault.message), None);
            assert_eq!(std::fs::read_to_string(log.path()).unwrap(), "", "{presented}");
        }
    }

    #[tokio::test]
    async fn a_broker_that_requires_a_certificate_is_a_permanent_fault() {
        use rustls::pki_types::pem::PemObject as _;
        use rustls::pki_types::{CertificateDer, PrivateKeyDer};

        tepui_tls::install_crypto();
        let read = |name: &str| CertificateDer::from_pem_file(certificate_path(name)).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(read("ca.pem")).unwrap();
        let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(
            Arc::new(roots),
            tepui_tls::crypto_provider(),
        )
        .build()
        .unwrap();
        let key = PrivateKeyDer::from_pem_file(certificate_path("server.key")).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(tepui_tls::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier);
        let config = Arc::new(config.with_single_cert(vec![read("server.pem")], key).unwrap());

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let cluster = KafkaCluster {
            brokers: listener.local_addr().unwrap().to_string(),
            tls: true,
            ca_file: Some(certificate_path("ca.pem")),
            login: None,
            client_certificate: None,
            oauth: None,
        };
        let broker = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            rustls::ServerConnection::new(config).unwrap().complete_io(&mut stream).unwrap_err();
            // Closing first could reset the connection before the client has read the alert.
            drop(io::copy(&mut stream, &mut io::sink()));
        });

        let fault = check_admission(&cluster).await.unwrap_err();
        assert!(!fault.transient && fault.message.contains("set `tls_cert_file`"), "{fault}");
        broker.join().unwrap();
    }

    #[tokio::test]
    async fn only_a_client_with_the_password_can_name_a_destination() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (password, expected) in [("p", Some(("broker".to_owned(), 9092))), ("other", None)] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let messages: [&[u8]; 3] =
                [b"\x05\x01\x02", b"\x01\x01u\x01p", b"\x05\x01\x00\x03\x06broker\x23\x84"];
            client.write_all(&messages.concat()).await.unwrap();

            let (mut accepted, _) = listener.accept().await.unwrap();
            let tunnel = Tunnel { paths: TlsPaths::default(), password: password.to_owned() };
            assert_eq!(tunnel.read_destination(&mut accepted).await.ok(), expected);
        }
    }

    #[tokio::test]
    async fn a_ca_file_may_have_a_byte_order_mark_and_crlf() {
        let pem = std::fs::read_to_string(certificate_path("ca.pem")).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("\u{feff}{}", pem.replace('\n', "\r\n")).repeat(2)).unwrap();

        let broker = FakeBroker::start_cluster(1).await.unwrap();
        let front = TlsFront::start("server.pem", broker.bootstrap_servers().parse().unwrap()).await;
        broker.with_state(|state| state.brokers[0].port = front.address.port().into());

        let cluster = KafkaCluster {
            brokers: front.address.to_string(),
            tls: true,
            ca_file: Some(file.path().into()),
            login: None,
            client_certificate: None,
            oauth: None,
        };
        assert_eq!(connect(&cluster, "test").await.err().map(|fault| fault.message), None);
    }
}
