//! The agent's security state: the masters' policy, its certificate, and the key that signs executor tokens.
//!
//! The masters decide what is protected. The agent stores their policy, so that it also holds after a restart without
//! a master. Once it has a certificate, it contacts masters only over TLS and never lowers its mode.

mod client;
mod enrollment;
pub(crate) mod parent_dirs;
pub(crate) mod sandboxes;
mod state;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use arc_swap::{ArcSwap, ArcSwapOption};
use nix::unistd::Uid;
use reqwest::StatusCode;
use tepui_http::join::{POLICY_HEADER, Policy, UserSupport};
use tepui_proto::redact::{is_sensitive_name, redact_text};
use tepui_std_ext::sync::lock;
use tepui_tls::{JoinToken, Mode, PrivateKey, Tls};
use tokio::sync::{Notify, watch};

pub(crate) use self::client::{MasterClient, SecurityError};
pub(crate) use self::state::STATE_FILE;
use self::state::StoredState;
use crate::config::{Config, inherited};
use crate::error::Error;
use crate::executor_tokens::TokenSigner;
use crate::shim::namespaces;

/// Variable that gives tasks the cluster's CAs.
pub(crate) const CA_VARIABLE: &str = "TEPUI_CA_CERT";

pub(crate) struct Security {
    config: Config,
    tls: Tls,
    state: ArcSwap<StoredState>,
    /// Serializes updates of the state.
    update_lock: Mutex<()>,
    /// Serializes the requests whose responses update the state.
    exchange_lock: tokio::sync::Mutex<()>,
    /// The policy version that is stored, with a certificate from its issuing CA. Empty until then.
    applied_version: ArcSwap<String>,
    /// Replaced with the certificate, because a connection keeps the one of its handshake.
    client: watch::Sender<MasterClient>,
    /// Master addresses as last reported by a master.
    reported: watch::Receiver<Vec<String>>,
    /// The master that last responded as the leader.
    leader: ArcSwapOption<String>,
    /// Signaled when the leader has another policy or rejects the certificate.
    outdated: Notify,
    is_rejected: AtomicBool,
    signer: TokenSigner,
    /// Names of the agent's environment variables that look like credentials.
    credential_variables: Vec<String>,
    pub(crate) user_support: UserSupport,
}

