//! The keys of a stream file. A section with a module of its own declares its keys there.

use tepui_job_file::keys::{Key, KeyGroup, ValueType};

use super::validate::{MAX_BATCH_RECORDS, MAX_COLUMNS, MAX_OPERATORS};
use crate::language::job::spec::selection::order;
use crate::language::job::spec::{
    aggregate, artifact, call, checkpoint, deduplicate, join, restart, secrets, sink, source, split, window,
};

/// Chosen so that the slots and state references of the largest job fit in the register.
const MAX_SLOTS: u64 = 32;

/// Public only for the generator of the schema and the reference, and no part of this package's API.
pub const KEYS: KeyGroup = KeyGroup {
    reference: "Top level",
    keys: &[
        Key::text("name")
            .required()
            .about("Name of the job and its driver: 1 to 63 of `a-z`, `0-9` and inner `-`"),
        Key::text("role")
            .default("*")
            .default_note("`\"*\"`, or a submitter's first role")
            .about("Role whose resources the driver and executors use"),
        Key::text("user").default_note("the agent's, or a submitter's first Unix user").about(
            "Unix user of the driver and executors, on agents that run as root. `--user` overrides it",
        ),
        Key::texts("secrets", secrets::MAX_SECRETS).about(
            "[Secrets](../operations/secrets.md) of the driver and executors, in the syntax of `--secret`, \
             which adds to them",
        ),
        Key::integer("slots", 1, MAX_SLOTS).default("4").about("Parallel parts per batch, {min} to {max}"),
        Key::integer("rules", 0, u32::MAX as u64).default_note("those of the position").about(
            "`3` or `4` makes a job that began under older ones \
             [adopt these rules](../streaming/operations.md#upgrading-from-020)",
        ),
        Key::new("zone", ValueType::Syntax("zone"))
            .default_note("that of the windows or the source, or UTC")
            .about(
                "[Time zone of expressions](expressions.md#time-zones), and the default of the other `zone` \
                 keys",
            ),
        Key::text("binary").about(
            "`http`, `https`, `file` or `tepui` URI of a program with \
             [user-defined functions](../streaming/jobs.md#user-defined-functions)",
        ),
        // The SQL front end replaces this key before the others are read.
        Key::text("sql").about(
            "A [`SELECT` statement](../streaming/sql.md); replaces `operators`, `deduplicate`, `window`, \
             `aggregate` and `order`",
        ),
        Key::table("source").members(&[source::KEYS]).required(),
        Key::table("tables.*").members(&[join::TABLE_KEYS]),
        Key::tables("operators", MAX_OPERATORS).members(&[OPERATOR_KEYS]),
        Key::table("python").members(&[call::python::KEYS]),
        Key::table("deduplicate").members(&[deduplicate::KEYS]),
        Key::table("window").members(&[window::KEYS]),
        Key::table("aggregate").members(&[aggregate::KEYS]),
        Key::table("order").members(&[order::KEYS]),
        Key::table("sink").members(&[sink::KEYS]).required(),
        Key::table("checkpoint").members(&[checkpoint::KEYS]),
        Key::table("batch").members(&[BATCH_KEYS]),
        Key::table("executors").members(&[EXECUTOR_KEYS]),
        Key::table("driver").members(&[DRIVER_KEYS]),
        Key::table("backpressure").members(&[BACK_PRESSURE_KEYS]),
        Key::table("supervision").members(&[restart::SLOT_KEYS]),
    ],
    includes: &[source::SCHEDULE_KEYS, artifact::KEYS],
};

const OPERATOR_KEYS: KeyGroup = KeyGroup {
    reference: "operators",
    keys: &[
        Key::text("filter").about("[Predicate](expressions.md#syntax) that a record must satisfy"),
        Key::text("map").about("[Expression](expressions.md#syntax) to compute"),
        Key::text("as").default_note("required with `map` and `unnest`").about("Column to add or replace"),
        Key::tables("project", MAX_COLUMNS).about("1 to {max} output columns"),
        Key::text("project[].column").required().about("Input column"),
        Key::text("project[].as").default_note("the input name").about("Output name"),
        Key::text("project[].cast")
            .default_note("the input type")
            .about("Output [type](types.md), which may have [a size](expressions.md#casts)"),
    ],
    includes: &[split::KEYS, split::unnest::KEYS, join::KEYS, call::KEYS],
};

