//! Admission of clients: requires TLS and credentials as the mode says, and ends streams that lose their right.

use std::net::IpAddr;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::response::Response;
use futures::StreamExt;
use hyper::header::{CACHE_CONTROL, ETAG, HeaderValue, LOCATION, VARY};
use hyper::{HeaderMap, StatusCode, Uri};
use tepui_http::HttpError;
use tepui_proto::outcome::ErrorClass;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::authorization::Verdict;
use tepui_scheduler_core::registry::SecurityMode;
use tepui_std_ext::clock::unix_time_ms;
use tepui_tls::ConnectionInfo;

use super::caller::{Caller, FENCED_REASON};
use super::credentials::{self, Proof, REGISTER_TOKEN_HEADER, Verification};
use super::guard::{self, Guard};
use super::{client_address, origin, session};
use crate::http::App;
use crate::http::api::{artifacts, checkpoints};
use crate::http::middleware::auth::Realm;
use crate::http::middleware::redirect::{self, NotServing};
use crate::http::route::Route;
use crate::security::DRIVER_TOKEN_HEADER;
use crate::security_admin::change::AuditDetail;
use crate::view::viewer::Identity;

/// What a standby knows about its replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Unconfirmed,
    /// It has passed a read barrier since the request arrived, so it may reject a token like the leader.
    CaughtUp,
}

/// Authenticates a request, and authorizes it as far as its route decides.
///
/// # Errors
/// 401 or 403; 307 or 503 for a token that only the leader can reject.
pub(crate) fn admit(
    app: &App,
    route: Route,
    request: &Request,
    freshness: Freshness,
) -> Result<Caller, HttpError> {
    let connection = request.extensions().get::<ConnectionInfo>();
    let peer = connection.map(|connection| connection.peer.ip().to_canonical());
    let ip = client_address::verify(app, request.headers()).or(peer);
    let mut caller = Caller::anonymous(app, ip, connection.is_some_and(|connection| connection.tls));
    let guard = guard::for_route(route);
    if matches!(guard, Guard::Public | Guard::Server) {
        return Ok(caller);
    }

    let registry = &app.applied_state.latest().registry;
    let path = request.uri().path();
    let mode = app.security.mode(registry);
    if mode == SecurityMode::Strict && !caller.is_tls() && !may_be_plain(app, route, ip) {
        return Err(caller.deny(app, path, "this cluster requires TLS; use https://, or a client file"));
    }

    let realm = match route {
        Route::Artifacts if artifacts::is_from_server(app, registry, request) => None,
        Route::Artifacts => Some(Realm::first_protected(&app.authentication)),
        Route::Checkpoints if checkpoints::is_from_master(app, registry, request) => None,
        // The page has the login form.
        Route::Asset(_) if caller.is_tls() => None,
        _ => route.realm(),
    };
    let Some(realm) = realm else { return Ok(caller) };
    caller.enter(app, mode, realm);

    let session_key = session::get_key(route, &caller, request.headers());
    match session_key {
        Some(key) => authenticate_session(app, registry, realm, key, &mut caller)?,
        None => authenticate(app, registry, route, realm, request, freshness, &mut caller)?,
    }

    // A browser stores the key, so it must not be enough to run code, which would outlast the session.
    if session_key.is_some() && route == Route::Gateway && !request.method().is_safe() {
        return Err(caller.deny(app, path, "a session key may only read jobs and streams; use a token"));
    }

    if origin::is_foreign(app, request) {
        // A browser adds cookies and cached passwords by itself, but not a session key.
        let is_safe_read =
            realm == Realm::ReadOnly && (session_key.is_some() || origin::is_navigation(request));
        if mode != SecurityMode::Off && caller.principal().is_some() && !is_safe_read {
            return Err(caller.deny(
                app,
                path,
                "a page of another origin may not use these credentials; see --allow-origin",
            ));
        }
        if origin::is_change(request, route, realm) {
            return Err(caller.deny(
                app,
                path,
                "a page of another origin may not change the cluster; see --allow-origin",
            ));
        }
    }

    let is_for_drivers = caller
        .viewer
        .driver()
        .is_some_and(|name| guard::is_route_in_scope(registry, name, route, request.uri().query()));
    let caller = caller.confine(app, is_for_drivers, path)?;
    caller.pass(app, guard, path)?;
    Ok(caller)
}

/// Returns whether `--plain-clients-from` covers the request.
fn may_be_plain(app: &App, route: Route, ip: Option<IpAddr>) -> bool {
    matches!(route, Route::Scheduler | Route::SchedulerBatch | Route::Redirect | Route::Masters)
        && ip.is_some_and(|ip| app.security.allows_plain_client(ip))
}

/// Verifies a session key. Any master may reject one, because a browser cannot follow a redirect with it.
fn authenticate_session(
    app: &App,
    registry: &Registry,
    realm: Realm,
    key: &str,
    caller: &mut Caller,
) -> Result<(), HttpError> {
    if let Some((identity, proof)) = session::verify_key(app, registry, key) {
        caller.identify(identity, proof);
        return Ok(());
    }
    if !app.security.is_ready(registry) {
        return Err(HttpError::unavailable("this master cannot verify credentials yet"));
    }
    let reason = "the session is revoked or expired; log in again";
    caller.record(app, Verdict::Deny, "the dashboard", reason);
    Err(realm.challenge(reason))
}

