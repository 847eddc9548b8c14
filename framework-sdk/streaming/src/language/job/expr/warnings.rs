//! Warnings about expressions that are valid but probably mistaken.

use toml::{Table, Value};

use super::cast::CastTarget;
use super::parser::{find_misquoted_test, find_warnings};
use crate::language::job::Job;
use crate::language::value::Column;

/// A result that stays as the releases defined it, although a database gives another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Difference {
    ExtractedQuotient,
    ExtractedSeconds,
    Backslash,
    CastMicros,
    ParsedMicros,
    Length,
    Places,
}

impl Difference {
    /// Says what happens, and how to get either result without the warning.
    pub(super) fn describe(self) -> String {
        let text = match self {
            Self::ExtractedQuotient => {
                "`extract` gives an integer, so its quotient is truncated, unlike in PostgreSQL; write `/ 6.0` for \
                 the fraction, or `div(…, 6)` for the whole number"
            }
            Self::ExtractedSeconds => {
                "`extract` gives whole seconds of a `time`, unlike in PostgreSQL; extract from `t::timestamp(6)` for \
                 the fraction, or write `second(t)` or `epoch(t)` for the whole number"
            }
            Self::Backslash => {
                "a backslash in a `like` pattern stands for itself, unlike in PostgreSQL; add `escape '\\'` to \
                 escape with it, or `escape ''` to keep it"
            }
            Self::CastMicros => {
                "a cast of text to a time keeps only milliseconds, unlike in PostgreSQL; cast to `timestamp(6)` for \
                 microseconds, or to `timestamp(3)` for milliseconds"
            }
            Self::ParsedMicros => {
                "`to_timestamp` keeps only milliseconds, unlike in PostgreSQL; call `to_time_us` for microseconds, \
                 or `to_time` for milliseconds"
            }
            Self::Length => {
                "a cast to `varchar(n)` does not cut, unlike in PostgreSQL; write `left(s, n)` to cut, or cast to \
                 `text` to keep all"
            }
            Self::Places => {
                "a `decimal` column has six places, unlike in PostgreSQL; cast the result to `double precision` for \
                 more, or ask for six"
            }
        };
        text.to_owned()
    }
}

impl Job {
    /// Returns the likely mistakes in the job's expressions, such as a comparison of two literals, and in its use of a
    /// change stream, each with its key.
    pub fn expression_warnings(&self) -> Vec<String> {
        [self.check_expressions(find_warnings), self.check_projections(), self.change_stream_warnings()]
            .concat()
    }

    /// Returns the warnings about the casts in `project`, which are no expressions.
    fn check_projections(&self) -> Vec<String> {
        let file: Table = toml::from_str(self.as_toml()).unwrap_or_default();
        let mut warnings = Vec::new();
        let mut columns = self.source.columns.clone();
        for (index, operator) in self.operators.iter().enumerate() {
            let entries = file.get("operators").and_then(|all| all.get(index)?.get("project")?.as_array());
            for (position, entry) in entries.into_iter().flatten().enumerate() {
                if let Some(difference) = check_projection(entry, &columns) {
                    warnings
                        .push(format!("operators[{index}].project[{position}]: {}", difference.describe()));
                }
            }
            operator.apply_schema(&mut columns);
        }
        warnings
    }

    /// Returns a mistake that keeps a new job from running. It is no validation error, because a job that release
    /// 0.1.0 has begun with it must still resume.
    pub(crate) fn expression_error(&self) -> Option<String> {
        self.check_expressions(|text, columns| Vec::from_iter(find_misquoted_test(text, columns))).pop()
    }

    fn check_expressions(&self, find: fn(&str, &[Column]) -> Vec<String>) -> Vec<String> {
        let file: Table = toml::from_str(self.as_toml()).unwrap_or_default();
        let mut warnings = Vec::new();
        let mut check = |section: Option<&Value>, path: &str, key: &str, columns: &[Column]| {
            if let Some(text) = section.and_then(|section| section.get(key)?.as_str()) {
                warnings.extend(find(text, columns).iter().map(|warning| format!("{path}.{key}: {warning}")));
            }
        };

        let mut columns = self.source.columns.clone();
        for (index, operator) in self.operators.iter().enumerate() {
            let section = file.get("operators").and_then(|operators| operators.get(index));
            for key in ["filter", "map"] {
                check(section, &format!("operators[{index}]"), key, &columns);
            }
            operator.apply_schema(&mut columns);
        }

        if let Some(aggregate) = &self.aggregate {
            let columns = aggregate.group_columns(columns);
            for key in ["having", "filter"] {
                check(file.get("aggregate"), "aggregate", key, &columns);
            }
            for (index, (_, text)) in aggregate.selection.expressions.select.iter().enumerate() {
                let found = find(text, &columns);
                warnings.extend(found.iter().map(|warning| format!("aggregate.select[{index}]: {warning}")));
            }
        }
        warnings
    }
}

fn check_projection(entry: &Value, columns: &[Column]) -> Option<Difference> {
    let name = entry.get("column")?.as_str()?;
    let input = columns.iter().find(|column| column.name == name)?;
    CastTarget::parse(entry.get("cast")?.as_str()?).ok()?.find_difference(Some(input.kind))
}
