//! Dashboard sessions, `/tepui/v1/auth/session`: `POST` exchanges credentials for a session key and a cookie,
//! `DELETE` clears the cookie, and `GET` reports the login state.
//!
//! Browsers send a cookie to every port of a host, where tasks may listen too. So it admits only to the event stream,
//! and no forged request can change anything with it. The page keeps the key in storage that only its origin can read,
//! and sends it in a header. Every master accepts it.

use std::net::IpAddr;

use axum::extract::Request;
use axum::response::Response;
use hyper::header::{COOKIE, HeaderValue, SET_COOKIE, WWW_AUTHENTICATE};
use hyper::{HeaderMap, Method, StatusCode};
use serde::Serialize;
use tepui_http::HttpError;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::authorization::Verdict;
use tepui_scheduler_core::registry::SecurityMode;
use tepui_std_ext::clock::unix_time_ms;

use super::admission::get_header;
use super::caller::Caller;
use super::credentials::{self, Proof, Verification};
use super::endpoints::{mode_name, to_response};
use super::origin::is_foreign;
use super::signed::Audience;
use crate::http::App;
use crate::http::middleware::auth::Realm;
use crate::http::response::error;
use crate::http::route::Route;
use crate::view::viewer::Identity;

pub(crate) const SESSION_HEADER: &str = "tepui-session";
const COOKIE_PREFIX: &str = "__Host-tepui-session=";
const SESSION_LIFETIME_S: u64 = 12 * 3600;
/// Longer than any request to a resource route.
const DELEGATION_LIFETIME_MS: u64 = 5 * 60_000;
const AUDIT_OBJECT: &str = "the dashboard";

#[derive(Serialize)]
struct SessionState<'a> {
    login_required: bool,
    mode: &'static str,
    principal: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session_key: Option<String>,
    unprotected: bool,
}

pub(super) async fn handle(app: &App, request: Request, mut caller: Caller) -> Result<Response, HttpError> {
    if request.method() != Method::GET && is_foreign(app, &request) {
        return Err(caller.deny(app, AUDIT_OBJECT, "a page of another origin may not log in or out"));
    }

    let (head, _) = request.into_parts();
    let cookie = match head.method {
        Method::GET => None,
        Method::POST => Some((log_in(app, &head.headers, &mut caller).await?, SESSION_LIFETIME_S)),
        Method::DELETE => Some((String::new(), 0)),
        ref other => return Err(error::method_not_allowed("GET, POST, DELETE", other)),
    };

    let registry = &app.applied_state.latest().registry;
    // Only a login has identified the caller so far, so neither a cookie nor a key can be exchanged for a new key.
    let key = caller.delegate(app, Audience::SessionKey, unix_time_ms() + SESSION_LIFETIME_S * 1000);
    let session = match get_header(&head.headers, SESSION_HEADER) {
        Some(key) => verify_key(app, registry, key),
        None => verify_cookie(app, registry, &head.headers),
    };
    if let (None, Some((identity, proof))) = (&cookie, session) {
        caller.identify(identity, proof);
    }

    let mode = app.security.mode(registry);
    caller.enter(app, mode, Realm::ReadOnly);
    let is_loopback = app.info.ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let state = SessionState {
        mode: mode_name(mode),
        principal: caller.principal(),
        login_required: caller.is_tls() && caller.needs_credentials && caller.principal().is_none(),
        unprotected: mode != SecurityMode::Strict && !is_loopback,
        session_key: key.map(|(key, _)| key),
    };

    let mut response = to_response(&state);
    if let Some((value, seconds)) = cookie {
        let cookie =
            format!("{COOKIE_PREFIX}{value}; Max-Age={seconds}; Path=/; Secure; HttpOnly; SameSite=Strict");
        response.headers_mut().extend(HeaderValue::try_from(cookie).map(|cookie| (SET_COOKIE, cookie)));
    }
    Ok(response)
}

/// Returns the value of a new cookie.
async fn log_in(app: &App, headers: &HeaderMap, caller: &mut Caller) -> Result<String, HttpError> {
    if !caller.is_tls() {
        return Err(caller.deny(app, AUDIT_OBJECT, "logging in requires TLS; use https://"));
    }

    let authorization = get_header(headers, "authorization");
    let verify = || credentials::verify_user(app, &app.applied_state.latest().registry, authorization, None);
    // A redirect would set the cookie for another host, so a standby catches up instead.
    if matches!(verify(), Verification::Unknown) && !app.role.borrow().is_leader() {
        app.read_barrier().await?;
    }
    if let Verification::Valid(identity, proof) = verify() {
        caller.identify(identity, proof);
    }

    let Some((cookie, _)) =
        caller.delegate(app, Audience::Dashboard, unix_time_ms() + SESSION_LIFETIME_S * 1000)
    else {
        let reason = "the token is unknown, revoked or expired";
        caller.record(app, Verdict::Deny, AUDIT_OBJECT, reason);
        // A Basic challenge would open the browser's own dialog.
        let challenge = HeaderValue::from_static("Bearer");
        return Err(HttpError::new(StatusCode::UNAUTHORIZED, reason).with_header(WWW_AUTHENTICATE, challenge));
    };

    caller.record(app, Verdict::Allow, AUDIT_OBJECT, "logged in");
    Ok(cookie)
}

pub(super) fn verify_cookie(
    app: &App,
    registry: &Registry,
    headers: &HeaderMap,
) -> Option<(Identity, Proof)> {
    let lists = headers.get_all(COOKIE).iter().filter_map(|list| str::from_utf8(list.as_bytes()).ok());
    let cookie =
        lists.flat_map(|list| list.split(';')).find_map(|pair| pair.trim().strip_prefix(COOKIE_PREFIX))?;
    match credentials::verify_signed(app, registry, Audience::Dashboard, cookie) {
        Verification::Valid(identity, proof) => Some((identity, proof)),
        Verification::Absent | Verification::Unknown => None,
    }
}

/// Returns the session key of a request to a route that accepts one.
pub(super) fn get_key<'a>(route: Route, caller: &Caller, headers: &'a HeaderMap) -> Option<&'a str> {
    let is_accepted =
        caller.is_tls() && matches!(route, Route::View | Route::Actions | Route::Sandbox | Route::Gateway);
    get_header(headers, SESSION_HEADER).filter(|key| is_accepted && !key.is_empty())
}

/// Returns the value of `Authorization` for the calls that a resource route makes. Their routes take no session key, so
/// it is exchanged for a short-lived credential that never leaves the masters.
pub(crate) fn find_authorization(app: &App, caller: &Caller, headers: &HeaderMap) -> Option<String> {
    if get_key(Route::Gateway, caller, headers).is_none() {
        return get_header(headers, "authorization").map(str::to_owned);
    }

    // The rounding makes repeated credentials equal, so that they hit the gateway's cache.
    let until_ms = (unix_time_ms() + DELEGATION_LIFETIME_MS).next_multiple_of(DELEGATION_LIFETIME_MS);
    caller.delegate(app, Audience::Gateway, until_ms).map(|(credential, _)| format!("Bearer {credential}"))
}

pub(super) fn verify_key(app: &App, registry: &Registry, key: &str) -> Option<(Identity, Proof)> {
    match credentials::verify_signed(app, registry, Audience::SessionKey, key) {
        Verification::Valid(identity, proof) => Some((identity, proof)),
        Verification::Absent | Verification::Unknown => None,
    }
}
