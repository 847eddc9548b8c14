//! Streams on real clusters with Apache Kafka and PostgreSQL.

mod pipeline;
mod secured;
mod seeded_kills;
mod sinks;
