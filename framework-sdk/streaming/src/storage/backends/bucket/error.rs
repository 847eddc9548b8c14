//! S3 errors: why one attempt of a request failed, and which setting to check.

use std::io;

use object_store::Error;
use object_store::client::HttpError;
use reqwest::StatusCode;
use tepui_proto::text::escape_control;

use super::RESPONSE_TIMEOUT;
use super::config::ConfigError;
use crate::language::job::BucketUse;

/// Why one attempt of a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum BucketError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{}", root_cause(.0))]
    Store(#[from] Error),
    #[error("{}", root_cause(.0))]
    Http(#[from] HttpError),
    #[error("{}", describe_response(body).unwrap_or_else(|| format!("the server returned {status}")))]
    Status { status: StatusCode, body: String },
    #[error("the server does not respond like S3: {0}")]
    Protocol(&'static str),
    #[error("no response for {} s", RESPONSE_TIMEOUT.as_secs())]
    Silent,
    #[error("the write timed out")]
    SlowWrite,
    #[error("{0}")]
    Runtime(&'static io::Error),
    #[error("the request task ended without a result")]
    TaskLost,
}

impl BucketError {
    /// Returns the HTTP status, if the server rejected the request.
    pub(super) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Status { status, .. } => Some(*status),
            Self::Store(Error::NotFound { .. }) => Some(StatusCode::NOT_FOUND),
            Self::Store(Error::PermissionDenied { .. }) => Some(StatusCode::FORBIDDEN),
            _ => None,
        }
    }

    /// Returns whether the response has the error code of a missing object, and not that of a missing bucket.
    pub(super) fn is_missing_key(&self) -> bool {
        matches!(self, Self::Status { body, .. } if body.contains("<Code>NoSuchKey</Code>"))
    }

    /// Returns the message, with the settings that may be wrong.
    pub(super) fn explain(&self, used_as: BucketUse) -> String {
        let message = escape_control(&self.to_string()).into_owned();
        let name = |key| used_as.name_setting(key);
        let is_backup = matches!(used_as, BucketUse::Backup);
        let settings = match self.status() {
            _ if is_backup && matches!(self, Self::Config(ConfigError::NoCredentials(..))) => {
                return "no S3 credentials: set --backup-credentials-file, or the AWS_* variables".to_owned();
            }
            Some(StatusCode::FORBIDDEN) if is_backup => "the credentials and their permissions".to_owned(),
            Some(StatusCode::FORBIDDEN) => {
                format!("the credentials of [{}] and their permissions", used_as.section())
            }
            Some(StatusCode::NOT_FOUND) => format!("{} and {}", name("path"), name("endpoint")),
            Some(StatusCode::MOVED_PERMANENTLY) => name("region"),
            _ if matches!(self, Self::Protocol(_)) => name("endpoint"),
            _ if tepui_tls::is_certificate_error(self) => {
                format!("that {} has the server's CA or certificate, valid for this host", name("ca_file"))
            }
            _ => return message,
        };
        format!("{}; check {settings}", message.trim_end_matches('.'))
    }
}

/// Returns the root cause, without durations or request IDs, because every change of the text is written to the
/// masters' log.
pub(super) fn root_cause(error: &dyn std::error::Error) -> String {
    if let Some(inner) = error.source() {
        return root_cause(inner);
    }
    let text = error.to_string();
    describe_response(&text).unwrap_or(text)
}

/// Returns the code and message of an error document.
fn describe_response(text: &str) -> Option<String> {
    let element = |name: &str| Some(text.split_once(name)?.1.split_once("</")?.0);
    element("<Code>").map(|code| format!("{code}: {}", element("<Message>").unwrap_or_default()))
}