fn authenticate(
    app: &App,
    registry: &Registry,
    route: Route,
    realm: Realm,
    request: &Request,
    freshness: Freshness,
    caller: &mut Caller,
) -> Result<(), HttpError> {
    let headers = request.headers();
    let is_secure = app.security.mode(registry) != SecurityMode::Off;
    // As in Mesos, an open realm ignores passwords.
    let checks_users = caller.needs_credentials || is_secure;
    if !checks_users && app.security.acls().is_none() {
        return Ok(());
    }

    let authorization = if checks_users { get_header(headers, "authorization") } else { None };
    // The sandbox relay needs a ticket to speak for a driver.
    let admits_drivers = realm != Realm::ReadOnly || (route == Route::Sandbox && is_secure);
    let driver_token = if admits_drivers { get_header(headers, DRIVER_TOKEN_HEADER) } else { None };
    let register_token = match route {
        Route::TepuiOperator | Route::Checkpoints => get_header(headers, REGISTER_TOKEN_HEADER),
        _ => None,
    };

    let (found, has_unknown_token) = match credentials::verify_user(app, registry, authorization, None) {
        Verification::Valid(identity, proof) => (Some((identity, proof)), false),
        Verification::Unknown => (None, true),
        Verification::Absent if route == Route::Events => {
            (session::verify_cookie(app, registry, headers), false)
        }
        Verification::Absent => (credentials::verify_driver(registry, driver_token, register_token), false),
    };
    if let Some((identity, proof)) = found {
        caller.identify(identity, proof);
        return Ok(());
    }

    // A lagging master may not know a new token yet, so it must not reject one.
    let has_workload_token = driver_token.or(register_token).is_some();
    let is_current = freshness == Freshness::CaughtUp && app.security.is_ready(registry);
    if (has_unknown_token || has_workload_token) && !is_current {
        ensure_authoritative(app, registry, request.uri())?;
    }
    if !caller.needs_credentials && !has_unknown_token {
        return Ok(());
    }

    let refusal = if has_unknown_token {
        realm.challenge("the credentials are unknown, revoked or expired")
    } else if has_workload_token {
        realm.challenge(FENCED_REASON).with_class(ErrorClass::Fenced)
    } else {
        realm.challenge("authentication is required")
    };
    caller.record(app, Verdict::Deny, request.uri().path(), refusal.reason());
    Err(refusal)
}

/// Checks that this master may reject a credential that `registry` lacks. A standby may not have applied it yet.
pub(super) fn ensure_authoritative(app: &App, registry: &Registry, uri: &Uri) -> Result<(), HttpError> {
    let leading = redirect::ensure_leader(&app.role.borrow());
    match leading {
        // The registry may have been read before this master became the leader.
        Ok(())
            if app.security.is_ready(registry)
                && registry.epoch == app.applied_state.latest().registry.epoch =>
        {
            Ok(())
        }
        Ok(()) => Err(HttpError::unavailable("this master cannot verify credentials yet")),
        Err(NotServing::Unavailable(reason)) => Err(HttpError::unavailable(reason)),
        Err(redirect) => Err(match redirect.response(uri).headers_mut().remove(LOCATION) {
            Some(leader) => HttpError::new(StatusCode::TEMPORARY_REDIRECT, "").with_header(LOCATION, leader),
            None => HttpError::bad_request("the path cannot be redirected"),
        }),
    }
}

pub(super) fn get_header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Audits the response to an admitted request, records what mode `strict` would refuse, and guards a stream.
pub(crate) fn finish(app: &App, route: Route, caller: Caller, mut response: Response) -> Response {
    if let Some(AuditDetail(detail)) = response.extensions_mut().remove() {
        caller.record(app, Verdict::Allow, route.path(), &detail);
    }
    if guard::for_route(route) == Guard::Server && matches!(response.status().as_u16(), 401 | 403) {
        caller.record(app, Verdict::Deny, route.path(), "the host's credentials do not allow the request");
    }

    if !caller.is_client() {
        return response;
    }
    let headers = response.headers_mut();
    if caller.principal().is_some() && headers.contains_key(ETAG) {
        // The tag names the state, of which each user sees another part.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
        headers.append(VARY, HeaderValue::from_static("authorization"));
    }

    // A large read is finite, and would look complete in protobuf if it were cut short.
    let is_read = headers.contains_key("tepui-applied-index");
    let is_stream = !is_read && response.body().size_hint().exact().is_none();
    if is_stream || app.security.mode(&app.applied_state.latest().registry) == SecurityMode::Mixed {
        let is_anonymous = caller.viewer.identity == Identity::Anonymous;
        let describe = || format!("{} on {}", caller.describe(), route.path());
        if !caller.is_tls() && (is_anonymous || !may_be_plain(app, route, caller.ip)) {
            let client = app.security.note_plain_client(describe());
            response = if is_stream { client.attach(response) } else { response };
        } else if is_anonymous {
            app.security.note_denial(describe());
        }
    }

    // The core ends a driver's subscription, after telling it why.
    if is_stream && caller.viewer.driver().is_none() { guard_stream(app, caller, response) } else { response }
}

fn guard_stream(app: &App, caller: Caller, mut response: Response) -> Response {
    if let Proof::User { expires_ms: Some(expires_ms), .. } = caller.proof {
        let expiry = tokio::time::sleep(Duration::from_millis(expires_ms.saturating_sub(unix_time_ms())));
        response = response.map(|body| Body::from_stream(body.into_data_stream().take_until(expiry)));
    }
    let applied_state = app.applied_state.clone();
    app.security.stream_while(response, Box::new(move || caller.is_valid(&applied_state.latest().registry)))
}
