//! Tests of fetching over HTTPS with certificate verification. Keys are generated for each run by `openssl`; without it
//! the test prints a skip message.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tepui_proto::v1::TaskState as State;
use tepui_testkit::{Prerequisite, require};

use crate::fixture::{TestAgent, wait_for_lines, wrap_shim_command};
use crate::mock_master::{Master, shell};
use crate::tasks::fetcher::{RAW_RESPONSE, uri, with_uris};

/// Returns a key and a self-signed certificate for this IP address, as PEM.
fn identity(name: &str, ip: &str) -> Vec<u8> {
    let arguments = format!(
        "req -x509 -newkey ed25519 -nodes -keyout - -subj /CN={name} \
         -addext subjectAltName=IP:{ip} -addext basicConstraints=CA:FALSE"
    );
    let output = Command::new("openssl").args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Serves one request for a file and returns its URL.
fn serve(identity: &[u8]) -> String {
    let chain = vec![CertificateDer::from_pem_slice(identity).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(identity).unwrap();
    let config = ServerConfig::builder_with_provider(tepui_tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let connection = ServerConnection::new(Arc::new(config)).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("https://{}/file", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
        if BufReader::new(&mut stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
            stream.write_all(RAW_RESPONSE).and_then(|()| stream.flush()).unwrap();
        }
    });
    address
}

#[tokio::test]
async fn files_are_fetched_only_from_servers_with_trusted_certificates() {
    if !require(Prerequisite::Program("openssl")) {
        return;
    }

    let all = [("good", "127.0.0.1"), ("unknown", "127.0.0.1"), ("other", "192.0.2.1")];
    let [good, unknown, other] = all.map(|(name, ip)| identity(name, ip));
    let trusted = tempfile::NamedTempFile::new().unwrap();
    fs::write(&trusted, [&good[..], &other].concat()).unwrap();
    // The fetch helper runs as the task's user.
    fs::set_permissions(&trusted, Permissions::from_mode(0o644)).unwrap();
    let line = format!("export SSL_CERT_FILE={} NO_PROXY=127.0.0.1", trusted.path().display());
    let master = Master::start().await;
    let agent =
        TestAgent::start_with(vec![master.address.clone()], |config| wrap_shim_command(config, &line)).await;
    master.registration(1).await;
    master.run(with_uris(shell("good", "cat file"), vec![uri(serve(&good))]), 1).await;
    master.update("good", State::TaskFinished).await;
    assert_eq!(wait_for_lines(&agent.sandbox("good").join("stdout")).await, "hello\n");

    for (launch_seq, identity, expected) in [(2, unknown, "UnknownIssuer"), (3, other, "not valid for name")]
    {
        let id = format!("t{launch_seq}");
        master.run(with_uris(shell(&id, "true"), vec![uri(serve(&identity))]), launch_seq).await;
        let failed = master.update(&id, State::TaskFailed).await;
        assert!(failed.message().contains(expected), "{failed:?}");
    }
}
