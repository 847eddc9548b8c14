//! S3 connection settings: the job file first, then the standard `AWS_*` variables, a profile, and the defaults.
//!
//! Every request carries the session token of its credentials. The host's role is therefore used only for Amazon S3,
//! unless the job asks for it.

#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use object_store::aws::{AmazonS3ConfigKey as Key, AwsCredential};
use regex::Regex;
use reqwest::Url;
use tepui_tls::TrustRoots;

use super::connector::S3Connector;
use super::credentials::{CredentialCache, CredentialSource};
use super::error::BucketError;
use super::profile::{Profiles, read_keys};
use super::request::S3Client;
use crate::language::job::BucketConfig;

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
pub(super) type Environment = BTreeMap<String, String>;

/// Returns the environment of this process. Unit tests get none, so they never use a developer's account.
pub(super) fn read_environment() -> Environment {
    std::env::vars_os()
        .filter(|(_, value)| !cfg!(test) && !value.is_empty())
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_str()?.trim().to_owned())))
        .collect()
}

/// The effective settings of a bucket.
struct ResolvedConfig {
    /// `None` for the default of the region.
    endpoint: Option<Url>,
    region: String,
    bucket_url: String,
    is_amazon: bool,
    /// `None` for anonymous access.
    credentials: Option<CredentialSource>,
    /// The CAs to trust, with the name of their setting.
    ca_file: Option<(&'static str, PathBuf)>,
}

/// Why no client can be built. `origin` is a job file key or a variable.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigError {
    #[error("{origin} ({}): {error}", path.display())]
    Read { origin: &'static str, path: PathBuf, error: io::Error },
    #[error("{origin} ({}): missing line `{name} = …` in profile `default`", path.display())]
    MissingCredential { origin: &'static str, path: PathBuf, name: &'static str },
    #[error("AWS profile `{profile}` in {files}: {reason}")]
    Profile { profile: String, files: String, reason: String },
    #[error("{origin}: expected {expected}")]
    Invalid { origin: &'static str, expected: &'static str },
    #[error(
        "no S3 credentials: set `credentials_secret` or `credentials_file` in [{0}], or AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY (or AWS_PROFILE) on every host; for a public bucket, set `anonymous = true`; \
         to use the host's role, {1}"
    )]
    NoCredentials(&'static str, &'static str),
    #[error("{}.credentials_secret: outside a cluster, put the secret's value into {}", .0, .1.display())]
    MissingSecret(&'static str, PathBuf),
}

impl BucketConfig {
    /// `named_region` is the one that the server has asked for. Only the job file overrides it.
    pub(super) fn build_client(
        self: &Arc<Self>,
        environment: &Environment,
        named_region: Option<&str>,
    ) -> Result<S3Client, BucketError> {
        let ResolvedConfig { region, bucket_url, is_amazon, credentials, ca_file, .. } =
            self.resolve(environment, named_region)?;

        let is_plain = bucket_url.starts_with("http:");
        let is_static = matches!(credentials, None | Some(CredentialSource::Keys(_)));
        let roots = match ca_file {
            Some((origin, path)) => {
                TrustRoots::read_file(&path).map_err(|error| ConfigError::Read { origin, path, error })?
            }
            None if is_plain && is_static => TrustRoots::none(),
            None => TrustRoots::host(),
        };

        Ok(S3Client {
            config: self.clone(),
            transport: S3Connector(roots.clone()).open_transport(is_plain)?,
            credentials: credentials.map(|source| Arc::new(CredentialCache::new(source, roots))),
            expiration: Arc::default(),
            bucket_url,
            region,
            is_amazon,
        })
    }

    /// Returns the job file keys and values with which another host reaches the same server.
    pub(super) fn list_server_keys(
        &self,
        environment: &Environment,
        named_region: Option<&str>,
    ) -> Vec<(&'static str, String)> {
        let Ok(resolved) = self.resolve(environment, named_region) else { return Vec::new() };
        let origin =
            resolved.endpoint.filter(|url| url.path() == "/").map(|url| url.origin().ascii_serialization());
        origin.map(|origin| ("endpoint", origin)).into_iter().chain([("region", resolved.region)]).collect()
    }

