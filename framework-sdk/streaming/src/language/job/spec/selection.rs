//! The settings that turn groups into output rows: `having`, `top`, `filter` and `select`, which apply in this order.
//!
//! State holds all groups regardless of the selection, so these keys may change while a job runs.

pub(in crate::language::job) mod order;
pub(in crate::language::job) mod ranking;
mod updates;
mod warnings;

use std::collections::BTreeSet;

use tepui_job_file::keys::{Key, KeyGroup};

use super::aggregate::read_column;
use super::{Job, Window};
use crate::language::job::expr::parser::{parse_predicate, parse_term};
use crate::language::job::expr::{Context, Expr, quote_name};
use crate::language::job::parse::section::Section;
use crate::language::job::{Correction, MAX_COLUMNS, Term};
use crate::language::value::{Column, JSON_HAS_NO_ORDER, Type};

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "aggregate",
    keys: &[
        Key::text("having").about("[Predicate](expressions.md#syntax) that a group must pass"),
        Key::text("top.by").required().default_note("required with `top`").about(
            "Column or expression to rank by, largest first. Not for session windows or running aggregates",
        ),
        Key::integer("top.n", 1, 10_000).default("1").about("Rows to keep per window, {min} to {max}"),
        Key::text("filter").about("Predicate for the rows that `top` or `rank` keeps"),
        Key::tables("select", MAX_COLUMNS).default_note("all columns").about(
            "The output: `{ column = \"shop\" }`, optionally with `as`, or \
             `{ map = \"round(mean, 2)\", as = \"mean\" }`",
        ),
        Key::text("select[].column").about("Column of the group"),
        Key::text("select[].map").about("Expression, instead of `column`"),
        Key::text("select[].as").default_note("required with `map`").about("Output name"),
    ],
    includes: &[ranking::KEYS],
};

/// Selects the groups to emit, and their columns. The default emits all of both.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Predicate over the columns of a group: the window's bounds, the keys and the values.
    pub having: Option<Expr>,
    pub top: Option<Top>,
    pub expressions: SelectionExpressions,
}

/// Top-N: the groups of each window with the largest values in one column or expression.
#[derive(Clone, Copy, Debug)]
pub struct Top {
    pub groups: usize,
    /// Index of the group's column to rank by. For an expression, it is the number of those columns.
    pub by: usize,
}

/// The valid expressions of a selection, as text. The driver parses them over the unrounded values of a group.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SelectionExpressions {
    pub(crate) having: Option<String>,
    /// What `top` ranks by.
    pub(crate) rank: Option<String>,
    pub(crate) filter: Option<String>,
    /// The output columns. If there are none, they are those of the group.
    pub(crate) select: Vec<(Column, String)>,
}

impl SelectionExpressions {
    pub(crate) fn is_empty(&self) -> bool {
        self.having.is_none() && self.rank.is_none() && self.filter.is_none() && self.select.is_empty()
    }
}

impl Selection {
    /// Reads the selection. Its expressions refer to `columns`, those of a group.
    pub(crate) fn read(
        section: &mut Section<'_>,
        columns: &[Column],
        window: Window,
        context: &Context,
    ) -> Self {
        let (having_text, having) = read_predicate(section, "having", columns, context).unzip();
        let (rank, top) = read_top(section, columns, window, context).unzip();
        let filter = read_predicate(section, "filter", columns, context).map(|(text, _)| text);
        let select = read_select(section, columns, context);
        Self { having, top, expressions: SelectionExpressions { having: having_text, rank, filter, select } }
    }

    /// Returns the output columns, given those of a group.
    pub(crate) fn apply_schema(&self, columns: Vec<Column>) -> Vec<Column> {
        let select = &self.expressions.select;
        if select.is_empty() { columns } else { select.iter().map(|(column, _)| column.clone()).collect() }
    }

    /// Returns the steps that follow `having`, for a job's plan. `columns` are those of a group.
    pub(crate) fn describe(&self, columns: &[Column]) -> Vec<(&'static str, String)> {
        let SelectionExpressions { rank, filter, select, .. } = &self.expressions;
        let mut steps = Vec::new();
        if let (Some(top), Some(rank)) = (self.top, rank) {
            let by = columns.get(top.by).map_or(rank, |column| &column.name);
            steps.push(("top", format!("{} per window, largest {by} first", top.groups)));
        }
        steps.extend(filter.clone().map(|filter| ("filter", filter)));

        if !select.is_empty() {
            let describe = |(Column { name, kind }, text): &(Column, String)| {
                if *text == quote_name(name) {
                    format!("{name} {kind}")
                } else {
                    format!("{text} as {name} {kind}")
                }
            };
            steps.push(("select", select.iter().map(describe).collect::<Vec<_>>().join(", ")));
        }
        steps
    }
}

