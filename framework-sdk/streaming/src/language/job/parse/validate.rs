//! Job file validation: the rules and limits. Returns a [`Job`], or every problem found.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use toml::Table;

use super::keys::KEYS;
use super::read_zone;
use super::section::Section;
use crate::language::job::error::JobError;
use crate::language::job::expr::cast::CastTarget;
use crate::language::job::expr::parser;
use crate::language::job::expr::{self, Context};
use crate::language::job::spec::call::{self, Call};
use crate::language::job::spec::checkpoint::Checkpoint;
use crate::language::job::spec::join::{self, LookupTable};
use crate::language::job::spec::secrets::read_secrets;
use crate::language::job::spec::sink::read_sink;
use crate::language::job::spec::source::{RunSchedule, read_source};
use crate::language::job::spec::split::Split;
use crate::language::job::spec::*;
use crate::language::job::{
    Correction, FunctionRegistry, JobArtifact, MERGE_HINT, Notation, Revisions, Rules, RulesVersion,
    SEVERAL_RESULTS_HINT, STREAM_JOIN_HINT, Unnest,
};
use crate::language::time::Zone;
use crate::language::value::decimal::{MAX_PRECISION, MAX_SCALE};
use crate::language::value::{Column, Type};

pub(crate) const MAX_TEXT_BYTES: usize = 512 * 1024;
pub(crate) const MAX_COLUMNS: usize = 1024;
/// SQL needs one for each computed column.
pub(crate) const MAX_OPERATORS: usize = MAX_COLUMNS + 32;
/// The operators other than `map`, each of which may take a stack frame or a lookup table.
const MAX_COSTLY_OPERATORS: usize = 288;
/// A job with more output columns gets smaller batches by default.
const MAX_NARROW_COLUMNS: usize = 256;
/// The output fields of such a batch.
const WIDE_BATCH_FIELDS: usize = 500_000;
pub(crate) const MAX_TABLES: usize = 16;
pub(crate) const MAX_BATCH_RECORDS: u64 = 1_000_000;
/// A batch with fewer records is hardly faster: its fixed cost dominates.
const SMALL_BATCH_RECORDS: u64 = 100;
pub(crate) const DAY: Duration = Duration::from_secs(86_400);

pub(crate) fn parse_job(text: &str) -> Result<Job, JobError> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(JobError::single("", format!("the job file is larger than {MAX_TEXT_BYTES} bytes")));
    }

    let table: Table =
        toml::from_str(text).map_err(|e| JobError::single("", e.to_string().trim_end().to_owned()))?;
    reject_several(&table)?;
    if table.contains_key("sql") {
        return crate::language::sql::job(text);
    }

    let mut problems = Vec::new();
    let mut job = read_job(Section::root(table, &[KEYS], &mut problems), text, Rules::default());
    if problems.is_empty() {
        job.source.members.unnested = job.find_unnested_column();
    }
    if problems.is_empty() && job.has_ambiguous_sink() {
        let message = "is within `source.path`, so both need the same `endpoint`; or choose another prefix";
        return Err(JobError::single("sink.path", message.to_owned()));
    }
    if problems.is_empty()
        && let Some(message) = job.check_sink_key(job.list_sink_key())
    {
        return Err(JobError::single("sink.key", message));
    }
    if problems.is_empty() { Ok(job) } else { Err(JobError::from_reader(problems)) }
}

/// Refuses a list of what a job has only one of, with what to write instead.
fn reject_several(job: &Table) -> Result<(), JobError> {
    let has_several = |table: &Table, key: &str| {
        table.contains_key(&format!("{key}s")) || table.get(key).is_some_and(toml::Value::is_array)
    };

    if has_several(job, "source") {
        let message = format!("a job has exactly one [source]; {MERGE_HINT}; {STREAM_JOIN_HINT}");
        return Err(JobError::single("source", message));
    }
    if job.get("source").and_then(toml::Value::as_table).is_some_and(|source| has_several(source, "topic")) {
        return Err(JobError::single("source.topic", format!("a job reads one topic; {MERGE_HINT}")));
    }
    if has_several(job, "sink") {
        return Err(JobError::single(
            "sink",
            format!("a job has exactly one [sink]; {SEVERAL_RESULTS_HINT}"),
        ));
    }
    Ok(())
}

