//! Job files: parses TOML into a validated [`Job`].
//!
//! A job is validated as a whole before it is submitted. Every problem names its key (`source.path: …`), and unknown
//! keys are rejected. The rest of the crate sees only validated jobs.
//!
//! ```text
//! parse/       TOML → Job: the root of the declared keys, rules and limits, key overrides
//! spec/        the validated job, with the keys, types and validation of each section
//!   source.rs, sink.rs, checkpoint.rs   the source, the sink, and where state is stored
//!   kafka.rs, receiver.rs               Kafka clusters and topics; HTTP and TCP sources
//!   registry.rs                         schema registries, Avro output and change streams
//!   generator.rs, restart.rs            generated sources; restart policies
//!   join.rs, split.rs, call.rs          lookup joins, the split operator, user-defined functions
//!   directory.rs, deduplicate.rs        file formats and dialects; deduplication
//!   window.rs, aggregate.rs             windows; keys and aggregate functions
//!   selection.rs, guarantee.rs          `having`, `top`, `select` and `[order]`; exactly-once or at-least-once
//!   executors.rs                        the size of executors, and the bounds of their number
//!   artifact.rs, secrets.rs             uploaded files; the Unix user and secrets
//!   bucket.rs, shared_client.rs         the keys of a path in S3; the client that clones of a job share
//! expr/        predicates, value expressions and their parser
//! chain.rs     streams that feed streams, and whether they fit
//! dataflow.rs  which columns are read later, and which have more digits than they hold
//! file.rs      the text of a job file, in any Unicode encoding
//! rules.rs     the versions of the rules by which a job computes, and their corrections
//! topology.rs  the hash of the settings that committed state depends on
//! signature/   those settings by their meaning, and the changes that they allow
//! revisions.rs the batches that were planned before a change
//! explain.rs   the human-readable plan
//! error.rs     validation errors
//!
//! implied_zone.rs    the zone that the source's columns imply, and when it is in doubt
//! time_warnings.rs   warnings about `now()`, and about keys that look like windows
//! pattern_budget.rs  the compilation of regular expressions, within a server's budget
//! user_functions.rs  the registry of user-defined functions
//! ```

pub(crate) mod chain;
pub(crate) mod dataflow;
mod error;
mod explain;
pub(crate) mod expr;
mod file;
mod implied_zone;
mod parse;
pub(crate) mod pattern_budget;
mod revisions;
mod rules;
pub(crate) mod signature;
mod spec;
#[cfg(test)]
mod tests;
mod time_warnings;
mod topology;
mod user_functions;

pub use chain::{LinkError, LinkFault};
pub use error::{JobError, Problem};
pub use explain::Step;
pub use expr::Expr;
pub use expr::cast::CastSize;
pub use expr::term::{Term, Uncomputable};
pub use file::{decode_job_text, read_job_text};
pub use parse::edit::edit;
pub use parse::inputs::Inputs;
#[doc(hidden)]
pub use parse::keys::KEYS;
pub(crate) use parse::validate::{MAX_BATCH_RECORDS, MAX_COLUMNS, MAX_OPERATORS, MAX_TEXT_BYTES};
pub use pattern_budget::PatternBudget;
pub(crate) use revisions::Revisions;
pub(crate) use rules::{Correction, Rules, RulesVersion};
pub use signature::Conflict;
pub(crate) use signature::Signature;
pub(crate) use spec::MAX_AGGREGATES;
pub(crate) use spec::NullKeys;
pub(crate) use spec::artifact::JobArtifact;
pub use spec::bucket::BucketAccess;
pub(crate) use spec::bucket::{BUCKET_KEYS, BucketConfig, BucketUse, is_valid_segment, read_bucket_access};
pub(crate) use spec::call::python::PythonModule;
pub use spec::call::{Arguments, Call};
pub use spec::checkpoint::Checkpoint;
pub(crate) use spec::checkpoint::{CLUSTER_SCHEME, CheckpointBackend};
pub use spec::directory::{
    Compression, Dialect, Directory, FileFormat, LinePattern, SimilarFiles, SourceCleanup,
};
pub(crate) use spec::executors::{ExecutorRange, QUIET_CPUS, QUIET_MEM_MIB};
pub use spec::generator::Generator;
#[cfg(test)]
pub(crate) use spec::generator::NEXMARK_COLUMNS;
pub use spec::guarantee::Guarantee;
pub use spec::join::changing::TableFeed;
pub(crate) use spec::join::changing::{ChangingTable, TableKind};
pub use spec::join::{Join, LookupTable, Missing};
pub use spec::kafka::{
    Begin, HeaderColumns, KafkaCluster, KafkaCompression, KafkaLogin, KafkaMechanism, KafkaOauth, KafkaStart,
    KafkaTopic, MessageFormat, NumberFormat, OnGap, OutputHeader, StartPoint, Taken, TokenEndpoint,
    TokenSource,
};
pub use spec::receiver::{Protocol, Receiver, TlsFiles};
pub use spec::registry::{AvroOutput, MessageDecoding};
pub(crate) use spec::registry::{
    BytesEncoding, MirrorKey, OnTruncate, RegistryLogin, SchemaRegistry, SemanticType, TombstoneEffect,
    UNCHANGED_ARRAY, UNCHANGED_VALUE, WHOLE_MESSAGE, list_unchanged_forms,
};
pub use spec::restart::{OnExhausted, RestartPolicy, Strategy};
pub(crate) use spec::secrets::{load_password, sink_password_key};
pub(crate) use spec::selection::order::{Order, SortKey};
pub(crate) use spec::selection::ranking::{MAX_RANKED_ROWS, Ties};
pub use spec::selection::ranking::{TopGroups, TopRecords};
pub use spec::selection::{Selection, SelectionExpressions, Top};
pub use spec::sink::*;
pub use spec::source::*;
pub use spec::split::Split;
pub use spec::split::unnest::Unnest;
pub use spec::{
    Aggregate, AggregateFunction, AggregateParameters, AggregateValue, BackPressure, Batch, CalendarUnit,
    Deduplicate, Executors, Job, Operator, Projection, Window,
};
pub(crate) use user_functions::{CallError, CallResult, Function, FunctionRegistry};

/// The JSON Schema of a stream file, generated from the declarations of its keys.
pub const SCHEMA: &str = include_str!("schema.json");

/// Ends the error message for a job that tries to join two streams.
pub(crate) const STREAM_JOIN_HINT: &str = "the built-in engine joins a stream only with lookup tables, as in \
    `examples/recipes/enrich-from-postgres` and `examples/recipes/enrich-from-topic`; to join two streams, use \
    Spark or Flink";
pub(crate) const MERGE_HINT: &str =
    "to merge inputs, let a stream for each feed this one, as in `examples/recipes/merge-streams`";
pub(crate) const SEVERAL_RESULTS_HINT: &str =
    "for several results, feed a stream for each, as in `examples/recipes/several-results`";

// Names from release 0.1.0.
#[deprecated(note = "renamed to `Directory`")]
pub use spec::directory::Directory as Folder; // released
