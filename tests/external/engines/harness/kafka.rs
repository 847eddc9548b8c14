//! An Apache Kafka server with one topic, as the input of a scenario.

use anyhow::Context;
use krafka::Record;
use krafka::admin::{CreateTopicsOptions, NewTopic};
use tepui_testkit::KafkaServer;

pub(crate) struct Kafka {
    server: KafkaServer,
    client: krafka::Kafka,
    topic: String,
    partitions: i32,
}

impl Kafka {
    pub(crate) async fn start(topic: &str, partitions: i32) -> anyhow::Result<Self> {
        let server = tokio::task::spawn_blocking(KafkaServer::start).await?;
        let server = server.context("Apache Kafka is not installed; run .ci/kafka")?;
        let client = Box::pin(krafka::Kafka::builder(server.address()).connect()).await?;
        let topics = [NewTopic::new(topic, partitions, 1)?];
        let mut created =
            Box::pin(client.admin().create_topics(topics, CreateTopicsOptions::default())).await?;
        created.remove(topic).with_context(|| format!("no response for topic {topic}"))??;
        Ok(Self { server, client, topic: topic.to_owned(), partitions })
    }

    pub(crate) fn address(&self) -> String {
        self.server.address()
    }

    /// Writes the values to the partitions in turn, and waits until all are acknowledged.
    pub(crate) async fn produce(&self, values: impl IntoIterator<Item = String>) -> anyhow::Result<()> {
        let producer = Box::pin(self.client.producer().build()).await?;
        let mut in_flight = Vec::new();
        for (value, partition) in values.into_iter().zip((0..self.partitions).cycle()) {
            let record = Record::new(self.topic.as_str(), value).partition(partition);
            in_flight.push(Box::pin(producer.enqueue(record)).await?);
        }
        for written in in_flight {
            let _metadata = written.await?;
        }
        Ok(producer.close().await?)
    }
}
