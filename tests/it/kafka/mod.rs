//! Streams on real clusters with Apache Kafka and PostgreSQL.

mod pipeline;
mod seeds;
mod sinks;
