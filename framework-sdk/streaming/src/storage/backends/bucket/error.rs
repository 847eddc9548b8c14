//! S3 errors: why one attempt of a request failed, whether another can succeed, and which setting to check.

use std::io;

use reqwest::StatusCode;
use serde::Deserialize;
use tepui_proto::text::escape_control;

use super::config::ConfigError;
use crate::language::job::BucketUse;

/// Codes that another attempt can overcome, although their status blames the client.
const TRANSIENT_CODES: [&str; 8] = [
    "BadDigest",
    "IncompleteBody",
    "KMS.ThrottlingException",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
    "XAmzContentSHA256Mismatch",
];
/// Codes that reject the request itself.
const PERMANENT_CODES: [&str; 12] = [
    "AuthorizationHeaderMalformed",
    "EntityTooLarge",
    "EntityTooSmall",
    "InvalidArgument",
    "InvalidBucketName",
    "InvalidObjectState",
    "InvalidRequest",
    "KeyTooLongError",
    "MethodNotAllowed",
    "NotImplemented",
    "PermanentRedirect",
    "XMinioInvalidObjectName",
];
/// Codes that reject the credentials, as opposed to their permissions.
const CREDENTIAL_CODES: [&str; 5] =
    ["ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "SignatureDoesNotMatch", "TokenRefreshRequired"];

/// What it takes for a failed request to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorClass {
    /// Time.
    Outage,
    /// A correction outside the job file: of credentials, permissions, a certificate or the bucket.
    Denial,
    /// Another job file, or other data.
    Permanent,
}

