//! TLS for PostgreSQL connections. The server is verified as far as `sslmode` asks, and by libpq's rules, which unlike
//! those of the web allow a trusted self-signed certificate and a host in the Common Name.

use std::path::Path;

use rustls::pki_types::ServerName;
use tepui_tls::{TrustRoots, Verification};
use tokio_postgres::Socket;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::connectors::sink::PublishError;
use crate::language::job::SslMode;

/// Starts the TLS handshakes of one target.
#[derive(Clone)]
pub(super) struct TlsConnector(MakeRustlsConnect);

impl TlsConnector {
    /// Returns a connector that trusts the certificates in `ca_file`, or else the host's and the public web CAs.
    pub(super) fn new(mode: SslMode, ca_file: Option<&Path>) -> Result<Self, PublishError> {
        let verification = match mode {
            SslMode::Allow | SslMode::Prefer | SslMode::Require => Verification::None,
            SslMode::VerifyCa => Verification::Chain,
            SslMode::VerifyFull if ca_file.is_some() => Verification::FullWithCommonName,
            SslMode::VerifyFull | SslMode::Disable => Verification::Full,
        };

        let roots = match ca_file {
            _ if mode == SslMode::Disable => TrustRoots::none(),
            Some(path) => TrustRoots::read_file(path).map_err(|error| {
                PublishError::permanent("sink.ca_file", format!("failed to read {}: {error}", path.display()))
            })?,
            None if verification == Verification::None => TrustRoots::none(),
            None => TrustRoots::host_and_bundled(),
        };
        Ok(Self(MakeRustlsConnect::new(roots.into_client_config(verification))))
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::tls_front::{CASES, certificate_path, serving};

    /// Accepts the request for TLS, and then any user.
    async fn serve(listener: TcpListener, certificate: &str) -> std::io::Result<u64> {
        let (mut stream, _) = listener.accept().await?;
        stream.read_u64().await?;
        stream.write_all(b"S").await?;

        let (mut stream, _) = serving(certificate).accept(stream).await?;
        stream.write_all(b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I").await?;
        stream.flush().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    }

    #[tokio::test]
    async fn a_server_must_be_trusted_and_named_by_its_certificate() {
        for (presented, trusted, is_accepted) in CASES {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("postgres://user@{}?sslmode=require", listener.local_addr().unwrap());
            let mut server = tokio::task::JoinSet::new();
            server.spawn(serve(listener, presented));

            let ca_file = trusted.map(certificate_path);
            let connector = TlsConnector::new(SslMode::VerifyFull, ca_file.as_deref()).unwrap();
            let error = Box::pin(tokio_postgres::connect(&url, connector)).await.err();
            assert_eq!(error.is_none(), is_accepted, "{presented}, {trusted:?}: {error:?}");
            assert!(error.is_none_or(|error| tepui_tls::is_certificate_error(&error)));
        }
    }
}
