//! Tokens and users: creation, listing and revocation. The registry holds only the digest of a token's secret.

use axum::response::Response;
use tepui_http::HttpError;
use tepui_scheduler_core::registry::{
    ChangeSecurity, Preset, SecurityState, TokenKind, TokenRecord, UserRecord,
};
use tepui_std_ext::clock::unix_time_ms;
use tepui_tls::JoinToken;

use super::api::{build_access, commit, conflict, get_signer, json, with_audit};
use super::messages::{CreateToken, Revocation, TokenInfo};
use super::speaks_for;
use crate::http::App;

const ADMIN_USER: &str = "admin";
const AGENT_TTL_MS: u64 = 24 * 3_600_000;
const MASTER_TTL_MS: u64 = 3_600_000;
const MAX_NAME_BYTES: usize = 128;

pub(super) fn kind_name(kind: TokenKind) -> &'static str {
    match kind {
        TokenKind::Agent => "agent",
        TokenKind::Master => "master",
        TokenKind::User => "user",
    }
}

fn preset_name(preset: Preset) -> &'static str {
    match preset {
        Preset::Reader => "reader",
        Preset::Submitter => "submitter",
        Preset::Admin => "admin",
        Preset::Revoked => "revoked",
    }
}

pub(super) fn is_expired(token: &TokenRecord, now_ms: u64) -> bool {
    token.expires_ms != 0 && token.expires_ms <= now_ms
}

/// Returns the change that adds a token for the administrator.
pub(super) fn add_admin(id: &str, digest: &[u8]) -> ChangeSecurity {
    let token = TokenRecord {
        id: id.to_owned(),
        digest: digest.to_vec(),
        kind: TokenKind::User as i32,
        user: ADMIN_USER.to_owned(),
        created_ms: unix_time_ms(),
        ..Default::default()
    };
    let user = UserRecord { name: ADMIN_USER.to_owned(), preset: Preset::Admin as i32, ..Default::default() };
    ChangeSecurity { put_tokens: vec![token], put_users: vec![user], ..Default::default() }
}

pub(super) async fn create(app: &App, request: CreateToken) -> Result<Response, HttpError> {
    let (kind, default_ttl_ms, uses_left) = match (request.kind.as_str(), request.uses) {
        ("agent", None | Some(1..)) => (TokenKind::Agent, AGENT_TTL_MS, request.uses),
        ("master", None) => (TokenKind::Master, MASTER_TTL_MS, Some(1)),
        ("user", None) => (TokenKind::User, 0, None),
        (_, None) => return Err(HttpError::bad_request("expecting 'kind' to be agent, master or user")),
        _ => return Err(HttpError::bad_request("'uses' applies only to agents, and must be at least 1")),
    };

    let signer = get_signer(app)?;
    let now_ms = unix_time_ms();
    let ttl_ms = request.ttl_ms.unwrap_or(default_ttl_ms);
    let user = if kind == TokenKind::User { Some(parse_user(request)?) } else { None };

    let token = JoinToken::generate(signer.ca.pin());
    let record = TokenRecord {
        id: token.id.clone(),
        digest: token.secret_digest().to_vec(),
        kind: kind as i32,
        user: user.as_ref().map(|user| user.name.clone()).unwrap_or_default(),
        created_ms: now_ms,
        expires_ms: if ttl_ms == 0 { 0 } else { now_ms.saturating_add(ttl_ms) },
        uses_left,
    };

    commit(app, &|state| {
        if let Some(user) = &user
            && let Some(known) = state.users.get(user.name.as_str())
            && known.preset() != Preset::Revoked
            && **known != *user
        {
            return Err(conflict(format!(
                "{} exists; repeat these rights, or first run `tepui token revoke --user {}`",
                describe_user(known),
                user.name
            )));
        }

        let expired = delete_tokens(state, &|token| is_expired(token, now_ms));
        Ok(Some(ChangeSecurity {
            put_tokens: vec![record.clone()],
            put_users: user.iter().cloned().collect(),
            ..expired
        }))
    })
    .await?;

    let holder = user.as_ref().map_or_else(|| format!("{}s", kind_name(kind)), describe_user);
    Ok(with_audit(
        json(&build_access(app, &signer, token.encode())),
        format!("created token {} for {holder}", token.id),
    ))
}

fn describe_user(user: &UserRecord) -> String {
    let UserRecord { name, roles, unix_users, .. } = user;
    format!("user {name} ({}, roles {roles:?}, Unix users {unix_users:?})", preset_name(user.preset()))
}

