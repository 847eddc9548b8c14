//! S3 connection settings: the job file first, then the standard `AWS_*` variables, then the defaults.
//!
//! Every request carries the session token of its credentials. The host's role is therefore used only for Amazon S3,
//! unless the job asks for it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientOptions, RetryConfig};
use regex::Regex;
use reqwest::Url;
use tepui_tls::TrustRoots;

use super::connector::S3Connector;
use super::root_cause;
use crate::language::job::{BucketConfig, BucketUse};

/// The host names of Amazon S3. Other names under `amazonaws.com` can belong to any customer.
const AMAZON_S3_HOSTS: &str = concat!(
    r"^(s3(-fips)?(\.dualstack)?|bucket\.vpce-[a-z0-9-]+\.s3)",
    r"([.-][a-z]{2}(-[a-z]+)+-[0-9]+(\.vpce)?)?\.amazonaws\.com(\.cn)?$"
);
/// The variables that configure a role, each with its setting in the client.
const ROLE_VARIABLES: [(&str, Key); 7] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", Key::RoleArn),
    ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
    ("AWS_ENDPOINT_URL_STS", Key::StsEndpoint),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", Key::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", Key::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", Key::ContainerAuthorizationTokenFile),
];

/// Environment variables that are set and not empty.
type Environment = BTreeMap<String, String>;

/// Returns the environment of this process. Unit tests get none, so they never use a developer's account.
pub(super) fn read_environment() -> Environment {
    std::env::vars_os()
        .filter(|(_, value)| !cfg!(test) && !value.is_empty())
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_str()?.trim().to_owned())))
        .collect()
}

/// The client of a bucket, and what listings need besides.
#[derive(Clone)]
pub(super) struct S3Client {
    pub(super) store: AmazonS3,
    pub(super) http: HttpClient,
    pub(super) bucket_url: String,
    pub(super) region: String,
}

/// Why no client can be built. `origin` is a job file key or a variable.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigError {
    #[error("{origin} ({}): {error}", path.display())]
    Read { origin: &'static str, path: PathBuf, error: io::Error },
    #[error("{origin} ({}): missing line `{name} = …` in profile `{profile}`", path.display())]
    MissingCredential { origin: &'static str, path: PathBuf, name: &'static str, profile: String },
    #[error("{origin}: expected {expected}")]
    Invalid { origin: &'static str, expected: &'static str },
    #[error(
        "no S3 credentials: set `credentials_secret` or `credentials_file` in [{0}], or AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY on every host; to use the host's role, {1}"
    )]
    NoCredentials(&'static str, &'static str),
    #[error("{}.credentials_secret: outside a cluster, put the secret's value into {}", .0, .1.display())]
    MissingSecret(&'static str, PathBuf),
    #[error("{}", root_cause(.0))]
    Client(object_store::Error),
}

impl BucketConfig {
    pub(super) fn build_client(&self, environment: &Environment) -> Result<S3Client, ConfigError> {
        let builder = self.resolve(environment)?;
        #[cfg(test)]
        tests::assert_loopback_only(&builder);

        let region = builder.get_config_value(&Key::Region).unwrap_or_default();
        let endpoint = builder.get_config_value(&Key::Endpoint).unwrap_or_else(|| amazon_endpoint(&region));
        let is_plain = endpoint.starts_with("http:");

        let options = ClientOptions::new().with_allow_http(is_plain);
        let connector = S3Connector(self.load_roots(environment, is_plain)?);
        let http = connector.connect(&options).map_err(ConfigError::Client)?;
        let builder = builder.with_client_options(options).with_http_connector(connector);
        Ok(S3Client {
            store: builder.build().map_err(ConfigError::Client)?,
            http,
            bucket_url: format!("{}/{}", endpoint.trim_end_matches('/'), self.bucket),
            region,
        })
    }

    /// Returns the job file keys and values with which another host reaches the same server as this process.
    pub(crate) fn server_keys(&self) -> Vec<(&'static str, String)> {
        let Ok(builder) = self.resolve(&read_environment()) else { return Vec::new() };
        let endpoint = builder.get_config_value(&Key::Endpoint).and_then(|text| Url::parse(&text).ok());
        let origin = endpoint.filter(|url| url.path() == "/").map(|url| url.origin().ascii_serialization());
        let keys = [("endpoint", origin), ("region", builder.get_config_value(&Key::Region))];
        keys.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }

