//! A NATS JetStream cluster of three servers on loopback, for comparison, with a minimal client of its text protocol.
//!
//! Each stream has three replicas, a sync for each write, deduplication, and a durable push consumer that acknowledges
//! each message. The cluster's directory marks its processes for a meter.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};
use tepui::cluster::{CLUSTER_VARIABLE, Process};
use tepui_testkit::{Wait, reserve_port};
use tepui_tests::harness::{WAIT_TIMEOUT, eventually};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::match_records;
use super::outputs::decode;
use super::senders::{RECORDS_PER_STREAM, RETRY_INTERVAL, draw_times, encode};

/// A cluster that has not elected its meta leader yet does not respond at all.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A consumer pushes only to a subscription with exactly this subject. A wildcard receives nothing.
const DELIVER_SUBJECT: &str = "deliveries";

pub(super) struct NatsCluster {
    /// The client port of the first server.
    port: u16,
    processes: Vec<Process>,
}

impl NatsCluster {
    pub(super) fn start(program: &Path, dir: &Path) -> anyhow::Result<Self> {
        let client_ports = [(); 3].map(|()| reserve_port());
        let route_ports = [(); 3].map(|()| reserve_port());
        let routes = route_ports.map(|port| format!("\"nats://127.0.0.1:{port}\"")).join(", ");
        let environment = [(CLUSTER_VARIABLE, dir.display().to_string())];

        let mut cluster = Self { port: client_ports[0], processes: Vec::new() };
        for (index, (client_port, route_port)) in client_ports.into_iter().zip(route_ports).enumerate() {
            let store = dir.join(format!("nats-{index}"));
            let config = format!(
                "server_name: n{index}\nlisten: \"127.0.0.1:{client_port}\"\n\
                 jetstream {{ store_dir: \"{}\", sync_interval: always }}\n\
                 cluster {{ name: bench, listen: \"127.0.0.1:{route_port}\", routes: [{routes}] }}\n",
                store.display()
            );
            let config_path = store.with_extension("conf");
            fs::write(&config_path, config)?;

            let arguments = [format!("--config={}", config_path.display())];
            let log = File::create(store.with_extension("log"))?;
            cluster.processes.push(Process::start(program, &arguments, &environment, log)?);
        }
        Ok(cluster)
    }

    pub(super) async fn create_streams(&self, count: u64) -> anyhow::Result<NatsStreams> {
        let subscribe = || async { Connection::open(self.port, DELIVER_SUBJECT).await.ok() };
        let subscriber = eventually("the first NATS server", subscribe).await?;

        let mut publishers = Vec::new();
        for index in 0..count {
            let mut publisher = Publisher {
                port: self.port,
                stream: format!("s{index}"),
                connection: None,
                last_record: index * RECORDS_PER_STREAM,
            };
            publisher.create_stream().await?;
            publishers.push(publisher);
        }
        Ok(NatsStreams { publishers, subscriber })
    }
}

impl Drop for NatsCluster {
    fn drop(&mut self) {
        self.processes.iter_mut().for_each(Process::kill);
    }
}

/// A publisher for each stream, and one subscriber to all their consumers.
pub(super) struct NatsStreams {
    publishers: Vec<Publisher>,
    subscriber: Connection,
}

impl NatsStreams {
    /// Publishes `count` records to each stream, and checks that exactly those arrive. Returns their latencies.
    pub(super) async fn pass(&mut self, count: usize, duration: Duration) -> anyhow::Result<Vec<f64>> {
        let total = self.publishers.len() * count;
        let send = try_join_all(self.publishers.iter_mut().map(|each| each.send_over(count, duration)));
        let watch = self.subscriber.consume(total);

        let both = timeout(duration + WAIT_TIMEOUT, futures::future::try_join(send, watch));
        let (sent, seen) = both.await.context("wait for the records of NATS")??;
        match_records(sent.concat(), seen)
    }
}

/// The only publisher of a stream. It sends one record at a time.
struct Publisher {
    port: u16,
    stream: String,
    /// `None` after a failed request, which may have left a message half read.
    connection: Option<Connection>,
    last_record: u64,
}

impl Publisher {
    async fn create_stream(&mut self) -> anyhow::Result<()> {
        let name = self.stream.clone();
        let stream = json!({ "name": name, "subjects": [name], "num_replicas": 3 });
        self.request(&format!("$JS.API.STREAM.CREATE.{name}"), "", &stream.to_string()).await?;

        let config =
            json!({ "durable_name": "d", "deliver_subject": DELIVER_SUBJECT, "ack_policy": "explicit" });
        let consumer = json!({ "stream_name": name, "config": config });
        self.request(&format!("$JS.API.CONSUMER.DURABLE.CREATE.{name}.d"), "", &consumer.to_string()).await
    }

