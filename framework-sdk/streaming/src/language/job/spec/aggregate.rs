//! The `[aggregate]` section: its types and validation.

use std::collections::BTreeSet;

use serde::Serialize;

use super::output_columns;
use super::selection::Selection;
use super::window::{MAX_WINDOW, MIN_WINDOW, Window, millis, read_window};
use crate::language::job::expr;
use crate::language::job::parse::section::Section;
use crate::language::time::Zone;
use crate::language::value::{Column, Type};

const MAX_AGGREGATES: usize = 64;
const MAX_KEYS: usize = 16;

/// Aggregation by key, running or within windows of event time.
#[derive(Clone, Debug)]
pub struct Aggregate {
    pub window: Window,
    /// Time zone of calendar windows. `None` means UTC.
    pub zone: Option<Zone>,
    pub keys: Vec<String>,
    pub values: Vec<AggregateValue>,
    pub selection: Selection,
}

#[derive(Clone, Debug, Serialize)]
pub struct AggregateValue {
    pub name: String,
    pub function: AggregateFunction,
    /// `None` for a count of records.
    pub column: Option<Column>,
    /// Type of the result.
    pub output: Type,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AggregateFunction {
    /// Counts records, or the non-null values of a column.
    Count,
    /// The sum of no values is zero.
    Sum,
    Min,
    Max,
    Avg,
    /// The exact number of different non-null values.
    CountDistinct,
    /// The first non-null value, by event time and then by input order.
    First,
    /// The last non-null value, by event time and then by input order.
    Last,
}

/// Reads `[window]` and `[aggregate]`.
pub(crate) fn read_aggregate(
    root: &mut Section<'_>,
    columns: &[Column],
    has_event_time: bool,
) -> Option<Aggregate> {
    let has_window = root.has("window");
    match (has_window, root.has("aggregate")) {
        (false, false) => return None,
        (true, false) => root.report("aggregate", "missing: a job with [window] also needs [aggregate]"),
        (_, true) => {}
    }
    if has_window && !has_event_time {
        root.report("source.event_time", "missing: windows need an event-time column");
    }

    let window = has_window.then(|| root.section("window", read_window));
    Some(root.section("aggregate", |s| {
        let expire_after_ms = s.duration("expire_after", MIN_WINDOW, MAX_WINDOW).map(millis);
        if has_window && expire_after_ms.is_some() {
            s.report(
                "expire_after",
                "cannot be combined with [window]: a window's state is dropped when it closes",
            );
        }

        let (window, zone) = window.unwrap_or((Window::Running { expire_after_ms }, None));
        let keys = read_keys(s, columns, MAX_KEYS).unwrap_or_default();
        let values = s.sections("values", MAX_AGGREGATES, |s| read_aggregate_value(s, columns));
        if values.is_empty() {
            s.report("values", "must list at least one value");
        }

        let all = Aggregate { window, zone, keys, values, selection: Selection::default() };
        let output = output_columns(columns.to_vec(), Some(&all));
        let mut names = BTreeSet::new();
        for name in output.iter().map(|column| &column.name).filter(|name| !names.insert(*name)) {
            s.report("values", format!("output column `{name}` is defined twice"));
        }
        Aggregate { selection: Selection::read(s, &output, window), ..all }
    }))
}

/// Reads `keys`, a list of names from `columns`.
pub(super) fn read_keys(section: &mut Section<'_>, columns: &[Column], limit: usize) -> Option<Vec<String>> {
    let keys = section.texts("keys", limit)?;
    for (index, key) in keys.iter().enumerate() {
        if !columns.iter().any(|c| c.name == *key) {
            let message = format!("unknown column `{key}`{}", expr::available_columns(columns));
            section.report(&format!("keys[{index}]"), message);
        }
    }
    Some(keys)
}

fn read_aggregate_value(section: &mut Section<'_>, columns: &[Column]) -> AggregateValue {
    let function = section.choice(
        "function",
        &[
            ("count", AggregateFunction::Count),
            ("sum", AggregateFunction::Sum),
            ("min", AggregateFunction::Min),
            ("max", AggregateFunction::Max),
            ("avg", AggregateFunction::Avg),
            ("count_distinct", AggregateFunction::CountDistinct),
            ("first", AggregateFunction::First),
            ("last", AggregateFunction::Last),
        ],
        None,
    );

    let name = section.text("as");
    let column_name = section.optional_text("column");
    let column = column_name.as_ref().and_then(|name| columns.iter().find(|c| c.name == *name)).cloned();
    match (&column_name, &column) {
        (Some(name), None) => {
            section.report("column", format!("unknown column `{name}`{}", expr::available_columns(columns)))
        }
        (None, _) if function != AggregateFunction::Count => {
            section.report("column", "missing: every function except `count` needs a column")
        }
        _ => {}
    }

    let kind = column.as_ref().map_or(Type::Int, |c| c.kind);
    if matches!(function, AggregateFunction::Sum | AggregateFunction::Avg)
        && column.is_some()
        && !kind.is_number()
    {
        section.report(
            "column",
            format!("`sum` and `avg` need a numeric column, not {kind}; cast it with `project`"),
        );
    }

    let output = match function {
        AggregateFunction::Count | AggregateFunction::CountDistinct => Type::Int,
        AggregateFunction::Avg if kind != Type::Float => Type::Decimal,
        _ => kind,
    };
    AggregateValue { name, function, column, output }
}
