//! Warnings about expressions that are valid but probably mistaken.

use toml::{Table, Value};

use super::parser::find_warnings;
use crate::job::Job;
use crate::value::Column;

impl Job {
    /// Returns the likely mistakes in the job's expressions, such as a comparison of two literals, each with its key.
    pub fn expression_warnings(&self) -> Vec<String> {
        let file: Table = toml::from_str(self.as_toml()).unwrap_or_default();
        let mut warnings = Vec::new();
        let mut check = |section: Option<&Value>, path: &str, key: &str, columns: &[Column]| {
            if let Some(text) = section.and_then(|section| section.get(key)?.as_str()) {
                warnings.extend(
                    find_warnings(text, columns).iter().map(|warning| format!("{path}.{key}: {warning}")),
                );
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
        check(file.get("aggregate"), "aggregate", "having", &self.output_columns());
        warnings
    }
}
