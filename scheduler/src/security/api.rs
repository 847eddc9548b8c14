//! Security endpoints, `/tepui/v1/security/…`. The leader serves all but the policy and the key exchange.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use hyper::header::{CACHE_CONTROL, HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use tepui_http::join::{JOIN_PATH, POLICY_HEADER, POLICY_PATH, RENEW_PATH};
use tepui_http::{HttpError, decode, response};
use tepui_scheduler_core::registry::{ChangeSecurity, SecurityState};
use tepui_std_ext::sync::lock;
use tepui_tls::{ConnectionInfo, Mode, TlsError};

use super::messages::{
    ADMIN_PATH, ClientAccess, HANDOVER_PATH, KEY_ID_HEADER, KEYS_PATH, REVOKE_PATH, ROTATE_KEY_PATH,
    ROTATE_PATH, STATUS_PATH, STRICT_PATH, TOKENS_PATH,
};
use super::state::{self, Signer};
use super::{handover, hosts, key_rotation, to_json, tokens, transitions};
use crate::http::App;
use crate::http::middleware::{admission, redirect};
use crate::http::response::error;
use crate::runtime::commit::CommitError;

const MAX_BODY_BYTES: usize = 16 << 10;
/// How long a change waits for the ones before it.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Policy,
    Join,
    Renew,
    Admin,
    Tokens,
    Revoke,
    Handover,
    Status,
    Strict,
    Rotate,
    RotateKey,
    Keys,
}

pub(crate) const ENDPOINTS: [(&str, Endpoint); 12] = [
    (POLICY_PATH, Endpoint::Policy),
    (JOIN_PATH, Endpoint::Join),
    (RENEW_PATH, Endpoint::Renew),
    (ADMIN_PATH, Endpoint::Admin),
    (TOKENS_PATH, Endpoint::Tokens),
    (REVOKE_PATH, Endpoint::Revoke),
    (HANDOVER_PATH, Endpoint::Handover),
    (STATUS_PATH, Endpoint::Status),
    (STRICT_PATH, Endpoint::Strict),
    (ROTATE_PATH, Endpoint::Rotate),
    (ROTATE_KEY_PATH, Endpoint::RotateKey),
    (KEYS_PATH, Endpoint::Keys),
];

impl Endpoint {
    /// Returns whether the endpoint needs no user's credentials, because it is public or checks others itself.
    pub(crate) fn is_open(self) -> bool {
        matches!(self, Self::Policy | Self::Join | Self::Renew | Self::Admin | Self::Keys)
    }
}

/// Response extension that describes a change for the audit log.
#[derive(Clone)]
pub(crate) struct AuditDetail(pub(crate) String);

/// Handles one request. The router has authorized it, unless the endpoint is open.
pub(crate) async fn handle(
    app: &Arc<App>,
    endpoint: Endpoint,
    request: Request,
) -> Result<Response, HttpError> {
    let is_get = request.method() == Method::GET;
    match (endpoint, request.method()) {
        (Endpoint::Policy, &Method::GET) => return Ok(get_policy(app)),
        (Endpoint::Status | Endpoint::Tokens, &Method::GET) => {}
        (Endpoint::Policy | Endpoint::Status, other) => return Err(error::method_not_allowed("GET", other)),
        (Endpoint::Keys, &Method::POST) => return key_rotation::exchange(app, request).await,
        (_, &Method::POST) => {}
        (_, other) => return Err(error::method_not_allowed("POST", other)),
    }

    if let Err(not_serving) = redirect::ensure_leader(&app.role.borrow()) {
        return Ok(not_serving.response(request.uri()));
    }
    if !app.security.is_ready(&app.applied_state.latest().registry) {
        return Err(HttpError::unavailable("the cluster's CA is not committed yet"));
    }
    super::refresh(app).await;

    let (head, body) = request.into_parts();
    let connection = head.extensions.get::<ConnectionInfo>();
    // This also stops a request that was admitted in mode `off` just before security was enabled.
    if !matches!(endpoint, Endpoint::Admin | Endpoint::Status) && !connection.is_some_and(|info| info.tls) {
        get_signer(app)?;
        return Err(forbidden("this endpoint requires TLS"));
    }

    let limit = if endpoint == Endpoint::RotateKey { key_rotation::MAX_RING_BYTES } else { MAX_BODY_BYTES };
    let body = admission::read_body(body, limit).await?;
    let result = match endpoint {
        Endpoint::Policy | Endpoint::Keys => unreachable!("any master has served it above"),
        Endpoint::Join => hosts::join(app, &head.headers, decode::json(&body).await?).await,
        Endpoint::Renew => hosts::renew(app, &decode::json(&body).await?),
        Endpoint::Admin => transitions::create_admin(app, connection, &body).await,
        Endpoint::Tokens if is_get => Ok(json(&tokens::list(&app.applied_state.latest().registry.security))),
        Endpoint::Tokens => tokens::create(app, decode::json(&body).await?).await,
        Endpoint::Revoke => tokens::revoke(app, decode::json(&body).await?).await,
        Endpoint::Handover => handover::hand_over(app, decode::json(&body).await?).await,
        Endpoint::Status => Ok(json(&transitions::get_status(app).await)),
        Endpoint::Strict => transitions::enter_strict(app, decode::json(&body).await?).await,
        Endpoint::RotateKey => key_rotation::rotate(app, decode::json(&body).await?).await,
        Endpoint::Rotate => transitions::rotate(app, decode::json(&body).await?).await,
    };

    result.map_err(|error| match HeaderValue::try_from(app.security.policy_version()) {
        Ok(version) if error.header().is_none() => {
            error.with_header(HeaderName::from_static(POLICY_HEADER), version)
        }
        _ => error,
    })
}

