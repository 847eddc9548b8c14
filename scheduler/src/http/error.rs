//! HTTP error responses: a status with a plain-text body, as clients of the v1 API expect. Callers choose the status.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use hyper::{Method, StatusCode};

/// An HTTP error response.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    status: StatusCode,
    reason: String,
    header: Option<(HeaderName, HeaderValue)>,
}

impl Refusal {
    /// Creates an error with a status and a human-readable reason.
    pub(crate) fn new(status: StatusCode, reason: impl Into<String>) -> Refusal {
        Refusal { status, reason: reason.into(), header: None }
    }

    /// Returns 400.
    pub(crate) fn bad_request(reason: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, reason)
    }

    /// Returns 405. `allowed` is the allowed method, or a comma-separated list of them.
    pub(crate) fn method(allowed: &'static str, got: &Method) -> Refusal {
        let mut refusal = Refusal::new(
            StatusCode::METHOD_NOT_ALLOWED,
            format!("expecting one of {{ '{allowed}' }}, but received '{got}'"),
        );
        refusal.header = Some((ALLOW, HeaderValue::from_static(allowed)));
        refusal
    }

    /// Attaches a header to the response.
    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Refusal {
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
    pub(crate) fn unavailable(reason: impl Into<String>) -> Refusal {
        let mut refusal = Refusal::new(StatusCode::SERVICE_UNAVAILABLE, reason);
        refusal.header = Some((RETRY_AFTER, HeaderValue::from_static("1")));
        refusal
    }

    /// Returns 501, for a known but unimplemented feature.
    pub(crate) fn not_implemented(what: &str) -> Refusal {
        Refusal::new(StatusCode::NOT_IMPLEMENTED, format!("{what} is not implemented by this master"))
    }

    /// Creates an error with the status that the core chose.
    pub(crate) fn from_core(status: u16, reason: String) -> Refusal {
        match StatusCode::from_u16(status) {
            Ok(StatusCode::SERVICE_UNAVAILABLE) => Refusal::unavailable(reason),
            Ok(status) if status.is_client_error() || status.is_server_error() => {
                Refusal::new(status, reason)
            }
            _ => Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, reason),
        }
    }
}

impl From<tepui_proto::wire::DecodeError> for Refusal {
    fn from(error: tepui_proto::wire::DecodeError) -> Refusal {
        Refusal::bad_request(error.to_string())
    }
}

impl From<tepui_scheduler_core::validation::Rejection> for Refusal {
    fn from(rejection: tepui_scheduler_core::validation::Rejection) -> Refusal {
        Refusal::from_core(rejection.status, rejection.reason)
    }
}

impl IntoResponse for Refusal {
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