impl Security {
    /// Loads the stored state. Blocking.
    ///
    /// # Errors
    /// The state, the executor key or a required token file is unusable.
    pub(crate) fn open(config: &Config, reported: watch::Receiver<Vec<String>>) -> Result<Arc<Self>, Error> {
        let path = config.work_dir.join(STATE_FILE);
        let state = StoredState::read(&path)?;
        if state.identity.is_none()
            && let Some(token_file) = &config.token_file
        {
            JoinToken::read(token_file).map_err(|error| Error::Config(format!("--token-file: {error}")))?;
        }

        let signer = match &config.jwt_secret_key {
            Some(key_file) => TokenSigner::read(key_file)?,
            None if config.authenticate_http_executors => {
                let reason = "authenticate_http_executors requires jwt_secret_key to sign the tokens";
                return Err(Error::Config(reason.to_owned()));
            }
            None => TokenSigner::new(state.executor_key.as_bytes()),
        };

        let tls = Tls::new();
        configure_tls(&tls, &state).map_err(|error| Error::Corrupt {
            path,
            offset: 0,
            reason: error.to_string(),
        })?;

        let variables = inherited(std::env::vars_os()).filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            let value = value.to_string_lossy();
            (is_credential(&name, &value) && !config.shared_variables.contains(&name)).then_some(name)
        });
        let user_support = if !config.isolation.switch_user || !Uid::effective().is_root() {
            UserSupport::Shared
        } else if namespaces::can_unshare() {
            UserSupport::Full
        } else {
            UserSupport::Unnamed
        };

        Ok(Arc::new(Self {
            user_support,
            client: watch::Sender::new(MasterClient::new(&tls, state.identity.is_some())?),
            applied_version: ArcSwap::from_pointee(state.applied_version()),
            state: ArcSwap::from_pointee(state),
            credential_variables: variables.collect(),
            config: config.clone(),
            update_lock: Mutex::default(),
            exchange_lock: tokio::sync::Mutex::default(),
            leader: ArcSwapOption::empty(),
            outdated: Notify::new(),
            is_rejected: AtomicBool::new(false),
            tls,
            reported,
            signer,
        }))
    }

    pub(crate) fn tls(&self) -> &Tls {
        &self.tls
    }

    pub(crate) fn mode(&self) -> Mode {
        self.state.load().mode
    }

    pub(crate) fn policy(&self) -> Policy {
        self.state.load().policy.clone()
    }

    pub(crate) fn applied_version(&self) -> Arc<String> {
        self.applied_version.load_full()
    }

    /// Returns whether the masters authenticate or authorize any clients.
    pub(crate) fn is_protected(&self) -> bool {
        self.state.load().is_protected()
    }

    /// Returns whether the masters may deny a task some Unix user.
    pub(crate) fn restricts_users(&self) -> bool {
        self.is_protected() || !self.state.load().policy.root_submissions
    }

    /// Returns whether the agent has a join token but no certificate yet.
    pub(crate) fn is_joining(&self) -> bool {
        self.config.token_file.is_some() && !self.client.borrow().is_tls
    }

    pub(crate) fn watch_client(&self) -> watch::Receiver<MasterClient> {
        self.client.subscribe()
    }

    pub(crate) fn client(&self) -> MasterClient {
        self.client.borrow().clone()
    }

    /// Returns the signer of executor tokens, if executors get any.
    pub(crate) fn signer(&self) -> Option<&TokenSigner> {
        (self.config.jwt_secret_key.is_some() || self.is_protected()).then_some(&self.signer)
    }

    /// Returns the variables of the agent's environment that containers must not inherit.
    pub(crate) fn hidden_variables(&self) -> &[String] {
        if self.mode() == Mode::Strict { &self.credential_variables } else { &[] }
    }

    /// Checks a command that keeps the agent's user. The masters authorize users by name, and treat only `root` and the
    /// empty name as root.
    ///
    /// # Errors
    /// The command would run as root under another name.
    pub(crate) fn check_unswitched_user(&self, name: &str) -> io::Result<()> {
        let is_enforced = self.mode() == Mode::Strict
            || (self.state.load().policy.acls && self.config.isolation.switch_user);
        if !is_enforced || matches!(name, "" | "root") || !Uid::effective().is_root() {
            return Ok(());
        }

        let cause = if self.config.isolation.switch_user { "it has UID 0" } else { "of --switch-user=false" };
        Err(io::Error::other(format!(
            "user '{name}' would be root on this agent because {cause}; request the user 'root'"
        )))
    }

    /// Inspects a response on the master link. Returns whether the leader has a policy that the agent has not seen.
    pub(crate) fn observe(&self, address: &str, response: &reqwest::Response) -> bool {
        let is_rejected = response.status() == StatusCode::FORBIDDEN;
        if !is_rejected && !response.status().is_success() {
            return false;
        }
        let Some(version) = response.headers().get(POLICY_HEADER) else { return false };

        if self.leader.load().as_deref().is_none_or(|known| known != address) {
            self.leader.store(Some(Arc::new(address.to_owned())));
        }
        self.is_rejected.store(is_rejected, Ordering::Relaxed);
        if is_rejected || version != self.applied_version.load().as_str() {
            self.outdated.notify_one();
        }
        version != self.state.load().policy.version.as_str()
    }

    /// Inspects a failed request on the master link. A cluster with a new CA needs a new join.
    pub(crate) fn observe_error(&self, error: &reqwest::Error) {
        if tepui_tls::is_certificate_error(error) {
            self.is_rejected.store(true, Ordering::Relaxed);
            self.outdated.notify_one();
        }
    }

    /// Logs what the current mode leaves unprotected on this host.
    pub(crate) fn log_warnings(&self) {
        let Config { ip, isolation, .. } = &self.config;
        let mode = self.mode();
        if !ip.is_loopback() && mode != Mode::Strict && !self.is_joining() {
            let exposure = if self.state.load().policy.readwrite {
                "credentials and task data may cross the network unencrypted"
            } else {
                "unless the masters require credentials, anyone who reaches it can run commands in tasks"
            };
            tracing::warn!(%ip, %mode, "listening on a non-loopback address: {exposure}; see `tepui security --help`");
        }

        if mode != Mode::Off && !(isolation.switch_user && Uid::effective().is_root()) {
            tracing::warn!(
                "all tasks run as the agent's user, so they can read its keys and each other's sandboxes"
            );
        }

        if mode != Mode::Off && !self.credential_variables.is_empty() {
            let variables = self.credential_variables.join(",");
            tracing::warn!(
                variables,
                "in mode strict, tasks inherit these credentials only with --share-env"
            );
        }
    }

    /// Changes the state, puts it into effect and stores it. Blocking.
    fn update(&self, policy: Policy, identity: Option<state::HostIdentity>) -> Result<(), SecurityError> {
        let _turn = lock(&self.update_lock);
        let previous = self.state.load_full();
        let is_renewed = identity.is_some();
        let state = Arc::new(previous.with_policy(policy, identity)?);

        // Before storing, so that a full disk cannot keep a port open or let a certificate expire.
        configure_tls(&self.tls, &state)?;
        self.state.store(state.clone());
        self.applied_version.store(Arc::default());

        let path = self.config.work_dir.join(STATE_FILE);
        let stored = if state.is_protected() || path.exists() { state.write(&path) } else { Ok(()) };

        if is_renewed || (state.identity.is_some() && state.policy.ca_certs != previous.policy.ca_certs) {
            self.client.send_replace(MasterClient::new(&self.tls, true)?);
        }
        if state.mode != previous.mode {
            tracing::info!(mode = %state.mode, "the security mode changed");
            self.log_warnings();
        }
        stored.map(|()| self.applied_version.store(Arc::new(state.applied_version())))
    }
}