const BATCH_KEYS: KeyGroup = KeyGroup {
    reference: "batch",
    keys: &[
        Key::integer("interval_ms", 10, 3_600_000).default("1000").about(
            "Minimum time between batch starts, {min} to {max}. If unset, batches for Kafka, PostgreSQL and \
             webhooks start [on arrival](../streaming/operations.md#latency), and there is no pause while \
             [catching up](../streaming/operations.md#catching-up). Small batches for \
             [rolled files in S3](../streaming/s3.md#sink) may then be 10 s apart",
        ),
        Key::integer("max_records", 1, MAX_BATCH_RECORDS)
            .default("100000")
            .about("Input records per batch, {min} to {max}. If unset, batches can grow while catching up"),
        Key::bytes("max_bytes", 1024, 256 << 20).default("32MiB").about(
            "Uncompressed input per batch, {min} to {max}. For Parquet, the decoded size of the declared \
             columns. For Kafka, an estimate from earlier messages",
        ),
        Key::integer("slot_timeout_ms", 100, 3_600_000)
            .default("30000")
            .about("Time after which a slot also runs on another executor, {min} to {max}"),
    ],
    includes: &[],
};

const EXECUTOR_KEYS: KeyGroup = KeyGroup {
    reference: "executors",
    keys: &[
        Key::integer("count", 1, 1000)
            .default_note("[follows the load](../streaming/operations.md#scaling)")
            .about("Fixed number of executors, {min} to {max}, and at least `source.copies`"),
        Key::number("cpus", 0.01, 1024.0).default("0.5").about("CPUs per executor, {min} to {max}"),
        Key::new("mem", ValueType::Mebibytes(16, 1 << 22))
            .default("128")
            .about("MiB per executor, {min} to {max}; 512 by default with a table in PostgreSQL or Kafka"),
    ],
    includes: &[],
};

const DRIVER_KEYS: KeyGroup = KeyGroup {
    reference: "driver",
    keys: &[
        Key::new("max_mem", ValueType::Mebibytes(16, 1 << 22)).default("4096").about(
            "MiB up to which the [driver's memory](../streaming/operations.md#driver-memory) grows, {min} to \
             {max}",
        ),
        Key::bytes("max_array_bytes", 1024, 1 << 36).default("16MiB").about(
            "Size of one group's [arrays](../streaming/sql.md#arrays) above which the job stops, {min} to \
             {max}",
        ),
    ],
    includes: &[],
};

const BACK_PRESSURE_KEYS: KeyGroup = KeyGroup {
    reference: "backpressure",
    keys: &[
        Key::boolean("enabled").default("true").about("Adapt the batch size to the processing time"),
        Key::integer("target_ms", 10, 3_600_000)
            .default_note("`batch.interval_ms`, at least 50")
            .about("Processing time to aim for, {min} to {max}"),
        Key::integer("min_records", 1, MAX_BATCH_RECORDS)
            .default_note("1% of `batch.max_records`; at least 100, or half of it if that is less")
            .about("Lower bound of the batch size limit"),
        // The defaults are Spark's. Outside these bounds the batch size would oscillate around its target.
        Key::number("proportional", 0.1, 1.0)
            .default("1.0")
            .about("Gain, {min} to {max}. At 1 the size follows the last batch; lower values smooth it"),
        Key::number("integral", 0.0, 0.5)
            .default("0.2")
            .about("Gain, {min} to {max}. Makes up for batches that overran"),
        Key::number("derivative", 0.0, 0.2).default("0.0").about("Gain, {min} to {max}. Follows the trend"),
    ],
    includes: &[],
};
