//! HTTP error responses: a status with a plain-text body, as clients of the v1 API expect. Callers choose the status.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use hyper::{Method, StatusCode};

/// An HTTP error response.
#[derive(Clone, Debug)]
pub(crate) struct HttpError {
    status: StatusCode,
    reason: String,
    header: Option<(HeaderName, HeaderValue)>,
}

impl HttpError {
    /// Creates an error with a status and a human-readable reason.
    pub(crate) fn new(status: StatusCode, reason: impl Into<String>) -> HttpError {
        HttpError { status, reason: reason.into(), header: None }
    }

    /// Returns 400.
    pub(crate) fn bad_request(reason: impl Into<String>) -> HttpError {
        HttpError::new(StatusCode::BAD_REQUEST, reason)
    }

    /// Returns 405. `allowed` is the allowed method, or a comma-separated list of them.
    pub(crate) fn method_not_allowed(allowed: &'static str, actual: &Method) -> HttpError {
        let mut error = HttpError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            format!("expecting one of {{ '{allowed}' }}, but received '{actual}'"),
        );
        error.header = Some((ALLOW, HeaderValue::from_static(allowed)));
        error
    }

    /// Attaches a header to the response.
    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> HttpError {
        self.header = Some((name, value));
        self
    }

    /// Returns the HTTP status.
    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the human-readable reason.
    pub(crate) fn reason(&self) -> &str {
        &self.reason
    }

    /// Returns the attached header, if any.
    pub(crate) fn header(&self) -> Option<&(HeaderName, HeaderValue)> {
        self.header.as_ref()
    }

    /// Returns 503 with `Retry-After`: the request cannot be served now, and the client should retry shortly.
    pub(crate) fn unavailable(reason: impl Into<String>) -> HttpError {
        let mut error = HttpError::new(StatusCode::SERVICE_UNAVAILABLE, reason);
        error.header = Some((RETRY_AFTER, HeaderValue::from_static("1")));
        error
    }

    /// Returns 501, for a known but unimplemented feature.
    pub(crate) fn not_implemented(feature: &str) -> HttpError {
        HttpError::new(StatusCode::NOT_IMPLEMENTED, format!("{feature} is not implemented by this master"))
    }

    /// Creates an error with the status that the core chose.
    pub(crate) fn from_core(status: u16, reason: String) -> HttpError {
        match StatusCode::from_u16(status) {
            Ok(StatusCode::SERVICE_UNAVAILABLE) => HttpError::unavailable(reason),
            Ok(status) if status.is_client_error() || status.is_server_error() => {
                HttpError::new(status, reason)
            }
            _ => HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, reason),
        }
    }
}

impl From<tepui_proto::wire::DecodeError> for HttpError {
    fn from(error: tepui_proto::wire::DecodeError) -> HttpError {
        HttpError::bad_request(error.to_string())
    }
}

impl From<tepui_scheduler_core::validation::Rejection> for HttpError {
    fn from(rejection: tepui_scheduler_core::validation::Rejection) -> HttpError {
        HttpError::from_core(rejection.status, rejection.reason)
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

/// Returns a response with no body and no `Content-Type`: some clients treat that header as the start of a stream.
pub(crate) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