/// Returns `job` under `rules`, on which the trees and types of its expressions depend, and so its state's columns.
/// Returns `None` if the job is not valid with those types.
pub(crate) fn reread_expressions(job: &Job, rules: Rules) -> Option<Job> {
    let mut changed = Job { rules, ..job.clone() };
    if rules.version == job.rules.version {
        return Some(changed);
    }

    let mut problems = Vec::new();
    let table = toml::from_str(&job.text).unwrap_or_default();
    let reread = read_job(Section::root(table, &[KEYS], &mut problems), &job.text, rules);
    if !problems.is_empty() {
        return None;
    }

    changed.source.computed = reread.source.computed;
    for (operator, reread) in changed.operators.iter_mut().zip(reread.operators) {
        match (operator, reread) {
            // The table's path may have been resolved.
            (Operator::Join(join), Operator::Join(reread)) => {
                let table = LookupTable { columns: reread.table.columns.clone(), ..join.table.clone() };
                **join = join::Join { table, ..*reread };
            }
            (operator, reread) => *operator = reread,
        }
    }
    Some(Job {
        deduplicate: reread.deduplicate,
        aggregate: reread.aggregate,
        order: reread.order,
        zone: reread.zone,
        ..changed
    })
}

fn read_job(mut root: Section<'_>, text: &str, rules: Rules) -> Job {
    let name = root.text("name");
    if !name.is_empty() && !is_valid_job_name(&name) {
        root.report(
            "name",
            "must be 1 to 63 characters from a-z, 0-9 and `-`, and start and end with a letter or digit",
        );
    }

    let role = root.text_or_default("role");
    if role.is_empty() || role.len() > 255 || role.contains(char::is_whitespace) {
        root.report("role", "must not be empty, longer than 255 bytes or contain whitespace");
    }
    let user = root.has("user").then(|| root.text("user"));
    let secrets = read_secrets(&mut root);
    let slots = root.integer("slots");

    let mut source = root.section("source", read_source);
    let mut columns = source.record_columns();
    let mut tables = root.named_sections("tables", MAX_TABLES, join::read_table);
    if let Some(dir) = source.directory_mut() {
        let files = tables.iter().filter(|table| table.feed.is_none());
        dir.tables = files.map(|table| (table.name.clone(), table.path.clone())).collect();
    }

    let declared_zone = read_zone(&mut root);
    let implied_zone = rules.applies(Correction::JobZone).then(|| infer_zone(&root, &source.notation));
    let zone = declared_zone.clone().or(implied_zone);
    let mut context = Context::new(rules, zone.clone());
    for notation in tables.iter_mut().map(|table| &mut table.notation).chain([&mut source.notation]) {
        notation.set_default_zone(declared_zone.as_ref());
        context.usage.get_mut().pattern_mistakes.extend(notation.list_pattern_mistakes());
    }

    source.parse_computed(&mut root, &mut context);

    let written_operators = root.peek("operators").cloned().map(Arc::new);
    let operators = root.sections("operators", |section| {
        let operator = read_operator(section, &columns, &tables, &context)?;
        context.pass_operator(&operator, &columns);
        operator.apply_schema(&mut columns);
        Some(operator)
    });
    let costly = operators.iter().flatten().filter(|operator| !matches!(operator, Operator::Map(..)));
    if costly.count() > MAX_COSTLY_OPERATORS {
        root.report(
            "operators",
            format!("at most {MAX_COSTLY_OPERATORS} may be other than `map`; split the job"),
        );
    }

    let deduplicate = root
        .has("deduplicate")
        .then(|| root.section("deduplicate", |s| Deduplicate::read(s, &columns, source.finite)));
    let aggregate = aggregate::read_aggregate(
        &mut root,
        &columns,
        source.event_time.is_some(),
        source.finite && rules.applies(Correction::FinalRows),
        declared_zone.as_ref(),
        &mut context,
    );
    source.notation.window_zone = aggregate.as_ref().and_then(|aggregate| aggregate.zone.clone());

    let checkpoint = root.section("checkpoint", |s| Checkpoint::read(s, &name));
    let output = output_columns(columns, aggregate.as_ref());
    let order = Order::read(&mut root, &output, source.finite);
    let output = Order::apply_schema(order.as_ref(), output);
    let sink = root.section("sink", |s| read_sink(s, &output, &checkpoint.path));

    if sink.spec().targets().contains(&name) {
        root.report("sink.to", "a stream cannot feed itself");
    }
    if source.receiver().is_some_and(|receiver| receiver.senders.contains(&name)) {
        root.report("source.from", "a stream cannot feed itself");
    }

    let (has_batch_interval, has_max_records, mut batch) =
        root.section("batch", |s| (s.has("interval_ms"), s.has("max_records"), read_batch(s)));
    let has_changing_table = tables.iter().any(|table| table.feed.is_some());
    let (executors, executor_settings) =
        root.section("executors", |s| Executors::read(s, &source, has_changing_table));

    let (driver_max_mem_mib, max_array_bytes) =
        root.section("driver", |s| (s.mebibytes("max_mem"), s.bytes("max_array_bytes")));
    let mut back_pressure = root.section("backpressure", |s| read_back_pressure(s, &batch));
    // An executor holds the output of a slot in memory, and the first batch is planned before any was measured.
    let keeps_records = aggregate.as_ref().is_none_or(|aggregate| aggregate.rows.is_some());
    if !has_max_records && keeps_records && output.len() > MAX_NARROW_COLUMNS {
        batch.max_records = WIDE_BATCH_FIELDS.div_ceil(output.len()) as u64;
        back_pressure.min_records = back_pressure.min_records.min(batch.max_records.div_ceil(2));
    }

    let supervision = root.section("supervision", restart::read_one_for_one);
    let python = call::python::PythonModule::read(&mut root, &source, &operators).map(Box::new);
    let binary = call::read_binary(&mut root);
    let artifacts = JobArtifact::read_all(&mut root);
    let schedule = RunSchedule::read(&mut root, &name, &source);
    let adopts_rules = RulesVersion::read(&mut root);
    root.finish();

    Job {
        name,
        role,
        user,
        secrets,
        slots: to_u32(slots),
        source,
        schedule,
        operators: operators.into_iter().flatten().collect(),
        deduplicate,
        aggregate,
        order,
        sink,
        checkpoint,
        default_interval: (!has_batch_interval).then_some(batch.interval),
        default_max_records: (!has_max_records).then_some(batch.max_records),
        batch,
        executors,
        executor_settings,
        driver_max_mem_mib,
        max_array_bytes,
        back_pressure,
        supervision,
        binary,
        artifacts,
        functions: FunctionRegistry::default(),
        python,
        wal_client: Default::default(),
        rules,
        adopts_rules,
        zone,
        declares_zone: declared_zone.is_some(),
        usage: context.usage.into_inner(),
        revisions: Revisions::default(),
        text: text.to_owned(),
        written_operators,
    }
}

