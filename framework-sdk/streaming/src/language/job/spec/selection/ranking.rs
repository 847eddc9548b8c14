//! Top-N for each key: the types and the validation of `aggregate.rows` and `aggregate.rank`.
//!
//! `rows` ranks the records of each group, and the state holds only the best. `rank` ranks whole groups when they are
//! written, and has no state. Both append the row's number to the columns of a group.

use serde::Serialize;
use tepui_job_file::keys::{Key, KeyGroup};
use tepui_std_ext::text::format_count;

use super::order::{NULLS, SortKey};
use crate::language::job::expr::parser::parse_term;
use crate::language::job::expr::{Context, available_columns, quote_name};
use crate::language::job::parse::section::Section;
use crate::language::job::spec::aggregate::read_ordered_column;
use crate::language::job::{Aggregate, MAX_COLUMNS, Term, Window};
use crate::language::value::{Column, JSON_HAS_NO_ORDER, Type};

pub(crate) const MAX_RANKED_ROWS: u64 = 10_000;
const TIES: [(&str, Ties); 2] = [("first", Ties::First), ("last", Ties::Last)];

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "aggregate",
    keys: &[
        Key::integer("rows.n", 1, MAX_RANKED_ROWS).default("1").about(
            "Instead of `values`: the [top records](../streaming/top-n.md) of each group, {min} to {max}",
        ),
        Key::tables("rows.by", 32).about("Up to {max} sort keys"),
        Key::text("rows.by[].column").default_note("required").about("Input column"),
        Key::boolean("rows.by[].descending").about("Largest first"),
        Key::choice("rows.by[].nulls", &NULLS).default("last").about("Where nulls go"),
        Key::choice("rows.ties", &TIES)
            .default_note("`\"last\"` if the first sort key is descending, else `\"first\"`")
            .about("Which record wins a tie, by event time and then by input order"),
        Key::texts("rows.columns", MAX_COLUMNS).default_note("all").about("Columns to keep besides `keys`"),
        Key::text("rows.as").default("row_number").about("Name of the row's number"),
        Key::integer("rank.n", 1, MAX_RANKED_ROWS).default("1").about(
            "The [top groups](../streaming/top-n.md#top-groups) of each window and partition, {min} to {max}",
        ),
        Key::texts("rank.partition", 16).about("Up to {max} columns or expressions that divide the groups"),
        Key::tables("rank.by", 32).about("Up to {max} sort keys"),
        Key::text("rank.by[].column").required().about("Column of the group, or an expression"),
        Key::boolean("rank.by[].descending").about("Largest first"),
        Key::choice("rank.by[].nulls", &NULLS).default("last").about("Where nulls go"),
        Key::text("rank.as").default("row_number").about("Name of the row's number"),
    ],
    includes: &[],
};

/// The order of rows, and how many of them are kept.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Ranking {
    pub(crate) count: u64,
    pub(crate) by: Vec<SortKey>,
    /// The name of the column that numbers the rows from 1.
    pub(crate) number: String,
}

/// Which of two rows with equal sort keys ranks higher. State files store the index of the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ties {
    First,
    Last,
}

/// The key `aggregate.rows`.
#[derive(Clone, Debug, Serialize)]
pub struct TopRecords {
    pub(crate) ranking: Ranking,
    pub(crate) ties: Ties,
    /// What is kept of a record, besides its keys.
    pub(crate) columns: Vec<Column>,
}

/// The key `aggregate.rank`. The partition and the columns of the sort keys are expressions over a group.
#[derive(Clone, Debug)]
pub struct TopGroups {
    pub(crate) ranking: Ranking,
    pub(crate) partition: Vec<String>,
}

impl Ranking {
    fn read(section: &mut Section<'_>, read_column: impl Fn(&mut Section<'_>) -> String) -> Self {
        let by = section.sections("by", |s| SortKey {
            column: read_column(s),
            descending: s.boolean("descending"),
            nulls_first: s.choice("nulls", &NULLS),
        });

        let number = section.text_or_default("as");
        if number.is_empty() {
            section.report("as", "must not be empty");
        }
        Self { count: section.integer("n"), by, number }
    }

    /// Returns the step, for a job's plan.
    pub(crate) fn describe(&self, noun: &str, partition: &[String]) -> String {
        let mut text = format!("the top {}", format_count(self.count, noun));
        if !partition.is_empty() {
            text += &format!(" of each {}", partition.join(", "));
        }
        if !self.by.is_empty() {
            let keys: Vec<String> = self.by.iter().map(SortKey::describe).collect();
            text += &format!(" by {}", keys.join(", "));
        }
        format!("{text}, numbered as {}", self.number)
    }
}

impl TopRecords {
    /// Reads `rows`. `input` are the columns that reach the aggregation.
    pub(crate) fn read(section: &mut Section<'_>, input: &[Column], keys: &[String]) -> Self {
        let ranking = Ranking::read(section, |s| {
            if !s.has("column") {
                s.report("column", "missing");
            }
            read_ordered_column(s, "column", input).map(|column| column.name).unwrap_or_default()
        });
        let usual_ties =
            if ranking.by.first().is_some_and(|key| key.descending) { Ties::Last } else { Ties::First };
        let ties = section.optional_choice("ties", &TIES).unwrap_or(usual_ties);

        let names =
            section.texts("columns").unwrap_or_else(|| input.iter().map(|own| own.name.clone()).collect());
        let mut columns = Vec::new();
        for name in names.iter().filter(|name| !keys.contains(name)) {
            match input.iter().find(|column| column.name == *name) {
                Some(column) => columns.push(column.clone()),
                None => {
                    section.report("columns", format!("unknown column `{name}`{}", available_columns(input)))
                }
            }
        }
        Self { ranking, ties, columns }
    }

