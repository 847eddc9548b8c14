//! Credentials: where they come from, how they are fetched, and how long they are kept.
//!
//! Two libraries are cheap enough to build, but do less. `aws-config` 1.15 (24 CPU seconds in a debug build) ignores a
//! profile's `duration_seconds` and `mfa_serial` and puts the stderr of `credential_process`, which may hold secrets,
//! into its error; `reqsign-aws-v4` 4.1 (5 seconds) neither stores a refreshed SSO token nor lets a chain of roles use
//! another STS endpoint.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use jiff::Timestamp;
use object_store::RetryConfig;
use object_store::aws::{
    AmazonS3Builder, AmazonS3ConfigKey, AwsAuthorizer, AwsCredential, AwsCredentialProvider,
};
use object_store::client::HttpRequest;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde::Deserialize;
use tepui_std_ext::clock::unix_time_ms;
use tepui_tls::TrustRoots;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use super::connector::S3Connector;
use super::error::{BucketError, ErrorClass, root_cause};
use super::request::encode;
use super::sso::SsoRole;
use super::transfer::{RESPONSE_TIMEOUT, Request, Transport, read_text};

/// Temporary credentials are renewed this long before they expire, or after half of their life.
const RENEWAL_MARGIN: Duration = Duration::from_secs(300);
/// After a failed renewal, valid credentials are used for this long before the next attempt.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(30);
/// A revoked session looks like a missing permission, so credentials of this age are replaced after any denial.
const MAX_DENIED_AGE: Duration = Duration::from_secs(60);
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Where credentials come from.
#[derive(Debug, PartialEq)]
pub(super) enum CredentialSource {
    Keys(Arc<AwsCredential>),
    /// A web identity, a container's role or the instance role, as settings of `object_store`.
    HostRole(Vec<(AmazonS3ConfigKey, String)>),
    /// A shell command that prints them.
    Process(String),
    Sso(SsoRole),
    AssumedRole(Box<AssumedRole>),
}

#[derive(Debug, PartialEq)]
pub(super) struct AssumedRole {
    pub(super) caller: CredentialSource,
    pub(super) url: String,
    pub(super) region: String,
    pub(super) parameters: Vec<(&'static str, String)>,
}

/// Credentials, and how long they were valid when they were fetched.
pub(super) struct IssuedKeys {
    pub(super) keys: Arc<AwsCredential>,
    pub(super) lifetime: Duration,
}

struct CachedKeys {
    issued: IssuedKeys,
    fetched_at: Instant,
    renewal_age: Duration,
}

/// The current credentials of one source.
pub(super) struct CredentialCache {
    source: CredentialSource,
    connector: S3Connector,
    /// A chain of sources has at most one such role.
    host_role: OnceCell<AwsCredentialProvider>,
    cached: Mutex<Option<CachedKeys>>,
    created_at: Instant,
    is_rejected: AtomicBool,
}

impl CredentialCache {
    pub(super) fn new(source: CredentialSource, roots: TrustRoots) -> Self {
        Self {
            source,
            connector: S3Connector(roots),
            host_role: OnceCell::new(),
            cached: Mutex::default(),
            created_at: Instant::now(),
            is_rejected: AtomicBool::new(false),
        }
    }

    /// An outage of the bucket says nothing about the credentials, and their services limit the rate of requests.
    pub(super) fn record_failure(&self, error: &BucketError, now: Instant) {
        let may_be_revoked =
            error.classify() == ErrorClass::Denial && now >= self.created_at + MAX_DENIED_AGE;
        self.is_rejected.fetch_or(error.rejects_credentials() || may_be_revoked, Ordering::Relaxed);
    }

    pub(super) fn can_replace(&self, other: &Self) -> bool {
        self.source == other.source && !self.is_rejected.load(Ordering::Relaxed)
    }

    pub(super) async fn get(&self) -> Result<Arc<AwsCredential>, BucketError> {
        let mut cached = self.cached.lock().await;
        if let Some(current) = cached.as_ref().filter(|keys| keys.fetched_at.elapsed() < keys.renewal_age) {
            return Ok(current.issued.keys.clone());
        }

        match self.fetch(&self.source).await {
            Ok(issued) => {
                let keys = issued.keys.clone();
                let renewal_age = issued.lifetime.saturating_sub(RENEWAL_MARGIN).max(issued.lifetime / 2);
                *cached = Some(CachedKeys { issued, fetched_at: Instant::now(), renewal_age });
                Ok(keys)
            }
            Err(error) => {
                let valid = cached.as_mut().filter(|keys| keys.fetched_at.elapsed() < keys.issued.lifetime);
                let valid = valid.ok_or(error)?;
                valid.renewal_age =
                    valid.issued.lifetime.min(valid.fetched_at.elapsed() + RENEWAL_RETRY_DELAY);
                Ok(valid.issued.keys.clone())
            }
        }
    }

    fn fetch<'a>(&'a self, source: &'a CredentialSource) -> BoxFuture<'a, Result<IssuedKeys, BucketError>> {
        Box::pin(async move {
            match source {
                CredentialSource::Keys(keys) => {
                    Ok(IssuedKeys { keys: keys.clone(), lifetime: Duration::MAX })
                }
                CredentialSource::HostRole(settings) => self.fetch_host_role(settings).await,
                CredentialSource::Process(command) => run_process(command).await,
                CredentialSource::Sso(role) => role.fetch(&self.connector.open_transport(true)?).await,
                CredentialSource::AssumedRole(role) => {
                    let caller = self.fetch(&role.caller).await?;
                    role.assume(&self.connector.open_transport(true)?, &caller.keys).await
                }
            }
        })
    }

