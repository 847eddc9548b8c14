//! Job file validation errors. All problems are reported together, each with its key.

use std::fmt;

use tepui_proto::redact::redact_text;

/// One problem in a job file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Dotted path of the key, empty for the document as a whole.
    pub key: String,
    pub message: String,
}

impl Problem {
    /// Redacts the message, which may quote a line or a value with a password.
    pub(crate) fn new(key: String, message: &str) -> Self {
        Self { key, message: redact_text(message).into_owned() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.key.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}: {}", self.key, self.message)
        }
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
        Self { problems: vec![Problem::new(key.into(), &message.into())] }
    }
}

fn join_lines(problems: &[Problem]) -> String {
    let lines: Vec<String> = problems.iter().map(Problem::to_string).collect();
    lines.join("\n")
}
