//! Translation of `GROUP BY` to a job's window and aggregation.
//!
//! These come last in a job, and their output has a fixed column order: `window_start`, `window_end`, the keys, the
//! values. A `SELECT` list in another order is rejected, because the output would not match it.

use datafusion_common::ScalarValue;
use datafusion_expr::expr::AggregateFunction;
use datafusion_expr::{Aggregate, Expr};
use tepui_streaming::job::{Inputs, JobError};
use toml::{Table, Value};

use crate::rows::{ProjectionItem, Rows, project, table};
use crate::unsupported;

/// First output column, which a statement may select.
const WINDOW_START: &str = "window_start";

/// Translates an aggregation and the SELECT list above it.
pub(crate) fn translate_group_by(
    selected: &[Expr],
    aggregate: &Aggregate,
    inputs: &Inputs,
) -> Result<Table, JobError> {
    let mut rows = Rows::from_plan(&aggregate.input, inputs)?;
    let window = translate_window(&aggregate.group_expr, &rows)?;
    // The aggregation's output columns, in plan order.
    let parts: Vec<&Expr> = aggregate.group_expr.iter().chain(&aggregate.aggr_expr).collect();
    let (mut keys, mut values) = (Vec::<String>::new(), Vec::<Value>::new());
    let mut items = Vec::new();
    let mut seen = Vec::new();
    for (position, expr) in selected.iter().enumerate() {
        let (column, alias) = match expr {
            Expr::Alias(alias) => (alias.expr.as_ref(), Some(alias.name.as_str())),
            other => (other, None),
        };
        let index = match column {
            Expr::Column(column) => aggregate.schema.maybe_index_of_column(column),
            _ => None,
        };
        let Some((index, part)) = index.and_then(|index| Some((index, *parts.get(index)?))) else {
            return Err(unsupported(
                column.human_display(),
                "expressions over grouped columns and aggregates are not supported",
            ));
        };
        let name = match (alias, part) {
            (Some(alias), _) => alias.to_owned(),
            (None, Expr::Column(column)) => column.name.clone(),
            (None, part) => {
                return Err(unsupported(part.human_display(), "this expression needs a name; add AS …"));
            }
        };
        match part {
            Expr::ScalarFunction(_) if position > 0 || name != WINDOW_START => {
                return Err(unsupported(
                    part.human_display(),
                    "the window must be selected first, AS window_start, or omitted",
                ));
            }
            Expr::ScalarFunction(_) => {}
            Expr::AggregateFunction(function) => {
                values.push(translate_aggregate(part, function, name, &rows, &mut items)?);
            }
            _ if !values.is_empty() => {
                return Err(unsupported(part.human_display(), "keys must be selected before the aggregates"));
            }
            key => {
                items.push(rows.item(key, name.clone())?);
                keys.push(name);
            }
        }
        seen.push(index);
    }
    let is_unselected =
        |(index, part): &(usize, &&Expr)| !matches!(part, Expr::ScalarFunction(_)) && !seen.contains(index);
    if let Some((_, part)) = parts.iter().enumerate().find(is_unselected) {
        return Err(unsupported(
            part.human_display(),
            "every GROUP BY column is in the output and must be selected",
        ));
    }
    if !items.iter().all(ProjectionItem::is_plain) {
        rows.operators.push(project(&items));
    }
    let mut description = Table::new();
    description.insert("operators".to_owned(), Value::Array(rows.operators));
    description.insert("window".to_owned(), Value::Table(window));
    description.insert("aggregate".to_owned(), table([("keys", keys.into()), ("values", values.into())]));
    Ok(description)
}

/// Translates one aggregate function and adds its argument to `items` if it is missing.
fn translate_aggregate(
    part: &Expr,
    function: &AggregateFunction,
    name: String,
    rows: &Rows,
    items: &mut Vec<ProjectionItem>,
) -> Result<Value, JobError> {
    let params = &function.params;
    if params.distinct || params.filter.is_some() || !params.order_by.is_empty() {
        return Err(unsupported(
            part.human_display(),
            "DISTINCT, FILTER and ORDER BY are not supported in aggregates",
        ));
    }
    let mut entry = Table::new();
    entry.insert("function".to_owned(), function.func.name().into());
    entry.insert("as".to_owned(), name.into());
    for argument in
        params.args.iter().filter(|argument| function.func.name() != "count" || !counts_all_rows(argument))
    {
        let item = rows.item(argument, String::new())?;
        entry.insert("column".to_owned(), add_argument(item, items).into());
    }
    Ok(Value::Table(entry))
}

/// Returns whether `count` of this argument counts every record.
#[expect(deprecated, reason = "the planner still produces it for count(*)")]
fn counts_all_rows(argument: &Expr) -> bool {
    match argument {
        Expr::Wildcard { .. } => true,
        Expr::Literal(value, _) => !value.is_null(),
        _ => false,
    }
}

/// Adds an aggregate's argument to `items` unless it is already there, and returns its column name.
fn add_argument(mut item: ProjectionItem, items: &mut Vec<ProjectionItem>) -> String {
    if let Some(existing) =
        items.iter().find(|existing| existing.column == item.column && existing.cast == item.cast)
    {
        return existing.name.clone();
    }
    item.name.clone_from(&item.column);
    while items.iter().any(|existing| existing.name == item.name) {
        item.name.push('_');
    }
    let name = item.name.clone();
    items.push(item);
    name
}

fn translate_window(groups: &[Expr], rows: &Rows) -> Result<Table, JobError> {
    let mut functions = groups.iter().filter_map(|group| match group {
        Expr::ScalarFunction(function) => Some((group, function)),
        _ => None,
    });
    let Some((part, function)) = functions.next() else {
        let reason =
            "an unbounded stream requires a window: date_bin(INTERVAL '1 minute', time), hop or session";
        return Err(unsupported("GROUP BY", reason));
    };
    if let Some((second, _)) = functions.next() {
        return Err(unsupported(second.human_display(), "only one window is allowed"));
    }
    let (time, lengths) = match (function.name(), function.args.as_slice()) {
        ("date_bin", [size, time]) => (time, vec![("size", size)]),
        ("hop", [time, every, size]) => (time, vec![("every", every), ("size", size)]),
        ("session", [time, gap]) => (time, vec![("session_gap", gap)]),
        _ => return Err(unsupported(part.human_display(), "not a window function")),
    };
    let is_time = matches!(time, Expr::Column(column) if rows.job_column(column)?.is_time);
    if !is_time {
        return Err(unsupported(
            time.human_display(),
            "the window's time column must be the one in `source.event_time`",
        ));
    }
    lengths.into_iter().map(|(key, length)| Ok((key.to_owned(), format_duration(length)?.into()))).collect()
}

/// Formats an interval as a job duration. Rejects months, which have no fixed length.
fn format_duration(expr: &Expr) -> Result<String, JobError> {
    let Expr::Literal(ScalarValue::IntervalMonthDayNano(Some(interval)), _) = expr else {
        return Err(unsupported(expr.human_display(), "expected an interval, such as INTERVAL '10 minutes'"));
    };
    let ms = i64::from(interval.days) * 86_400_000 + interval.nanoseconds / 1_000_000;
    if interval.months != 0 || interval.nanoseconds % 1_000_000 != 0 || ms <= 0 {
        return Err(unsupported(
            expr.human_display(),
            "expected a positive whole number of milliseconds; months and years are not supported",
        ));
    }
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)];
    let (unit, length) = units.into_iter().find(|(_, length)| ms % length == 0).unwrap_or(("ms", 1));
    Ok(format!("{}{unit}", ms / length))
}