fn parse_user(request: CreateToken) -> Result<UserRecord, HttpError> {
    let CreateToken { user: name, preset, mut roles, mut unix_users, .. } = request;
    let invalid = |reason: &str| Err(HttpError::bad_request(reason));
    let preset = match preset.as_str() {
        "admin" if roles.is_empty() && unix_users.is_empty() => Preset::Admin,
        "admin" => return invalid("the preset admin cannot be limited to roles or Unix users"),
        // Recovering the administrator's file would promote all tokens of that name.
        _ if name == ADMIN_USER => return invalid("the user admin must have the preset admin"),
        "reader" => Preset::Reader,
        "submitter" => Preset::Submitter,
        _ => return invalid("expecting 'preset' to be reader, submitter or admin"),
    };

    for name in unix_users.iter().chain([&name]) {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@+".contains(&byte));
        if !is_plain || name.is_empty() || name.len() > MAX_NAME_BYTES {
            return invalid(&format!(
                "invalid user {name:?}: use 1 to {MAX_NAME_BYTES} letters, digits or any of ._-@+"
            ));
        }
    }
    if unix_users.iter().any(|user| user == "root" || user.parse() == Ok(0_u32)) {
        return invalid("running as root needs the preset admin, or a run_tasks rule in --acls");
    }

    for role in &roles {
        if let Err(error) = tepui_proto::role::validate(role.strip_suffix("/%").unwrap_or(role)) {
            return invalid(&format!("invalid role {role:?}: {error}"));
        }
    }

    for (list, default) in [(&mut roles, "*"), (&mut unix_users, "nobody")] {
        if preset == Preset::Submitter && list.is_empty() {
            list.push(default.to_owned());
        }
    }
    Ok(UserRecord { name, preset: preset as i32, roles, unix_users })
}

/// Returns the change that deletes tokens, with the records by which masters could repeat a join with them.
fn delete_tokens(state: &SecurityState, matches: &dyn Fn(&TokenRecord) -> bool) -> ChangeSecurity {
    let tokens = state.tokens.values().filter(|token| matches(token));
    let delete_tokens: Vec<String> = tokens.map(|token| token.id.clone()).collect();

    let masters = state
        .hosts
        .values()
        .filter(|host| host.kind() == TokenKind::Master && delete_tokens.contains(&host.token_id));
    let delete_hosts = masters.map(|host| host.id.clone()).collect();
    ChangeSecurity { delete_tokens, delete_hosts, ..Default::default() }
}

pub(super) fn list(state: &SecurityState) -> Vec<TokenInfo> {
    let now_ms = unix_time_ms();
    let valid = state.tokens.values().filter(|token| !is_expired(token, now_ms));
    let described = valid.map(|token| {
        let user = state.users.get(token.user.as_str());
        TokenInfo {
            id: token.id.clone(),
            kind: kind_name(token.kind()).to_owned(),
            user: token.user.clone(),
            preset: user.map_or("", |user| preset_name(user.preset())).to_owned(),
            roles: user.map(|user| user.roles.clone()).unwrap_or_default(),
            unix_users: user.map(|user| user.unix_users.clone()).unwrap_or_default(),
            created_ms: token.created_ms,
            expires_ms: Some(token.expires_ms).filter(|ms| *ms != 0),
            uses_left: token.uses_left,
        }
    });
    described.collect()
}

pub(super) async fn revoke(app: &App, revocation: Revocation) -> Result<Response, HttpError> {
    commit(app, &|state| plan_revocation(state, &revocation, unix_time_ms()).map(Some)).await?;
    let detail = match revocation {
        Revocation::Token(id) => format!("revoked token {id}"),
        Revocation::User(name) => {
            format!("revoked user {name}; its drivers and tasks keep running until they are killed")
        }
        Revocation::Host(id) => format!("revoked host {id}"),
    };
    Ok(with_audit(json(&detail), detail))
}

fn plan_revocation(
    state: &SecurityState,
    revocation: &Revocation,
    now_ms: u64,
) -> Result<ChangeSecurity, HttpError> {
    // The errors do not quote the ID, in case it is a whole token.
    let change = match revocation {
        Revocation::Token(id) if state.tokens.contains_key(id.as_str()) => {
            delete_tokens(state, &|token| token.id == *id)
        }
        Revocation::User(name) if state.users.contains_key(name.as_str()) => {
            let user =
                UserRecord { name: name.clone(), preset: Preset::Revoked as i32, ..Default::default() };
            ChangeSecurity { put_users: vec![user], ..delete_tokens(state, &|token| token.user == *name) }
        }
        Revocation::Token(_) => return Err(conflict("no token has this ID; see `tepui token list`")),
        Revocation::User(_) => return Err(conflict("no user has this name; see `tepui token list`")),
        Revocation::Host(id) => {
            let agents = state.hosts.values().filter(|host| host.kind() == TokenKind::Agent);
            let named = agents.filter(|host| host.id == *id || speaks_for(host, id));
            let delete_hosts: Vec<String> = named.map(|host| host.id.clone()).collect();
            if delete_hosts.is_empty() {
                return Err(conflict("no host or agent has this ID; see `tepui security status`"));
            }
            return Ok(ChangeSecurity { delete_hosts, ..Default::default() });
        }
    };

    let keeps_admin = state.tokens.values().any(|token| {
        state.users.get(token.user.as_str()).is_some_and(|user| user.preset() == Preset::Admin)
            && !is_expired(token, now_ms)
            && !change.delete_tokens.contains(&token.id)
    });
    if !keeps_admin {
        return Err(conflict("no administrator's token would remain; create another one first"));
    }
    Ok(change)
}
