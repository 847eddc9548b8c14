//! Job file validation errors. All problems are reported together, each with its key.

pub use tepui_job_file::Problem;

/// An invalid job file, with every problem that was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", join_lines(.problems))]
pub struct JobError {
    pub problems: Vec<Problem>,
}

impl JobError {
    pub(crate) fn single(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self { problems: vec![Problem::new(key.into(), &message.into())] }
    }
}

fn join_lines(problems: &[Problem]) -> String {
    let lines: Vec<String> = problems.iter().map(Problem::to_string).collect();
    lines.join("\n")
}