/// Why one attempt of a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum BucketError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{}", root_cause(.0))]
    Http(#[from] reqwest::Error),
    #[error("failed to get credentials from {origin}: {reason}")]
    Credentials { origin: &'static str, reason: String, class: ErrorClass },
    #[error("{0}")]
    Rejected(Rejection),
    #[error("the server does not respond like S3: {0}")]
    Protocol(&'static str),
    #[error("the server has stopped responding")]
    Silent,
    #[error("{0}")]
    Runtime(&'static io::Error),
    #[error("the request task ended without a result")]
    TaskLost,
}

/// A response that reports an error.
#[derive(Debug)]
pub(super) struct Rejection {
    pub(super) status: StatusCode,
    pub(super) document: ErrorDocument,
    /// The bucket's region, if the server names it.
    pub(super) region: Option<String>,
}

/// The body of a rejection. It is empty if a proxy has sent that.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ErrorDocument {
    code: String,
    message: String,
    /// STS and bulk deletions wrap their errors.
    error: Vec<ErrorDocument>,
}

impl ErrorDocument {
    /// Returns the first error in a response.
    pub(super) fn find(body: &str) -> Option<Self> {
        let document: Self = quick_xml::de::from_str(body.trim_start()).ok()?;
        if document.code.is_empty() {
            // A deletion has nothing left to do for such a key.
            return document.error.into_iter().find(|error| error.code != "NoSuchKey");
        }
        Some(document)
    }
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.document.code.as_str() {
            "" => write!(f, "the server returned {}", self.status),
            code => write!(f, "{code}: {:.400}", self.document.message),
        }
    }
}

impl Rejection {
    fn classify(&self) -> ErrorClass {
        match (self.status.as_u16(), self.document.code.as_str()) {
            (_, code) if TRANSIENT_CODES.contains(&code) => ErrorClass::Outage,
            (_, code) if PERMANENT_CODES.contains(&code) => ErrorClass::Permanent,
            // This may be the maintenance page of a proxy.
            (301 | 405 | 501, "") => ErrorClass::Denial,
            (301 | 405 | 411 | 413 | 414 | 501, _) => ErrorClass::Permanent,
            // Without a code, this is a proxy that has no backend.
            (404, "") | (408 | 409 | 429 | 499, _) => ErrorClass::Outage,
            (_, "AccessDenied") | (300..=499, _) => ErrorClass::Denial,
            _ => ErrorClass::Outage,
        }
    }
}

impl BucketError {
    pub(super) fn classify(&self) -> ErrorClass {
        match self {
            Self::Rejected(rejection) => rejection.classify(),
            Self::Credentials { class, .. } => *class,
            Self::Config(_) | Self::Protocol(_) => ErrorClass::Denial,
            Self::Http(_) if tepui_tls::is_certificate_error(self) => ErrorClass::Denial,
            Self::Http(_) | Self::Silent | Self::Runtime(_) | Self::TaskLost => ErrorClass::Outage,
        }
    }

    /// Returns the HTTP status, if the server rejected the request.
    pub(super) fn status(&self) -> Option<StatusCode> {
        if let Self::Rejected(rejection) = self { Some(rejection.status) } else { None }
    }

    /// Returns the code of the error document, or the empty string.
    pub(super) fn code(&self) -> &str {
        if let Self::Rejected(rejection) = self { &rejection.document.code } else { "" }
    }

    /// Any other 404 is a missing bucket, or a proxy without a backend.
    pub(super) fn is_missing_key(&self) -> bool {
        self.code() == "NoSuchKey"
    }

    /// Returns whether the server lacks an optional operation.
    pub(super) fn is_unsupported(&self) -> bool {
        self.classify() == ErrorClass::Permanent
            || matches!(self.status(), Some(StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED))
    }

    pub(super) fn is_archived(&self) -> bool {
        self.code() == "InvalidObjectState"
    }

    pub(super) fn rejects_credentials(&self) -> bool {
        CREDENTIAL_CODES.contains(&self.code())
    }

    /// Attributes the error to a service that issues credentials, so that it is not taken for the bucket's.
    pub(super) fn attribute_to(self, origin: &'static str) -> Self {
        let class =
            if self.classify() == ErrorClass::Outage { ErrorClass::Outage } else { ErrorClass::Denial };
        Self::Credentials { origin, reason: self.to_string(), class }
    }

    /// Returns the message, with the settings that may be wrong.
    pub(super) fn explain(&self, used_as: BucketUse) -> String {
        let is_backup = matches!(used_as, BucketUse::Backup);
        if is_backup && matches!(self, Self::Config(ConfigError::NoCredentials(..))) {
            return "no S3 credentials: set --backup-credentials-file, or the AWS_* variables".to_owned();
        }
        if self.is_archived() {
            let is_source = matches!(used_as, BucketUse::Source);
            let skip = if is_source { ", or set `source.on_archived = \"skip\"`" } else { "" };
            return format!("the object is archived; restore it{skip}");
        }

        let message = escape_control(&self.to_string()).into_owned();
        match self.name_settings(used_as) {
            Some(settings) => format!("{}; check {settings}", message.trim_end_matches('.')),
            None => message,
        }
    }

    fn name_settings(&self, used_as: BucketUse) -> Option<String> {
        let name = |key| used_as.name_setting(key);
        let credentials = || match used_as {
            BucketUse::Backup => "the credentials and their permissions".to_owned(),
            _ => format!("the credentials of [{}] and their permissions", used_as.section()),
        };

        Some(match (self.status(), self.code()) {
            (_, "InvalidBucketName" | "KeyTooLongError" | "XMinioInvalidObjectName") => {
                format!("the length and the characters of {}", name("path"))
            }
            (_, "RequestTimeTooSkewed") => "the clock of this host".to_owned(),
            (_, code) if code.starts_with("KMS.") => "the KMS key and its policy".to_owned(),
            (Some(StatusCode::FORBIDDEN), _) | (_, "AccessDenied") => credentials(),
            _ if self.rejects_credentials() => credentials(),
            (Some(StatusCode::NOT_FOUND), _) => format!("{} and {}", name("path"), name("endpoint")),
            (Some(StatusCode::MOVED_PERMANENTLY), _) | (_, "AuthorizationHeaderMalformed") => name("region"),
            (Some(StatusCode::PAYLOAD_TOO_LARGE), _) | (_, "EntityTooLarge") => {
                "that the server and its proxies accept requests of 16 MiB".to_owned()
            }
            _ if matches!(self, Self::Protocol(_)) => name("endpoint"),
            _ if tepui_tls::is_certificate_error(self) => {
                format!("that {} has the server's CA or certificate, valid for this host", name("ca_file"))
            }
            _ => return None,
        })
    }
}

/// Returns the root cause, without durations or request IDs, because every change of the text is written to the
/// masters' log.
pub(super) fn root_cause(error: &dyn std::error::Error) -> String {
    if let Some(inner) = error.source() {
        return root_cause(inner);
    }

    let text = error.to_string();
    let document = text.find('<').and_then(|start| ErrorDocument::find(&text[start..]));
    document.map_or(text, |document| format!("{}: {}", document.code, document.message))
}
