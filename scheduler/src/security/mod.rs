//! Cluster security on a master: the CA, this master's certificate, tokens, joining, and the mode.
//!
//! The registry is the source of truth. A master needs its certificate before it can replicate, so it caches the mode
//! and the CAs on disk, and adopts only newer versions of them.
//!
//! ```text
//! state        the cache and the sealed CAs          startup     bootstrap, join or load
//! api          routes and the commit of changes      messages    their JSON
//! hosts        joining, renewal, agent IDs           tokens      creation and revocation
//! transitions  enable, strict, CA rotation           activity    who still uses plain HTTP or an old CA
//! users        the rights of users and teams         handover    drivers change their owner
//! separation   who shares a Unix user                postdated   tokens from a fast clock
//! key_ring     the file of sealing keys              key_rotation   replaces the sealing key
//! client       calls to other masters                reload      replaceable passwords and ACLs
//! ```

mod activity;
pub(crate) mod api;
mod client;
mod handover;
pub(crate) mod hosts;
mod key_ring;
mod key_rotation;
pub mod messages;
mod postdated;
mod reload;
mod separation;
mod startup;
pub(crate) mod state;
#[cfg(test)]
mod tests;
mod tokens;
mod transitions;
pub(crate) mod users;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
pub use ipnet::IpNet;
use tepui_http::join::Policy;
use tepui_proto::basic::Credentials;
use tepui_scheduler_core::Registry;
pub use tepui_scheduler_core::authorization::Acls;
use tepui_scheduler_core::registry::SecurityMode;
use tepui_std_ext::sync::lock;
use tepui_tls::{CertificateInfo, Mode, SealingKey, Tls, TlsError, unix_now};
use tokio::sync::watch;

pub(crate) use self::client::join as join_with_token;
pub use self::client::{enable, recover_admin};
pub(crate) use self::hosts::{agent_host, speaks_for};
pub use self::key_ring::KeyRing;
pub use self::reload::Reloader;
use self::state::{CachedState, Signer};
use crate::config::Config;
use crate::http::App;
use crate::runtime::role::Role;

/// Interval between checks of this master's certificate.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between reads of the operator's certificate.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// How long after a rotation the tokens of downloads under the previous key stay valid.
const PREVIOUS_KEY_GRACE: Duration = Duration::from_mins(5);

/// Security settings of one master.
#[derive(Clone, Debug)]
pub struct SecurityConfig {
    /// Bootstraps the cluster in mode `strict`, and refuses to start in mode `off`.
    pub secure: bool,
    /// File with the token to join with. `Config::join` then lists API addresses.
    pub token_file: Option<PathBuf>,
    /// Where a bootstrap writes the administrator's client file, if not to the working directory.
    pub admin_file: Option<PathBuf>,
    /// Lifetime of the certificates that this master issues.
    pub certificate_lifetime: Duration,
    /// Files with the operator's own certificate chain and its key.
    pub operator_certificate: Option<(PathBuf, PathBuf)>,
    /// Networks whose frameworks may use plain HTTP in mode `strict`.
    pub plain_clients_from: Vec<IpNet>,
    /// Origins whose web pages may make calls, as browsers write them.
    pub allowed_origins: Vec<String>,
    pub acls: Option<Arc<Acls>>,
    pub audit_log: Option<PathBuf>,
}

impl Default for SecurityConfig {
    fn default() -> Self {
        Self {
            secure: false,
            token_file: None,
            admin_file: None,
            certificate_lifetime: tepui_tls::CERTIFICATE_LIFETIME,
            operator_certificate: None,
            plain_clients_from: Vec::new(),
            allowed_origins: Vec::new(),
            acls: None,
            audit_log: None,
        }
    }
}

/// Why security cannot be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecurityError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(
        "cannot use the sealing key ({0}); copy security/sealing.key from another master, or run \
         `tepui raft rejoin --token-file`"
    )]
    SealingKey(TlsError),
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    #[error("{0}")]
    Usage(&'static str),
    #[error("master {address}: {reason}")]
    Call { address: String, reason: String },
}

/// The security state that is in effect.
#[derive(Clone, Default)]
struct ActiveState {
    cached: CachedState,
    /// `None` in mode `off`.
    signer: Option<Signer>,
    /// The sealing key before the last rotation, and when it was replaced.
    previous_key: Option<(Arc<SealingKey>, Instant)>,
    policy: Policy,
    /// When this master renews its certificate, in Unix seconds.
    renew_at_s: u64,
    /// The start of that certificate. Before it, the master also renews, because its clock was fast.
    valid_from_s: u64,
}

