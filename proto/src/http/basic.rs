//! HTTP Basic authentication for masters and agents.
//!
//! Parses credentials files (JSON, or the legacy line format) and verifies `Authorization` headers. The servers read
//! the file and decide which endpoints require authentication.

use std::fmt;
use std::hint::black_box;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use subtle::ConstantTimeEq as _;

/// The known principals and their secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    entries: Vec<Credential>,
}

/// One principal and its secret.
#[derive(Clone, PartialEq, Eq)]
struct Credential {
    principal: String,
    secret: String,
}

/// Error from parsing a credentials file. Never includes a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    #[error(
        "credentials are not JSON of the form {{\"credentials\":[{{\"principal\":…,\"secret\":…}}]}}: {0}"
    )]
    Json(String),
    #[error("line {0} of the credentials is not of the form: principal secret")]
    Line(usize),
    #[error("a principal must not be empty or contain a colon: {0:?}")]
    Principal(String),
    #[error("principal {0:?} is listed twice")]
    Twice(String),
}

#[derive(Deserialize)]
struct File {
    credentials: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    principal: String,
    #[serde(default)]
    secret: String,
}

impl Credentials {
    /// Parses a credentials file: either JSON, or one whitespace-separated principal and secret per line.
    ///
    /// # Errors
    /// The file is malformed, or a principal is invalid or duplicated. The error includes no secret.
    pub fn parse(text: &str) -> Result<Credentials, CredentialsError> {
        let text = text.trim_start_matches('\u{feff}');
        let entries = if text.trim_start().starts_with('{') {
            // Report only the position: serde's message could quote a secret.
            let file: File = serde_json::from_str(text).map_err(|error| {
                CredentialsError::Json(format!("line {}, column {}", error.line(), error.column()))
            })?;
            let entry = |entry: Entry| Credential { principal: entry.principal, secret: entry.secret };
            file.credentials.into_iter().map(entry).collect()
        } else {
            parse_lines(text)?
        };

        let mut seen = std::collections::BTreeSet::new();
        for Credential { principal, .. } in &entries {
            // A colon ends the user name in the header, so such a principal could never authenticate.
            if principal.is_empty() || principal.contains(':') {
                return Err(CredentialsError::Principal(principal.clone()));
            }
            if !seen.insert(principal) {
                return Err(CredentialsError::Twice(principal.clone()));
            }
        }
        Ok(Credentials { entries })
    }

    /// Returns whether there are no principals.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns whether a principal is listed.
    pub fn contains(&self, principal: &str) -> bool {
        self.entries.iter().any(|credential| credential.principal == principal)
    }

    /// Returns the principal that this `Authorization` header authenticates. The timing reveals neither how much of a
    /// secret matched nor which principals exist.
    pub fn principal(&self, authorization: Option<&str>) -> Option<&str> {
        let given = decode_header(authorization?)?;
        let (principal, secret) = given.split_once(':')?;

        let mut found = None;
        for credential in &self.entries {
            let is_match = constant_time_eq(principal, &credential.principal)
                & constant_time_eq(secret, &credential.secret);
            if black_box(is_match) {
                found = Some(credential.principal.as_str());
            }
        }
        found
    }
}

/// Returns the `Authorization` header value for a principal and its secret.
pub fn authorization(principal: &str, secret: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{principal}:{secret}")))
}

fn parse_lines(text: &str) -> Result<Vec<Credential>, CredentialsError> {
    let mut entries = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let mut words = line.split_whitespace();
        match (words.next(), words.next(), words.next()) {
            (None, ..) => {}
            (Some(principal), Some(secret), None) => {
                entries.push(Credential { principal: principal.to_owned(), secret: secret.to_owned() });
            }
            _ => return Err(CredentialsError::Line(number + 1)),
        }
    }
    Ok(entries)
}

/// Decodes `principal:secret` from a Basic header. The scheme name is case-insensitive.
fn decode_header(header: &str) -> Option<String> {
    let (scheme, encoded) = header.trim().split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()
}

/// Constant-time comparison: the running time depends only on the length of `given`.
fn constant_time_eq(given: &str, expected: &str) -> bool {
    // `ct_eq` returns at once for slices of different lengths, which would reveal the length of a secret.
    let is_same_length = given.len() == expected.len();
    let other = if is_same_length { expected } else { given };
    bool::from(given.as_bytes().ct_eq(other.as_bytes())) & is_same_length
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({} principals)", self.entries.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str =
        r#"{"credentials": [{"principal": "alice", "secret": "s:1"}, {"principal": "bob", "secret": "t"}]}"#;

    #[test]
    fn both_file_formats_are_parsed() {
        let json = Credentials::parse(JSON).unwrap();
        assert_eq!(json, Credentials::parse("alice s:1\n\n  bob\tt  \n").unwrap());
        assert!(Credentials::parse("").unwrap().is_empty());
        assert!(!format!("{json:?}").contains("s:1"));
    }

    #[test]
    fn parse_errors_do_not_include_secrets() {
        for (text, expected) in [
            ("alice", CredentialsError::Line(1)),
            ("alice a\nbob b c", CredentialsError::Line(2)),
            ("alice a\nalice b", CredentialsError::Twice("alice".into())),
            ("a:b c", CredentialsError::Principal("a:b".into())),
            (
                r#"{"credentials":[{"principal":"","secret":"x"}]}"#,
                CredentialsError::Principal(String::new()),
            ),
        ] {
            assert_eq!(Credentials::parse(text), Err(expected), "{text}");
        }
        let error = Credentials::parse(r#"{"credentials":[{"principal":"a","secret":7777}]}"#).unwrap_err();
        assert!(matches!(error, CredentialsError::Json(_)) && !error.to_string().contains("7777"), "{error}");
    }

    #[test]
    fn only_an_exact_principal_and_secret_authenticate() {
        let credentials = Credentials::parse(JSON).unwrap();
        let header = |pair: &str| format!("Basic {}", STANDARD.encode(pair));
        assert_eq!(credentials.principal(Some(&authorization("alice", "s:1"))), Some("alice"));
        assert_eq!(credentials.principal(Some(&header("bob:t").replace("Basic", "bAsIc "))), Some("bob"));
        for wrong in
            ["alice:s:2", "alice:s:", "alice:s:1s:1", "alice:", "alice", "bob:s:1", ":", "carol:t", ""]
        {
            assert_eq!(credentials.principal(Some(&header(wrong))), None, "{wrong}");
        }
        for wrong in ["", "Basic", "Basic ", "Basic !!!", "Bearer YWxpY2U6czox", "YWxpY2U6czox"] {
            assert_eq!(credentials.principal(Some(wrong)), None, "{wrong}");
        }
        assert_eq!(credentials.principal(None), None);
        assert_eq!(Credentials::default().principal(Some(&header(":"))), None);
    }
}
