//! The certificate that a client presents to Kafka brokers or a schema registry. No error quotes its files' content.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, InconsistentKeys};
use tepui_tls::{find_tls_error, normalize_pem};

use super::KafkaFault;
use crate::language::job::load_password;

/// A certificate chain and its key.
pub(crate) struct ClientCertificate {
    pub(super) chain_pem: String,
    pub(super) key_pem: String,
    pub(crate) certified: Arc<CertifiedKey>,
    /// The client library rejects the certificate, although brokers may not. This is the case for X.509 version 1,
    /// which `openssl x509 -req` writes if it is given no extensions.
    pub(super) needs_tunnel: bool,
}

impl ClientCertificate {
    pub(crate) async fn load(cert_file: &Path, key_file: &Path) -> Result<Self, KafkaFault> {
        const CONVERT: &str = "convert a PKCS #12 file with `openssl pkcs12 -nodes`";
        let invalid = |path: &Path, reason: &str| KafkaFault::denied(format!("{}: {reason}", path.display()));

        let chain_pem = read_pem(cert_file, CONVERT).await?;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain_pem.as_bytes()).collect();
        let Some(chain) = chain.ok().filter(|chain| !chain.is_empty()) else {
            return Err(invalid(cert_file, "`tls_cert_file` must hold a certificate in PEM"));
        };

        let key_pem = read_pem(key_file, CONVERT).await?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|_| {
            invalid(
                key_file,
                "`tls_key_file` must hold a key in PEM without a passphrase; `openssl pkey` removes one",
            )
        })?;
        let key = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| {
            invalid(key_file, "the key must be RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519")
        })?;

        let certified = CertifiedKey::new(chain, key);
        let needs_tunnel = match certified.keys_match() {
            Ok(()) => false,
            Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
                let reason =
                    format!("this is not the key of the first certificate in {}", cert_file.display());
                return Err(invalid(key_file, &reason));
            }
            Err(_) => true,
        };
        Ok(Self { chain_pem, key_pem, certified: Arc::new(certified), needs_tunnel })
    }
}

async fn read_pem(path: &Path, remedy_for_binary: &str) -> Result<String, KafkaFault> {
    match load_password(path).await {
        Ok(text) => Ok(normalize_pem(&text)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err(KafkaFault::denied(format!("{} is not in PEM; {remedy_for_binary}", path.display())))
        }
        Err(error) => Err(KafkaFault::denied(error.to_string())),
    }
}

/// Returns the alert in `error`, if it is one by which a server refuses a client's certificate or the lack of one.
pub(super) fn find_refusal(error: &std::io::Error) -> Option<AlertDescription> {
    const REFUSALS: [AlertDescription; 9] = [
        AlertDescription::BadCertificate,
        AlertDescription::CertificateExpired,
        AlertDescription::CertificateRequired,
        AlertDescription::CertificateRevoked,
        AlertDescription::CertificateUnknown,
        AlertDescription::DecryptError,
        // TLS 1.2 has no alert for a missing certificate.
        AlertDescription::HandshakeFailure,
        AlertDescription::UnknownCA,
        AlertDescription::UnsupportedCertificate,
    ];
    match find_tls_error(error)? {
        rustls::Error::AlertReceived(alert) if REFUSALS.contains(alert) => Some(*alert),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tls_front::certificate_path;

    #[tokio::test]
    async fn unusable_files_are_named_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let binary = dir.path().join("client.p12");
        std::fs::write(&binary, b"\x30\x82\xff").unwrap();
        let [ca, cert, key] = ["ca.pem", "server.pem", "server.key"].map(certificate_path);

        for (cert, key, expected) in [
            (&key, &key, "must hold a certificate"),
            (&cert, &cert, "without a passphrase"),
            (&ca, &key, "not the key of the first certificate"),
            (&binary, &key, "client.p12 is not in PEM"),
            (&cert, &dir.path().join("absent"), "failed to read"),
        ] {
            let fault = ClientCertificate::load(cert, key).await.err().unwrap();
            assert!(!fault.transient && fault.message.contains(expected), "{fault}");
        }
    }

    #[tokio::test]
    async fn only_a_version_1_certificate_needs_the_tunnel() {
        for (name, needs_tunnel) in [("server.pem", false), ("version-1.pem", true)] {
            let [cert, key] = [name, "server.key"].map(certificate_path);
            assert_eq!(ClientCertificate::load(&cert, &key).await.unwrap().needs_tunnel, needs_tunnel);
        }
    }
}
