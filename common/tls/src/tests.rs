//! Tests of handshakes over loopback, and of the formats of keys, tokens and sealed data.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::HostKind::{Agent, Master};
use crate::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};

fn new_ca() -> Ca {
    Ca::generate(unix_now(), CA_LIFETIME).unwrap()
}

fn issue(ca: &Ca, kind: HostKind, now: u64) -> (PrivateKey, String) {
    let (key, identity) =
        (PrivateKey::generate().unwrap(), Identity { cluster: "c".into(), kind, host: "h".into() });
    let addresses = ["m.example:5050", "[::1]:5050", "not a name"].map(String::from);
    let chain = ca.issue(&identity, &key.public_key(), &addresses, now, CERTIFICATE_LIFETIME).unwrap();
    (key, chain)
}

fn host(ca: &Ca, kind: HostKind) -> Tls {
    let (tls, (key, chain)) = (Tls::trusting(ca.certificate()).unwrap(), issue(ca, kind, unix_now()));
    tls.set_certificate(&key, &chain).unwrap();
    tls
}

async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), listener.accept().await.unwrap().0)
}

async fn handshake(
    config: rustls::ClientConfig,
    name: &'static str,
    server: &Tls,
) -> io::Result<ConnectionInfo> {
    let (near, far) = socket_pair().await;
    let connecting =
        tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name.try_into().unwrap(), near);
    let (connected, accepted) = tokio::join!(connecting, server.accept(far));
    connected.and(accepted).map(|(_, info)| info)
}

async fn connect(client: &Tls, expect: Expect, server: &Tls) -> io::Result<ConnectionInfo> {
    handshake(client.client_config(expect, Alpn::Both), "public.example", server).await
}

