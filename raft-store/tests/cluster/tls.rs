//! Tests of the peer listener: mutual TLS, migration without a restart, and the budget for bodies.

use std::time::Instant;

use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tepui_tls::{CA_LIFETIME, CERTIFICATE_LIFETIME, Ca, HostKind, Identity, Mode, PrivateKey, Tls, unix_now};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{Cluster, TIMEOUT, wait_until};

fn certify(tls: &Tls, ca: &Ca, kind: HostKind, host: u64) {
    let (key, identity) =
        (PrivateKey::generate().unwrap(), Identity { cluster: "c".into(), kind, host: host.to_string() });
    let chain = ca.issue(&identity, &key.public_key(), &[], unix_now(), CERTIFICATE_LIFETIME).unwrap();
    tls.set_certificate(&key, &chain).unwrap();
}

async fn assert_replicates(cluster: &Cluster, text: &str) {
    cluster.write(text).await;
    for id in cluster.running.keys() {
        wait_until(text, || cluster.applied(*id).into_iter().find(|(_, applied)| applied == text)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_migrate_and_rotate_one_at_a_time_and_then_fail_over() {
    let mut cluster = Cluster::started(3, |config| config.secret = Some("s3cret".to_owned())).await;
    let old = Ca::generate(unix_now(), CA_LIFETIME).unwrap();
    let new = old.generate_successor(unix_now(), CA_LIFETIME).unwrap();
    let (leader, _) = cluster.leader().await;
    for step in ["mixed", "strict", "renew", "drop the old CA"] {
        for id in [leader].into_iter().chain(cluster.others(leader)) {
            let tls = &cluster.tls[&id];
            match step {
                "mixed" => {
                    tls.set_trusted(old.certificate()).unwrap();
                    certify(tls, &old, HostKind::Master, id);
                    tls.set_mode(Mode::Mixed);
                }
                "strict" => tls.set_mode(Mode::Strict),
                "renew" => certify(tls, &new, HostKind::Master, id),
                _ => tls.set_trusted(new.certificate()).unwrap(),
            }
            assert_replicates(&cluster, &format!("{step} on {id}")).await;
        }
    }
    cluster.kill(leader);
    assert_replicates(&cluster, "after the failover").await;
    cluster.start(leader).await;
    assert_replicates(&cluster, "after the restart").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_peer_port_admits_only_current_masters() {
    let cluster = Cluster::started(1, |config| config.secret = Some("s3cret".to_owned())).await;
    let [ca, other] = [(); 2].map(|()| Ca::generate(unix_now(), CA_LIFETIME).unwrap());
    let (server, address) = (&cluster.tls[&1], cluster.store(1).peer_listen_addr());
    server.set_trusted(ca.certificate()).unwrap();
    certify(server, &ca, HostKind::Master, 1);
    let client = |issuer: &Ca, kind| {
        let tls = Tls::trusting(ca.certificate()).unwrap();
        certify(&tls, issuer, kind, 2);
        client_builder(ProxyPolicy::Direct, TlsPolicy::masters(&tls), TimeoutPolicy::PerRequest)
            .build()
            .unwrap()
    };
    let hello = async |client: &reqwest::Client, scheme: &str, secret: &str| {
        let request = client.post(format!("{scheme}://{address}/raft/v1/hello"));
        request.header("tepui-cluster-secret", secret).send().await.unwrap().status()
    };
    let master = client(&ca, HostKind::Master);
    for (mode, plain) in [(Mode::Mixed, 200), (Mode::Strict, 403)] {
        server.set_mode(mode);
        assert_eq!(hello(&master, "http", "s3cret").await, plain);
        assert_eq!(hello(&master, "http", "wrong").await, 403);
        assert_eq!(hello(&master, "https", "wrong").await, 200);
        assert_eq!(hello(&client(&ca, HostKind::Agent), "https", "s3cret").await, 403);
        assert_eq!(hello(&client(&other, HostKind::Master), "https", "s3cret").await, 403);
    }
    server.set_trusted(other.certificate()).unwrap();
    assert_eq!(hello(&master, "https", "s3cret").await, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_bodies_exhaust_the_budget_without_blocking_small_requests() {
    let cluster = Cluster::started(1, |_| {}).await;
    let (address, id) = (cluster.store(1).peer_listen_addr(), cluster.store(1).cluster_id().unwrap());
    let begin = async |length: usize| {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let head = format!(
            "POST /raft/v1/append HTTP/1.1\r\nhost: x\r\ntepui-cluster: {id}\r\ntepui-from: 2\r\ntepui-to: 1\r\n\
             expect: 100-continue\r\ncontent-length: {length}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut line = [0; 12];
        stream.read_exact(&mut line).await.unwrap();
        (String::from_utf8_lossy(&line[9..]).into_owned(), stream)
    };
    let mut stalled = Vec::new();
    for length in [32 << 20, 32 << 20, 32 << 20, 32 << 20, 32 << 20, 100] {
        stalled.push(begin(length).await);
    }
    let statuses: Vec<String> = stalled.into_iter().map(|(status, _)| status).collect();
    assert_eq!(statuses, ["100", "100", "100", "100", "503", "100"]);
    let deadline = Instant::now() + TIMEOUT;
    while begin(32 << 20).await.0 != "100" {
        assert!(Instant::now() < deadline, "closed connections still hold the budget");
    }
}