    /// Returns the effective settings, without using the network.
    fn resolve(&self, environment: &Environment) -> Result<AmazonS3Builder, ConfigError> {
        let endpoint = match &self.endpoint {
            Some(url) => Some(url.clone()),
            None if is_true(environment, "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") => None,
            None => find_url(environment, &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])?,
        };
        let region =
            self.region.as_ref().or(environment.get("AWS_REGION")).or(environment.get("AWS_DEFAULT_REGION"));
        let region = region.map_or("us-east-1", String::as_str);
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&self.bucket)
            .with_region(region)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        if let Some(url) = &endpoint {
            builder = builder.with_endpoint(url.as_str());
        }

        if self.instance_role != Some(true)
            && let Some(keys) = self.find_keys(environment)?
        {
            builder = builder.with_access_key_id(keys.id).with_secret_access_key(keys.secret);
            return Ok(keys.token.into_iter().fold(builder, AmazonS3Builder::with_token));
        }

        // The region is part of the default host name, so that name is checked too.
        let endpoint = endpoint.or_else(|| Url::parse(&amazon_endpoint(region)).ok());
        if !self.instance_role.unwrap_or_else(|| endpoint.as_ref().is_some_and(is_amazon_s3)) {
            return Err(ConfigError::NoCredentials(self.used_as.section(), "set `instance_role = true`"));
        }
        configure_role(builder, environment, self.used_as)
    }

    fn load_roots(&self, environment: &Environment, is_plain: bool) -> Result<TrustRoots, ConfigError> {
        let (origin, path) = match (&self.ca_file, environment.get("AWS_CA_BUNDLE")) {
            (Some(path), _) => (self.used_as.ca_key(), path.as_path()),
            (None, Some(path)) => ("AWS_CA_BUNDLE", Path::new(path)),
            (None, None) if is_plain => return Ok(TrustRoots::none()),
            (None, None) => return Ok(TrustRoots::host()),
        };
        TrustRoots::read_file(path).map_err(|error| ConfigError::Read {
            origin,
            path: path.to_owned(),
            error,
        })
    }

    fn find_keys(&self, environment: &Environment) -> Result<Option<AccessKeys>, ConfigError> {
        if let Some(path) = &self.credentials_file {
            if self.has_secret && !path.exists() {
                return Err(ConfigError::MissingSecret(self.used_as.section(), path.clone()));
            }
            let origin = if self.has_secret { "credentials_secret" } else { self.used_as.credentials_key() };
            return read_keys(origin, path, "default").map(Some);
        }

        let get = |name: &str| environment.get(name).cloned();
        let is_valid = |text: &str| !text.contains(char::is_control);
        match (get("AWS_ACCESS_KEY_ID"), get("AWS_SECRET_ACCESS_KEY"), get("AWS_SESSION_TOKEN")) {
            (None, None, _) => {}
            (Some(id), Some(secret), token) if is_valid(&id) && token.as_deref().is_none_or(is_valid) => {
                return Ok(Some(AccessKeys { id, secret, token }));
            }
            _ => {
                let origin = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
                return Err(ConfigError::Invalid { origin, expected: "both, each on one line" });
            }
        }

        let profile = get("AWS_PROFILE");
        let (origin, path) = match (get("AWS_SHARED_CREDENTIALS_FILE"), &profile) {
            (Some(path), _) => ("AWS_SHARED_CREDENTIALS_FILE", path),
            (None, Some(_)) => ("AWS_PROFILE", get("HOME").unwrap_or_default() + "/.aws/credentials"),
            (None, None) => return Ok(None),
        };
        read_keys(origin, Path::new(&path), profile.as_deref().unwrap_or("default")).map(Some)
    }
}

struct AccessKeys {
    id: String,
    secret: String,
    token: Option<String>,
}

fn read_keys(origin: &'static str, path: &Path, profile: &str) -> Result<AccessKeys, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|error| ConfigError::Read {
        origin,
        path: path.to_owned(),
        error,
    })?;
    let get = |name| {
        let missing = || ConfigError::MissingCredential {
            origin,
            path: path.to_owned(),
            name,
            profile: profile.to_owned(),
        };
        find_credential(&text, profile, name).map(str::to_owned).ok_or_else(missing)
    };

    Ok(AccessKeys {
        id: get("aws_access_key_id")?,
        secret: get("aws_secret_access_key")?,
        token: get("aws_session_token").ok(),
    })
}

/// Returns a value from a file in the format of `~/.aws/credentials`. Lines before any profile belong to `default`.
fn find_credential<'a>(text: &'a str, profile: &str, name: &str) -> Option<&'a str> {
    let mut current = "default";
    text.trim_start_matches('\u{feff}').lines().map(str::trim).find_map(|line| {
        if line.starts_with('[') {
            current = line.trim_matches(['[', ']']);
        }
        let value = line.strip_prefix(name)?.trim_start().strip_prefix('=')?.trim_start();
        // The value goes into an HTTP header, so reject control characters.
        (current == profile && !value.chars().any(char::is_control)).then_some(value)
    })
}

/// Configures a web identity or a container's role if the environment has one, and otherwise the instance role.
fn configure_role(
    mut builder: AmazonS3Builder,
    environment: &Environment,
    used_as: BucketUse,
) -> Result<AmazonS3Builder, ConfigError> {
    for (name, key) in ROLE_VARIABLES {
        if let Some(value) = environment.get(name) {
            builder = builder.with_config(key, value);
        }
    }

    let has = |key| builder.get_config_value(&key).is_some();
    if (has(Key::WebIdentityTokenFile) && has(Key::RoleArn))
        || has(Key::ContainerCredentialsRelativeUri)
        || (has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile))
    {
        return Ok(builder);
    }

    if is_true(environment, "AWS_EC2_METADATA_DISABLED") {
        return Err(ConfigError::NoCredentials(used_as.section(), "unset AWS_EC2_METADATA_DISABLED"));
    }
    Ok(match find_url(environment, &["AWS_EC2_METADATA_SERVICE_ENDPOINT"])? {
        Some(url) => builder.with_metadata_endpoint(url.as_str().trim_end_matches('/')),
        None => builder,
    })
}

/// Returns the URL in the first of these variables that is set.
fn find_url(environment: &Environment, names: &[&'static str]) -> Result<Option<Url>, ConfigError> {
    let Some(origin) = names.iter().find(|name| environment.contains_key(**name)) else { return Ok(None) };
    match Url::parse(&environment[*origin]) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(Some(url)),
        _ => Err(ConfigError::Invalid { origin, expected: "http(s)://host:port" }),
    }
}

fn is_true(environment: &Environment, name: &str) -> bool {
    environment.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

fn amazon_endpoint(region: &str) -> String {
    format!("https://s3.{region}.amazonaws.com")
}

fn is_amazon_s3(url: &Url) -> bool {
    let hosts = Regex::new(AMAZON_S3_HOSTS).expect("the literal is a valid pattern");
    url.scheme() == "https" && url.host_str().is_some_and(|host| hosts.is_match(host))
}
