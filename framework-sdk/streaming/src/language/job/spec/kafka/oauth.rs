//! The table `oauth` of a Kafka source or sink: SASL OAUTHBEARER, and where its tokens come from.

use std::collections::BTreeMap;
use std::path::PathBuf;

use reqwest::Url;
use tepui_job_file::keys::{Key, KeyGroup};

use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::read_path;
use crate::language::job::spec::secrets::read_secret_path;

const MAX_EXTENSIONS: usize = 16;

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "Kafka connection",
    keys: &[
        Key::text("oauth.token_url")
            .about("Token endpoint for [OAuth](../streaming/kafka.md#oauth), instead of `user`"),
        Key::text("oauth.client_id").default_note("required with `token_url`").about("The client's ID"),
        Key::path("oauth.client_secret_file")
            .default_note("required with `token_url`")
            .about("File with the client secret"),
        Key::text("oauth.client_secret_secret").about("Name of a secret, instead of `client_secret_file`"),
        Key::text("oauth.scope").about("Parameter of the token request"),
        Key::text("oauth.audience").about("Parameter of the token request"),
        Key::path("oauth.ca_file")
            .default_note("the host's and the public web CAs")
            .about("PEM file of the endpoint's CAs"),
        Key::path("oauth.token_file").about("File with a token, instead of an endpoint"),
        Key::text("oauth.token_secret").about("Name of a secret, instead of `token_file`"),
        Key::table("oauth.extensions").default_note("`{}`").about("Up to 16 SASL extensions"),
        Key::text("oauth.extensions.*"),
    ],
    includes: &[],
};

/// The settings of SASL OAUTHBEARER.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KafkaOauth {
    pub tokens: TokenSource,
    /// SASL extensions that are sent to the brokers with each token.
    pub extensions: BTreeMap<String, String>,
}

/// Where bearer tokens come from.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum TokenSource {
    Endpoint(Box<TokenEndpoint>),
    /// A file that another program keeps current.
    File(PathBuf),
}

/// A token endpoint, and a request for the client credentials grant of RFC 6749.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenEndpoint {
    pub url: String,
    pub client_id: String,
    /// Read for every request, so the secret can be rotated while the job runs.
    pub client_secret_file: PathBuf,
    pub scope: Option<String>,
    pub audience: Option<String>,
    /// PEM file with the CA certificates to trust. Defaults to the host's and the public web CAs.
    pub ca_file: Option<PathBuf>,
}

pub(super) fn read_oauth(section: &mut Section<'_>) -> KafkaOauth {
    let tokens = match read_secret_path(section, "token") {
        Some(path) => {
            if section.has("token_url") {
                section.reject("token_url", "cannot be combined with `token_file` or `token_secret`");
            }
            TokenSource::File(path)
        }
        None => TokenSource::Endpoint(Box::new(read_endpoint(section))),
    };
    KafkaOauth { tokens, extensions: section.section("extensions", read_extensions) }
}

fn read_endpoint(section: &mut Section<'_>) -> TokenEndpoint {
    // No message quotes the URL, which may hold a password.
    let url = section.text("token_url");
    match Url::parse(&url) {
        _ if url.is_empty() => {}
        Ok(url) if !url.username().is_empty() || url.password().is_some() => {
            section
                .report("token_url", "must not hold credentials; set `client_id` and `client_secret_file`");
        }
        Ok(url) if matches!(url.scheme(), "http" | "https") => {}
        _ => section.report("token_url", "expected an https:// or http:// URL"),
    }

    if section.peek("client_secret").is_some() {
        let remedy =
            "a job file is no place for a secret; set `client_secret_file` or `client_secret_secret`";
        section.reject("client_secret", remedy);
    }
    let secret = read_secret_path(section, "client_secret");

    TokenEndpoint {
        url,
        client_id: section.text("client_id"),
        client_secret_file: secret.unwrap_or_else(|| read_path(section, "client_secret_file")),
        scope: section.optional_text("scope"),
        audience: section.optional_text("audience"),
        ca_file: section.has("ca_file").then(|| read_path(section, "ca_file")),
    }
}

/// Reads the extensions, and validates them by RFC 7628.
fn read_extensions(section: &mut Section<'_>) -> BTreeMap<String, String> {
    let names = section.unread_keys();
    if names.len() > MAX_EXTENSIONS {
        section.report("", format!("has {} entries, at most {MAX_EXTENSIONS} are allowed", names.len()));
    }

    let mut extensions = BTreeMap::new();
    for name in names {
        let value = section.text(&name);
        if name.is_empty() || name == "auth" || !name.bytes().all(|byte| byte.is_ascii_alphabetic()) {
            section.report(&name, "the name of an extension must consist of letters, and must not be `auth`");
        } else if !value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
            section.report(&name, "must be printable ASCII text");
        }
        extensions.insert(name, value);
    }
    extensions
}
