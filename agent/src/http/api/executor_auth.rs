//! Bearer authentication for the executor API, with the token that the executor was launched with. Defines the realm
//! and its challenges. A token is valid for one container only. Authentication is off by default.

use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use tepui_http::HttpError;
use tepui_std_ext::clock::unix_time;

use crate::executor_tokens::{Claims, TokenSigner};

const REALM: &str = "mesos-agent-executor";
const SCHEME: &str = "Bearer";

/// Authenticates a request. Returns the token's claims, or `None` if authentication is disabled, in which case any
/// token is ignored.
///
/// # Errors
/// 401 with a challenge.
pub(crate) fn authenticate(
    tokens: Option<&TokenSigner>,
    headers: &HeaderMap,
) -> Result<Option<Claims>, HttpError> {
    let Some(tokens) = tokens else { return Ok(None) };
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let first = values.next();
    let more = values.next();
    let Some(first) = first else {
        return Err(unauthorized("authentication is required", &format!("{SCHEME} realm=\"{REALM}\"")));
    };

    let invalid = |reason: &str| {
        let challenge =
            format!("{SCHEME} realm=\"{REALM}\", error=\"invalid_token\", error_description=\"{reason}\"");
        unauthorized(&format!("invalid token: {reason}"), &challenge)
    };
    if more.is_some() {
        return Err(invalid("more than one Authorization header"));
    }

    let token = first.to_str().ok().and_then(|text| text.split_once(' '));
    let token =
        token.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(SCHEME)).map(|(_, token)| token.trim());
    let Some(token) = token else { return Err(invalid("expecting a Bearer token")) };

    let now = unix_time();
    tokens.verify(token, now.as_secs_f64()).map(Some).map_err(|error| invalid(&error.to_string()))
}

fn unauthorized(reason: &str, challenge: &str) -> HttpError {
    // The reasons are fixed strings that are valid in a header without escaping.
    let challenge = HeaderValue::from_str(challenge).unwrap_or(HeaderValue::from_static(SCHEME));
    HttpError::new(StatusCode::UNAUTHORIZED, reason).with_header(WWW_AUTHENTICATE, challenge)
}

#[cfg(test)]
mod tests {
    use axum::http::header::HeaderName;
    use axum::response::IntoResponse;

    use super::*;

    fn headers(values: &[&str]) -> HeaderMap {
        let value = |value: &&str| {
            (HeaderName::from_static("authorization"), HeaderValue::from_bytes(value.as_bytes()).unwrap())
        };
        let mut headers = HeaderMap::new();
        for (name, value) in values.iter().map(value) {
            headers.append(name, value);
        }
        headers
    }

    #[test]
    fn the_challenge_gives_the_reason_for_a_rejection() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "k").unwrap();
        let tokens = TokenSigner::read(&path).unwrap();
        let claims = Claims::new("f", "e", "c");
        let token = tokens.sign(&claims);
        let admit = |values: &[&str]| super::authenticate(Some(&tokens), &headers(values));
        for valid in [format!("Bearer {token}"), format!("bearer  {token} ")] {
            assert_eq!(admit(&[&valid]).unwrap(), Some(claims.clone()));
        }
        let valid = format!("Bearer {token}");
        for (values, challenge) in [
            (&[][..], r#"Bearer realm="mesos-agent-executor""#),
            (&["Basic eDp5"], "expecting a Bearer token"),
            (&["Bearer"], "expecting a Bearer token"),
            (&[token.as_str()], "expecting a Bearer token"),
            (&["Bearer x"], r#"error="invalid_token", error_description="expecting three parts""#),
            (&["Bearer \u{fc}"], "expecting a Bearer token"),
            (&[&valid[..valid.len() - 1]], "error_description"),
            (&[&valid, &valid], "more than one"),
        ] {
            let response = admit(values).unwrap_err().into_response();
            assert_eq!(response.status(), 401, "{values:?}");
            let actual = response.headers()[WWW_AUTHENTICATE].to_str().unwrap();
            assert!(actual.starts_with(r#"Bearer realm="mesos-agent-executor""#), "{actual}");
            assert!(actual.contains(challenge), "{values:?}: {actual}");
        }
        assert_eq!(super::authenticate(None, &headers(&["Bearer x"])).unwrap(), None);
    }
}
