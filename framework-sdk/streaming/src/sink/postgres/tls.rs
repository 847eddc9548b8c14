//! TLS for PostgreSQL connections, with verification of the server certificate.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tepui_sdk::transport::install_crypto;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::sink::PublishError;

/// Returns a connector that trusts the CAs in `ca_file`, or else the public web CAs.
pub(super) fn connector(ca_file: Option<&Path>) -> Result<MakeRustlsConnect, PublishError> {
    install_crypto();
    let mut roots = RootCertStore::empty();
    match ca_file {
        None => roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned()),
        Some(path) => {
            let ca_error = |reason: &dyn std::fmt::Display| {
                PublishError::permanent(
                    "sink.ca_file",
                    format!("failed to read {}: {reason}", path.display()),
                )
            };
            for certificate in CertificateDer::pem_file_iter(path).map_err(|error| ca_error(&error))? {
                roots
                    .add(certificate.map_err(|error| ca_error(&error))?)
                    .map_err(|error| ca_error(&error))?;
            }
            if roots.is_empty() {
                return Err(ca_error(&"the file contains no certificate"));
            }
        }
    }
    Ok(MakeRustlsConnect::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth()))
}
