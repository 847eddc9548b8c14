//! Job file validation errors. All problems are reported together, each with its key.

use std::fmt;

/// One problem in a job file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Dotted path of the key, empty for the document as a whole.
    pub key: String,
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        tepui_job_file::Problem { key: self.key.clone(), message: self.message.clone() }.fmt(f)
    }
}

/// An invalid job file, with every problem that was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", join_lines(.problems))]
pub struct JobError {
    pub problems: Vec<Problem>,
}

impl JobError {
    pub(crate) fn single(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self::from_reader(vec![tepui_job_file::Problem::new(key.into(), &message.into())])
    }

    /// Converts the reader's problems, whose type is not part of this package's API.
    pub(crate) fn from_reader(problems: Vec<tepui_job_file::Problem>) -> Self {
        let convert = |tepui_job_file::Problem { key, message }| Problem { key, message };
        Self { problems: problems.into_iter().map(convert).collect() }
    }
}

fn join_lines(problems: &[Problem]) -> String {
    let lines: Vec<String> = problems.iter().map(Problem::to_string).collect();
    lines.join("\n")
}
