//! TLS acceptor: tells TLS from plain text by the first byte, and identifies the client.
//!
//! The handshake only proves that the client has the key in its certificate. The chain is verified afterwards, and a
//! client whose chain fails is anonymous. So a host with an expired certificate can still connect to renew it.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Acceptor, ClientHello, NoServerSessionStorage};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use webpki::{EndEntityCert, KeyUsage};

use crate::verify::PROVIDER;
use crate::{Alpn, CertificateInfo, Host, MaybeTls, PublicKey, Tls};

/// Timeout for the first byte and the handshake together.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Only clients that offer this protocol are asked for a certificate, since a browser would prompt its user.
pub(crate) const CLIENT_CERTIFICATE_ALPN: &[u8] = b"tepui-client-certificate";
/// Content type of the record that begins TLS.
const HANDSHAKE_RECORD: u8 = 0x16;

/// Boxed, so that the handshake is compiled once and its state does not stay in each connection's task.
pub(crate) type Handshake<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// What a server knows about a connection.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub peer: SocketAddr,
    pub tls: bool,
    /// The client, if its certificate was valid at the handshake. See [`Tls::is_current`].
    pub host: Option<Arc<Host>>,
    /// The key with which the client signed the handshake, whether or not a CA vouches for it.
    pub proven_key: Option<PublicKey>,
}

impl ConnectionInfo {
    /// Describes a connection without TLS.
    pub fn plain(peer: SocketAddr) -> Self {
        Self { peer, tls: false, host: None, proven_key: None }
    }
}

impl Tls {
    /// Runs the server's handshake if the client begins one. Call it in the connection's own task.
    ///
    /// Plain connections are returned in every mode, so that the server can explain its refusal.
    pub fn accept(&self, stream: TcpStream) -> Handshake<'_, (MaybeTls, ConnectionInfo)> {
        Box::pin(async move { tokio::time::timeout(HANDSHAKE_TIMEOUT, self.run_handshake(stream)).await? })
    }

    async fn run_handshake(&self, stream: TcpStream) -> io::Result<(MaybeTls, ConnectionInfo)> {
        let mut info = ConnectionInfo::plain(stream.peer_addr()?);
        let mut first = [0];
        if self.has_certificate() || self.0.load().operator.is_some() {
            stream.peek(&mut first).await?;
        }
        if first != [HANDSHAKE_RECORD] {
            return Ok((MaybeTls::Plain(stream), info));
        }

        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = self.server_config(&start.client_hello()).ok_or(io::ErrorKind::Unsupported)?;
        let stream = start.into_stream(Arc::new(config)).await?;
        info.tls = true;

        if let Some([leaf, chain @ ..]) = stream.get_ref().1.peer_certificates() {
            match self.verify(leaf, chain, KeyUsage::client_auth()) {
                Ok(host) => {
                    info.proven_key = Some(host.key.clone());
                    info.host = Some(Arc::new(host));
                }
                Err(reason) => {
                    tracing::debug!(peer = %info.peer, %reason, "ignoring a client certificate");
                    info.proven_key = CertificateInfo::from_der(leaf).ok().map(|leaf| leaf.key);
                }
            }
        }
        Ok((MaybeTls::Tls(Box::new(stream.into())), info))
    }

    fn server_config(&self, hello: &ClientHello<'_>) -> Option<ServerConfig> {
        let settings = self.0.load();
        let certified = match (&settings.operator, hello.server_name()) {
            (Some(operator), Some(name)) if has_name(operator, name) => operator,
            _ => settings.own.as_ref()?,
        };

        let requested = is_cluster_client(hello);
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_safe_default_protocol_versions()
            .ok()?
            .with_client_cert_verifier(Arc::new(KeyProof { requested }))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(certified))));
        config.alpn_protocols = Alpn::Both.protocols();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Some(config)
    }
}

/// How a client opens its connection.
pub enum ClientGreeting {
    /// Without TLS. Nothing has been read from the stream.
    Plain(TcpStream),
    /// With TLS, as the servers and clients of a Tepui cluster do.
    ClusterTls,
    OtherTls,
}

/// Classifies a client without responding, so the server needs no certificate. The caller must bound the time.
pub async fn read_client_greeting(stream: TcpStream) -> io::Result<ClientGreeting> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [HANDSHAKE_RECORD] {
        return Ok(ClientGreeting::Plain(stream));
    }

    let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    Ok(if is_cluster_client(&start.client_hello()) {
        ClientGreeting::ClusterTls
    } else {
        ClientGreeting::OtherTls
    })
}

fn is_cluster_client(hello: &ClientHello<'_>) -> bool {
    hello.alpn().is_some_and(|mut offered| offered.any(|protocol| protocol == CLIENT_CERTIFICATE_ALPN))
}

fn has_name(certified: &CertifiedKey, name: &str) -> bool {
    let Some(leaf) = certified.cert.first() else { return false };
    let Ok(name) = ServerName::try_from(name) else { return false };
    EndEntityCert::try_from(leaf).is_ok_and(|leaf| leaf.verify_is_valid_for_subject_name(&name).is_ok())
}

/// Checks the client's signature of the handshake, and leaves its chain to the acceptor.
#[derive(Debug)]
struct KeyProof {
    requested: bool,
}

impl ClientCertVerifier for KeyProof {
    fn offer_client_auth(&self) -> bool {
        self.requested
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
