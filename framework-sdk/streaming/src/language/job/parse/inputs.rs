//! The inputs of a job's operators: its source and lookup tables. Front ends that generate operators, such as SQL, use
//! this instead of parsing the job file with their own rules.

use toml::Table;

use super::keys::KEYS;
use super::section::Section;
use super::validate::MAX_TABLES;
use crate::language::job::error::JobError;
use crate::language::job::spec::join::{self, LookupTable};
use crate::language::job::spec::source::{Source, read_source};

/// The source of a job, and the lookup tables that its records can be joined with.
#[derive(Clone, Debug)]
pub struct Inputs {
    pub source: Source,
    pub tables: Vec<LookupTable>,
}

impl Inputs {
    /// Reads `source` and `tables` from a job file. Other keys may be missing or invalid.
    ///
    /// # Errors
    /// All problems found in these two sections, each with its key.
    pub fn from_toml_str(text: &str) -> Result<Self, JobError> {
        let table: Table =
            toml::from_str(text).map_err(|e| JobError::single("", e.to_string().trim_end().to_owned()))?;
        let mut problems = Vec::new();
        let inputs = Self::read(Section::root(table, &[KEYS], &mut problems));
        if problems.is_empty() { Ok(inputs) } else { Err(JobError::from_reader(problems)) }
    }

    fn read(mut root: Section<'_>) -> Self {
        let source = root.section("source", read_source);
        Self { source, tables: root.named_sections("tables", MAX_TABLES, join::read_table) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_source_and_tables_are_required() {
        let text = "sql = 'SELECT 1'\n[source]\nkind = 'generator'\n\
                    [tables.names]\npath = 'names.csv'\nkey = 'id'\ncolumns = [{ name = 'name' }]\n";
        let inputs = Inputs::from_toml_str(text).unwrap();
        assert!(inputs.source.columns.iter().any(|column| column.name == "partition"));
        assert_eq!(inputs.tables[0].name, "names");
        let error = Inputs::from_toml_str("[source]\nkind = 'files'\n").unwrap_err().to_string();
        assert!(error.contains("source.path: missing") && !error.contains("sink"), "{error}");
    }
}