fn get_policy(app: &App) -> Response {
    let active = app.security.active.load();
    let mut response = json(&active.policy);
    if active.cached.mode == Mode::Off
        && let Ok(key) = state::read_sealing_key(&app.security.config.work_dir)
        && let Ok(id) = HeaderValue::try_from(key.id())
    {
        response.headers_mut().insert(KEY_ID_HEADER, id);
    }
    response
}

/// Computes a change from the current state, or `None` if there is nothing to do.
type ChangePlanner<'a> = &'a (dyn Fn(&SecurityState) -> Result<Option<ChangeSecurity>, HttpError> + Sync);

/// Commits a change and puts it into effect on this master.
pub(super) async fn commit(app: &App, plan: ChangePlanner<'_>) -> Result<(), HttpError> {
    let busy = || HttpError::unavailable("other security changes are in progress");
    let turn = tokio::time::timeout(QUEUE_TIMEOUT, app.security.commit_lock.lock());
    let _turn = turn.await.map_err(|_| busy())?;

    // The state is read under the lock, so that the plan sees the previous change.
    let state = app.applied_state.latest().registry.security.clone();
    let Some(change) = plan(&state)? else { return Ok(()) };
    match app
        .handle
        .change_security(ChangeSecurity { expected_version: state.settings.version, ..change })
        .await
    {
        // An earlier change, whose request was abandoned, has been applied in the meantime.
        Err(CommitError::Conflict) => return Err(busy()),
        // The level rises by itself once all masters are upgraded.
        Err(error @ CommitError::FeatureLevel) => return Err(HttpError::unavailable(error.to_string())),
        result => result?,
    }

    super::refresh(app).await;
    Ok(())
}

/// Closes the streams of hosts that were deleted between two states.
pub(super) fn evict_revoked(app: &App, before: &SecurityState, after: &SecurityState) {
    // Each change adds at most one host. Waking every stream for each join would take quadratic time.
    let changes = after.settings.version.saturating_sub(before.settings.version);
    if after.hosts.len() as u64 != before.hosts.len() as u64 + changes {
        lock(&app.security.activity).links.retain(|host, _| after.hosts.contains_key(host.as_str()));
        app.security.restrictions.send_replace(());
    }
}

pub(super) fn get_signer(app: &App) -> Result<Signer, HttpError> {
    let signer = app.security.active.load().signer.clone();
    signer.ok_or_else(|| conflict("the cluster's security mode is off; run `tepui security enable` first"))
}

pub(super) fn build_access(app: &App, signer: &Signer, token: String) -> ClientAccess {
    let masters = app.replica.status().members.into_values().map(|(peer, _)| peer.api_addr).collect();
    ClientAccess { masters, ca_cert: signer.ca.certificate().to_owned(), token, warnings: Vec::new() }
}

pub(super) fn json(message: &impl serde::Serialize) -> Response {
    let mut response = response::body("application/json", to_json(message));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

pub(super) fn with_audit(mut response: Response, detail: String) -> Response {
    response.extensions_mut().insert(AuditDetail(detail));
    response
}

pub(super) fn forbidden(reason: impl Into<String>) -> HttpError {
    HttpError::new(StatusCode::FORBIDDEN, reason)
}

pub(super) fn conflict(reason: impl Into<String>) -> HttpError {
    HttpError::new(StatusCode::CONFLICT, reason)
}

pub(super) fn internal(error: TlsError) -> HttpError {
    HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}
