//! The error object of the resource routes, and the translation of the service's errors into it.

use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;
use tepui_proto::redact::redact_text;
use tepui_proto::text::truncate;
use tepui_workloads::{ErrorKind, Mistake, WorkloadError};

/// Messages and keys are truncated, because they may quote the request.
const MAX_TEXT_BYTES: usize = 4 << 10;
const MAX_PROBLEMS: usize = 20;

/// The stable name of an error. Later releases may add some.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum ErrorCode {
    InvalidRequest,
    Unauthenticated,
    Forbidden,
    NotFound,
    UnknownRoute,
    MethodNotAllowed,
    NotAcceptable,
    RequestTimeout,
    Conflict,
    Gone,
    TooLarge,
    UnsupportedMediaType,
    InvalidJob,
    NeedsClient,
    TooManyRequests,
    TooManyJobs,
    Internal,
    Unavailable,
    UnknownOutcome,
    LimitReached,
}

/// Each code with its status and its meaning. The first code of a status is that of a master's error.
const CODES: [(ErrorCode, u16, &str); 20] = [
    (ErrorCode::InvalidRequest, 400, "A parameter, a header or a field is invalid or unknown."),
    (ErrorCode::Unauthenticated, 401, "The credentials are missing, revoked or expired."),
    (ErrorCode::Forbidden, 403, "The caller lacks a permission."),
    (ErrorCode::NotFound, 404, "The object does not exist, or the caller may not see it."),
    (ErrorCode::UnknownRoute, 404, "The path has no route."),
    (ErrorCode::MethodNotAllowed, 405, "The path has no route with this method."),
    (ErrorCode::NotAcceptable, 406, "The request does not accept JSON."),
    (ErrorCode::RequestTimeout, 408, "The body arrived too slowly."),
    (ErrorCode::Conflict, 409, "The state of the object or the cluster does not allow the request."),
    (ErrorCode::Gone, 410, "The sandbox of the task no longer exists."),
    (ErrorCode::TooLarge, 413, "The body is too large."),
    (ErrorCode::UnsupportedMediaType, 415, "The route does not take a body of this type."),
    (ErrorCode::InvalidJob, 422, "The job file is invalid."),
    (ErrorCode::NeedsClient, 422, "A key of the job file needs the submitter's host."),
    (ErrorCode::TooManyRequests, 429, "Too many requests are in progress. Retry."),
    (ErrorCode::TooManyJobs, 429, "The role has too many jobs. Retry when some have expired or are deleted."),
    (ErrorCode::Internal, 500, "The master has a defect."),
    (ErrorCode::Unavailable, 503, "No leader, driver or agent responds. Retry with the same key."),
    (ErrorCode::UnknownOutcome, 504, "The change may have taken effect. Retry with the same key."),
    (ErrorCode::LimitReached, 507, "A bound of the role on drivers or registers is reached."),
];

/// The body of every error response.
#[derive(Serialize, JsonSchema)]
pub(super) struct ErrorResponse {
    error: ApiError,
}

/// Why a request failed.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ApiError {
    pub(super) code: ErrorCode,
    /// For people. Its wording may change.
    message: String,
    /// The key of the first problem: a key of the job file, a field, a query parameter or a header.
    key: Option<String>,
    /// Up to 20 mistakes of the request.
    problems: Vec<Problem>,
}

/// One mistake of a request.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct Problem {
    /// Such as `fetch[0].uri`; empty for the file as a whole.
    pub(super) key: String,
    /// The line in a TOML file.
    pub(super) line: Option<usize>,
    pub(super) message: String,
}

impl ErrorCode {
    /// Returns the code's status and meaning.
    pub(super) fn describe(self) -> (u16, &'static str) {
        let row = CODES.iter().find(|(code, ..)| *code == self);
        row.map_or((500, ""), |(_, status, meaning)| (*status, *meaning))
    }

    pub(super) fn status(self) -> StatusCode {
        StatusCode::from_u16(self.describe().0).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Returns the code for an error of a master.
    pub(super) fn from_status(status: u16) -> Self {
        match CODES.iter().find(|(_, known, _)| *known == status) {
            Some((code, ..)) => *code,
            None if status == 501 => Self::Conflict,
            None if status < 500 => Self::InvalidRequest,
            None => Self::Unavailable,
        }
    }
}

impl ApiError {
    pub(super) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: sanitize(&message.into()), key: None, problems: Vec::new() }
    }

    /// Returns the 400 for a parameter, a header or a field.
    pub(super) fn invalid(key: &str, message: &str) -> Self {
        let problem = Problem { key: key.to_owned(), line: None, message: message.to_owned() };
        Self::from_problems(ErrorCode::InvalidRequest, vec![problem])
    }

    pub(super) fn from_problems(code: ErrorCode, mut problems: Vec<Problem>) -> Self {
        problems.truncate(MAX_PROBLEMS);
        let mut lines = Vec::new();
        for problem in &mut problems {
            problem.key = sanitize(&problem.key);
            problem.message = sanitize(&problem.message);

            let line = problem.line.map(|line| format!("line {line}: ")).unwrap_or_default();
            let separator = if problem.key.is_empty() { "" } else { ": " };
            lines.push(format!("{line}{}{separator}{}", problem.key, problem.message));
        }

        let key = problems.first().map(|problem| problem.key.clone()).filter(|key| !key.is_empty());
        Self { code, message: lines.join("\n"), key, problems }
    }

    /// Makes the message the only problem, with this key.
    pub(super) fn with_key(self, key: impl Into<String>) -> Self {
        let key = sanitize(&key.into());
        let problem = Problem { key: key.clone(), line: None, message: self.message.clone() };
        Self { key: Some(key), problems: vec![problem], ..self }
    }

    pub(super) fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    pub(super) fn encode(self) -> Vec<u8> {
        serde_json::to_vec(&ErrorResponse { error: self }).unwrap_or_default()
    }
}

impl From<WorkloadError> for ApiError {
    fn from(error: WorkloadError) -> Self {
        let code = match error.kind {
            ErrorKind::NotFound => ErrorCode::NotFound,
            ErrorKind::Gone => ErrorCode::Gone,
            ErrorKind::Forbidden => ErrorCode::Forbidden,
            ErrorKind::Conflict => ErrorCode::Conflict,
            ErrorKind::Invalid => ErrorCode::InvalidJob,
            ErrorKind::NeedsClient => ErrorCode::NeedsClient,
            ErrorKind::TooManyJobs => ErrorCode::TooManyJobs,
            ErrorKind::Rejected(status) => ErrorCode::from_status(status),
            ErrorKind::Unavailable => ErrorCode::Unavailable,
            ErrorKind::UnknownOutcome => ErrorCode::UnknownOutcome,
            ErrorKind::Other => ErrorCode::Internal,
            ErrorKind::NameInUse(name) => {
                let remedy = "set `replace=true`, or choose another `name`";
                let message = format!("driver {name} is active with another specification; {remedy}");
                return Self::new(ErrorCode::Conflict, message).with_key("name");
            }
        };
        if !error.mistakes.is_empty() {
            let to_problem = |Mistake { key, line, message }| Problem { key, line, message };
            return Self::from_problems(code, error.mistakes.into_iter().map(to_problem).collect());
        }

        let converted = Self::new(code, error.describe());
        match error.key {
            Some(key) => converted.with_key(key),
            None => converted,
        }
    }
}

fn sanitize(text: &str) -> String {
    truncate(&redact_text(text), MAX_TEXT_BYTES).into_owned()
}