    async fn fetch_host_role(
        &self,
        settings: &[(AmazonS3ConfigKey, String)],
    ) -> Result<IssuedKeys, BucketError> {
        #[cfg(test)]
        super::config::tests::assert_mocked_role(settings);

        let provider = self.host_role.get_or_try_init(|| std::future::ready(self.build_provider(settings)));
        let fetched = async { provider.await?.get_credential().await };
        match fetched.await {
            // The library has its own cache, and renews what has less than this left.
            Ok(keys) => Ok(IssuedKeys { keys, lifetime: RENEWAL_MARGIN }),
            Err(error) => {
                let reason = format!("{}; to use a profile instead, set AWS_PROFILE", root_cause(&error));
                Err(describe_denial("the host's role", reason))
            }
        }
    }

    fn build_provider(
        &self,
        settings: &[(AmazonS3ConfigKey, String)],
    ) -> object_store::Result<AwsCredentialProvider> {
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name("unused")
            .with_http_connector(S3Connector(self.connector.0.clone()))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        for (key, value) in settings {
            builder = builder.with_config(*key, value);
        }
        Ok(builder.build()?.credentials().clone())
    }
}

impl AssumedRole {
    async fn assume(&self, transport: &Transport, caller: &AwsCredential) -> Result<IssuedKeys, BucketError> {
        let mut form = "Action=AssumeRole&Version=2011-06-15".to_owned();
        for (name, value) in &self.parameters {
            form.push_str(&format!("&{name}={}", encode(value)));
        }
        let request = Request::new(Method::POST, self.url.clone())
            .with_header("content-type", "application/x-www-form-urlencoded")
            .with_body(form);

        let headers = sign(&request, caller, "sts", &self.region)?;
        let response = transport.send(request, headers).await.map_err(|error| error.attribute_to("STS"))?;
        let body = read_text(response, RESPONSE_TIMEOUT).await?;
        let parsed = quick_xml::de::from_str::<AssumeRoleResponse>(&body).ok();
        let issued = parsed.and_then(|response| response.assume_role_result.credentials.into_keys());
        issued.ok_or_else(|| describe_denial("STS", "its response has no credentials"))
    }
}

async fn run_process(command: &str) -> Result<IssuedKeys, BucketError> {
    let failed = |reason: String| describe_denial("`credential_process`", reason);
    let mut process = tokio::process::Command::new("/bin/sh");
    process.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);

    // Its messages go to this process' stderr. They may hold secrets, and more users can read the status.
    let child = process.spawn().map_err(|error| failed(error.to_string()))?;
    let output = timeout(PROCESS_TIMEOUT, child.wait_with_output())
        .await
        .map_err(|_| failed("it timed out".to_owned()))?
        .map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(format!("it ended with {}", output.status)));
    }

    let document = serde_json::from_slice::<KeysDocument>(&output.stdout).ok();
    let issued = document.filter(|document| document.version == Some(1)).and_then(KeysDocument::into_keys);
    issued.ok_or_else(|| {
        failed("expected JSON with `Version` 1, `AccessKeyId` and `SecretAccessKey`".to_owned())
    })
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AssumeRoleResponse {
    assume_role_result: AssumeRoleResult,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AssumeRoleResult {
    credentials: KeysDocument,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KeysDocument {
    version: Option<u32>,
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

impl KeysDocument {
    fn into_keys(self) -> Option<IssuedKeys> {
        let lifetime = match self.expiration {
            Some(text) => find_time_until(text.parse().ok()?),
            None => Duration::MAX,
        };
        let token = self.session_token.filter(|token| !token.is_empty());
        let keys = AwsCredential { key_id: self.access_key_id, secret_key: self.secret_access_key, token };
        Some(IssuedKeys { keys: Arc::new(keys), lifetime })
    }
}

pub(super) fn find_time_until(time: Timestamp) -> Duration {
    Duration::try_from(read_agreed_time().duration_until(time)).unwrap_or_default()
}

pub(super) fn read_agreed_time() -> Timestamp {
    Timestamp::from_millisecond(unix_time_ms().cast_signed()).unwrap_or(Timestamp::MAX)
}

pub(super) fn describe_denial(origin: &'static str, reason: impl Into<String>) -> BucketError {
    BucketError::Credentials { origin, reason: reason.into(), class: ErrorClass::Denial }
}

/// Returns the headers of `request` with its signature, version 4.
pub(super) fn sign(
    request: &Request,
    keys: &AwsCredential,
    service: &str,
    region: &str,
) -> Result<HeaderMap, BucketError> {
    let invalid = || BucketError::Protocol("a key or token does not fit in a request");
    let mut signed = HttpRequest::new(request.body.clone().into());
    *signed.method_mut() = request.method.clone();
    *signed.uri_mut() = request.url.parse().map_err(|_| invalid())?;
    *signed.headers_mut() = request.build_headers()?;

    AwsAuthorizer::new(keys, service, region).try_authorize(&mut signed, None).map_err(|_| invalid())?;
    Ok(signed.into_parts().0.headers)
}
