//! TLS for PostgreSQL connections. The server is verified as far as `sslmode` asks, and by libpq's rules, which unlike
//! those of the web allow a trusted self-signed certificate and a host in the Common Name.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tepui_sdk::transport::install_crypto;
use tokio_postgres::Socket;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::{Certificate, TbsCertificate};

use crate::connectors::sink::PublishError;
use crate::language::job::SslMode;

/// Starts the TLS handshakes of one target.
#[derive(Clone)]
pub(super) struct TlsConnector(MakeRustlsConnect);

impl TlsConnector {
    /// Returns a connector that trusts the certificates in `ca_file`, or else the public web CAs.
    pub(super) fn new(mode: SslMode, ca_file: Option<&Path>) -> Result<Self, PublishError> {
        install_crypto();
        let verifier = Arc::new(ServerVerifier::new(mode, ca_file)?);
        let config = ClientConfig::builder().dangerous().with_custom_certificate_verifier(verifier);
        Ok(Self(MakeRustlsConnect::new(config.with_no_client_auth())))
    }
}

impl MakeTlsConnect<Socket> for TlsConnector {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Error;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        // This is called even for a Unix socket, which has no name. No CA issues a certificate for the substitute.
        let host = if ServerName::try_from(host).is_ok() { host } else { "unnamed.invalid" };
        MakeTlsConnect::<Socket>::make_tls_connect(&mut self.0, host)
    }
}

/// Returns the TLS error that caused `error`, if any.
pub(super) fn find_tls_error(error: &tokio_postgres::Error) -> Option<&Error> {
    error.source()?.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref()
}

#[derive(Debug)]
struct ServerVerifier {
    mode: SslMode,
    roots: RootCertStore,
    /// The content of `ca_file`; empty if the public CAs are trusted.
    pinned: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    fn new(mode: SslMode, ca_file: Option<&Path>) -> Result<Self, PublishError> {
        let (mut roots, mut pinned) = (RootCertStore::empty(), Vec::new());
        if let Some(path) = ca_file.filter(|_| mode != SslMode::Disable) {
            let ca_error = |reason: &dyn std::fmt::Display| {
                PublishError::permanent(
                    "sink.ca_file",
                    format!("failed to read {}: {reason}", path.display()),
                )
            };
            for certificate in CertificateDer::pem_file_iter(path).map_err(|error| ca_error(&error))? {
                let certificate = certificate.map_err(|error| ca_error(&error))?;
                roots.add(certificate.clone()).map_err(|error| ca_error(&error))?;
                pinned.push(certificate);
            }
            if roots.is_empty() {
                return Err(ca_error(&"the file contains no certificate"));
            }
        } else {
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
        let algorithms = crypto::ring::default_provider().signature_verification_algorithms;
        Ok(Self { mode, roots, pinned, algorithms })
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
        if matches!(self.mode, SslMode::Allow | SslMode::Prefer | SslMode::Require) {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.pinned.iter().any(|pinned| pinned == certificate) {
            check_validity(&decode(certificate)?, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        if self.mode != SslMode::VerifyCa
            && let Err(error) = verify_server_name(&parsed, host)
            && (self.pinned.is_empty() || !matches_common_name(&decode(certificate)?, host))
        {
            return Err(error);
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
        // The modes without verification also accept X.509 version 1, which rustls does not parse.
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
    let (name, host) = (name.value.value(), host.to_str());
    match (name.strip_prefix(b"*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent.as_bytes()),
        _ => name.eq_ignore_ascii_case(host.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_self_signed_certificate_must_be_current_and_name_the_host() {
        let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src/testing/tls/self-signed.pem"));
        let certificate = CertificateDer::from_pem_file(path).unwrap();
        let verifier = ServerVerifier::new(SslMode::VerifyFull, Some(path)).unwrap();
        let verify = |host: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
            verifier.verify_server_cert(&certificate, &[], &host.try_into().unwrap(), &[], now).map(drop)
        };
        assert_eq!(verify("LocalHost", 2050), Ok(()));
        assert!(verify("other.localhost", 2050).is_err());
        assert_eq!(verify("localhost", 2000), Err(CertificateError::NotValidYet.into()));
        assert_eq!(verify("localhost", 2200), Err(CertificateError::Expired.into()));
    }
}