    /// Returns the names of the columns that are sorted by or kept.
    pub(crate) fn list_inputs(&self) -> Vec<&String> {
        let kept = self.columns.iter().map(|column| &column.name);
        self.ranking.by.iter().map(|key| &key.column).chain(kept).collect()
    }
}

impl TopGroups {
    /// Reads `rank`. `columns` are those of a group.
    pub(crate) fn read(section: &mut Section<'_>, columns: &[Column], context: &Context) -> Self {
        let to_expression = |text: String| {
            if columns.iter().any(|column| column.name == text) { quote_name(&text) } else { text }
        };

        let ranking = Ranking::read(section, |s| {
            let text = to_expression(s.text("column"));
            match parse_term(&text, columns, context) {
                Ok((_, Type::Json)) => s.report("column", JSON_HAS_NO_ORDER),
                Err(error) if !text.is_empty() => s.report("column", error.to_string()),
                _ => {}
            }
            text
        });

        let partition: Vec<String> =
            section.texts("partition").into_iter().flatten().map(to_expression).collect();
        for error in partition.iter().filter_map(|text| parse_term(text, columns, context).err()) {
            section.report("partition", error.to_string());
        }
        Self { ranking, partition }
    }
}

impl Aggregate {
    pub(crate) fn ranking(&self) -> Option<&Ranking> {
        self.rows.as_ref().map(|rows| &rows.ranking).or(self.rank.as_ref().map(|rank| &rank.ranking))
    }

    /// Returns the columns of a group that follow its values: those of a kept record, and the row's number.
    pub(crate) fn list_ranked_columns(&self) -> Vec<Column> {
        let number = self.ranking().map(|ranking| Column { name: ranking.number.clone(), kind: Type::Int });
        self.rows.iter().flat_map(|rows| rows.columns.iter().cloned()).chain(number).collect()
    }

    /// Returns the row's number if a partition has several rows, which only that tells apart.
    pub(super) fn find_row_key(&self) -> Option<&String> {
        self.ranking().filter(|ranking| ranking.count > 1).map(|ranking| &ranking.number)
    }

    /// Returns the error for a sink that keeps one row for each `sink_key`, if ranked rows could share one.
    pub(super) fn check_ranked_key(&self, sink_key: &[String], is_updated: bool) -> Option<String> {
        let ranking = self.ranking()?;
        let select = &self.selection.expressions.select;
        let present: Vec<String> = sink_key.iter().map(|name| self.find_expression(name)).collect();

        let mut needed: Vec<String> = self.keys.iter().map(|key| quote_name(key)).collect();
        // A group that has left the top would keep its row.
        let identifies_group =
            self.rank.is_some() && !is_updated && needed.iter().all(|key| present.contains(key));
        if !identifies_group {
            if let Some(rank) = &self.rank {
                needed.clone_from(&rank.partition);
            }
            if ranking.count > 1 {
                needed.push(quote_name(&ranking.number));
            }
        }

        // A sole row may replace that of the window before. Several would leave a mixture of windows.
        let has_final_windows = !matches!(self.window, Window::Running { .. }) && !is_updated;
        if has_final_windows && ranking.count > 1 && !present.contains(&quote_name("window_end")) {
            needed.push(quote_name("window_start"));
        }

        let describe = |text: &String| match select.iter().find(|(_, own)| own == text) {
            Some((column, _)) => quote_name(&column.name),
            None if select.is_empty() => text.clone(),
            None => format!("{text} (not selected)"),
        };
        let missing: Vec<String> =
            needed.iter().filter(|text| !present.contains(text)).map(describe).collect();
        (!missing.is_empty()).then(|| {
            format!(
                "lacks {}, so ranked rows could replace each other; select and list the whole partition, and with a \
                 limit above 1, the row's number",
                missing.join(", ")
            )
        })
    }

    /// Refuses the rankings that would have to retract a row. A group has `width` columns, and is written again
    /// after each change if it `is_updated`.
    pub(crate) fn check_ranking(&self, section: &mut Section<'_>, width: usize, is_updated: bool) {
        let has_top = self.selection.top.is_some();
        if self.rows.is_some() && (!self.values.is_empty() || has_top || self.rank.is_some()) {
            section.report("rows", "cannot be combined with `values`, `top` or `rank`");
        }

        if is_updated && let Some(number) = self.find_row_key() {
            let select = &self.selection.expressions.select;
            if !select.is_empty() && select.iter().all(|(_, text)| *text != quote_name(number)) {
                let message = "a changed row replaces the earlier one with its partition and number; select the row's \
                               number too, or write each window only when it closes";
                section.report(if self.rank.is_some() { "rank" } else { "rows" }, message);
            }
            if self.rows.is_some() && matches!(self.window, Window::Running { expire_after_ms: Some(_) }) {
                let message = "allows only one row for each key, because the further rows of an expired key would stay \
                               in the sink; use a window";
                section.report("expire_after", message);
            }
        }

        if self.rank.is_none() {
            return;
        }
        if has_top {
            section.report("rank", "cannot be combined with `top`");
        }
        if matches!(self.window, Window::Session { .. }) {
            let message =
                "needs groups that are complete at the same time; use tumbling or hopping windows, or none";
            section.report("rank", message);
        }
        if let Some(having) = &self.selection.having
            && Term::Predicate(Box::new(having.clone())).list_inputs().contains(&(width - 1))
        {
            section.report("having", "applies before `rank`; test the row's number in `filter`");
        }
    }
}