/// The security state of a running master.
pub(crate) struct Security {
    config: Config,
    tls: Tls,
    active: ArcSwap<ActiveState>,
    credentials: ArcSwap<Credentials>,
    operator_certificate: ArcSwapOption<CertificateInfo>,
    /// The principals that have authenticated with a password since the start.
    password_users: ArcSwap<BTreeSet<String>>,
    acls: Option<reload::AclVersions>,
    /// Serializes the writers of `active` and of the cache.
    refresh_lock: Mutex<()>,
    /// Serializes changes to the registry, each of which depends on the previous version.
    commit_lock: tokio::sync::Mutex<()>,
    /// Signals open streams to check whether they are still allowed.
    restrictions: watch::Sender<()>,
    activity: Mutex<activity::Activity>,
}

impl Security {
    fn new(config: &Config) -> Arc<Self> {
        Arc::new(Self {
            config: config.clone(),
            tls: Tls::new(),
            active: ArcSwap::default(),
            password_users: ArcSwap::default(),
            operator_certificate: ArcSwapOption::empty(),
            credentials: ArcSwap::from_pointee(config.authentication.credentials.clone()),
            acls: config.security.acls.clone().map(reload::AclVersions::new),
            refresh_lock: Mutex::default(),
            commit_lock: tokio::sync::Mutex::default(),
            restrictions: watch::Sender::new(()),
            activity: Mutex::default(),
        })
    }

    #[cfg(test)]
    pub(crate) fn off() -> Arc<Self> {
        Self::new(&Config::new(1, "/nowhere"))
    }

    /// Returns the mode to enforce: the stricter of the cached one and the registry's.
    pub(crate) fn mode(&self, registry: &Registry) -> SecurityMode {
        registry.security.mode().max(match self.tls.mode() {
            Mode::Off => SecurityMode::Off,
            Mode::Mixed => SecurityMode::Mixed,
            Mode::Strict => SecurityMode::Strict,
        })
    }

    /// Returns whether the registry has caught up with the cache. Until then it may lack valid tokens.
    pub(crate) fn is_ready(&self, registry: &Registry) -> bool {
        registry.security.settings.version >= self.active.load().cached.version
    }

    pub(crate) fn sealing_key(&self) -> Option<Arc<SealingKey>> {
        self.active.load().signer.as_ref().map(|signer| signer.sealing_key.clone())
    }

    /// Returns the keys for the registry's secrets, unless one is still to be fetched.
    pub(crate) fn decryption_keys(&self, registry: &Registry) -> Option<Arc<KeyRing>> {
        if self.lacks_key(registry) { None } else { self.key_ring() }
    }

    fn key_ring(&self) -> Option<Arc<KeyRing>> {
        self.active.load().signer.as_ref().map(|signer| signer.key_ring.clone())
    }

    /// Returns the sealing key and, for a while after a rotation, the previous one.
    pub(crate) fn recent_keys(&self) -> Vec<Arc<SealingKey>> {
        let previous =
            self.active.load().previous_key.clone().filter(|(_, at)| at.elapsed() < PREVIOUS_KEY_GRACE);
        self.sealing_key().into_iter().chain(previous.map(|(key, _)| key)).collect()
    }

    /// Returns whether the registry has moved to a sealing key that this master must fetch first.
    fn lacks_key(&self, registry: &Registry) -> bool {
        let settings = &registry.security.settings;
        let Some((ring, newest)) = self.key_ring().zip(settings.authorities.last()) else { return false };
        self.active.load().cached.is_superseded_by(settings)
            && ring.find(state::CA_KEY_CONTEXT, &newest.sealed_key).is_err()
    }

    pub(crate) fn allows_plain_client(&self, ip: IpAddr) -> bool {
        self.config.security.plain_clients_from.iter().any(|network| network.contains(&ip.to_canonical()))
    }

    pub(crate) fn allowed_origins(&self) -> &[String] {
        &self.config.security.allowed_origins
    }

    pub(crate) fn tls(&self) -> &Tls {
        &self.tls
    }

    /// Returns the `--tls-cert` that is being served.
    pub(crate) fn operator_certificate(&self) -> Option<Arc<CertificateInfo>> {
        self.operator_certificate.load_full()
    }

    pub(crate) fn policy_version(&self) -> String {
        self.active.load().policy.version.clone()
    }

    fn is_stale(&self, registry: &Registry) -> bool {
        let active = self.active.load();
        self.can_adopt(registry) || !(active.valid_from_s..active.renew_at_s).contains(&unix_now())
    }

    fn can_adopt(&self, registry: &Registry) -> bool {
        self.active.load().cached.is_superseded_by(&registry.security.settings) && !self.lacks_key(registry)
    }

    /// Adopts a newer state from the registry, and renews this master's certificate if it is due. Blocks.
    pub(crate) fn refresh(&self, registry: &Registry) -> Result<(), SecurityError> {
        let _exclusive = lock(&self.refresh_lock);
        if !self.is_stale(registry) {
            return Ok(());
        }

        let active = self.active.load_full();
        if !self.can_adopt(registry) {
            return self.activate(active.cached.clone());
        }

        let peers = active.cached.peers.clone();
        let cached = CachedState { peers, ..CachedState::from_settings(&registry.security.settings) };
        // The file comes first, so that a restart does not return to settings older than those that were in effect.
        cached.write(&self.config.work_dir)?;
        tracing::info!(mode = %cached.mode, cas = cached.authorities.len(), "security settings changed");
        self.activate(cached)?;
        self.restrictions.send_replace(());
        Ok(())
    }

