//! Programs with user-defined functions. One executable submits the job and runs as its driver and its executors.
//!
//! This module passes records to the functions and distributes the executable to the agents. Everything else works as
//! in any other job.
//!
//! ```text
//! function.rs      type erasure of functions, and their return types
//! record.rs        rows ⇄ records
//! binary.rs        how agents fetch and run the executable
//! ```

pub(crate) mod binary;
mod function;
mod record;

use std::fmt;

use serde::de::DeserializeOwned;

use crate::language::job::{FunctionRegistry, Job, JobError};

pub(crate) use binary::{PROGRAM_FILE, attach_program};
pub use function::IntoRecords;
pub(crate) use record::json_to_value;

/// A program whose functions jobs can call, using `[[operators]]` with `call` and `columns`.
///
/// Each record counts exactly once under any failure, but a function may run for it more than once, on several hosts.
/// It must therefore be deterministic: it must not depend on the time, on randomness, or on earlier records.
#[derive(Clone, Default)]
pub struct Program {
    functions: FunctionRegistry,
}

impl Program {
    /// Creates a program without functions, like `tepui` itself.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a function. The fields of `I` are input columns, and the fields of the returned records are the
    /// columns that the job declares. The function may be called from several threads at once.
    ///
    /// # Panics
    /// If a function with this name is already registered.
    #[must_use]
    pub fn function<I, R>(mut self, name: &str, function: impl Fn(I) -> R + Send + Sync + 'static) -> Self
    where
        I: DeserializeOwned + 'static,
        R: IntoRecords + 'static,
    {
        let previous = self.functions.insert(name, function::erase(function));
        assert!(previous.is_none(), "duplicate function `{name}`");
        self
    }

    /// Validates a job file against this program's functions. In tests, [`crate::local::run`] runs the job in process.
    ///
    /// # Errors
    /// All problems found, each with its key.
    pub fn job(&self, text: &str) -> Result<Job, JobError> {
        Job::from_toml_str(text)?.with_functions(&self.functions)
    }

    pub(crate) fn functions(&self) -> &FunctionRegistry {
        &self.functions
    }
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.functions.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::tools::local::{published_files, run};

    const JOB: &str = "name = 'parts'\n[source]\nkind = 'files'\npath = 'in'\nfinite = true\non_bad_record = 'skip'\n\
                       columns = [{ name = 'n', type = 'int' }, { name = 'more' }]\n\
                       [[operators]]\ncall = 'parts'\ncolumns = { part = 'int', of = 'int' }\n[[operators]]\nfilter = 'part != 3'\n\
                       [sink]\nkind = 'files'\npath = 'out'\n[checkpoint]\npath = 'state'\n[batch]\ninterval_ms = 10\n";

    #[derive(Deserialize)]
    struct Whole {
        n: i64,
    }

    #[derive(Serialize, Deserialize)]
    struct Part {
        part: i64,
        of: i64,
    }

    fn parts(whole: Whole) -> Result<Vec<Part>, String> {
        match whole.n {
            0 => Err("nothing has no parts".to_owned()),
            7 => panic!("not seven"),
            n => Ok((1..=n % 4).map(|part| Part { part, of: n }).collect()),
        }
    }

    #[tokio::test]
    async fn a_function_returns_zero_or_more_records_or_rejects_its_input() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("in")).unwrap();
        let lines: String = (0..10).map(|n| format!("{n},x\n")).collect();
        std::fs::write(dir.path().join("in/a.csv"), format!("n,more\n{lines}")).unwrap();
        let job = Program::new().function("parts", parts).job(JOB).unwrap();
        let job = job.with_base(dir.path()).unwrap();
        let totals = run(&job).await.unwrap().totals;
        assert_eq!((totals.records, totals.bad_records, totals.filtered), (10, 2, 2));
        let mut rows: Vec<String> = Vec::new();
        for file in published_files(&job.sink.path).unwrap() {
            let text = std::fs::read_to_string(file).unwrap();
            let mut lines = text.lines().map(str::to_owned);
            assert_eq!(lines.next().unwrap(), "of,part", "columns are sorted by name");
            rows.extend(lines);
        }
        rows.sort();
        assert_eq!(rows, ["1,1", "2,1", "2,2", "3,1", "3,2", "5,1", "6,1", "6,2", "9,1"]);
    }

    #[tokio::test]
    async fn a_job_runs_only_with_its_program() {
        let job = Job::from_toml_str(JOB).unwrap();
        assert_eq!(job.steps()[2].text, "user-defined function parts, returns of int, part int");
        let expected = "operators[0].call: this program has no function `parts`";
        assert!(run(&job).await.unwrap_err().to_string().contains(expected));
        assert!(crate::tools::submit::driver_spec(&job.with_base("/".as_ref()).unwrap()).is_err());
        let other = Program::new().function("whole", |whole: Whole| Some(Part { part: 1, of: whole.n }));
        assert_eq!(other.job(JOB).unwrap_err().to_string(), format!("{expected}, only `whole`"));
    }

    #[test]
    fn mismatched_record_types_are_reported_during_validation() {
        #[derive(Deserialize)]
        #[expect(dead_code, reason = "only field names and types are inspected")]
        struct Other {
            n: String,
            less: Option<i64>,
        }
        let program = Program::new().function("parts", |_: Other| None::<Part>);
        let text =
            JOB.replace("part = 'int'", "part = 'text', some = 'bool'").replace("part != 3", "of != 3");
        let problems = program.job(&text).unwrap_err().to_string();
        let expected = "operators[0].call: record field `less` has no matching column\n\
                        operators[0].call: column `n` (int): expected a string\n\
                        operators[0].columns: column `part` (text): expected i64\n\
                        operators[0].columns: column `some` has no matching record field";
        assert_eq!(problems, expected);
    }

    #[test]
    #[should_panic(expected = "duplicate function `parts`")]
    fn duplicate_function_names_panic() {
        let _ = Program::new().function("parts", parts).function("parts", parts);
    }
}
