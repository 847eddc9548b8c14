//! Certificate verifier for servers outside the cluster: registries, Kafka, S3, PostgreSQL and web servers.
//!
//! It follows the rules of the web, with one addition for what `openssl req -x509` creates: a server may present a
//! trusted certificate itself, even if that is marked as a CA and has the host only in its Common Name. Its name and
//! validity period are still checked.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::time_provider::TimeProvider;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tepui_std_ext::clock::unix_time;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::{Certificate, TbsCertificate};

use crate::verify::PROVIDER;
use crate::{HANDSHAKE_TIMEOUT, MaybeTls, normalize_pem};

/// Installs `ring` as the crypto provider of this process, unless it has one.
pub fn install_crypto() {
    if CryptoProvider::get_default().is_none() {
        let _installed_meanwhile = CryptoProvider::clone(&PROVIDER).install_default();
    }
}

/// Returns the crypto provider of this process, after [`install_crypto`].
pub fn crypto_provider() -> Arc<CryptoProvider> {
    install_crypto();
    Arc::clone(CryptoProvider::get_default().unwrap_or(&PROVIDER))
}

/// The certificates that a client trusts.
#[derive(Clone, Debug)]
pub struct TrustRoots {
    anchors: RootCertStore,
    /// The certificates of the anchors, except for the bundled ones.
    certificates: Vec<CertificateDer<'static>>,
}

impl TrustRoots {
    /// Trusts no server.
    pub fn none() -> Self {
        Self { anchors: RootCertStore::empty(), certificates: Vec::new() }
    }

    /// Reads the host's roots, or those that `SSL_CERT_FILE` and `SSL_CERT_DIR` name. There may be none.
    pub fn host() -> Self {
        let loaded = rustls_native_certs::load_native_certs();
        for error in &loaded.errors {
            tracing::warn!(%error, "failed to read CA certificates of the host");
        }

        let mut roots = Self::none();
        for certificate in loaded.certs {
            if let Err(error) = roots.add(certificate) {
                tracing::debug!(%error, "ignoring a CA certificate of the host");
            }
        }
        roots
    }

    /// Returns the host's roots and the public web CAs that are compiled in.
    pub fn host_and_bundled() -> Self {
        let mut roots = Self::host();
        roots.anchors.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        roots
    }

    /// Trusts only the certificates in a PEM file, which must contain at least one.
    pub fn read_file(path: &Path) -> io::Result<Self> {
        let pem = normalize_pem(&String::from_utf8_lossy(&std::fs::read(path)?));
        let mut roots = Self::none();
        for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
            roots.add(certificate.map_err(io::Error::other)?)?;
        }

        if roots.certificates.is_empty() {
            return Err(io::Error::other("the file contains no certificate"));
        }
        Ok(roots)
    }

    /// Trusts another CA, or a server's own certificate.
    pub fn add(&mut self, certificate: CertificateDer<'static>) -> io::Result<()> {
        self.anchors.add(certificate.clone()).map_err(io::Error::other)?;
        self.certificates.push(certificate);
        Ok(())
    }

    /// Drops the exceptions for a certificate that is its own anchor. What remains is what rustls accepts by default.
    #[must_use]
    pub fn without_own_anchors(self) -> Self {
        Self { certificates: Vec::new(), ..self }
    }

    /// Returns the configuration of a client that trusts these roots.
    pub fn into_client_config(self, verification: Verification) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default TLS versions");
        let algorithms = builder.crypto_provider().signature_verification_algorithms;
        let verifier = ServerVerifier { roots: self, verification, algorithms };
        let mut config =
            builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
        config.time_provider = Arc::new(AgreedTime);
        config
    }

    /// Runs a fully verified handshake with `host` within [`HANDSHAKE_TIMEOUT`].
    pub async fn connect(self, stream: TcpStream, host: &str) -> io::Result<MaybeTls> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(self.into_client_config(Verification::Full)));
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, connector.connect(name, stream)).await??;
        Ok(MaybeTls::Tls(Box::new(stream.into())))
    }
}

/// How far a server's certificate is verified. All but `Full` exist for PostgreSQL's `sslmode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// Any certificate is accepted.
    None,
    /// The certificate must be trusted and current.
    Chain,
    /// It must also name the host.
    Full,
    /// Like `Full`, but the Common Name counts in every certificate, as in libpq.
    FullWithCommonName,
}

