//! Web dashboard: serves the static files embedded in the binary. The dashboard uses only the public API.

use axum::response::Response;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use tepui_http::response;

use crate::http::route::Asset;

const PAGE: &str = include_str!("../../dashboard/index.html");
const STYLE: &str = include_str!("../../dashboard/app.css");
const SCRIPT: &str = include_str!("../../dashboard/app.js");

/// Content security policy. The page loads nothing from other origins, but may connect to them, because it fails over
/// to the leader when its own master is down.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src *; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Serves one static file.
pub(crate) fn serve_asset(asset: Asset) -> Response {
    let mut response = match asset {
        Asset::Page => response::body("text/html; charset=utf-8", PAGE),
        Asset::Style => response::body("text/css; charset=utf-8", STYLE),
        Asset::Script => response::body("text/javascript; charset=utf-8", SCRIPT),
    };
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(CSP));
    headers.insert(HeaderName::from_static("referrer-policy"), HeaderValue::from_static("no-referrer"));
    response
}