    /// Returns each record with the time when it was due.
    async fn send_over(&mut self, count: usize, duration: Duration) -> anyhow::Result<Vec<(u64, Instant)>> {
        let subject = self.stream.clone();
        let mut sent = Vec::new();
        for due_at in draw_times(count, duration) {
            tokio::time::sleep_until(due_at.into()).await;
            self.last_record += 1;

            let record = self.last_record;
            self.request(&subject, &format!("Nats-Msg-Id: {record}\r\n"), &encode(record)).await?;
            sent.push((record, due_at));
        }
        Ok(sent)
    }

    /// Repeats an idempotent request until it succeeds. Each line of `headers` ends with CRLF.
    async fn request(&mut self, subject: &str, headers: &str, body: &str) -> anyhow::Result<()> {
        let wait = Wait::up_to(WAIT_TIMEOUT).every(RETRY_INTERVAL);
        while let Err(error) = Box::pin(self.try_request(subject, headers, body)).await {
            wait.retry(|| format!("send to NATS subject {subject}: {error:#}")).await?;
        }
        Ok(())
    }

    async fn try_request(&mut self, subject: &str, headers: &str, body: &str) -> anyhow::Result<()> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(self.port, &format!("reply.{}.*", self.stream)).await?,
        };

        let reply_to = format!("reply.{}.{}", self.stream, rand::random::<u64>());
        let headers = format!("NATS/1.0\r\n{headers}\r\n");
        let sizes = format!("{} {}", headers.len(), headers.len() + body.len());
        connection.write(&format!("HPUB {subject} {reply_to} {sizes}\r\n{headers}{body}\r\n")).await?;

        let response = timeout(REQUEST_TIMEOUT, connection.read_response(&reply_to)).await??;
        ensure!(response["error"].is_null(), "{}", response["error"]);

        self.connection = Some(connection);
        Ok(())
    }
}

/// A connection with one subscription.
struct Connection {
    socket: BufReader<TcpStream>,
}

struct Message {
    subject: String,
    reply_to: Option<String>,
    headers: String,
    body: String,
}

impl Connection {
    async fn open(port: u16, subject: &str) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;

        let mut connection = Self { socket: BufReader::new(socket) };
        let options = json!({ "verbose": false, "headers": true, "no_responders": true });
        connection.write(&format!("CONNECT {options}\r\nSUB {subject} 1\r\n")).await?;
        Ok(connection)
    }

    /// Receives and acknowledges `count` records. Returns each with the time when it arrived.
    async fn consume(&mut self, count: usize) -> anyhow::Result<Vec<(u64, Instant)>> {
        let mut seen = Vec::new();
        while seen.len() < count {
            let message = self.read_message().await?;
            seen.push((decode(message.body.as_bytes())?, Instant::now()));

            let ack_subject = message.reply_to.context("a delivery has no reply subject")?;
            self.write(&format!("PUB {ack_subject} 0\r\n\r\n")).await?;
        }
        Ok(seen)
    }

    /// Skips late responses to earlier requests.
    async fn read_response(&mut self, subject: &str) -> anyhow::Result<Value> {
        loop {
            let message = self.read_message().await?;
            if message.subject == subject {
                // If no server listens to the request's subject, the response is only the status 503.
                ensure!(!message.body.is_empty(), "the response is {}", message.headers.trim());
                return Ok(serde_json::from_str(&message.body)?);
            }
        }
    }

    /// Responds to the server's pings while it waits.
    async fn read_message(&mut self) -> anyhow::Result<Message> {
        loop {
            let mut line = String::new();
            let line_bytes = self.socket.read_line(&mut line).await?;
            ensure!(line_bytes > 0, "the NATS server closed the connection");

            let fields: Vec<&str> = line.split_whitespace().collect();
            match fields.as_slice() {
                ["INFO", ..] => {}
                ["PING"] => self.write("PONG\r\n").await?,
                ["MSG", subject, _, reply_to @ .., total] => {
                    return self.read_payload(subject, reply_to, 0, total.parse()?).await;
                }
                ["HMSG", subject, _, reply_to @ .., headers, total] => {
                    return self.read_payload(subject, reply_to, headers.parse()?, total.parse()?).await;
                }
                _ => bail!("the NATS server sent {}", line.trim()),
            }
        }
    }

    /// `reply_to` has at most one subject.
    async fn read_payload(
        &mut self,
        subject: &str,
        reply_to: &[&str],
        header_bytes: usize,
        total_bytes: usize,
    ) -> anyhow::Result<Message> {
        let mut payload = vec![0; total_bytes + "\r\n".len()];
        self.socket.read_exact(&mut payload).await?;
        payload.truncate(total_bytes);

        let text = String::from_utf8(payload)?;
        let (headers, body) = text.split_at_checked(header_bytes).context("split a message of NATS")?;
        Ok(Message {
            subject: subject.to_owned(),
            reply_to: reply_to.first().copied().map(str::to_owned),
            headers: headers.to_owned(),
            body: body.to_owned(),
        })
    }

    async fn write(&mut self, text: &str) -> anyhow::Result<()> {
        Ok(self.socket.write_all(text.as_bytes()).await?)
    }
}
