//! Kafka: the client's fake broker, or Apache Kafka itself.
//!
//! Where `.ci/kafka` has not installed the latter, its tests are skipped with a word, unless `TEPUI_KAFKA_REQUIRED` is `1`.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use krafka::admin::{CreateTopicsOptions, NewTopic};
use krafka::testing::FakeBroker;
use krafka::{Kafka, Record};
use serde_json::Value;
use tempfile::TempDir;

use super::tied;

const PATIENCE: Duration = Duration::from_secs(120);
/// The last message of a partition, for its reader.
const END: &str = "end";

/// Either of them.
pub enum Broker {
    Fake(FakeBroker),
    Apache(Apache),
}

impl Broker {
    pub async fn fake() -> Self {
        Self::Fake(FakeBroker::start().await.unwrap())
    }

    pub fn servers(&self) -> String {
        match self {
            Self::Fake(broker) => broker.bootstrap_servers(),
            Self::Apache(server) => format!("127.0.0.1:{}", server.port),
        }
    }

    pub async fn connect(&self) -> Kafka {
        Kafka::builder(self.servers()).connect().await.unwrap()
    }

    pub async fn create_topic(&self, name: &str, partitions: i32) {
        let topic = NewTopic::new(name, partitions, 1).unwrap();
        let admin = self.connect().await.admin();
        let mut made = admin.create_topics([topic], CreateTopicsOptions::default()).await.unwrap();
        made.remove(name).unwrap().unwrap();
    }

    /// What somebody reads who reads only what was committed; Apache Kafka is asked by its own program.
    /// Nothing may write to these topics any more.
    pub async fn committed(&self, topics: &[String]) -> Vec<Value> {
        let parse = |text: &[u8]| serde_json::from_slice(text).unwrap();
        let server = match self {
            Self::Apache(server) => server,
            Self::Fake(broker) => {
                let records = topics.iter().flat_map(|topic| broker.committed_records(topic).unwrap());
                return records.map(|record| parse(record.value.as_ref().unwrap())).collect();
            }
        };
        let mut open = self.end(topics).await;
        let mut command = server.java("org.apache.kafka.tools.consumer.ConsoleConsumer");
        command
            .args(["--bootstrap-server", &self.servers(), "--include", &topics.join("|"), "--from-beginning"])
            .args(["--isolation-level", "read_committed", "--timeout-ms", &PATIENCE.as_millis().to_string()]);
        let read = tokio::task::spawn_blocking(move || {
            let mut reader = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            let (mut lines, mut messages) =
                (BufReader::new(reader.stdout.take().unwrap()).lines(), Vec::new());
            while open > 0
                && let Some(Ok(line)) = lines.next()
            {
                if line == END { open -= 1 } else { messages.push(parse(line.as_bytes())) }
            }
            reader.kill().unwrap();
            reader.wait().unwrap();
            assert_eq!(open, 0, "partitions were not read to their end; is a transaction still open?");
            messages
        });
        read.await.unwrap()
    }

    /// Marks the end of each partition, and returns how many there are. Silence would tell it late, and on a slow machine wrongly.
    async fn end(&self, topics: &[String]) -> usize {
        let kafka = self.connect().await;
        let (producer, mut count) = (kafka.producer().build().await.unwrap(), 0);
        for topic in topics {
            for found in crate::kafka::describe(&kafka.admin(), topic).await.unwrap().partitions {
                let _ = producer.send(Record::new(topic, END).partition(found.partition)).await.unwrap();
                count += 1;
            }
        }
        producer.close().await.unwrap();
        count
    }
}

/// One node of Apache Kafka, which is broker and controller.
pub struct Apache {
    folder: TempDir,
    libraries: PathBuf,
    port: u16,
    process: Option<Child>,
}

impl Apache {
    /// Returns a server that answers; `None` if it is not installed.
    pub fn start() -> Option<Self> {
        let Some(libraries) = libraries() else {
            let required = std::env::var("TEPUI_KAFKA_REQUIRED").is_ok_and(|value| value == "1");
            assert!(!required, "Apache Kafka is required and not installed");
            println!("skipped: Apache Kafka is not installed; .ci/kafka installs it");
            return None;
        };
        let folder = tempfile::tempdir().unwrap();
        let free = || TcpListener::bind("127.0.0.1:0").unwrap();
        // Both at once, so that they are two.
        let listeners = [free(), free()];
        let [port, controller] = listeners.each_ref().map(|listener| listener.local_addr().unwrap().port());
        drop(listeners);
        let settings = format!(
            "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@127.0.0.1:{controller}\n\
             listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}\n\
             advertised.listeners=PLAINTEXT://127.0.0.1:{port}\ncontroller.listener.names=CONTROLLER\n\
             listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT\nlog.dirs={}/data\n\
             offsets.topic.num.partitions=1\noffsets.topic.replication.factor=1\n\
             transaction.state.log.num.partitions=4\ntransaction.state.log.replication.factor=1\n\
             transaction.state.log.min.isr=1\ngroup.initial.rebalance.delay.ms=0\n",
            folder.path().display()
        );
        std::fs::write(folder.path().join("settings"), settings).unwrap();
        let mut server = Self { folder, libraries, port, process: None };
        let formatted = server
            .java("kafka.tools.StorageTool")
            .args(["format", "--cluster-id", "AAAAAAAAAAAAAAAAAAAAAQ", "--config", "settings"])
            .output()
            .unwrap();
        assert!(formatted.status.success(), "format: {}", String::from_utf8_lossy(&formatted.stderr));
        server.begin();
        Some(server)
    }

    /// Starts the process, and waits until it takes connections.
    pub fn begin(&mut self) {
        let log = File::create(self.folder.path().join("log")).unwrap();
        let mut command = self.java("kafka.Kafka");
        command.arg("settings").stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(tied::start(command));
        let began = Instant::now();
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            let log = std::fs::read_to_string(self.folder.path().join("log")).unwrap();
            assert!(began.elapsed() < PATIENCE, "Kafka does not start: {log}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Ends the process at once, as a crash would.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    fn java(&self, class: &str) -> Command {
        let mut command = tied::command("java");
        command
            .args(["-Xmx400m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp"])
            .arg(self.libraries.join("*"))
            .arg(class)
            .current_dir(self.folder.path())
            .stdin(Stdio::null());
        command
    }
}

impl Drop for Apache {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The folder into which `.ci/kafka` installs: beside the programs that Cargo makes, which are one or two folders further down.
fn libraries() -> Option<PathBuf> {
    let named = std::env::var_os("TEPUI_KAFKA_DIR").map(PathBuf::from);
    let program = std::env::current_exe().unwrap_or_default();
    let beside = program.ancestors().skip(2).take(2).map(|folder| folder.join("kafka"));
    named.into_iter().chain(beside).map(|folder| folder.join("lib")).find(|folder| folder.is_dir())
}
