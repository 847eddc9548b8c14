//! Warnings about expressions that are valid but probably mistaken.

use toml::{Table, Value};

use super::parser::{find_misquoted_test, find_warnings};
use crate::language::job::Job;
use crate::language::value::Column;

impl Job {
    /// Returns the likely mistakes in the job's expressions, such as a comparison of two literals, and in its use of a
    /// change stream, each with its key.
    pub fn expression_warnings(&self) -> Vec<String> {
        [self.check_expressions(find_warnings), self.change_stream_warnings()].concat()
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
            check(file.get("aggregate"), "aggregate", "having", &aggregate.group_columns(columns));
        }
        warnings
    }
}
