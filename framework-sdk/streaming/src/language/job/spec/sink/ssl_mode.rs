//! TLS settings of the PostgreSQL sink: libpq's `sslmode` and `sslrootcert`, combined with `tls` and `ca_file`.

use std::path::{Path, PathBuf};

use regex::{Captures, Regex};
use tokio_postgres::config::SslMode as ClientMode;

use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::read_path;

/// How a PostgreSQL connection uses TLS, as libpq's `sslmode` defines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SslMode {
    Disable,
    /// TLS only if the server rejects an unencrypted connection.
    Allow,
    /// TLS if the server accepts it.
    Prefer,
    /// TLS with any certificate.
    Require,
    /// TLS with a trusted certificate.
    VerifyCa,
    /// TLS with a trusted certificate that names the host.
    VerifyFull,
}

impl SslMode {
    pub(super) fn requires_tls(self) -> bool {
        matches!(self, Self::Require | Self::VerifyCa | Self::VerifyFull)
    }

    /// Returns the client's mode for the first connection attempt, and for a second one if that is rejected.
    pub(crate) fn attempts(self) -> (ClientMode, Option<ClientMode>) {
        match self {
            Self::Disable => (ClientMode::Disable, None),
            Self::Allow => (ClientMode::Disable, Some(ClientMode::Prefer)),
            Self::Prefer => (ClientMode::Prefer, Some(ClientMode::Disable)),
            Self::Require | Self::VerifyCa | Self::VerifyFull => (ClientMode::Require, None),
        }
    }
}

/// The connection parameters that the client library does not fully support.
#[derive(Default)]
pub(super) struct TlsParameters {
    mode: Option<String>,
    root_certificate: Option<String>,
}

impl TlsParameters {
    /// Stores a parameter if it is one of these, and returns whether it is.
    fn accept(&mut self, name: &str, value: String) -> bool {
        match name {
            "sslmode" => self.mode = Some(value),
            "sslrootcert" => self.root_certificate = Some(value),
            _ => return false,
        }
        true
    }
}

/// Removes the TLS parameters from a connection string, and leaves the rest as it is.
pub(super) fn split_tls_parameters(text: &str) -> (String, TlsParameters) {
    let mut found = TlsParameters::default();
    if text.starts_with("postgres://") || text.starts_with("postgresql://") {
        // A password may contain a question mark.
        let (credentials, rest) = text.split_at(text.find('@').unwrap_or_default());
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut pairs: Vec<&str> = query.split('&').collect();
        pairs.retain(|pair| !decode_pair(pair).is_some_and(|(name, value)| found.accept(&name, value)));
        return (format!("{credentials}{location}?{}", pairs.join("&")), found);
    }

    let [pair, escape] = [r"(?s)([^\s=]+)\s*=\s*(?:'((?:\\.|[^'\\])*)'|((?:\\.|[^\s\\])+))", r"(?s)\\(.)"]
        .map(|pattern| Regex::new(pattern).expect("the literal is a valid pattern"));
    let rest = pair.replace_all(text, |captures: &Captures<'_>| {
        let (whole, [name, value]) = captures.extract();
        if found.accept(name, escape.replace_all(value, "$1").into_owned()) { " " } else { whole }.to_owned()
    });
    (rest.into_owned(), found)
}

/// Percent-decodes `name=value`. Unlike in a form, a plus sign stands for itself.
fn decode_pair(pair: &str) -> Option<(String, String)> {
    let mut url = reqwest::Url::parse("postgres://").ok()?;
    url.set_query(Some(&pair.replace('+', "%2B")));
    url.query_pairs().into_owned().next()
}

/// Returns the effective mode and the file of trusted certificates.
pub(super) fn read_tls(section: &mut Section<'_>, url: TlsParameters) -> (SslMode, Option<PathBuf>) {
    let mut mode = match url.mode.as_deref() {
        Some("disable") => SslMode::Disable,
        Some("allow") => SslMode::Allow,
        Some("prefer") | None => SslMode::Prefer,
        Some("require") => SslMode::Require,
        Some("verify-ca") => SslMode::VerifyCa,
        Some("verify-full") => SslMode::VerifyFull,
        Some(_) => {
            section
                .report("url", "`sslmode` must be disable, allow, prefer, require, verify-ca or verify-full");
            SslMode::Prefer
        }
    };

    let mut ca_file = section.has("ca_file").then(|| read_path(section, "ca_file"));
    let tls = section.has("tls").then(|| section.optional_boolean("tls").unwrap_or(true));
    let root = url.root_certificate.as_deref();
    if mode != SslMode::VerifyCa && (ca_file.is_some() || tls == Some(true) || root == Some("system")) {
        mode = SslMode::VerifyFull;
    }

    match root {
        Some(_) if ca_file.is_some() => {
            section.report("ca_file", "cannot be combined with `sslrootcert` in `url`")
        }
        None | Some("system") => {}
        Some(path) if Path::new(path).is_relative() => {
            section.report("url", "`sslrootcert` must be an absolute path")
        }
        Some(path) => {
            ca_file = Some(path.into());
            // libpq verifies the issuer whenever it has a root certificate.
            if matches!(mode, SslMode::Allow | SslMode::Prefer | SslMode::Require) {
                mode = SslMode::VerifyCa;
            }
        }
    }

    if mode == SslMode::VerifyCa && ca_file.is_none() {
        section.report("ca_file", "missing: `sslmode=verify-ca` needs the certificate of the CA");
    }
    if tls == Some(false) {
        if mode.requires_tls() {
            section.report("tls", "cannot be false with `ca_file`, or with an `sslmode` that requires TLS");
        }
        mode = SslMode::Disable;
    }
    (mode, ca_file)
}
