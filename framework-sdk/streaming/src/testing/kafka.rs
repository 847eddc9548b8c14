//! Kafka brokers for tests: the client library's fake broker, or Apache Kafka.
//!
//! If `.ci/kafka` has not installed Apache Kafka, its tests are reported as skipped.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use krafka::admin::{CreateTopicsOptions, NewTopic};
use krafka::testing::FakeBroker;
use krafka::{Kafka, Record};
use serde_json::Value;
use tepui_testkit::KafkaServer;

const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Sentinel message that marks the end of a partition for the reader.
const SENTINEL: &str = "end";

/// A fake or real broker.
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
            Self::Apache(server) => server.0.address(),
        }
    }

    pub async fn connect(&self) -> Kafka {
        Kafka::builder(self.servers()).connect().await.unwrap()
    }

    pub async fn create_topic(&self, name: &str, partitions: i32) {
        let topic = NewTopic::new(name, partitions, 1).unwrap();
        let admin = self.connect().await.admin();
        let mut created = admin.create_topics([topic], CreateTopicsOptions::default()).await.unwrap();
        created.remove(name).unwrap().unwrap();
    }

    /// Returns the messages that a `read_committed` consumer sees. Apache Kafka is read with its own console consumer.
    /// All writes to these topics must have ended.
    pub async fn committed(&self, topics: &[String]) -> Vec<Value> {
        let parse = |text: &[u8]| serde_json::from_slice(text).unwrap();
        let server = match self {
            Self::Apache(server) => server,
            Self::Fake(broker) => {
                let records = topics.iter().flat_map(|topic| broker.committed_records(topic).unwrap());
                return records.map(|record| parse(record.value.as_ref().unwrap())).collect();
            }
        };
        let mut open = self.write_sentinels(topics).await;
        let mut command = server.0.java("org.apache.kafka.tools.consumer.ConsoleConsumer");
        command
            .args(["--bootstrap-server", &self.servers(), "--include", &topics.join("|"), "--from-beginning"])
            .args([
                "--isolation-level",
                "read_committed",
                "--timeout-ms",
                &READ_TIMEOUT.as_millis().to_string(),
            ]);
        let read = tokio::task::spawn_blocking(move || {
            let mut reader = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            let (mut lines, mut messages) =
                (BufReader::new(reader.stdout.take().unwrap()).lines(), Vec::new());
            while open > 0
                && let Some(Ok(line)) = lines.next()
            {
                if line == SENTINEL { open -= 1 } else { messages.push(parse(line.as_bytes())) }
            }
            reader.kill().unwrap();
            reader.wait().unwrap();
            assert_eq!(open, 0, "partitions were not read to their end; is a transaction still open?");
            messages
        });
        read.await.unwrap()
    }

    /// Writes a sentinel to each partition and returns the partition count. An idle timeout would be slow, and wrong on
    /// a slow machine.
    async fn write_sentinels(&self, topics: &[String]) -> usize {
        let kafka = self.connect().await;
        let (producer, mut count) = (kafka.producer().build().await.unwrap(), 0);
        for topic in topics {
            for found in
                crate::connectors::kafka::describe_topic(&kafka.admin(), topic).await.unwrap().partitions
            {
                let _ = producer.send(Record::new(topic, SENTINEL).partition(found.partition)).await.unwrap();
                count += 1;
            }
        }
        producer.close().await.unwrap();
        count
    }
}

/// A single Apache Kafka node that is both broker and controller.
pub struct Apache(KafkaServer);

impl Apache {
    /// Starts a server; `None` if Kafka is not installed.
    pub fn start() -> Option<Self> {
        if !super::may_start_server() {
            return None;
        }

        KafkaServer::start().map(Self)
    }

    /// Restarts a stopped server and waits until it accepts connections.
    pub fn begin(&mut self) {
        self.0.restart();
    }

    /// Returns the file with the first messages of a partition, such as `topic-0`.
    #[cfg(test)]
    pub(crate) fn locate_first_segment(&self, partition: &str) -> std::path::PathBuf {
        let command = self.0.java("kafka.Kafka");
        command.get_current_dir().unwrap().join(format!("data/{partition}/{:020}.log", 0))
    }

    /// Kills the server.
    pub fn stop(&mut self) {
        self.0.stop();
    }
}
