//! Handshake benchmark: what 10,000 agents that connect at once cost a master, with mutual TLS and without.
//!
//! Each connection makes a full handshake with an agent's certificate, sends one request and stays open. The work of
//! re-registration comes on top; `storm` measures it.

use std::time::Instant;

use anyhow::Context;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::{StreamExt, TryStreamExt};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use tepui::cluster::{LocalCluster, Options};
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT, pss};
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tepui_tls::{Alpn, Expect, MaybeTls, PrivateKey, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{Figure, Settings, cpu_time};

const CONCURRENT_HANDSHAKES: usize = 256;

pub(crate) async fn cost(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?;
    let (count, rounds) = if settings.short { (100, 1) } else { (10_000, 3) };
    let mut figures = Vec::new();
    for (secure, name) in [(false, "plain"), (true, "mutual TLS")] {
        let mut samples = Vec::new();
        for _ in 0..rounds {
            samples.push(Box::pin(run_round(settings, secure, count)).await?);
        }
        let columns = [("elapsed time", "s"), ("master's CPU time", "s"), ("master's added memory", "MB")];
        for (column, (what, unit)) in columns.into_iter().enumerate() {
            let values = samples.iter().map(|sample| sample[column]).collect();
            figures.push(Figure::of(
                "handshakes",
                &format!("{count} connections, {name}: {what}"),
                unit,
                "",
                values,
            ));
        }
    }
    Ok(figures)
}

async fn run_round(settings: &Settings, secure: bool, count: usize) -> anyhow::Result<[f64; 3]> {
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let options = Options { masters: 1, agents: 0, secure, ..Options::new(&settings.executable, dir.path()) };
    let mut cluster = LocalCluster::prepare(options)?;
    cluster.start_all(WAIT_TIMEOUT).await?;
    cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let tls = if secure { Some(join(&cluster).await?) } else { None };
    let (master, pid) = (cluster.masters().remove(0), cluster.master_pid(0).context("the master's PID")?);
    let (memory, cpu, start) = (pss(pid)?, cpu_time::seconds(pid)?, Instant::now());
    let attempts = futures::stream::iter(0..count).map(|_| connect(&master, tls.as_ref()));
    let _open: Vec<MaybeTls> = attempts.buffer_unordered(CONCURRENT_HANDSHAKES).try_collect().await?;
    Ok([start.elapsed().as_secs_f64(), cpu_time::seconds(pid)? - cpu, pss(pid)? - memory])
}

/// Obtains an agent's certificate.
async fn join(cluster: &LocalCluster) -> anyhow::Result<Tls> {
    let tls = Tls::trusting(&cluster.ca_certificate().context("the CA")?)?;
    let key = PrivateKey::generate()?;
    let request = json!({
        "token": cluster.create_token(&["--agent"]).await?,
        "public_key": BASE64_STANDARD.encode(key.public_key().as_der()),
        "hostname": "bench",
    });
    let url = format!("{}/tepui/v1/security/join", cluster.url(&cluster.masters()[0]));
    let http = client_builder(ProxyPolicy::Direct, TlsPolicy::masters(&tls), TimeoutPolicy::PerRequest);
    let response = http.build()?.post(url).json(&request).send().await?;
    let grant: Value = response.error_for_status()?.json().await?;
    tls.set_certificate(&key, grant["chain"].as_str().context("a certificate")?)?;
    Ok(tls)
}

async fn connect(master: &str, tls: Option<&Tls>) -> anyhow::Result<MaybeTls> {
    let tcp = TcpStream::connect(master).await?;
    tcp.set_nodelay(true)?;
    let mut stream = match tls {
        Some(tls) => tls.connect(tcp, Expect::Master, Alpn::Http1).await?,
        None => MaybeTls::Plain(tcp),
    };
    stream.write_all(b"GET /health HTTP/1.1\r\nhost: bench\r\n\r\n").await?;
    stream.flush().await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    anyhow::ensure!(&status == b"HTTP/1.1 200", "{}", status.escape_ascii());
    Ok(stream)
}