/// Returns the zone of a job that declares none: that of its windows, or else the one that its source is written in.
fn infer_zone(root: &Section<'_>, source: &Notation) -> Zone {
    let of_windows = root.peek("window").and_then(|window| Zone::from_name(window.get("zone")?.as_str()?));
    of_windows.or_else(|| source.find_common_zone()).unwrap_or_else(Zone::utc)
}

/// Job names are also used in task IDs, file names and register scopes.
pub(crate) fn is_valid_job_name(name: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    name.len() <= 63 && name.bytes().all(allowed) && !name.starts_with('-') && !name.ends_with('-')
}

fn to_u32(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

pub(crate) fn read_path(section: &mut Section<'_>, key: &str) -> PathBuf {
    let text = section.text(key);
    parse_local_path(section, key, &text, "local paths and file:// URIs")
}

/// Parses `text` as a local path or `file://` URI. `forms` lists the forms that `key` accepts, for the error message.
pub(crate) fn parse_local_path(section: &mut Section<'_>, key: &str, text: &str, forms: &str) -> PathBuf {
    let path = match text.strip_prefix("file://") {
        Some(rest) if !rest.starts_with('/') => {
            section.report(key, "a file URI needs an absolute path, as in file:///data/in");
            rest
        }
        Some(rest) => rest,
        None if text.contains("://") => {
            section.report(key, format!("only {forms} are supported"));
            ""
        }
        None => text,
    };
    PathBuf::from(path)
}

pub(crate) fn read_column_type(section: &mut Section<'_>, key: &str) -> Option<Type> {
    let text = section.optional_text(key)?;
    let kind = Type::from_name(&text);
    if kind.is_none() {
        let names = Type::ALL_NAMES.join(", ");
        let sized = format!("decimal(p,s) with p up to {MAX_PRECISION} and s up to {MAX_SCALE}");
        section.report(key, format!("unknown type `{text}`, expected one of {names}, or {sized}"));
    }
    kind
}

fn read_operator(
    section: &mut Section<'_>,
    columns: &[Column],
    tables: &[LookupTable],
    context: &Context,
) -> Option<Operator> {
    let forms = ["filter", "map", "split", "unnest", "call", "project", "join"];
    let forms: Vec<&str> = forms.into_iter().filter(|key| section.has(key)).collect();
    match forms.as_slice() {
        ["filter"] => {
            let text = section.text("filter");
            match parser::parse_predicate(&text, columns, context) {
                Ok(expr) => return Some(Operator::Filter(expr)),
                Err(_) if text.is_empty() => {}
                Err(error) => section.report("filter", error.to_string()),
            }
        }
        ["map"] => {
            let text = section.text("map");
            let name = section.text("as");
            match parser::parse_term(&text, columns, context) {
                Ok((term, kind)) => return Some(Operator::Map(Column { name, kind }, term)),
                Err(_) if text.is_empty() => {}
                Err(error) => section.report("map", error.to_string()),
            }
        }
        ["split"] => return Some(Operator::Split(section.section("split", |s| Split::read(s, columns)))),
        ["unnest"] => return Unnest::read(section, columns, context).map(Box::new).map(Operator::Unnest),
        ["call"] => return Some(Operator::Call(Call::read(section, columns, context))),
        ["join"] => {
            return join::read_join(section, columns, tables, context)
                .map(|join| Operator::Join(Box::new(join)));
        }
        ["project"] => {
            let projections = section.sections("project", |s| read_projection(s, columns, context));
            if projections.is_empty() {
                section.report("project", "must list at least one column");
            }

            let mut names = BTreeSet::new();
            for projection in &projections {
                if !names.insert(projection.output.name.clone()) {
                    section
                        .report("project", format!("column `{}` is defined twice", projection.output.name));
                }
            }
            return Some(Operator::Project(projections));
        }
        [] => section.report("", "expected `filter`, `map`, `split`, `unnest`, `call`, `project` or `join`"),
        [first, second, ..] => {
            section.report(
                "",
                format!("has both `{first}` and `{second}`; put each in its own [[operators]] entry"),
            );
        }
        [_] => {}
    }
    None
}

fn read_projection(section: &mut Section<'_>, columns: &[Column], context: &Context) -> Projection {
    let input = section.text("column");
    let name = section.optional_text("as").unwrap_or_else(|| input.clone());
    let cast = section.optional_text("cast").map(|name| CastTarget::parse(&name));

    let found = columns.iter().find(|c| c.name == input);
    if found.is_none() && !input.is_empty() {
        section.report("column", format!("unknown column `{input}`{}", expr::available_columns(columns)));
    }
    if name.is_empty() {
        section.report("as", "must not be empty");
    }

    let from = found.map_or(Type::Text, |column| column.kind);
    let target = cast.unwrap_or(Ok(from.into())).and_then(|target| {
        match target.to_released(Some(from), context.rules) {
            Some(released) => Ok(released.into()),
            None => target.check_source(from).map(|()| target),
        }
    });
    let target = target.map_err(|error| section.report("cast", error.to_string())).unwrap_or(from.into());

    let kind = context.choose_cast_type(from, target);
    let zone = found.and_then(|input| context.find_cast_zone(input, kind));
    Projection { input, output: Column { name, kind }, size: target.size, zone }
}

fn read_batch(section: &mut Section<'_>) -> Batch {
    Batch {
        interval: Duration::from_millis(section.integer("interval_ms")),
        max_records: section.integer("max_records"),
        max_bytes: section.bytes("max_bytes"),
        slot_timeout: Duration::from_millis(section.integer("slot_timeout_ms")),
    }
}

fn read_back_pressure(section: &mut Section<'_>, batch: &Batch) -> BackPressure {
    let interval_ms = u64::try_from(batch.interval.as_millis()).unwrap_or(u64::MAX);
    // If the fixed cost of a batch exceeds the target, the limit sinks to this bound, which then sets the throughput.
    let min_records = (batch.max_records / 100).max(batch.max_records.div_ceil(2).min(SMALL_BATCH_RECORDS));
    BackPressure {
        enabled: section.boolean("enabled"),
        target: Duration::from_millis(section.optional_integer("target_ms").unwrap_or(interval_ms.max(50))),
        min_records: section.optional_integer_up_to("min_records", batch.max_records).unwrap_or(min_records),
        proportional: section.number("proportional"),
        integral: section.number("integral"),
        derivative: section.number("derivative"),
    }
}
