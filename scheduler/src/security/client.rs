//! Calls to masters that need no user's token: joining, creating an administrator, and reading a master's policy.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::future::BoxFuture;
use hyper::header::{CONTENT_TYPE, LOCATION};
use hyper::{HeaderMap, StatusCode};
use tepui_http::join::{JOIN_PATH, JoinRequest, POLICY_PATH, Policy};
use tepui_http::request::join_header;
use tepui_proto::text::escape_control;
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tepui_tls::{CertificateInfo, JoinToken, PrivateKey, SealingKey, Tls};
use tepui_views::cluster::MasterEndpoint;

use super::key_ring::KeyRing;
use super::messages::{
    ADMIN_PATH, ADMIN_REQUEST_CONTEXT, ADMIN_RESPONSE_CONTEXT, ClientAccess, KEY_ID_HEADER, KEYS_PATH,
    MasterGrant,
};
use super::state::{self, CachedState, SECURITY_DIR};
use super::{SecurityError, to_json};
use crate::config::Config;

const JOIN_TIMEOUT: Duration = Duration::from_mins(2);
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);
const POST_TIMEOUT: Duration = Duration::from_secs(15);
const POLICY_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// Exchanges a token for the sealing key and the CAs, and stores them.
pub(crate) async fn join(config: &Config, token_file: &Path) -> Result<CachedState, SecurityError> {
    let token = JoinToken::read(token_file)?;
    // The leader recognizes a repeated request by this key, after the token's only use is spent.
    let key_file = config.work_dir.join(SECURITY_DIR).join("join.key");
    let key = match PrivateKey::load_or_create(&key_file) {
        // A master has no other use for the key, so a corrupt one is replaced.
        Err(_) if std::fs::remove_file(&key_file).is_ok() => PrivateKey::load_or_create(&key_file)?,
        loaded => loaded?,
    };
    let request = to_json(&JoinRequest {
        token: Some(token.encode()),
        public_key: BASE64_STANDARD.encode(key.public_key().as_der()),
        hostname: config.advertised_host(),
        master: true,
        ..Default::default()
    });

    tracing::info!(masters = ?config.join, "joining with a token");
    let response =
        post(Some(&Tls::pinned(token.pin)), &config.join, JOIN_PATH, &request, JOIN_TIMEOUT).await?;
    let grant: MasterGrant = serde_json::from_slice(&response).map_err(|_| unexpected_response())?;

    if grant.needs_secret && config.secret.is_none() {
        return Err(SecurityError::Usage(
            "until the cluster is in mode strict, a master also needs --secret-file",
        ));
    }

    let mut ring = KeyRing::parse(&grant.sealing_key)?;
    // The log of a master that rejoins must stay readable, even if the token was for another cluster.
    if let (Ok(Some(cached)), Ok(own)) =
        (CachedState::read(&config.work_dir), state::read_key_ring(&config.work_dir))
        && let Ok(signer) = cached.unseal(Arc::new(own))
    {
        ring = ring.merge(&signer.key_ring);
    }
    grant.state.install(&config.work_dir, &ring)?;
    Ok(grant.state)
}

/// Switches a cluster from `off` to `mixed`, and returns the administrator's access.
///
/// # Errors
/// If a master lacks the key, or security is enabled already.
pub fn enable(
    masters: Vec<String>,
    key: SealingKey,
    timeout: Duration,
) -> BoxFuture<'static, Result<ClientAccess, SecurityError>> {
    Box::pin(async move { create_admin(None, &masters, &key, tepui_tls::random_id(), timeout).await })
}

/// Creates a token for the administrator, with the keys of the master that runs in `work_dir`.
///
/// # Errors
/// If the directory cannot be read or the cluster has no leader.
pub fn recover_admin(work_dir: &Path) -> BoxFuture<'_, Result<ClientAccess, SecurityError>> {
    recover_admin_with_id(work_dir, tepui_tls::random_id())
}

/// Like [`recover_admin`], with an unused token ID of 12 hexadecimal digits.
///
/// # Errors
/// See [`recover_admin`].
pub fn recover_admin_with_id(
    work_dir: &Path,
    id: String,
) -> BoxFuture<'_, Result<ClientAccess, SecurityError>> {
    Box::pin(async move {
        let cached = CachedState::read(work_dir)?
            .ok_or(SecurityError::Usage("--work-dir is not the directory of a master of a secure cluster"))?;
        let signer = cached.unseal(Arc::new(state::read_key_ring(work_dir)?))?;
        let tls = Tls::trusting(&cached.ca_certs().concat())?;
        signer.certify_master(&tls, &[], Duration::from_hours(1))?;

        let endpoint = std::fs::read(work_dir.join("endpoint.json")).unwrap_or_default();
        let endpoint: MasterEndpoint = serde_json::from_slice(&endpoint)
            .or(Err(SecurityError::Usage("start the master of --work-dir first")))?;
        create_admin(Some(&tls), &[endpoint.api], &signer.sealing_key, id, ADMIN_TIMEOUT).await
    })
}

