//! The description of a job: TOML in, checked [`Job`] out.
//!
//! A job is checked as a whole before it is submitted: every problem names its key (`source.path: …`), and a key that
//! nobody knows is refused. Inside the package only the checked form exists.
//!
//! ```text
//! TOML ── section.rs: typed access with key paths ── check.rs: rules and limits ──▶ Job
//!                                                     ├─ parser.rs: expressions; expr.rs: tests, term.rs: values
//!                                                     ├─ join.rs: tables to join with; split.rs: several records of one
//!                                                     ├─ call.rs: functions of the program that runs the job
//!                                                     ├─ selection.rs: which groups of a window are written
//!                                                     ├─ source.rs: where records come from
//!                                                     ├─ sink.rs: where output goes; checkpoint.rs: where state lives
//!                                                     ├─ kafka.rs: clusters and topics, for both
//!                                                     ├─ receiver.rs: who listens for senders
//!                                                     └─ units.rs: "500ms", "8MiB"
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