    /// Returns the effective settings, without using the network.
    fn resolve(
        &self,
        environment: &Environment,
        named_region: Option<&str>,
    ) -> Result<ResolvedConfig, ConfigError> {
        let profiles = self.select_profile(environment)?;
        let of_profile = |name| profiles.as_ref().and_then(|profiles| profiles.get(name));
        let variable = |name: &str| environment.get(name).map(String::as_str);

        let default_region =
            variable("AWS_REGION").or(variable("AWS_DEFAULT_REGION")).or(of_profile("region"));
        let region = self.region.as_deref().or(named_region).or(default_region).unwrap_or("us-east-1");
        let endpoint = match &self.endpoint {
            Some(url) => Some(url.clone()),
            None => find_endpoint(environment, profiles.as_ref(), "AWS_ENDPOINT_URL_S3", "s3")?,
        };

        // The region is part of the default host name, so that name is checked too.
        let server = match &endpoint {
            Some(url) => url.clone(),
            None => Url::parse(&amazon_endpoint("s3", region)).map_err(|_| ConfigError::Invalid {
                origin: "the region",
                expected: "a name such as eu-west-1",
            })?,
        };
        let is_amazon = is_amazon_s3(&server);
        let credentials = match &profiles {
            Some(profiles) => Some(profiles.find_source(self, region)?),
            None if self.is_anonymous => None,
            None => match self.find_keys(environment)? {
                None => Some(self.find_host_role(environment, region, is_amazon)?),
                keys => keys,
            },
        };

        let ca_files = [
            (self.used_as.ca_key(), self.ca_file.as_deref()),
            ("AWS_CA_BUNDLE", variable("AWS_CA_BUNDLE").map(Path::new)),
            ("the profile's ca_bundle", of_profile("ca_bundle").map(Path::new)),
        ];
        let ca_file = ca_files.into_iter().find_map(|(origin, path)| Some((origin, path?.to_owned())));
        let bucket_url = self.locate_bucket(server)?;
        Ok(ResolvedConfig {
            endpoint,
            region: region.to_owned(),
            bucket_url,
            is_amazon,
            credentials,
            ca_file,
        })
    }

    /// Returns the profiles if the credentials come from one. Only then do its other settings apply.
    fn select_profile<'a>(&self, environment: &'a Environment) -> Result<Option<Profiles<'a>>, ConfigError> {
        if self.is_anonymous || self.credentials_file.is_some() || self.instance_role == Some(true) {
            return Ok(None);
        }
        if find_variable_keys(environment)?.is_none() {
            return Profiles::load(environment);
        }

        // Keys in variables come first, unless the profile assumes its role with them.
        let profiles = Profiles::load(environment).ok().flatten();
        Ok(profiles.filter(|profiles| profiles.get("credential_source") == Some("Environment")))
    }

    fn locate_bucket(&self, mut server: Url) -> Result<String, ConfigError> {
        if !self.is_virtual_hosted {
            return Ok(format!("{}/{}", server.as_str().trim_end_matches('/'), self.bucket));
        }

        let invalid =
            || ConfigError::Invalid { origin: "addressing_style", expected: "an endpoint with a host name" };
        let host = format!("{}.{}", self.bucket, server.domain().ok_or_else(invalid)?);
        server.set_host(Some(&host)).map_err(|_| invalid())?;
        Ok(server.as_str().trim_end_matches('/').to_owned())
    }

    fn find_keys(&self, environment: &Environment) -> Result<Option<CredentialSource>, ConfigError> {
        if self.instance_role == Some(true) {
            return Ok(None);
        }
        let Some(path) = &self.credentials_file else { return find_variable_keys(environment) };

        if self.has_secret && !path.exists() {
            return Err(ConfigError::MissingSecret(self.used_as.section(), path.clone()));
        }
        let origin = if self.has_secret { "credentials_secret" } else { self.used_as.credentials_key() };
        read_keys(origin, path).map(Some)
    }

    /// Returns a web identity or a container's role if the environment has one, and otherwise the instance role.
    pub(super) fn find_host_role(
        &self,
        environment: &Environment,
        region: &str,
        is_allowed_by_default: bool,
    ) -> Result<CredentialSource, ConfigError> {
        if !self.instance_role.unwrap_or(is_allowed_by_default) {
            return Err(ConfigError::NoCredentials(self.used_as.section(), "set `instance_role = true`"));
        }

        let mut settings = vec![(Key::Region, region.to_owned())];
        for (name, key) in ROLE_VARIABLES {
            settings.extend(environment.get(name).map(|value| (key, value.clone())));
        }

        let has = |wanted: Key| settings.iter().any(|(key, _)| *key == wanted);
        if (has(Key::WebIdentityTokenFile) && has(Key::RoleArn))
            || has(Key::ContainerCredentialsRelativeUri)
            || (has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile))
        {
            return Ok(CredentialSource::HostRole(settings));
        }

        if is_true(environment, "AWS_EC2_METADATA_DISABLED") {
            return Err(ConfigError::NoCredentials(
                self.used_as.section(),
                "unset AWS_EC2_METADATA_DISABLED",
            ));
        }
        if let Some(url) = find_url(environment, &["AWS_EC2_METADATA_SERVICE_ENDPOINT"])? {
            settings.push((Key::MetadataEndpoint, url.as_str().trim_end_matches('/').to_owned()));
        }
        Ok(CredentialSource::HostRole(settings))
    }
}

