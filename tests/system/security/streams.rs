//! Streams with receivers: TLS between a job's processes, their migration, and memory under hostile senders.

use std::fs;
use std::sync::Arc;

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tepui_tests::harness::{self, TestCluster, eventually, stream_processes, was_logged};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::harness::{TEPUI, https, start_secure};

async fn submit(test: &TestCluster, kind: &str, copies: usize) -> Result<()> {
    let root = test.cluster.dir().display();
    let job = format!(
        "name = 'numbers'\n[source]\nkind = '{kind}'\nlisten = '127.0.0.1:0'\nwal = '{root}/wal/{{agent}}'\n\
         copies = {copies}\ncolumns = [{{ name = 'n', type = 'int' }}]\n[sink]\nkind = 'files'\npath = '{root}/out'\n\
         [checkpoint]\npath = '{root}/state'\n[executors]\ncount = {copies}\n[batch]\ninterval_ms = 100\n"
    );
    fs::write(test.cluster.dir().join("job.toml"), job)?;
    test.run(&["submit", "job.toml"]).await.map(drop)
}

fn endpoints(test: &TestCluster) -> Vec<Value> {
    let entries = fs::read_dir(test.cluster.dir().join("state/receivers")).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path()).filter(|path| path.extension().is_some());
    paths.filter_map(|path| fs::read_to_string(path).ok()?.parse().ok()).collect()
}

fn listen_address(test: &TestCluster) -> Option<String> {
    endpoints(test).first()?["listens"].as_str().map(str::to_owned)
}

/// Sends the record `n`, and checks that the output becomes exactly 1 to `n`.
async fn send_and_verify(test: &TestCluster, n: u64) -> Result<()> {
    let client = https()?;
    eventually("an acknowledgment", || async {
        let request = client.post(format!("http://{}/records", listen_address(test)?));
        let request =
            request.header("tepui-job", "numbers").header("tepui-sender", "s").header("tepui-number", n);
        request.body(format!("{{\"n\":{n}}}")).send().await.ok()?.error_for_status().ok()
    })
    .await?;
    let mut output = eventually("the record in the output", || async {
        let files = tepui_streaming::local::published_files(&test.cluster.dir().join("out")).ok()?;
        let text: String = files.iter().flat_map(fs::read_to_string).collect();
        let numbers: Vec<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
        numbers.contains(&n).then_some(numbers)
    })
    .await?;
    output.sort_unstable();
    assert_eq!(output, Vec::from_iter(1..=n));
    Ok(())
}

fn kill_driver(test: &TestCluster) {
    for pid in stream_processes(test.cluster.dir(), "stream-driver") {
        // It may have exited already.
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secure_stream_uses_tls_and_its_executors_find_the_next_driver() -> Result<()> {
    let test = start_secure(1, 2).await?;
    submit(&test, "http", 2).await?;
    send_and_verify(&test, 1).await?;
    let mut executors = stream_processes(test.cluster.dir(), "stream-executor");
    kill_driver(&test);
    send_and_verify(&test, 2).await?;
    executors.retain(|pid| stream_processes(test.cluster.dir(), "stream-executor").contains(pid));
    assert_eq!((executors.len(), endpoints(&test).len()), (2, 2));
    for endpoint in endpoints(&test) {
        let [address, id] = ["address", "id"].map(|key| endpoint[key].as_str().unwrap());
        for scheme in ["http", "https"] {
            assert_eq!(https()?.get(format!("{scheme}://{address}/{id}/logs")).send().await?.status(), 403);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_driver_that_restarts_in_mixed_mode_replaces_its_plain_receivers() -> Result<()> {
    let test = harness::start(harness::options(TEPUI, 1, 2)).await?;
    submit(&test, "http", 2).await?;
    send_and_verify(&test, 1).await?;
    let (key, admin) = (test.cluster.master_dir(0).join("security/sealing.key"), test.cluster.client_file());
    let (key, admin) = (key.to_str().unwrap(), admin.to_str().unwrap());
    test.run(&["security", "create-key", key]).await?;
    test.run(&["security", "enable", "--timeout", "100s", "--key-file", key, "--write-client-file", admin])
        .await?;
    for agent in 0..2 {
        let joined = || test.cluster.log(&format!("agent-{}", agent + 1)).contains("received a certificate");
        eventually("the agent's certificate", || async { joined().then_some(()) }).await?;
    }
    send_and_verify(&test, 2).await?;
    kill_driver(&test);
    send_and_verify(&test, 3).await?;
    let all_use_tls = || endpoints(&test).iter().all(|endpoint| endpoint["tls"] == true);
    eventually("WAL servers with TLS", || async { all_use_tls().then_some(()) }).await?;
    assert!(was_logged(test.cluster.dir(), "the executor does not use TLS"));
    send_and_verify(&test, 4).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "sends over a gigabyte"]
async fn senders_add_at_most_80_mib_to_a_receiver() -> Result<()> {
    let record = format!("{{\"n\":\"x\",\"padding\":\"{}\"}}\n", "x".repeat(1_000_000));
    let head = format!("POST /records HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", record.len());
    for (kind, senders, request) in [("http", 600, head + record.as_str()), ("tcp", 100, record.clone())] {
        let test = harness::start(harness::options(TEPUI, 1, 1)).await?;
        submit(&test, kind, 1).await?;
        let address = eventually("a receiver", || async { listen_address(&test) }).await?;
        let pid = stream_processes(test.cluster.dir(), "stream-executor")[0];
        let peak_mib = || {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the executor is alive");
            let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
            kib.unwrap().parse::<u64>().unwrap() >> 10
        };
        let (before, request) = (peak_mib(), Arc::<str>::from(request));
        for withheld_bytes in [0, 1] {
            let mut tasks = JoinSet::new();
            for _ in 0..senders {
                let (address, request) = (address.clone(), Arc::clone(&request));
                tasks.spawn(async move {
                    let mut stream = TcpStream::connect(address).await?;
                    stream.write_all(&request.as_bytes()[..request.len() - withheld_bytes]).await?;
                    stream.read_u8().await
                });
            }
            // Stalled TCP senders time out eight at a time.
            for _ in 0..if kind == "tcp" && withheld_bytes > 0 { 8 } else { senders } {
                tokio::time::timeout(harness::WAIT_TIMEOUT, tasks.join_next()).await?;
            }
        }
        println!("{kind}: peak memory rose from {before} to {} MiB", peak_mib());
        assert!(peak_mib() <= before + 80);
        if kind == "http" {
            send_and_verify(&test, 1).await?;
        }
    }
    Ok(())
}