#[tokio::test]
async fn a_pinned_client_sends_nothing_except_to_a_master_of_that_ca() {
    let (ca, other) = (new_ca(), new_ca());
    let client = Tls::pinned(ca.pin());
    assert!(connect(&client, Expect::Master, &host(&ca, Master)).await.unwrap().host.is_none());
    let (with_copied_ca, (key, chain)) = (Tls::new(), issue(&other, Master, unix_now()));
    with_copied_ca.set_certificate(&key, &(chain + ca.chain())).unwrap();
    for (server, reason) in [
        (host(&other, Master), "pin"),
        (host(&ca, Agent), "tepui://c/agent/h"),
        (with_copied_ca, "not from this cluster's CA"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http =
            client_builder(ProxyPolicy::Direct, TlsPolicy::masters(&client), TimeoutPolicy::PerRequest)
                .build()
                .unwrap();
        let request = http.post(format!("https://{}", listener.local_addr().unwrap())).body("secret");
        let accepting = async { server.accept(listener.accept().await.unwrap().0).await.is_ok() };
        let (response, accepted) = tokio::join!(request.send(), accepting);
        let error = response.unwrap_err();
        assert!(
            !accepted && is_certificate_error(&error) && format!("{error:?}").contains(reason),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn hosts_agree_on_x25519_without_a_further_round_trip() {
    let ca = new_ca();
    let server = host(&ca, Master);
    let (near, far) = socket_pair().await;

    let connecting = host(&ca, Agent).connect(near, Expect::Master, Alpn::Both);
    let (connected, accepted) = tokio::join!(connecting, server.accept(far));
    assert!(accepted.unwrap().1.host.is_some());

    let MaybeTls::Tls(stream) = connected.unwrap() else { panic!("the stream is plain") };
    let session = stream.get_ref().1;
    assert_eq!(session.negotiated_key_exchange_group().unwrap().name(), rustls::NamedGroup::X25519);
    assert_eq!(session.handshake_kind(), Some(rustls::HandshakeKind::Full));
}

#[test]
fn clients_of_outside_servers_offer_the_nist_curves_too() {
    let config = TrustRoots::none().into_client_config(Verification::Full);
    let groups = &config.crypto_provider().kx_groups;

    for name in [rustls::NamedGroup::X25519, rustls::NamedGroup::secp256r1, rustls::NamedGroup::secp384r1] {
        assert!(groups.iter().any(|group| group.name() == name), "{name:?}");
    }
}

#[tokio::test]
async fn a_fast_clock_at_an_issue_or_a_rotation_locks_no_host_out() {
    let next_year = unix_now() + 365 * 86_400;
    let old = new_ca();
    let new = old.generate_successor(next_year, CA_LIFETIME).unwrap();
    let client = host(&old, Agent);
    let server = host(&old, Master);

    for (key, chain) in [issue(&old, Master, next_year), issue(&new, Master, unix_now())] {
        server.set_certificate(&key, &chain).unwrap();
        assert!(connect(&client, Expect::Master, &server).await.is_ok());
    }
}

#[tokio::test]
async fn expired_and_foreign_hosts_connect_anonymously_until_they_renew() {
    let ca = new_ca();
    let (server, client) = (host(&ca, Master), host(&ca, Agent));
    let config = client.client_config(Expect::Master, Alpn::Http2);
    for ((key, chain), is_valid) in [
        (issue(&ca, Agent, unix_now() - 31 * 86_400), false),
        (issue(&new_ca(), Agent, unix_now()), false),
        (issue(&ca, Agent, unix_now()), true),
    ] {
        client.set_certificate(&key, &chain).unwrap();
        let info = handshake(config.clone(), "x", &server).await.unwrap();
        assert_eq!((info.host.is_some(), info.proven_key), (is_valid, Some(key.public_key())));
        assert_eq!(connect(&server, Expect::Host(Agent, "h".into()), &client).await.is_ok(), is_valid);
    }
    assert!(connect(&server, Expect::Host(Agent, "other".into()), &client).await.is_err());
    let verified = connect(&client, Expect::Master, &server).await.unwrap().host.unwrap();
    assert!(server.is_current(&verified));
    server.set_trusted(new_ca().certificate()).unwrap();
    assert!(!server.is_current(&verified));
    assert!(connect(&client, Expect::Master, &server).await.unwrap().host.is_none());
    assert!(connect(&server, Expect::Agent, &client).await.is_err());
}

#[tokio::test]
async fn a_certificate_is_useless_without_its_key() {
    let ca = new_ca();
    let (master, agent) = (host(&ca, Master), host(&ca, Agent));
    let own = |tls: &Tls| tls.0.load().own.clone().unwrap();
    let copied = CertifiedKey::new(own(&master).cert.clone(), own(&agent).key.clone());
    let mut config = agent.client_config(Expect::Master, Alpn::Both);
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(copied));
    assert!(handshake(config, "x", &master).await.is_err());
}

#[tokio::test]
async fn clients_of_an_earlier_ca_survive_rotations_but_its_hosts_do_not() {
    let first = new_ca();
    let (old, mut ca) = (host(&first, Agent), first.clone());
    for rotations in 1..=7 {
        let next = ca.generate_successor(unix_now(), CA_LIFETIME).unwrap();
        let key = PrivateKey::from_pem(&next.key().to_pem()).unwrap();
        ca = Ca::from_parts(next.certificate(), next.chain(), key).unwrap();
        let server = host(&ca, Master);
        let is_anonymous = connect(&old, Expect::Master, &server).await.ok().map(|info| info.host.is_none());
        assert_eq!(is_anonymous, (rotations <= 6).then_some(true), "{rotations}");
        assert_eq!(connect(&Tls::pinned(first.pin()), Expect::Master, &server).await.is_ok(), rotations <= 5);
        connect(&Tls::pinned(ca.pin()), Expect::Master, &server).await.unwrap();
    }
}

#[tokio::test]
async fn dropping_a_ca_invalidates_only_the_connections_of_hosts_that_did_not_renew() {
    let old = new_ca();
    let new = old.generate_successor(unix_now(), CA_LIFETIME).unwrap();
    for (ca, is_renewed) in [(&old, false), (&new, true)] {
        let (server, client) = (host(&old, Master), host(ca, Agent));
        client.set_trusted(&[old.certificate().trim(), new.certificate()].concat()).unwrap();
        let verified = connect(&client, Expect::Master, &server).await.unwrap().host.unwrap();
        server.set_trusted(new.certificate()).unwrap();
        assert_eq!(server.is_current(&verified), is_renewed);
        assert_eq!(client.certificate().unwrap().is_issued_by(&new.pin()), is_renewed);
    }
}

#[tokio::test]
async fn standard_clients_verify_names_and_are_not_asked_for_a_certificate() {
    let ca = new_ca();
    let (master, agent) = (host(&ca, Master), host(&ca, Agent));
    let public = rcgen::generate_simple_self_signed(["public.example".to_owned()]).unwrap();
    assert!(master.set_operator_certificate(&public.cert.pem(), &ca.key().to_pem()).is_err());
    master.set_operator_certificate(&public.cert.pem(), &public.signing_key.serialize_pem()).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(
        certificate::parse_certificates(&(public.cert.pem() + ca.certificate())).unwrap(),
    );
    let browser = rustls::ClientConfig::builder_with_provider(verify::PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_cert_resolver(agent.client_config(Expect::Master, Alpn::Both).client_auth_cert_resolver);
    for name in ["public.example", "m.example", "::1", MASTER_NAME] {
        assert_eq!(handshake(browser.clone(), name, &master).await.unwrap().proven_key, None);
        assert!(handshake(browser.clone(), name, &agent).await.is_err(), "{name}");
    }
    connect(&agent, Expect::Master, &master).await.unwrap();
}

#[tokio::test]
async fn only_holders_of_a_shared_secret_accept_each_other() {
    let [a, b, other] = [b"1", b"1", b"2"].map(|secret| {
        let tls = Tls::new();
        tls.set_shared_secret(secret).unwrap();
        tls
    });
    assert!(connect(&a, Expect::AnyHost, &b).await.unwrap().host.is_some());
    assert!(connect(&a, Expect::AnyHost, &other).await.is_err());
    other.set_trusted(&a.trusted_pem().unwrap()).unwrap();
    assert!(connect(&other, Expect::AnyHost, &a).await.unwrap().host.is_none());
}

#[tokio::test]
async fn plain_text_passes_through_and_stalled_handshakes_time_out() {
    let server = host(&new_ca(), Master);
    let (mut near, far) = socket_pair().await;
    near.write_all(b"G").await.unwrap();
    let (mut stream, info) = server.accept(far).await.unwrap();
    assert_eq!((info.tls, stream.read_u8().await.unwrap()), (false, b'G'));
    tokio::time::pause();
    for start in [&b""[..], b"\x16\x03"] {
        let (mut near, far) = socket_pair().await;
        near.write_all(start).await.unwrap();
        assert_eq!(server.accept(far).await.err().unwrap().kind(), io::ErrorKind::TimedOut);
    }
}

#[test]
fn certificates_have_the_requested_lifetime_and_a_valid_identity() {
    let (ca, now, day) = (new_ca(), 2_000_000_000, 86_400);
    let info =
        CertificateInfo::from_pem(&format!("\u{feff}{}", issue(&ca, Agent, now).1.replace('\n', " \r\n\t")))
            .unwrap();
    assert_eq!((info.not_before, info.not_after), (now - 3600, now + 30 * day));
    assert!((now + 15 * day..now + 20 * day).contains(&info.renew_at()));
    let identity = Identity { cluster: "c/master".into(), kind: Agent, host: "h".into() };
    assert!(ca.issue(&identity, &info.key, &[], now, CERTIFICATE_LIFETIME).is_err());
}

#[test]
fn tokens_survive_editors_and_errors_do_not_quote_them() {
    let token = JoinToken::generate([7; 32]);
    let text = token.encode();
    assert_eq!(JoinToken::parse(&format!("\u{feff}{text} \r\n")).unwrap().encode(), text);
    for bad in ["", &text[1..], &text[..text.len() - 2], &format!("{text}\n{text}"), &token.secret] {
        let error = JoinToken::parse(bad).unwrap_err();
        assert!(!format!("{error} {token:?}").contains(&token.secret[..16]));
    }
}

#[test]
fn sealed_data_opens_only_unchanged_with_its_key_and_context() {
    let key = SealingKey::generate();
    let sealed = key.seal("a", b"value");
    assert_ne!(sealed, key.seal("a", b"value"));
    assert_eq!(SealingKey::parse(&key.encode()).unwrap().open("a", &sealed).unwrap(), b"value");
    assert!(key.open("b", &sealed).is_err() && SealingKey::generate().open("a", &sealed).is_err());
    for index in 0..sealed.len() {
        let mut changed = sealed.clone();
        changed[index] ^= 1;
        assert!(key.open("a", &changed).is_err() && key.open("a", &sealed[..index]).is_err());
    }
    assert_ne!(key.mac("a", b"bc"), key.mac("ab", b"c"));
}

#[test]
fn a_stored_key_is_private_and_is_loaded_again() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("security/host.key");
    let public =
        PublicKey::try_from(String::from(PrivateKey::load_or_create(&path).unwrap().public_key())).unwrap();
    assert_eq!(PrivateKey::load_or_create(&path).unwrap().public_key(), public);
    let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
    write_private(&path, b"\xff\xfex\0").unwrap();
    assert!(PrivateKey::load_or_create(&path).unwrap_err().to_string().contains("save it as UTF-8"));
}