pub(super) fn find_variable_keys(environment: &Environment) -> Result<Option<CredentialSource>, ConfigError> {
    let get = |name: &str| environment.get(name).cloned();
    let is_valid = |text: &str| !text.contains(char::is_control);
    match (get("AWS_ACCESS_KEY_ID"), get("AWS_SECRET_ACCESS_KEY"), get("AWS_SESSION_TOKEN")) {
        (None, None, _) => Ok(None),
        (Some(key_id), Some(secret_key), token)
            if is_valid(&key_id) && token.as_deref().is_none_or(is_valid) =>
        {
            Ok(Some(CredentialSource::Keys(Arc::new(AwsCredential { key_id, secret_key, token }))))
        }
        _ => {
            let origin = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            Err(ConfigError::Invalid { origin, expected: "both, each on one line" })
        }
    }
}

/// Returns the configured endpoint of a service, given its own variable and its name in a profile.
pub(super) fn find_endpoint(
    environment: &Environment,
    profiles: Option<&Profiles<'_>>,
    variable: &'static str,
    service: &str,
) -> Result<Option<Url>, ConfigError> {
    if is_true(environment, "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") {
        return Ok(None);
    }
    match (find_url(environment, &[variable, "AWS_ENDPOINT_URL"])?, profiles) {
        (None, Some(profiles)) => profiles.find_endpoint(service),
        (url, _) => Ok(url),
    }
}

/// Returns the URL in the first of these variables that is set.
fn find_url(environment: &Environment, names: &[&'static str]) -> Result<Option<Url>, ConfigError> {
    names.iter().find_map(|name| Some(parse_url(name, environment.get(*name)?))).transpose()
}

pub(super) fn parse_url(origin: &'static str, text: &str) -> Result<Url, ConfigError> {
    match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(url),
        _ => Err(ConfigError::Invalid { origin, expected: "http(s)://host:port" }),
    }
}

fn is_true(environment: &Environment, name: &str) -> bool {
    environment.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

pub(super) fn amazon_endpoint(service: &str, region: &str) -> String {
    let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{region}.amazonaws.com{suffix}")
}

fn is_amazon_s3(url: &Url) -> bool {
    static HOSTS: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(AMAZON_S3_HOSTS).expect("the literal is a valid pattern"));
    url.scheme() == "https" && url.host_str().is_some_and(|host| HOSTS.is_match(host))
}