/// Registers a token's digest. Request and response are sealed, which authenticates both sides without TLS.
async fn create_admin(
    tls: Option<&Tls>,
    masters: &[String],
    key: &SealingKey,
    id: String,
    timeout: Duration,
) -> Result<ClientAccess, SecurityError> {
    let mut token = JoinToken { id, ..JoinToken::generate([0; 32]) };
    let request =
        key.seal(ADMIN_REQUEST_CONTEXT, &[&token.secret_digest()[..], token.id.as_bytes()].concat());

    let response = post(tls, masters, ADMIN_PATH, &request, timeout).await?;
    let response = key.open(&format!("{ADMIN_RESPONSE_CONTEXT} {}", token.id), &response)?;
    let access: ClientAccess = serde_json::from_slice(&response).map_err(|_| unexpected_response())?;

    token.pin = CertificateInfo::from_pem(&access.ca_cert)?.key.pin();
    Ok(ClientAccess { token: token.encode(), ..access })
}

/// Returns the policy that a master has in effect, and the ID of its sealing key.
pub(crate) async fn get_policy(tls: Option<&Tls>, address: &str) -> anyhow::Result<(Policy, Option<String>)> {
    let (status, headers, body) = send(tls, address, POLICY_PATH, None).await?;
    anyhow::ensure!(status != StatusCode::NOT_FOUND, "its release has no TLS; upgrade it");
    let policy = serde_json::from_slice(&body).ok().context(status)?;
    Ok((policy, join_header(&headers, KEY_ID_HEADER)))
}

/// Gives a master the keys of `ring`, or asks it to distribute its own.
pub(crate) async fn send_keys(tls: &Tls, address: &str, ring: Option<&KeyRing>) -> anyhow::Result<()> {
    let request = to_json(&ring.map(KeyRing::encode));
    let exchange = send(Some(tls), address, KEYS_PATH, Some(&request));
    let (status, _, body) = tokio::time::timeout(POLICY_TIMEOUT, exchange).await??;

    anyhow::ensure!(
        status == StatusCode::OK,
        "{status}: {}",
        escape_control(&String::from_utf8_lossy(&body))
    );
    Ok(())
}

/// Sends an idempotent request to the leader, until it is served or rejected.
async fn post(
    tls: Option<&Tls>,
    masters: &[String],
    path: &str,
    body: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, SecurityError> {
    let deadline = Instant::now() + timeout;
    let mut contacts = masters.iter().cycle();
    let mut leader = None;
    let mut untrusted = 0;

    while let Some(address) = leader.take().or_else(|| contacts.next().cloned()) {
        let (reason, is_final) = match send(tls, &address, path, Some(body)).await {
            Ok((StatusCode::OK, _, body)) => return Ok(body),
            Ok((status, headers, body)) => {
                untrusted = 0;
                let location = join_header(&headers, LOCATION.as_str());
                leader = location.and_then(|location| location.split('/').nth(2).map(str::to_owned));
                let text = String::from_utf8_lossy(&body);
                // Every master that has these routes marks its responses.
                let is_api =
                    headers.contains_key(tepui_http::join::POLICY_HEADER) || !status.is_client_error();
                let hint =
                    if is_api { "" } else { " (use the API port, not the peer port, of an upgraded master)" };
                let is_final = status.is_client_error() && !matches!(status.as_u16(), 408 | 429);
                (format!("{status}: {}{hint}", escape_control(&text)), is_final)
            }
            Err(error) => {
                untrusted = if tepui_tls::is_certificate_error(error.as_ref()) { untrusted + 1 } else { 0 };
                let is_final = untrusted >= masters.len();
                let hint = if is_final { "" } else { " (is this the API port of a running master?)" };
                (format!("{}{hint}", error.root_cause()), is_final)
            }
        };

        if is_final || Instant::now() >= deadline {
            return Err(SecurityError::Call { address, reason });
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err(SecurityError::Usage("no master's address is given"))
}

async fn send(
    tls: Option<&Tls>,
    address: &str,
    path: &str,
    body: Option<&[u8]>,
) -> anyhow::Result<(StatusCode, HeaderMap, Vec<u8>)> {
    let url = format!("{}://{address}{path}", if tls.is_some() { "https" } else { "http" });
    let tls = tls.cloned().unwrap_or_default();
    let builder = client_builder(ProxyPolicy::Direct, TlsPolicy::masters(&tls), TimeoutPolicy::PerRequest);
    let client = builder.redirect(reqwest::redirect::Policy::none()).build()?;

    let request = match body {
        Some(body) => client
            .post(url)
            .header(CONTENT_TYPE, "application/octet-stream")
            .body(body.to_vec())
            .timeout(POST_TIMEOUT),
        None => client.get(url).timeout(POLICY_TIMEOUT),
    };

    let mut response = request.send().await?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        anyhow::ensure!(body.len() <= MAX_RESPONSE_BYTES, "the response is too large");
    }
    Ok((response.status(), response.headers().clone(), body))
}

fn unexpected_response() -> SecurityError {
    SecurityError::Usage("failed to parse the master's response; use the same release as the masters")
}