impl fmt::Debug for Security {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Security({})", self.mode())
    }
}

fn configure_tls(tls: &Tls, state: &StoredState) -> Result<(), SecurityError> {
    if !state.policy.ca_certs.is_empty() {
        tls.set_trusted(&state.policy.ca_certs.concat())?;
    }
    if let Some(identity) = &state.identity {
        tls.set_certificate(&PrivateKey::from_pem(&identity.key)?, &identity.chain)?;
    }
    tls.set_mode(state.mode);
    Ok(())
}

fn is_credential(name: &str, value: &str) -> bool {
    // AWS clients fail if they find a key's ID without the key.
    is_sensitive_name(name) || name == "AWS_ACCESS_KEY_ID" || redact_text(value) != value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_holds_after_a_restart_and_root_has_no_other_name() {
        let dir = tempfile::tempdir().unwrap();
        let open =
            || Security::open(&Config::new(Vec::new(), dir.path()), watch::channel(Vec::new()).1).unwrap();
        assert!(open().signer().is_none() && open().check_unswitched_user("toor").is_ok());
        let (first, claims) = (open(), crate::executor_tokens::Claims::new("f", "e", "c"));
        first.update(Policy { mode: "strict".to_owned(), ..Policy::default() }, None).unwrap();
        let second = open();
        assert_eq!(second.signer().unwrap().verify(&first.signer().unwrap().sign(&claims), 0.0), Ok(claims));
        assert_eq!(second.check_unswitched_user("toor").is_err(), Uid::effective().is_root());
        assert!(second.check_unswitched_user("root").is_ok());
    }

    #[test]
    fn credentials_are_recognized_by_name_or_value() {
        assert!(is_credential("PGPASSWORD", "x") && is_credential("https_proxy", "http://a:b@proxy:1"));
        assert!(!is_credential("PATH", "/bin") && !is_credential("https_proxy", "http://proxy:1"));
    }
}
