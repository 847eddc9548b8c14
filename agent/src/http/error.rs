//! HTTP error responses: a status code with a plain-text reason. The handlers choose the status.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{ALLOW, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use tepui_proto::wire::DecodeError;

/// An error response.
#[derive(Debug)]
pub(crate) struct HttpError {
    status: StatusCode,
    reason: String,
    header: Option<(HeaderName, HeaderValue)>,
}

impl HttpError {
    pub(super) fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into(), header: None }
    }

    pub(super) fn bad_request(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    pub(super) fn not_found(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, reason)
    }

    /// 503: the agent is stopping.
    pub(super) fn unavailable() -> Self {
        Self::retry_later("the agent is stopping")
    }

    /// 503: the agent has not finished recovery.
    pub(super) fn recovering() -> Self {
        Self::retry_later("the agent is recovering the tasks of its earlier run")
    }

    /// 503: the memory budget for request bodies is exhausted.
    pub(super) fn overloaded() -> Self {
        Self::retry_later("too many large request bodies are in progress; retry later")
    }

    /// 429: a limit has been reached.
    pub(super) fn too_many_requests(reason: &str) -> Self {
        Self { status: StatusCode::TOO_MANY_REQUESTS, ..Self::retry_later(reason) }
    }

    /// 401 with a challenge.
    pub(super) fn unauthorized(reason: &str, challenge: (HeaderName, HeaderValue)) -> Self {
        Self { header: Some(challenge), ..Self::new(StatusCode::UNAUTHORIZED, reason) }
    }

    fn retry_later(reason: &str) -> Self {
        let header = Some((RETRY_AFTER, HeaderValue::from_static("1")));
        Self { header, ..Self::new(StatusCode::SERVICE_UNAVAILABLE, reason) }
    }

    pub(super) fn method_not_allowed(allowed: &'static str) -> Self {
        let header = Some((ALLOW, HeaderValue::from_static(allowed)));
        Self { header, ..Self::new(StatusCode::METHOD_NOT_ALLOWED, format!("expecting {allowed}")) }
    }
}

impl From<DecodeError> for HttpError {
    fn from(error: DecodeError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::from(self.reason));
        *response.status_mut() = self.status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        if let Some((name, value)) = self.header {
            response.headers_mut().insert(name, value);
        }
        response
    }
}
