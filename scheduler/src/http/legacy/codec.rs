//! Helpers for the legacy endpoints: form-encoded requests, and JSON or JSONP responses.

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use hyper::Method;
use hyper::header::{HeaderValue, X_CONTENT_TYPE_OPTIONS};
use serde::Serialize;
use tepui_http::{HttpError, decode, response};
use tepui_proto::json::to_vec;
use tepui_proto::plain::{self, Form};

use crate::http::middleware::admission;
use crate::http::response::error;

/// Limit on the body of a legacy endpoint, if `--max-body-bytes` is higher.
const MAX_BODY_BYTES: usize = 4 << 20;

/// Returns 200 with JSON, or with JSONP if the query has `?jsonp=`.
pub(crate) fn json_response(query: Option<&str>, bytes: Bytes) -> Response {
    match plain::callback(query) {
        Some(name) => {
            let mut response = response::body("text/javascript", plain::wrapped(&name, &bytes));
            // Browsers must not sniff another content type.
            response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
            response
        }
        None => response::body("application/json", bytes),
    }
}

/// Serializes a value as single-line, ASCII-only JSON.
pub(crate) fn to_json<T: Serialize + ?Sized>(value: &T) -> Bytes {
    match to_vec(value) {
        Ok(bytes) => bytes.into(),
        Err(error) => {
            tracing::warn!(%error, "failed to render a response");
            Bytes::from_static(b"{}")
        }
    }
}

/// Reads the body of a request that uses one of the `allowed` methods. `Content-Type` is ignored.
///
/// # Errors
/// 405 for another method, 413 for an oversized body.
pub(crate) async fn read_body(
    request: Request,
    allowed: &[(Method, &'static str)],
    limit: usize,
) -> Result<Bytes, HttpError> {
    if !allowed.iter().any(|(method, _)| method == request.method()) {
        let names = allowed.first().map_or("POST", |(_, names)| *names);
        return Err(error::method_not_allowed(names, request.method()));
    }
    admission::read_body(request.into_body(), limit.min(MAX_BODY_BYTES)).await
}

/// Parses the form in a POST body. As in Mesos, `Content-Type` is ignored.
///
/// # Errors
/// 405 for another method, 413 for an oversized body, 400 for a malformed form.
pub(crate) async fn read_form(request: Request, limit: usize) -> Result<Form, HttpError> {
    let body = read_body(request, &[(Method::POST, "POST")], limit).await?;
    decode::json_with(&body, |body| Ok(Form::parse(body)?)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jsonp_requires_a_valid_callback_name() {
        for (query, content_type) in [
            ("jsonp=alert(1)//", "application/json"),
            ("jsonp=angular.callbacks._0", "text/javascript"),
            ("", "application/json"),
        ] {
            let response = json_response(Some(query), Bytes::from_static(b"{}"));
            assert_eq!(response.headers()["content-type"], content_type, "{query}");
        }
    }

    #[tokio::test]
    async fn a_form_needs_a_post() {
        let request = |method: Method, body: &'static str| {
            axum::http::Request::builder().method(method).body(axum::body::Body::from(body)).unwrap()
        };
        let form = read_form(request(Method::POST, "frameworkId=f%2D1"), 100);
        assert_eq!(form.await.unwrap().get("frameworkId"), Some("f-1"));
        for (method, body, limit) in
            [(Method::GET, "", 100), (Method::POST, "a=%", 100), (Method::POST, "a=bcd", 3)]
        {
            assert!(super::read_form(request(method, body), limit).await.is_err(), "{body}");
        }
    }
}
