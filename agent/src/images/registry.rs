//! Registry client: adds mirrors, retries, resumed downloads and limits to `oci-client`. Runs in the pull helper.
//!
//! A task chooses the registry, and a registry can redirect anywhere. So errors quote no response, the URLs of foreign
//! layers are not followed, and plain HTTP reaches only insecure registries.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;
use std::{env, fmt};

use futures::StreamExt;
use futures::future::LocalBoxFuture;
use oci_client::client::{BlobResponse, Certificate, CertificateEncoding, ClientConfig, ClientProtocol};
use oci_client::errors::{DigestError, OciDistributionError, OciErrorCode};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference, RegistryOperation, manifest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::FailureKind::{Denied, Permanent, Transient};
use super::credentials::Login;
use super::reference::{DOCKER_HUB, ImageReference, parse_digest, strip_port};
use super::{Failure, cache, helper};
use crate::error::format_error_chain;

const MAX_ATTEMPTS: u32 = 5;
const MAX_INDEX_DEPTH: usize = 4;
const MAX_LAYERS: usize = 512;
const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
const MANIFEST_TYPES: [&str; 4] = [
    manifest::OCI_IMAGE_INDEX_MEDIA_TYPE,
    manifest::OCI_IMAGE_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    manifest::IMAGE_MANIFEST_MEDIA_TYPE,
];
/// `oci-client` has no policy for redirects and token realms. A proxy on which nothing can listen blocks plain HTTP.
const BLOCKING_PROXY: &str = "http://127.0.0.1:0";

/// An image name and the ways to reach it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RemoteImage {
    pub(super) reference: ImageReference,
    /// The mirrors, then the registry.
    pub(super) endpoints: Vec<Endpoint>,
    /// Hosts that the operator allows over plain HTTP.
    pub(super) insecure_hosts: Vec<String>,
    /// Additional CAs, in DER.
    pub(super) ca_certs: Vec<Vec<u8>>,
    pub(super) stall_timeout: Duration,
    pub(super) retry_delay: Duration,
}

impl RemoteImage {
    /// Returns a digest of the name and the credentials.
    pub(super) fn grant_key(&self) -> String {
        let name = self.reference.to_string();
        let mut parts = vec!["grant", &name];
        for Endpoint { host, login, .. } in &self.endpoints {
            match login {
                Login::Basic(user, password) => parts.extend(["basic", host, user, password]),
                Login::Bearer(token) => parts.extend(["bearer", host, token]),
                Login::Anonymous | Login::InHelper => {}
            }
        }
        cache::hash_key(&parts)
    }
}

/// A registry or mirror.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Endpoint {
    pub(super) host: String,
    pub(super) allows_http: bool,
    pub(super) login: Login,
}

/// The manifest for this platform.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ResolvedImage {
    /// Index of the endpoint that served it.
    pub(super) endpoint: usize,
    pub(super) digest: String,
    pub(super) config: Descriptor,
    pub(super) layers: Vec<Descriptor>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Descriptor {
    pub(super) digest: String,
    pub(super) size: u64,
    #[serde(skip_serializing)]
    platform: Option<Platform>,
}

impl Descriptor {
    /// Returns whether a file has this digest.
    pub(super) async fn matches(&self, path: &Path) -> Result<bool, Failure> {
        let (algorithm, expected) = parse_digest(&self.digest)?;
        let (mut hash, mut file) = (ring::digest::Context::new(algorithm), File::open(path)?);
        let mut buffer = vec![0; 1 << 20];
        loop {
            match file.read(&mut buffer)? {
                0 => return Ok(hex::encode(hash.finish()) == expected),
                count => hash.update(&buffer[..count]),
            }
            // Other downloads share this thread.
            tokio::task::yield_now().await;
        }
    }
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

impl Platform {
    pub(super) fn native() -> Self {
        let architecture = match env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        Self { os: "linux".to_owned(), architecture: architecture.to_owned(), variant: None }
    }

    pub(super) fn is_native(&self) -> bool {
        let native = Self::native();
        ["", &native.os].contains(&&*self.os)
            && ["", &native.architecture, env::consts::ARCH].contains(&&*self.architecture)
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:.16}/{:.16}", self.os, self.architecture)
    }
}

