//! The `[order]` section, which sorts and limits the output of a finite job: its types and validation.

use serde::Serialize;
use tepui_job_file::keys::{Key, KeyGroup};
use tepui_std_ext::text::format_count;

use crate::language::job::MAX_COLUMNS;
use crate::language::job::expr::available_columns;
use crate::language::job::parse::section::Section;
use crate::language::job::spec::aggregate::read_ordered_column;
use crate::language::value::Column;

/// The largest integer of TOML.
const MAX_ROWS: u64 = i64::MAX.unsigned_abs();

pub(super) const NULLS: [(&str, bool); 2] = [("first", true), ("last", false)];

pub(crate) const KEYS: KeyGroup = KeyGroup {
    reference: "order",
    keys: &[
        Key::tables("by", 32).about("Up to {max} sort keys"),
        Key::text("by[].column").default_note("required").about("Output column"),
        Key::boolean("by[].descending").about("Largest first"),
        Key::choice("by[].nulls", &NULLS)
            .default_note("`\"first\"` if descending, else `\"last\"`")
            .about("Where nulls go"),
        Key::integer("limit", 0, MAX_ROWS).default_note("all rows").about("Rows to write"),
        Key::integer("offset", 0, MAX_ROWS).default("0").about("Rows to skip before those"),
        Key::texts("drop", MAX_COLUMNS).about("Columns that only serve to sort, and are not written"),
    ],
    includes: &[],
};

/// The order of the output, and the part of it that is written. Rows that tie stay in the order in which they came.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Order {
    pub(crate) by: Vec<SortKey>,
    pub(crate) limit: Option<u64>,
    /// Number of leading rows that are skipped.
    pub(crate) offset: u64,
    /// The columns that only serve to sort, and are not written.
    pub(crate) drop: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct SortKey {
    pub(crate) column: String,
    pub(crate) descending: bool,
    pub(crate) nulls_first: bool,
}

impl SortKey {
    pub(crate) fn describe(&self) -> String {
        let direction = if self.descending { " descending" } else { "" };
        format!("{}{direction} with nulls {}", self.column, if self.nulls_first { "first" } else { "last" })
    }
}

impl Order {
    /// Reads `[order]`, if it is present. `columns` are those of the rows to sort.
    pub(crate) fn read(root: &mut Section<'_>, columns: &[Column], is_finite: bool) -> Option<Self> {
        if !root.has("order") {
            return None;
        }
        if !is_finite {
            root.report(
                "order",
                "an endless stream cannot be sorted or limited; set `source.finite = true`, or use \
                 `aggregate.top` for the top rows of each window",
            );
        }
        Some(root.section("order", |section| Self::read_keys(section, columns)))
    }

    fn read_keys(section: &mut Section<'_>, columns: &[Column]) -> Self {
        let by = section.sections("by", |s| read_sort_key(s, columns));
        let limit = section.has("limit").then(|| section.integer("limit"));
        if by.is_empty() && limit.is_none() && !section.has("offset") {
            section.report("by", "missing: list the columns to sort by, or set `limit`");
        }
        let offset = section.integer("offset");

        let drop = section.texts("drop").unwrap_or_default();
        for name in drop.iter().filter(|name| columns.iter().all(|column| column.name != **name)) {
            section.report("drop", format!("unknown column `{name}`{}", available_columns(columns)));
        }
        if !drop.is_empty() && columns.iter().all(|column| drop.contains(&column.name)) {
            section.report("drop", "must leave at least one column");
        }
        Self { by, limit, offset, drop }
    }

    /// Returns the output columns of a job with `order`, given those of the rows to sort.
    pub(crate) fn apply_schema(order: Option<&Self>, mut columns: Vec<Column>) -> Vec<Column> {
        columns.retain(|column| order.is_none_or(|order| !order.drop.contains(&column.name)));
        columns
    }

    /// Returns the step, for a job's plan.
    pub(crate) fn describe(&self) -> String {
        let keys: Vec<String> = self.by.iter().map(SortKey::describe).collect();

        let mut text =
            if keys.is_empty() { "unsorted".to_owned() } else { format!("by {}", keys.join(", ")) };
        if self.offset > 0 {
            text += &format!("; skips {}", format_count(self.offset, "row"));
        }
        if let Some(limit) = self.limit {
            text += &format!("; at most {}", format_count(limit, "row"));
        }
        text
    }
}

fn read_sort_key(section: &mut Section<'_>, columns: &[Column]) -> SortKey {
    if !section.has("column") {
        section.report("column", "missing");
    }
    let column =
        read_ordered_column(section, "column", columns).map(|column| column.name).unwrap_or_default();
    let descending = section.boolean("descending");

    // As in PostgreSQL, null is by default greater than every value.
    let nulls_first = section.optional_choice("nulls", &NULLS).unwrap_or(descending);
    SortKey { column, descending, nulls_first }
}