    /// Puts a state into effect, with a new certificate.
    fn activate(&self, cached: CachedState) -> Result<(), SecurityError> {
        let config = &self.config;
        let mut signer = None;
        if cached.mode != Mode::Off {
            let ring = match self.key_ring() {
                Some(ring) => ring,
                None => Arc::new(state::read_key_ring(&config.work_dir)?),
            };
            let addresses = [config.advertised_host(), config.ip.to_string()];
            let signer = signer.insert(cached.unseal(ring).map_err(SecurityError::SealingKey)?);
            self.tls.set_trusted(&cached.ca_certs().concat())?;
            signer.certify_master(&self.tls, &addresses, config.security.certificate_lifetime)?;
        }

        let mut policy = Policy {
            version: String::new(),
            mode: cached.mode.to_string(),
            readonly: config.authentication.readonly,
            readwrite: config.authentication.readwrite,
            frameworks: config.authentication.frameworks,
            acls: config.security.acls.is_some(),
            root_submissions: config.root_submissions,
            ca_certs: cached.ca_certs(),
        };
        policy.version = hex::encode(&tepui_tls::digest(&to_json(&policy))[..8]);

        let previous_key = match (self.sealing_key(), &signer) {
            (Some(old), Some(new)) if old.id() != new.sealing_key.id() => Some((old, Instant::now())),
            _ => self.active.load().previous_key.clone(),
        };

        let renew_at_s = self.tls.certificate().map_or(u64::MAX, |certificate| certificate.renew_at());
        let valid_from_s = self.tls.certificate().map_or(0, |certificate| certificate.not_before);
        self.tls.set_mode(cached.mode);
        self.active.store(Arc::new(ActiveState {
            cached,
            signer,
            previous_key,
            policy,
            renew_at_s,
            valid_from_s,
        }));
        Ok(())
    }

    fn load_operator_certificate(&self) -> Result<(), SecurityError> {
        let Some((chain, key)) = &self.config.security.operator_certificate else { return Ok(()) };
        let pem = tepui_tls::read_text(chain)?;
        let loaded = self.tls.set_operator_certificate(&pem, &tepui_tls::read_text(key)?);
        loaded.map_err(|error| SecurityError::File { path: chain.clone(), reason: error.to_string() })?;

        self.operator_certificate.store(CertificateInfo::from_pem(&pem).ok().map(Arc::new));
        Ok(())
    }
}

/// Keeps the security state current until the master stops.
pub(crate) async fn maintain(app: Arc<App>) {
    let mut versions = app.applied_state.watch_security();
    let mut role = app.role.clone();
    let mut reloads = tokio::time::interval(RELOAD_INTERVAL);
    reloads.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut known = app.applied_state.latest().registry.security.clone();
    let mut postdated = postdated::PostdatedTokens::default();

    loop {
        app.stop.run_until_cancelled(Box::pin(key_rotation::fetch_missing_key(&app))).await;
        refresh(&app).await;
        let before = std::mem::replace(&mut known, app.applied_state.latest().registry.security.clone());
        api::evict_revoked(&app, &before, &known);

        let is_serving = matches!(*role.borrow_and_update(), Role::Serving { .. });
        let mode = app.security.tls.mode();
        lock(&app.security.activity).set_observing(is_serving && mode == Mode::Mixed);
        if is_serving {
            startup::commit_bootstrap(&app).await;
        }

        tokio::select! {
            () = app.stop.cancelled() => return,
            Ok(()) = versions.changed() => {}
            Ok(()) = role.changed() => {}
            () = tokio::time::sleep(CHECK_INTERVAL), if mode != Mode::Off => {}
            _ = reloads.tick() => {
                let security = app.security.clone();
                let reload = tokio::task::spawn_blocking(move || security.load_operator_certificate());
                if let Ok(Err(error)) = reload.await {
                    tracing::warn!(%error, "failed to reload --tls-cert; keeping the previous certificate");
                }
                app.stop.run_until_cancelled(Box::pin(postdated.expire(&app, is_serving))).await;
            }
        }
    }
}

/// Catches up with the registry. A master that cannot do so exits, since it would enforce outdated settings.
async fn refresh(app: &App) {
    let security = app.security.clone();
    let latest = app.applied_state.latest();
    if security.is_stale(&latest.registry)
        && let Ok(Err(error)) = tokio::task::spawn_blocking(move || security.refresh(&latest.registry)).await
    {
        app.applied_state.fail(error.to_string());
    }
}

fn to_json(message: &impl serde::Serialize) -> Vec<u8> {
    // Serializing fails only for maps whose keys are not strings, which no message has.
    serde_json::to_vec(message).unwrap_or_default()
}
