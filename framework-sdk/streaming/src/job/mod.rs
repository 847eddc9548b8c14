//! Job files: parses TOML into a validated [`Job`].
//!
//! A job is validated as a whole before it is submitted. Every problem names its key (`source.path: …`), and unknown
//! keys are rejected. The rest of the crate sees only validated jobs.
//!
//! ```text
//! parse/       TOML → Job: typed access with key paths, rules and limits, units, key overrides
//! spec/        the validated job, with the types and validation of each section
//!   source.rs, sink.rs, checkpoint.rs   the source, the sink, and where state is stored
//!   kafka.rs, receiver.rs               Kafka clusters and topics; HTTP and TCP sources
//!   join.rs, split.rs, call.rs          lookup joins, the split operator, user-defined functions
//!   selection.rs, guarantee.rs          `having` and `top`; exactly-once or at-least-once
//! expr/        predicates, value expressions and their parser
//! topology.rs  the hash of the settings that committed state depends on
//! explain.rs   the human-readable plan
//! error.rs     validation errors
//! ```

mod call;
mod check;
mod checkpoint;
mod edit;
mod error;
pub(crate) mod expr;
mod guarantee;
mod inputs;
mod join;
mod kafka;
mod parser;
mod receiver;
mod section;
mod selection;
mod sink;
mod source;
mod spec;
mod split;
mod steps;
mod term;
#[cfg(test)]
mod tests;
mod topology;
mod units;

pub use call::Call;
pub use checkpoint::Checkpoint;
pub use edit::edit;
pub use error::{JobError, Problem};
pub use expr::Expr;
pub use guarantee::Guarantee;
pub use inputs::Inputs;
pub use join::{Join, LookupTable, Missing};
pub use kafka::{Begin, KafkaCluster, KafkaLogin, KafkaMechanism, KafkaTopic, MessageFormat, OnGap, Taken};
pub use receiver::{Protocol, Receiver};
pub use selection::{Selection, Top};
pub use sink::{KafkaTarget, PostgresTable, Sink, SinkFormat, SinkTarget, Webhook};
pub use source::{Compression, EventTime, Folder, Generator, Input, OnBadRecord, Source, TimeFormat};
pub use spec::{
    Aggregate, AggregateFunction, AggregateValue, BackPressure, Batch, Executors, Job, Operator, Projection,
    Window,
};
pub use split::Split;
pub use steps::Step;
pub use term::{Term, Uncomputable};