/// An image index or an image manifest.
#[derive(Deserialize)]
struct Manifest {
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

/// Parses JSON, with an error that does not quote it.
pub(super) fn parse_json<T: DeserializeOwned>(what: &str, json: &[u8]) -> Result<T, String> {
    serde_json::from_slice(json).map_err(|error| {
        if error.is_data() {
            format!(
                "malformed {what}: missing or invalid field at line {} column {}",
                error.line(),
                error.column()
            )
        } else {
            format!("malformed {what}: {error}")
        }
    })
}

/// An authenticated client for one endpoint.
#[derive(Clone)]
struct Session {
    endpoint: usize,
    client: Client,
    reference: Reference,
    auth: RegistryAuth,
}

pub(super) struct RegistryClient<'a> {
    remote: &'a RemoteImage,
    /// The latest session, until a request fails.
    session: RefCell<Option<Session>>,
}

impl<'a> RegistryClient<'a> {
    pub(super) fn new(remote: &'a RemoteImage) -> Self {
        Self { remote, session: RefCell::default() }
    }

    pub(super) async fn resolve(&self) -> Result<ResolvedImage, Failure> {
        self.retry(&|session| Box::pin(session.resolve())).await
    }

    pub(super) async fn has_blob(&self, blob: &Descriptor) -> bool {
        let Ok(Session { client, reference, .. }) = self.connect(0).await else { return false };
        client.blob_exists(&reference, &blob.digest).await.unwrap_or(false)
    }

    /// Downloads and verifies a blob. `on_progress` receives the size of the file.
    pub(super) async fn download(
        &self,
        blob: &Descriptor,
        path: &Path,
        on_progress: &dyn Fn(u64),
    ) -> Result<(), Failure> {
        let result = self.retry(&|session| Box::pin(session.download(blob, path, on_progress))).await;
        result.map_err(|failure| format!("blob {:.19}: {}", blob.digest, failure.message).into())
    }

    /// Tries the endpoints in order, and after a growing delay again those whose failure may be temporary.
    async fn retry<'f, T>(
        &self,
        request: &dyn Fn(Session) -> LocalBoxFuture<'f, Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let endpoints = &self.remote.endpoints;
        let mut failures = vec![Failure { kind: Transient, message: String::new() }; endpoints.len()];
        let mut denials = vec![0; endpoints.len()];
        let mut pending: Vec<usize> = (0..endpoints.len()).collect();
        let mut attempt = 1;
        loop {
            for &index in &pending {
                failures[index] = match async { request(self.connect(index).await?).await }.await {
                    Ok(value) => return Ok(value),
                    Err(failure) => failure,
                };
                denials[index] += u32::from(failures[index].kind == Denied);
                self.session.take();
            }
            // The first denial may be due to an expired token.
            pending.retain(|&index| failures[index].kind != Permanent && denials[index] < 2);
            let messages: Vec<_> = endpoints.iter().zip(&failures).map(describe_failure).collect();
            let message = messages.join("; ");
            if pending.is_empty() || attempt == MAX_ATTEMPTS {
                return Err(Failure {
                    kind: failures.last().map_or(Permanent, |failure| failure.kind),
                    message,
                });
            }
            if failures.iter().any(|failure| failure.kind == Transient) {
                helper::report(format!("attempt {attempt} of {MAX_ATTEMPTS} failed: {message}"));
                let delay = self.remote.retry_delay * (1 << (attempt - 1));
                tokio::time::sleep(delay.mul_f64(rand::random_range(0.75..1.25))).await;
            }
            attempt += 1;
        }
    }

    async fn connect(&self, index: usize) -> Result<Session, Failure> {
        if let Some(session) = self.session.borrow().clone().filter(|session| session.endpoint == index) {
            return Ok(session);
        }
        let endpoint = &self.remote.endpoints[index];
        let ImageReference { repository, version, .. } = self.remote.reference.clone();
        let host = if endpoint.host == DOCKER_HUB { "registry-1.docker.io" } else { &endpoint.host };
        let build = if version.contains(':') { Reference::with_digest } else { Reference::with_tag };
        let reference = build(host.to_owned(), repository, version);
        let auth = match endpoint.login.clone() {
            Login::Basic(user, password) => RegistryAuth::Basic(user, password),
            Login::Bearer(token) => RegistryAuth::Bearer(token),
            Login::Anonymous | Login::InHelper => RegistryAuth::Anonymous,
        };
        let is_plain = endpoint.allows_http && !self.speaks_tls(host).await;
        let client = self.build_client(is_plain.then_some(host))?;
        client.auth(&reference, &auth, RegistryOperation::Pull).await?;
        let session = Session { endpoint: index, client, reference, auth };
        self.session.replace(Some(session.clone()));
        Ok(session)
    }

    /// Like Docker, prefers HTTPS even for an insecure registry. The probe trusts no CA, so it ends at the certificate.
    async fn speaks_tls(&self, host: &str) -> bool {
        let builder = reqwest::Client::builder().no_proxy().tls_certs_only([]);
        let Ok(client) = builder.timeout(self.remote.stall_timeout).build() else { return true };
        let response = client.get(format!("https://{host}/v2/")).send().await;
        response.is_err_and(|error| format_error_chain(&error).contains("invalid peer certificate"))
    }

    fn build_client(&self, plain_host: Option<&str>) -> Result<Client, Failure> {
        let variable = |name: &str| {
            env::var(name).or_else(|_| env::var(name.to_lowercase())).ok().filter(|value| !value.is_empty())
        };
        let https_proxy = variable("HTTPS_PROXY");
        let no_proxy = https_proxy.as_ref().and(variable("NO_PROXY"));
        let insecure = self.remote.insecure_hosts.iter().map(String::as_str).chain(plain_host);
        let direct: Vec<_> = insecure.map(strip_port).chain(no_proxy.as_deref()).collect();
        let certificate = |data| Certificate { encoding: CertificateEncoding::Der, data };
        let config = ClientConfig {
            protocol: if plain_host.is_some() { ClientProtocol::Http } else { ClientProtocol::Https },
            extra_root_certificates: self.remote.ca_certs.iter().cloned().map(certificate).collect(),
            connect_timeout: Some(self.remote.stall_timeout),
            read_timeout: Some(self.remote.stall_timeout),
            user_agent: concat!("tepui/", env!("CARGO_PKG_VERSION")),
            http_proxy: Some(BLOCKING_PROXY.to_owned()),
            no_proxy: Some(direct.join(",")),
            https_proxy,
            ..Default::default()
        };
        // `oci-client` also builds a default client, and panics if that fails.
        if !self.remote.ca_certs.is_empty() {
            reqwest::Client::builder().build().map_err(OciDistributionError::from)?;
        }
        Ok(Client::try_from(config)?)
    }
}

