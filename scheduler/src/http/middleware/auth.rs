//! HTTP authentication: the master's three realms and the Basic challenge. It runs before any other request check.
//!
//! `route.rs` maps paths to realms. Authorization is not decided here.

use hyper::HeaderMap;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use sha2::{Digest, Sha256};
use tepui_http::HttpError;
use tepui_scheduler_core::Registry;

use crate::config::Authentication;
use crate::http::middleware::admission;

const DRIVER_TOKEN_HEADER: &str = "tepui-driver-token";

/// The authenticated principal; `None` if the realm is open or the caller is a supervised driver.
pub(crate) type Principal = Option<String>;

/// A part of the public API for which authentication is enabled separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Realm {
    /// Read-only endpoints.
    ReadOnly,
    /// Endpoints that can change state and, as in Mesos, the whole operator API.
    ReadWrite,
    /// The scheduler API.
    Scheduler,
}

impl Realm {
    /// Returns the realm name used in the challenge.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Realm::ReadOnly => "mesos-master-readonly",
            Realm::ReadWrite => "mesos-master-readwrite",
            Realm::Scheduler => "mesos-master-scheduler",
        }
    }

    fn is_protected(self, authentication: &Authentication) -> bool {
        match self {
            Realm::ReadOnly => authentication.readonly,
            Realm::ReadWrite => authentication.readwrite,
            Realm::Scheduler => authentication.frameworks,
        }
    }
}

/// Authenticates a request for a realm. A `realm` of `None` means that the path is always open.
///
/// # Errors
/// 401 with a challenge.
pub(crate) fn authenticate(
    authentication: &Authentication,
    registry: impl FnOnce() -> Registry,
    realm: Option<Realm>,
    headers: &HeaderMap,
) -> Result<Principal, HttpError> {
    let Some(realm) = realm.filter(|realm| realm.is_protected(authentication)) else { return Ok(None) };
    let presented = admission::header(headers, AUTHORIZATION.as_str());
    if let Some(principal) = authentication.credentials.principal(presented.as_deref()) {
        return Ok(Some(principal.to_owned()));
    }
    if let Some(token) = headers.get(DRIVER_TOKEN_HEADER)
        && realm != Realm::ReadOnly
        && is_driver(&registry(), token.as_bytes())
    {
        return Ok(None);
    }
    let challenge = HeaderValue::from_str(&format!("Basic realm=\"{}\"", realm.name()));
    let error = HttpError::new(StatusCode::UNAUTHORIZED, "authentication is required");
    Err(match challenge {
        Ok(challenge) => error.with_header(WWW_AUTHENTICATE, challenge),
        Err(_) => error,
    })
}

/// Returns whether `token` belongs to a live driver. A driver launched by the masters has no credentials; its token
/// replaces them on the two APIs that it uses. The registry stores only the token's digest, so the comparison leaks
/// nothing about the token.
fn is_driver(registry: &Registry, token: &[u8]) -> bool {
    let digest = Sha256::digest(token);
    registry
        .drivers
        .values()
        .any(|driver| !driver.has_ended() && driver.token_sha256.as_ref() == digest.as_slice())
}

/// Returns the name of the live driver whose registers `token` may read. Digests are compared, so that the time taken
/// leaks nothing about a stored token.
pub(crate) fn find_readable_scope(registry: &Registry, token: &str) -> Option<String> {
    let digest = Sha256::digest(token);
    let mut live =
        registry.drivers.values().filter(|driver| !driver.has_ended() && !driver.register_token.is_empty());
    live.find(|driver| Sha256::digest(&driver.register_token) == digest)
        .map(|driver| driver.name().to_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tepui_proto::basic::{Credentials, authorization};
    use tepui_scheduler_core::registry::DriverRecord;

    use super::*;

    fn headers(name: &'static str, value: &str) -> HeaderMap {
        [(hyper::header::HeaderName::from_static(name), HeaderValue::from_str(value).unwrap())]
            .into_iter()
            .collect()
    }

    fn auth_config() -> Authentication {
        let credentials = Credentials::parse("alice secret").unwrap();
        Authentication { readonly: false, readwrite: true, frameworks: true, credentials }
    }

    #[test]
    fn a_protected_realm_requires_valid_credentials() {
        let none = Registry::default;
        let right = headers("authorization", &authorization("alice", "secret"));
        let wrong = headers("authorization", &authorization("alice", "guess"));
        for realm in [Realm::ReadWrite, Realm::Scheduler] {
            assert_eq!(
                authenticate(&auth_config(), none, Some(realm), &right).unwrap().as_deref(),
                Some("alice")
            );
            for headers in [&wrong, &HeaderMap::new()] {
                assert!(authenticate(&auth_config(), none, Some(realm), headers).is_err(), "{realm:?}");
            }
        }
        // Credentials are ignored where authentication is not required.
        for realm in [Some(Realm::ReadOnly), None] {
            for headers in [&right, &wrong] {
                assert_eq!(authenticate(&auth_config(), none, realm, headers).unwrap(), None);
            }
        }
    }

    #[test]
    fn a_live_drivers_token_replaces_credentials() {
        let registry = |state: tepui_proto::tepui::operator::DriverState| {
            let mut registry = Registry::default();
            let driver = DriverRecord {
                token_sha256: bytes::Bytes::copy_from_slice(&Sha256::digest("token")),
                state: state as i32,
                ..Default::default()
            };
            registry.drivers.insert("job".into(), Arc::new(driver));
            registry
        };
        use tepui_proto::tepui::operator::DriverState::{DriverFinished, DriverRunning};
        let token = headers("tepui-driver-token", "token");
        let other = headers("tepui-driver-token", "else");
        let realm = Some(Realm::Scheduler);
        assert_eq!(authenticate(&auth_config(), || registry(DriverRunning), realm, &token).unwrap(), None);
        assert!(authenticate(&auth_config(), || registry(DriverRunning), realm, &other).is_err());
        assert!(authenticate(&auth_config(), || registry(DriverFinished), realm, &token).is_err());
    }
}
