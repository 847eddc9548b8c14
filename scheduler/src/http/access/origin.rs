//! Cross-origin policy: protection against forged requests (CSRF), and CORS for the dashboard's failover.
//!
//! A page of another origin may change nothing, in any mode. One that another master served may read.

use axum::extract::Request;
use axum::response::Response;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, Method};

use super::SESSION_HEADER;
use super::admission::get_header;
use crate::http::App;
use crate::http::middleware::auth::Realm;
use crate::http::route::{Diagnostic, Route};

/// Returns whether a page of another origin caused the request.
pub(crate) fn is_cross_origin(request: &Request) -> bool {
    let header = |name| get_header(request.headers(), name);
    match header("sec-fetch-site") {
        Some(site) => !matches!(site, "same-origin" | "none"),
        // Browsers send that header only over TLS and to loopback. A page cannot set either host header.
        None => header("origin").is_some_and(|origin| {
            let host = request.uri().authority().map(|authority| authority.as_str()).or(header("host"));
            let hosts = [host, header("x-forwarded-host")];
            origin.split_once("://").is_none_or(|(_, origin)| !hosts.contains(&Some(origin)))
        }),
    }
}

/// Returns whether a request may change something.
pub(super) fn is_change(request: &Request, route: Route, realm: Realm) -> bool {
    realm != Realm::ReadOnly
        && (!matches!(*request.method(), Method::GET | Method::HEAD)
            || route == Route::Diagnostics(Diagnostic::Logging))
}

/// Returns whether the user followed a link, so that the linking page cannot see the response.
pub(super) fn is_navigation(request: &Request) -> bool {
    get_header(request.headers(), "sec-fetch-dest") == Some("document")
}

/// Returns the request's origin if that is a master of this cluster.
pub(crate) fn find_master_origin(app: &App, headers: &HeaderMap) -> Option<HeaderValue> {
    let origin = headers.get(header::ORIGIN)?;
    let host =
        origin.to_str().ok().and_then(|url| url.strip_prefix("http://").or(url.strip_prefix("https://")))?;
    let members = app.replica.status().members;
    members.values().any(|(peer, _)| peer.api_addr == host).then(|| origin.clone())
}

/// Lets `origin` read a response, with a session key but without the browser's own credentials.
pub(crate) fn allow(response: &mut Response, origin: HeaderValue) {
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(SESSION_HEADER));
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    headers.append(header::VARY, HeaderValue::from_static("origin"));
}
