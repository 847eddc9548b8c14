//! Tests of TLS between senders and receivers.

use std::io::{Read, Write};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::*;

const CA: &[u8] = include_bytes!("../../../testing/tls/ca.pem");
const KEY: &str = include_str!("../../../testing/tls/server.key");

fn start(kind: &str, key: &str) -> Fixture {
    let source =
        format!("kind = '{kind}'\ncopies = 1\nformat = 'csv'\ntls_cert_file = 'cert'\ntls_key_file = 'key'");
    let mut fixture = Fixture::new(&source);
    fixture.job = fixture.job.with_base(fixture.dir.path()).unwrap();
    std::fs::write(fixture.dir.path().join("cert"), include_str!("../../../testing/tls/server.pem")).unwrap();
    std::fs::write(fixture.dir.path().join("key"), key).unwrap();
    fixture.start("a1");
    fixture
}

/// Sends `request` in plain text and then over TLS, and returns both responses.
async fn send_both_ways(fixture: &Fixture, request: &str) -> [String; 2] {
    let address = wait_for_address(&fixture.job).await;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(CA).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(tepui_tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let session = rustls::ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap()).unwrap();

    let connect = || std::net::TcpStream::connect(&address).unwrap();
    [exchange(connect(), request), exchange(rustls::StreamOwned::new(session, connect()), request)]
}

fn exchange(mut stream: impl Read + Write, request: &str) -> String {
    let mut response = String::new();
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_certificate_only_tls_senders_are_acknowledged() {
    let post = "POST /records HTTP/1.1\r\nhost: h\r\nconnection: close\r\ncontent-length: 3\r\n\r\nx,1";
    // The bad record makes the receiver close the connection.
    for (kind, request, acknowledgment) in [("http", post, "HTTP/1.1 200"), ("tcp", "x,1\nx,bad\n", "1\n")] {
        let fixture = start(kind, KEY);
        let [plain, encrypted] = send_both_ways(&fixture, request).await;

        assert!(plain.contains("this receiver requires"), "{plain}");
        assert!(encrypted.starts_with(acknowledgment), "{encrypted}");
        assert_eq!(fixture.run_driver(1, TIMEOUT).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_key_opens_no_port_and_is_named_in_the_status() {
    let fixture = start("http", "nonsense");
    let is_reported = async || {
        let register = fixture.register.writer(0).get().await.unwrap().unwrap();
        String::from_utf8_lossy(&register.value).contains("agent a1 has stopped: failed to load the TLS")
    };

    fixture.with_driver(wait_until("the note", is_reported)).await.unwrap();
    assert!(listen_addresses(&fixture.job).is_empty());

    let without_key = fixture.job.as_toml().replace("tls_key_file", "token_file");
    assert!(Job::from_toml_str(&without_key).unwrap_err().to_string().contains("source.tls_key_file"));
}
