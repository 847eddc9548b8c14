//! Credential verification: maps passwords, tokens and signed credentials to an identity.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use tepui_proto::child_driver;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{DriverRecord, SecurityMode, TokenKind};
use tepui_std_ext::clock::unix_time_ms;
use tepui_tls::{JoinToken, constant_time_eq, digest};

use super::signed::{self, Audience, Claims};
use crate::http::App;
use crate::security::{Security, host_token};
use crate::view::viewer::Identity;

pub(super) const REGISTER_TOKEN_HEADER: &str = "tepui-register-token";
const TOKEN_PREFIX: &str = "tepui1.";

/// What an identity rests on. It is checked again while a response is open.
#[derive(Clone)]
pub(super) enum Proof {
    None,
    User { token_id: Option<String>, expires_ms: Option<u64>, member: Option<Arc<str>> },
    DriverToken(tepui_tls::Digest),
    ChildToken(String),
    RegisterToken(String),
}

/// The result of checking a user's credentials.
pub(super) enum Verification {
    Valid(Identity, Proof),
    /// There are none, or they are of no kind that the registry decides.
    Absent,
    /// They are invalid as far as this replica knows.
    Unknown,
}

impl Proof {
    pub(super) fn is_valid(&self, identity: &Identity, registry: &Registry) -> bool {
        match (self, identity) {
            (Proof::User { token_id, expires_ms, .. }, Identity::User(name)) => {
                token_id.as_deref().is_none_or(|id| registry.security.tokens.contains_key(id))
                    && expires_ms.is_none_or(|expires_ms| unix_time_ms() < expires_ms)
                    && !registry.security.is_revoked(name)
            }
            (Proof::ChildToken(token), Identity::Driver(name)) => {
                registry.verify_child_token(name, token).is_some()
            }
            (_, Identity::Driver(name) | Identity::DriverTask(name)) => {
                registry.driver(name).is_some_and(|driver| self.belongs_to(driver, registry))
            }
            _ => *identity == Identity::Anonymous,
        }
    }

    /// Returns whether it rests on the password of a principal that a reload has removed from `--credentials`.
    pub(super) fn is_unlisted(&self, identity: &Identity, security: &Security) -> bool {
        match (self, identity) {
            (Proof::User { token_id: None, .. }, Identity::User(name)) => security.is_removed(name),
            _ => false,
        }
    }

    fn belongs_to(&self, driver: &DriverRecord, registry: &Registry) -> bool {
        let is_match = match self {
            // Comparing digests leaks nothing about the token.
            Proof::DriverToken(digest) => driver.token_sha256.as_ref() == digest.as_slice(),
            Proof::RegisterToken(token) => {
                !token.is_empty() && constant_time_eq(driver.register_token.as_bytes(), token.as_bytes())
            }
            Proof::None | Proof::User { .. } | Proof::ChildToken(_) => false,
        };
        is_match
            && !driver.has_ended()
            && !driver.principal().is_some_and(|name| registry.security.is_revoked(name))
    }
}

/// Identifies a supervised or child driver by its token, or else one of its tasks by the register token.
pub(super) fn verify_driver(
    registry: &Registry,
    driver_token: Option<&str>,
    register_token: Option<&str>,
) -> Option<(Identity, Proof)> {
    if let Some(token) = driver_token
        && let Some(name) = child_driver::derive_name(token)
    {
        registry.verify_child_token(&name, token)?;
        return Some((Identity::Driver(name), Proof::ChildToken(token.to_owned())));
    }

    let find = |proof: Proof, identity: fn(String) -> Identity| {
        let driver = registry.drivers.values().find(|driver| proof.belongs_to(driver, registry))?;
        Some((identity(driver.name().to_owned()), proof))
    };
    driver_token
        .and_then(|token| find(Proof::DriverToken(digest(token.as_bytes())), Identity::Driver))
        .or_else(|| find(Proof::RegisterToken(register_token?.to_owned()), Identity::DriverTask))
}

/// Verifies an `Authorization` header. It may hold a ticket only if it was presented to `agent_id`.
pub(super) fn verify_user(
    app: &App,
    registry: &Registry,
    header: Option<&str>,
    agent_id: Option<&str>,
) -> Verification {
    if let Some(principal) = app.security.credentials().principal(header) {
        app.security.note_password_user(principal);
        return confirm(app, registry, principal, None, None);
    }

    let Some(secret) = header.and_then(parse_secret).filter(|secret| secret.starts_with(TOKEN_PREFIX)) else {
        return Verification::Absent;
    };
    if secret.starts_with(signed::PREFIX) {
        return verify_signed(app, registry, agent_id.map_or(Audience::Gateway, Audience::Agent), &secret);
    }

    let Ok(token) = JoinToken::parse(&secret) else { return Verification::Unknown };
    match registry.security.tokens.get(token.id.as_str()) {
        Some(record)
            if record.kind() == TokenKind::User
                && constant_time_eq(&record.digest, &token.secret_digest()) =>
        {
            let expires_ms = Some(record.expires_ms).filter(|expires_ms| *expires_ms != 0);
            confirm(app, registry, &record.user, Some(record.id.clone()), expires_ms)
        }
        _ => Verification::Unknown,
    }
}

pub(super) fn verify_signed(
    app: &App,
    registry: &Registry,
    audience: Audience<'_>,
    text: &str,
) -> Verification {
    match app.security.sealing_key().and_then(|key| signed::verify(&key, audience, text, unix_time_ms())) {
        // A session outlives the master's process. A ticket without a token may be a driver's, and expires soon.
        Some(Claims { principal, token_id: None, .. })
            if matches!(audience, Audience::Dashboard | Audience::SessionKey)
                && !app.security.credentials().contains(&principal) =>
        {
            Verification::Unknown
        }
        Some(Claims { principal, token_id: None, expires_ms }) => {
            confirm(app, registry, &principal, None, Some(expires_ms))
        }
        Some(Claims { principal, token_id: Some(reference), expires_ms }) => {
            match host_token::resolve_reference(registry, &reference) {
                Some(id) => confirm(app, registry, &principal, Some(id), Some(expires_ms)),
                None => Verification::Unknown,
            }
        }
        None => Verification::Unknown,
    }
}

fn confirm(
    app: &App,
    registry: &Registry,
    principal: &str,
    token_id: Option<String>,
    expires_ms: Option<u64>,
) -> Verification {
    let token = token_id.as_deref().and_then(|id| registry.security.tokens.get(id));
    let member = token.filter(|token| !token.member.is_empty()).map(|token| Arc::from(token.member.as_str()));
    let proof = Proof::User { token_id, expires_ms, member };

    let identity = Identity::User(principal.to_owned());
    // A registry that is still being replayed may lack a revocation.
    let is_ready = app.security.mode(registry) == SecurityMode::Off || app.security.is_ready(registry);
    if is_ready && proof.is_valid(&identity, registry) && !proof.is_unlisted(&identity, &app.security) {
        Verification::Valid(identity, proof)
    } else {
        Verification::Unknown
    }
}

/// Returns a Bearer token, or the password of Basic credentials.
fn parse_secret(header: &str) -> Option<String> {
    let (scheme, value) = header.trim().split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.trim().to_owned());
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let decoded = BASE64_STANDARD.decode(value.trim()).ok()?;
    Some(str::from_utf8(&decoded).ok()?.split_once(':')?.1.to_owned())
}
