//! All that the product uses of krafka's private module: raw requests, record batches and its TLS handshake.
//!
//! Any release may change these items, so the workspace pins the exact version. Review their users before raising it.

pub(crate) use krafka::__private::kafka_metadata;
pub(crate) use krafka::__private::protocol::{
    AbortedTransaction, ApiKey, FetchPartitionRequest, FetchRequest, FetchResponse, FetchTopicRequest,
    ListOffsetsRequest, ListOffsetsRequestPartition, ListOffsetsRequestTopic, ListOffsetsResponse, Record,
    RecordBatch, RecordBatchHeader, RecordHeader,
};
pub(crate) use krafka::__private::tls::connect_tls;
#[cfg(test)]
pub(crate) use krafka::__private::util::crc32c;
