//! The Kafka source. A position is the next offset of each partition, and a range can be replayed.
//!
//! Reads use `read_committed` isolation. A planned range counts offsets, not messages: some offsets hold transaction
//! markers or were removed by compaction, and how many is known only after reading the range. No consumer group is read
//! or written. The position lives only in the job's register, so no other client can move it.
//!
//! ```text
//! enumerator.rs  split enumerator: partition offsets → input of the next batch (driver)
//! reader.rs      reads exactly one range (executors)
//! append_time.rs the broker's timestamps of a LogAppendTime topic
//! message.rs     a message → typed values
//! ```

mod append_time;
mod enumerator;
mod message;
mod reader;

pub(crate) use enumerator::KafkaEnumerator;
pub(crate) use message::{Message, MessageDecoder};
pub(crate) use reader::KafkaRangeReader;

/// Returns the name of a partition, as used in positions, ranges and errors.
fn partition_name(topic: &str, partition: i32) -> String {
    format!("{topic}-{partition}")
}

/// Returns the partition number from a name made by [`partition_name`].
fn parse_partition(name: &str) -> Option<i32> {
    name.rsplit_once('-')?.1.parse().ok()
}