impl Session {
    async fn resolve(mut self) -> Result<ResolvedImage, Failure> {
        for _depth in 0..MAX_INDEX_DEPTH {
            let (json, digest) =
                self.client.pull_manifest_raw(&self.reference, &self.auth, &MANIFEST_TYPES).await?;
            let Manifest { manifests, config, layers } = parse_json("manifest", &json)?;
            if let Some(manifests) = manifests {
                self.reference = self.reference.clone_with_digest(select_native(&manifests)?);
                continue;
            }
            let config =
                config.ok_or_else(|| "the manifest is neither OCI nor Docker schema 2".to_owned())?;
            let layers = layers.unwrap_or_default();
            if layers.len() > MAX_LAYERS || config.size > MAX_DOCUMENT_BYTES {
                return Err(format!(
                    "the image exceeds {MAX_LAYERS} layers or {MAX_DOCUMENT_BYTES} bytes of configuration"
                )
                .into());
            }
            for blob in layers.iter().chain([&config]) {
                parse_digest(&blob.digest)?;
            }
            return Ok(ResolvedImage { endpoint: self.endpoint, digest, config, layers });
        }
        Err("the image index does not resolve to a manifest".to_owned().into())
    }

    /// Appends the rest of a blob to the file, which is emptied if it turns out to be corrupt.
    async fn download(
        self,
        blob: &Descriptor,
        path: &Path,
        on_progress: &dyn Fn(u64),
    ) -> Result<(), Failure> {
        let mut file = File::options().create(true).append(true).open(path)?;
        let (mut size, digest) = (file.metadata()?.len(), blob.digest.as_str());
        let response = if (1..blob.size).contains(&size) {
            self.client.pull_blob_stream_partial(&self.reference, digest, size, None).await?
        } else {
            BlobResponse::Full(self.client.pull_blob_stream(&self.reference, digest).await?)
        };
        let mut stream = match response {
            BlobResponse::Partial(stream) => stream,
            BlobResponse::Full(stream) => {
                size = 0;
                file.set_len(0)?;
                stream
            }
        };
        while size <= blob.size
            && let Some(chunk) = stream.next().await
        {
            let chunk = match chunk.map_err(io::Error::downcast::<reqwest::Error>) {
                Ok(chunk) => chunk,
                Err(Ok(error)) => return Err(OciDistributionError::from(error).into()),
                // The stream's own digest check failed. It does not cover resumed downloads, so the one below decides.
                Err(Err(_)) => break,
            };
            file.write_all(&chunk)?;
            size += chunk.len() as u64;
            on_progress(size.min(blob.size));
        }
        if size == blob.size && blob.matches(path).await? {
            return Ok(());
        }
        file.set_len(0)?;
        let message = "corrupt download: it does not match the digest and size in the manifest".to_owned();
        Err(Failure { kind: if size < blob.size { Transient } else { Permanent }, message })
    }
}

