//! The error of a function that commands and resource routes share, when the request is at fault. A command prints its
//! message, and a route also needs its kind and its key.

/// Why a request had no effect.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Refusal {
    pub(crate) kind: RefusalKind,
    /// The key of the job file, or the parameter.
    pub(crate) key: Option<String>,
    message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalKind {
    NotFound,
    Forbidden,
    /// The state of the cluster does not allow the request.
    Conflict,
    /// The job file is wrong.
    Invalid,
}

impl Refusal {
    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self { kind: RefusalKind::NotFound, key: None, message: message.into() }
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Forbidden, key: None, message: message.into() }
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Conflict, key: None, message: message.into() }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Invalid, key: None, message: message.into() }
    }

    pub(crate) fn with_key(self, key: impl Into<String>) -> Self {
        Self { key: Some(key.into()), ..self }
    }
}