impl Job {
    /// Returns whether the job writes all its rows at the end of its input, and none before.
    pub(crate) fn writes_final_rows(&self) -> bool {
        self.order.is_some()
            || (self.is_finite_without_windows() && self.rules.applies(Correction::FinalRows))
    }

    /// Returns what an operator should know about the rows of a finite aggregation. `has_earlier_rows` says whether a
    /// batch before the last one has written any.
    pub(crate) fn describe_final_rows(&self, has_earlier_rows: bool) -> Vec<String> {
        if !self.is_finite_without_windows() {
            return Vec::new();
        }
        if !self.writes_final_rows() {
            let note = "an earlier release began this job, so it writes a key again after each batch that changes it, \
                        and `having` sees these partial results; only a key's last row is final. A new job writes \
                        final rows only";
            return vec![note.to_owned()];
        }

        let mut notes = Vec::new();
        if self.aggregate.as_ref().is_some_and(|all| all.window != Window::Running { expire_after_ms: None })
        {
            notes.push("`expire_after` has no effect in a finite job: a key's row covers all its records");
        }
        if has_earlier_rows {
            notes.push(
                "this job wrote partial results before it became finite; its last batch has the final rows",
            );
        }
        notes.into_iter().map(str::to_owned).collect()
    }

    fn is_finite_without_windows(&self) -> bool {
        let window = self.aggregate.as_ref().map(|aggregate| aggregate.window);
        self.source.finite && matches!(window, Some(Window::Running { .. }))
    }
}

fn read_predicate(
    section: &mut Section<'_>,
    key: &str,
    columns: &[Column],
    context: &Context,
) -> Option<(String, Expr)> {
    let text = section.has(key).then(|| section.text(key))?;
    let parsed =
        parse_predicate(&text, columns, context).map_err(|error| section.report(key, error.to_string()));
    Some((text, parsed.ok()?))
}

/// Returns the expression to rank by, and the setting.
fn read_top(
    section: &mut Section<'_>,
    columns: &[Column],
    window: Window,
    context: &Context,
) -> Option<(String, Top)> {
    if !section.has("top") {
        return None;
    }
    if matches!(window, Window::Session { .. }) {
        section.report("top", "cannot be combined with `session_gap`: each session is its own window");
    }
    if matches!(window, Window::Running { .. }) {
        section
            .report("top", "needs a [window]: it ranks the groups of a window when that closes; use `rank`");
    }

    section.section("top", |s| {
        let groups = usize::try_from(s.integer("n")).unwrap_or(usize::MAX);
        let text = Some(s.text("by")).filter(|text| !text.is_empty())?;
        if let Some(by) = columns.iter().position(|column| column.name == text) {
            if columns[by].kind == Type::Json {
                s.report("by", JSON_HAS_NO_ORDER);
            }
            return Some((quote_name(&text), Top { groups, by }));
        }

        let (term, kind) =
            parse_term(&text, columns, context).map_err(|error| s.report("by", error.to_string())).ok()?;
        if kind == Type::Json {
            s.report("by", JSON_HAS_NO_ORDER);
        }
        if matches!(term, Term::Literal(_)) {
            s.report("by", "is a constant; name a column, or write an expression over the columns");
        }
        Some((text, Top { groups, by: columns.len() }))
    })
}

fn read_select(section: &mut Section<'_>, columns: &[Column], context: &Context) -> Vec<(Column, String)> {
    let is_present = section.has("select");
    let select = section.sections("select", |s| read_output_column(s, columns, context));
    if is_present && select.is_empty() {
        section.report("select", "must list at least one column");
    }

    let select: Vec<_> = select.into_iter().flatten().collect();
    let mut names = BTreeSet::new();
    for (column, _) in select.iter().filter(|(column, _)| !names.insert(&column.name)) {
        section.report("select", format!("output column `{}` is defined twice", column.name));
    }
    select
}

/// Reads `{ column = …, as = … }` or `{ map = …, as = … }`.
fn read_output_column(
    section: &mut Section<'_>,
    columns: &[Column],
    context: &Context,
) -> Option<(Column, String)> {
    if section.has("map") == section.has("column") {
        section.report("", "expected either `column` or `map`");
    }

    if section.has("map") {
        let text = section.text("map");
        let name = section.text("as");
        let parsed =
            parse_term(&text, columns, context).map_err(|error| section.report("map", error.to_string()));
        return Some((Column { name, kind: parsed.map_or(Type::Text, |(_, kind)| kind) }, text));
    }

    let name = section.has("as").then(|| section.text("as"));
    let input = read_column(section, "column", columns)?;
    let text = quote_name(&input.name);
    Some((Column { name: name.unwrap_or(input.name), kind: input.kind }, text))
}