#[derive(Debug)]
struct ServerVerifier {
    roots: TrustRoots,
    verification: Verification,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct AgreedTime;

impl TimeProvider for AgreedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(unix_time()))
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verification == Verification::None {
            return Ok(ServerCertVerified::assertion());
        }

        let parsed = ParsedCertificate::try_from(certificate)?;
        let is_own_anchor = self.roots.certificates.iter().any(|trusted| trusted == certificate);
        let anchors = &self.roots.anchors;
        match verify_server_cert_signed_by_trust_anchor(
            &parsed,
            anchors,
            intermediates,
            now,
            self.algorithms.all,
        ) {
            Ok(()) => {}
            Err(_) if is_own_anchor => check_validity(&decode(certificate)?, now)?,
            Err(error) => return Err(error),
        }
        if self.verification == Verification::Chain {
            return Ok(ServerCertVerified::assertion());
        }

        // A CA's name constraints do not cover the Common Name, so by default it does not count in a chain.
        let allows_common_name = is_own_anchor || self.verification == Verification::FullWithCommonName;
        match verify_server_name(&parsed, host) {
            Ok(()) => {}
            Err(_) if allows_common_name && matches_common_name(&decode(certificate)?, host) => {}
            Err(error) => return Err(error),
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms);
        }

        // `Verification::None` also accepts X.509 version 1, which rustls does not parse.
        let key = decode(certificate)?
            .subject_public_key_info
            .to_der()
            .map_err(|_| CertificateError::BadEncoding)?;
        crypto::verify_tls13_signature_with_raw_key(message, &key.into(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn decode(certificate: &CertificateDer<'_>) -> Result<TbsCertificate, CertificateError> {
    Ok(Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?.tbs_certificate)
}

fn check_validity(certificate: &TbsCertificate, now: UnixTime) -> Result<(), CertificateError> {
    if now.as_secs() < certificate.validity.not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet);
    }
    if now.as_secs() > certificate.validity.not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

/// Returns whether the Common Name is `host`. It counts only if no alternative name is of the host's type.
fn matches_common_name(certificate: &TbsCertificate, host: &ServerName<'_>) -> bool {
    let is_same_type = |name: &GeneralName| match host {
        ServerName::IpAddress(_) => matches!(name, GeneralName::IpAddress(_)),
        _ => matches!(name, GeneralName::DnsName(_)),
    };
    let Ok(alternatives) = certificate.get::<SubjectAltName>() else { return false };
    if alternatives.is_some_and(|(_, names)| names.0.iter().any(is_same_type)) {
        return false;
    }

    let mut attributes = certificate.subject.0.iter().flat_map(|part| part.0.iter());
    let Some(name) = attributes.find(|attribute| attribute.oid == COMMON_NAME) else { return false };

    let name = name.value.value();
    let host = host.to_str();
    match (name.strip_prefix(b"*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent.as_bytes()),
        _ => name.eq_ignore_ascii_case(host.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    fn describe(common_name: &str, is_ca: IsCa) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.is_ca = is_ca;
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2100, 1, 1);
        params
    }

    fn trusting(root: &rcgen::Certificate, verification: Verification) -> ServerVerifier {
        let mut roots = TrustRoots::none();
        roots.add(root.der().clone()).unwrap();
        let algorithms = PROVIDER.signature_verification_algorithms;
        ServerVerifier { roots, verification, algorithms }
    }

    fn verify(
        verifier: &ServerVerifier,
        leaf: &rcgen::Certificate,
        host: &str,
        year: u64,
    ) -> Result<(), Error> {
        let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
        verifier.verify_server_cert(leaf.der(), &[], &host.try_into().unwrap(), &[], now).map(drop)
    }

    #[test]
    fn a_self_signed_certificate_must_be_trusted_current_and_name_the_host() {
        let params = describe("localhost", IsCa::Ca(BasicConstraints::Unconstrained));
        let own = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let other = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let verifier = trusting(&own, Verification::Full);

        assert_eq!(verify(&verifier, &own, "LocalHost", 2050), Ok(()));
        assert!(verify(&verifier, &own, "other.localhost", 2050).is_err());
        assert!(verify(&verifier, &other, "localhost", 2050).is_err());
        assert_eq!(verify(&verifier, &own, "localhost", 2000), Err(CertificateError::NotValidYet.into()));
        assert_eq!(verify(&verifier, &own, "localhost", 2200), Err(CertificateError::Expired.into()));
    }

    #[test]
    fn the_common_name_of_an_issued_certificate_counts_only_on_request() {
        let ca_key = KeyPair::generate().unwrap();
        let ca_params = describe("ca", IsCa::Ca(BasicConstraints::Unconstrained));
        let ca = ca_params.self_signed(&ca_key).unwrap();
        let issuer = Issuer::new(ca_params, ca_key);
        let leaf =
            describe("db", IsCa::ExplicitNoCa).signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();

        for (verification, host, is_accepted) in [
            (Verification::Full, "db", false),
            (Verification::FullWithCommonName, "db", true),
            (Verification::FullWithCommonName, "other", false),
            (Verification::Chain, "other", true),
        ] {
            let result = verify(&trusting(&ca, verification), &leaf, host, 2050);
            assert_eq!(result.is_ok(), is_accepted, "{verification:?}, {host}: {result:?}");
        }
    }

    #[test]
    fn concatenated_files_from_windows_keep_every_certificate() {
        let certificate = describe("ca", IsCa::NoCa).self_signed(&KeyPair::generate().unwrap()).unwrap();
        let pem = certificate.pem().trim().replace('\n', "\r\n");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("\u{feff}{pem}\r\n\u{feff}{pem}\u{feff}{pem}{pem}")).unwrap();

        assert_eq!(TrustRoots::read_file(file.path()).unwrap().certificates.len(), 4);
    }
}