/// Returns the digest of the manifest for this platform. The lowest variant runs on every CPU.
fn select_native(manifests: &[Descriptor]) -> Result<String, String> {
    let native = manifests.iter().filter(|entry| entry.platform.as_ref().is_none_or(Platform::is_native));
    let best = native.min_by_key(|entry| {
        (entry.platform.is_none(), entry.platform.as_ref().map(|platform| &platform.variant))
    });
    let Some(Descriptor { digest, .. }) = best else {
        let others: Vec<_> =
            manifests.iter().flat_map(|entry| &entry.platform).take(8).map(Platform::to_string).collect();
        return Err(format!("no manifest for {}, only for [{}]", Platform::native(), others.join(", ")));
    };
    parse_digest(digest).map(|_| digest.clone())
}

fn describe_failure((endpoint, failure): (&Endpoint, &Failure)) -> String {
    let hint = match endpoint.login {
        _ if failure.kind != Denied => "",
        Login::Anonymous => {
            ": the image does not exist or needs credentials; use a registry secret or the agent's --docker-config"
        }
        Login::InHelper => {
            ": config.json names a credential helper, which is not supported; use an `auths` entry"
        }
        Login::Basic(..) | Login::Bearer(_) => ": the credentials are wrong or do not cover this repository",
    };
    format!("{}: {}{hint}", endpoint.host, failure.message)
}

impl From<OciDistributionError> for Failure {
    fn from(error: OciDistributionError) -> Self {
        use OciDistributionError as Error;
        let status = match error {
            Error::RequestError(error) => return describe_request_error(error),
            Error::ServerError { code, .. } => code,
            Error::UnauthorizedError { .. } => 401,
            Error::RegistryError { envelope, .. } => match envelope.errors.first().map(|error| &error.code) {
                Some(OciErrorCode::Unauthorized | OciErrorCode::Denied) => 401,
                Some(OciErrorCode::Toomanyrequests) => 429,
                Some(
                    OciErrorCode::ManifestUnknown
                    | OciErrorCode::NameUnknown
                    | OciErrorCode::BlobUnknown
                    | OciErrorCode::NotFound,
                ) => 404,
                _ => return "the registry rejected the request".to_owned().into(),
            },
            // The status of the token service is not available, only its text.
            Error::AuthenticationFailure(text) => {
                let text = text.to_lowercase();
                if !["unauthorized", "denied", "password", "credentials"]
                    .iter()
                    .any(|word| text.contains(word))
                {
                    let message = "the token service is unavailable or rejected the credentials".to_owned();
                    return Self { kind: Transient, message };
                }
                401
            }
            Error::DigestError(DigestError::VerificationError { .. }) => {
                return "corrupt manifest: it does not match its digest".to_owned().into();
            }
            _ => return "the response does not follow the registry protocol".to_owned().into(),
        };
        let (kind, message) = match status {
            401 | 403 => (Denied, "access denied".to_owned()),
            404 => (Permanent, "not found; check the name and tag".to_owned()),
            429 => (Transient, "the registry's rate limit is exceeded".to_owned()),
            408 | 500.. => (Transient, format!("HTTP status {status}")),
            _ => (Permanent, format!("HTTP status {status}")),
        };
        Self { kind, message }
    }
}

fn describe_request_error(error: reqwest::Error) -> Failure {
    // The URL of a redirect may be signed.
    let error = error.without_url();
    let text = format_error_chain(&error);
    let (kind, hint) = match () {
        () if error.is_timeout() => {
            (Transient, "; the transfer stalled, see the agent's --registry-stall-timeout")
        }
        () if text.contains("No CA certificates") => (Permanent, "; install the ca-certificates package"),
        () if text.contains("invalid peer certificate") => (Permanent, "; see the agent's --registry-ca"),
        () if text.contains("corrupt message") => {
            (Permanent, "; plain HTTP needs the agent's --insecure-registry")
        }
        () if text.contains("refused") => {
            (Transient, "; the server is down, or refers to an HTTP host that is not an --insecure-registry")
        }
        () if error.is_builder() || error.is_redirect() => (Permanent, ""),
        () => (Transient, ""),
    };
    Failure { kind, message: format!("{text:.400}{hint}") }
}
